# The requests of `./x compare api`.

# A custom resource, whose operations are compared like those of the built-in ones.
definition:
  metadata: {name: widgets.example.test}
  spec:
    group: example.test
    scope: Namespaced
    names: {plural: widgets, kind: Widget}
    versions:
      - name: v1
        served: true
        storage: true
        subresources: {status: {}, scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}}
        schema:
          openAPIV3Schema:
            type: object
            properties:
              spec:
                type: object
                properties:
                  replicas: {type: integer, default: 1, minimum: 0}
                  ratio: {type: number}
                  name: {type: string, maxLength: 20, nullable: true}
                  time: {type: string, format: date-time}
                  port: {x-kubernetes-int-or-string: true}
                  keys: {type: array, items: {type: string}, x-kubernetes-list-type: set}
                  labels: {type: object, additionalProperties: {type: string}}
              status: {type: object, properties: {replicas: {type: integer}}}

# Valid objects by resource or plural, where ../src/seeds.yaml has none, and the bodies for subresources.
objects:
  apiservices:
    {metadata: {name: v1.$NAME.test}, spec: {group: $NAME.test, version: v1, groupPriorityMinimum: 1, versionPriority: 1}}
  bindings: {target: {name: a}}
  certificatesigningrequests:
    spec:
      signerName: example.test/a
      usages: [client auth]
      request: LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIR01HNENBUUF3RERFS01BZ0dBMVVFQXd3QllUQlpNQk1HQnlxR1NNNDlBZ0VHQ0NxR1NNNDlBd0VIQTBJQQpCTGpKZkQ1Y2RCZWxJY0xyakhtQkoxb3p4K3RMZWxpYjl6WXJGUGFyTEJUZ2J5bGZmLzExUHhLZjVWRnU5SkJZCmQvSWFkTEgxZWNuZFh3MVFaeW9HU3lTZ0FEQUtCZ2dxaGtqT1BRUURBZ05JQURCRkFpRUE1K3RIcUpZcTZsSkkKTldZRE1PRXppS1JPN0E3d0FmUFlnZ3ZTZU9mQ2ZTb0NJSDNMY0srM2s0VGJUSng0cHlJeHlBb2FIT21saVNvRQp0d29EZUFYOVRWZDEKLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==
  clusterrolebindings:
    {roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: view}, subjects: [{kind: User, name: n0}]}
  clusterroles: {rules: [{apiGroups: [""], resources: [pods], verbs: [get]}]}
  csidrivers: {spec: {}}
  csinodes: {spec: {drivers: [{name: n0, nodeID: n0}]}}
  customresourcedefinitions:
    metadata: {name: things.$NAME.example}
    spec:
      group: $NAME.example
      scope: Cluster
      names: {plural: things, kind: Thing}
      versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
  deviceclasses: {spec: {selectors: [{cel: {expression: "true"}}]}}
  events: {involvedObject: {kind: Pod, name: a, namespace: $NAMESPACE}, reason: a}
  events.v1.events.k8s.io:
    {eventTime: "2020-01-01T00:00:00.000000Z", reportingController: a, reportingInstance: a, action: a, reason: a, type: Normal,
     regarding: {kind: Pod, name: a, namespace: $NAMESPACE}}
  flowschemas:
    spec:
      priorityLevelConfiguration: {name: global-default}
      rules: [{subjects: [{kind: User, user: {name: n0}}], nonResourceRules: [{verbs: [get], nonResourceURLs: [/n0]}]}]
  ingressclasses: {spec: {controller: example.test/n0}}
  ipaddresses: {metadata: {name: "2001:db8::$NAME"}, spec: {parentRef: {group: example.test, resource: things, name: a}}}
  localsubjectaccessreviews:
    {metadata: {name: null, labels: null}, spec: {user: a, resourceAttributes: {namespace: $NAMESPACE, verb: get, resource: pods}}}
  mutatingwebhookconfigurations: &webhooks
    webhooks: [{name: n0.example.test, sideEffects: None, admissionReviewVersions: [v1], clientConfig: {url: "https://n0.test"}}]
  persistentvolumes: {spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], hostPath: {path: /n0}}}
  pods/binding: {metadata: {name: $NAME}, target: {name: a}}
  pods/eviction: {apiVersion: policy/v1, kind: Eviction, metadata: {name: $NAME}}
  priorityclasses: {value: 1}
  prioritylevelconfigurations: {spec: {type: Limited, limited: {nominalConcurrencyShares: 0, limitResponse: {type: Reject}}}}
  resourceslices:
    spec: {driver: n0.test, nodeName: n0, pool: {name: n0, generation: 1, resourceSliceCount: 1}, devices: [{name: n0}]}
  runtimeclasses: {handler: n0}
  selfsubjectaccessreviews: {metadata: null, spec: {nonResourceAttributes: {verb: get, path: /}}}
  selfsubjectreviews: {metadata: null}
  selfsubjectrulesreviews: {metadata: null, spec: {namespace: a}}
  serviceaccounts/token: {spec: {audiences: [a]}}
  servicecidrs: {spec: {cidrs: ["2001:db8:$NAME::/112"]}}
  storageclasses: {provisioner: example.test/n0}
  subjectaccessreviews: {metadata: null, spec: {user: a, resourceAttributes: {verb: get, resource: pods}}}
  tokenreviews: {metadata: null, spec: {token: a}}
  validatingadmissionpolicybindings: {spec: {policyName: missing, validationActions: [Deny]}}
  validatingwebhookconfigurations: *webhooks
  volumeattachments: {spec: {attacher: n0, nodeName: n0, source: {persistentVolumeName: n0}}}
  volumeattributesclasses: {driverName: n0, parameters: {n0: a}}
  widgets: {spec: {keys: [a]}}

# `of` is a pattern for `RESOURCE[/SUBRESOURCE] ACTION`. The matching operations are sent with every combination of:
#   request  another method and path. $PATH is the operation's.
#   query
#   header   one per line
#   body     text is sent as it is. For POST and PUT, anything else is a merge patch for the object.
# $NAME, $UID, $RV, $VERSION and $KIND are those of the object, which is new for each request. Lists select only that one.
variants:
  # Every operation.
  - of: "* (get|list|watch|watchlist|post|put|delete|deletecollection|connect)"
  - {of: "* put", body: [{metadata: {labels: {a: b}, annotations: {a: b}, resourceVersion: null}}]}
  - {of: "* put", request: [PUT $PATHf], body: [{metadata: {name: $NAMEf, uid: null, resourceVersion: null}}]}
  - {of: "* patch", header: [&merge "Content-Type: application/merge-patch+json"], body: [&label {metadata: {labels: {a: b}}}]}
  - {of: "* patch", header: [&strategic "Content-Type: application/strategic-merge-patch+json"], body: [*label]}
  - of: "* patch"
    header: [&json "Content-Type: application/json-patch+json"]
    body: [[{op: add, path: /metadata/annotations, value: {a: b}}]]
  - of: "* patch"
    query: [fieldManager=a]
    header: [&apply "Content-Type: application/apply-patch+yaml"]
    body: [&applied {apiVersion: $VERSION, kind: $KIND, metadata: {name: $NAME, labels: {a: b}}}]
  - {of: "* list", header: [&table "Accept: application/json;as=Table;v=v1;g=meta.k8s.io"], query: [includeObject=None]}
  - {of: "* list", query: [fieldSelector=metadata.namespace!%3Da]}
  - {of: "* delete", query: [propagationPolicy=Foreground]}

  # Paths and methods.
  - of: (configmaps|widgets*test) get
    request:
      [GET $PATH/, GET $PATHf, GET $PATH/a, GET $PATH/a/b, GET $PATH/status/a, HEAD $PATH, OPTIONS $PATH, POST $PATH, DELETE $PATHf,
       GET $PATH%2Fa, GET $PATH%25]
  - {of: (configmaps|widgets*test) list, request: [GET $PATH/, PUT $PATH, PATCH $PATH, HEAD $PATH]}
  - {of: (configmaps|widgets*test) post, request: [POST $PATH/]}
  - {of: configmaps watch, request: [GET $PATHf, DELETE $PATH, GET $PATH/status]}
  - of: paths/version/ get
    request:
      [GET /version, GET /api, GET /apis/apps/v2, GET /apis/missing/v1/things, GET /api/v1/watch, GET /healthz, GET /healthz/ping,
       GET /healthz/etcd, GET /livez/etcd, GET /readyz/etcd, GET /readyz/shutdown, GET /readyz/informer-sync, GET /livez/log,
       GET /healthz/missing, HEAD /healthz, POST /healthz, POST /api, GET /api/v1/componentstatuses/scheduler]

  # Reading.
  - of: (configmaps|widgets*test|deployments.*/scale) get
    query:
      [pretty=true, pretty=True, pretty=x, resourceVersion=0, resourceVersion=$RV, resourceVersion=x, resourceVersion=,
       watch=true&timeoutSeconds=1, export=true, exact=true, timeout=10s, timeout=x, unknown=1]
  - of: (configmaps|widgets*test|deployments.*/scale) (get|list)
    header:
      - "Accept: application/yaml"
      - "Accept: application/vnd.kubernetes.protobuf"
      - "Accept: */*"
      - "Accept:"
      - "Accept: text/html"
      - "Accept: application/json;q=0.5, application/yaml"
      - "Accept: */*, application/yaml"
      - "Accept: application/json; charset=utf-8"
      - "Accept: application/json;stream=watch"
      - "Accept: text/html, image/gif, *; q=.2, */*; q=.2"
      - *table
      - "Accept: application/json;as=Table;v=v1beta1;g=meta.k8s.io"
      - "Accept: application/json;as=PartialObjectMetadata;v=v1;g=meta.k8s.io"
      - "Accept: application/json;as=PartialObjectMetadataList;v=v1;g=meta.k8s.io"
      - "Accept: application/json;as=PartialObjectMetadata;v=v1beta1;g=meta.k8s.io"
  - {of: configmaps list, header: [*table], query: [includeObject=Object, includeObject=Metadata, includeObject=x]}
  - of: (configmaps|widgets*test) list
    query:
      [limit=1, limit=0, limit=-1, limit=x, limit=, continue=x, continue=, resourceVersion=x, resourceVersion=$RV,
       resourceVersion=$RV&resourceVersionMatch=Exact, resourceVersion=$RV&resourceVersionMatch=NotOlderThan,
       resourceVersionMatch=Exact, resourceVersion=0&resourceVersionMatch=x, sendInitialEvents=true, allowWatchBookmarks=true,
       timeoutSeconds=x, timeoutSeconds=-1, watch=False, watch=0, watch=True, watch=1, watch=, watch=no,
       fieldSelector=metadata.name%3D$NAME, fieldSelector=metadata.name%3D%3D$NAME, fieldSelector=metadata.name!%3D$NAME,
       fieldSelector=metadata.name%3D$NAME%2C, fieldSelector=metadata.name+%3D+$NAME, fieldSelector=a%3Db, fieldSelector=a,
       fieldSelector=, labelSelector=case+in+($CASE), labelSelector=case+%3D%3D+$CASE%2C!a, labelSelector=case%3D$CASE%2C,
       labelSelector=a%3D, labelSelector=a+in+(), labelSelector=a%3E1, labelSelector=a%3Ex, labelSelector=-, labelSelector=a%3Db%3Bc]
  - of: (configmaps|widgets*test) (watch|watchlist)
    query:
      [watch=false, resourceVersion=$RV, resourceVersion=x, allowWatchBookmarks=True, limit=1, fieldSelector=metadata.name%3Da,
       sendInitialEvents=true]
  - {of: configmaps watch, header: [*table, "Accept: application/yaml", "Accept: application/vnd.kubernetes.protobuf"]}
  - of: pods/log get
    query:
      [container=n0, container=a, follow=True, previous=true, timestamps=true, sinceSeconds=0, sinceSeconds=1, tailLines=-1, tailLines=0,
       limitBytes=0, stream=Stdout, insecureSkipTLSVerifyBackend=true]
  - of: pods/(exec|attach|portforward|proxy) connect
    query: [command=a&stdout=True&stderr=1&stdin=False&tty=0&container=n0&ports=80&path=a]

  # Writing.
  - of: (configmaps|widgets*test|deployments.*/scale|pods/binding|pods/eviction|serviceaccounts/token) (post|put)
    query: &options
      [dryRun=All, dryRun=all, dryRun=, dryRun=All&dryRun=All, fieldManager=a, fieldManager=, fieldManager=%01, fieldValidation=strict,
       fieldValidation=, force=true, force=False]
  - {of: (configmaps|widgets*test) patch, query: *options, header: [*merge], body: [*label]}
  - of: (configmaps|widgets*test|deployments.*/scale|pods/binding|pods/eviction|serviceaccounts/token) (post|put)
    query: &validation ["", fieldValidation=Strict, fieldValidation=Ignore]
    body: [&unknown {unknown: 1, metadata: {unknown: 1}}]
  - {of: (configmaps|widgets*test|deployments.*/scale) patch, query: *validation, header: [*merge, *strategic], body: [*unknown]}
  - of: (configmaps|widgets*test) (post|put)
    header:
      ["Content-Type:", "Content-Type: application/yaml", "Content-Type: application/json; charset=UTF-8", "Content-Type: Application/JSON",
       "Content-Type: */*", "Content-Type: text/plain", "Content-Type: application/x-www-form-urlencoded", "User-Agent:",
       "User-Agent: a b/1", *table]
  - of: (configmaps|widgets*test|deployments.*/scale) (post|put)
    body:
      - ""
      - "null"
      - "[]"
      - "{}"
      - {apiVersion: null, kind: null}
      - {apiVersion: v2}
      - {kind: Secret}
      - {metadata: {name: null}}
      - {metadata: {name: other-$NAME}}
      - {metadata: {name: null, generateName: generated-}}
      - {metadata: {generateName: a-}}
      - {metadata: {namespace: other}}
      - {metadata: {namespace: ""}}
      - {metadata: {uid: other}}
      - {metadata: {resourceVersion: "1"}}
      - {metadata: {resourceVersion: "0"}}
      - {metadata: {resourceVersion: x}}
      - {metadata: {generation: 7, selfLink: /a, creationTimestamp: "2020-01-01T00:00:00Z"}}
      - {metadata: {deletionTimestamp: "2020-01-01T00:00:00Z"}}
      - {metadata: {deletionGracePeriodSeconds: 1}}
      - {metadata: {managedFields: []}}
      - {metadata: {managedFields: [{}]}}
      - {metadata: {labels: {a: 1}}}
      - {metadata: {annotations: {}, finalizers: [], ownerReferences: []}}
      - {metadata: {finalizers: [a]}}
  - of: deployments.*/scale put
    body: [{spec: {replicas: 0}}, {spec: {replicas: -1}}, {spec: null}, {apiVersion: apps/v1}]
  - {of: pods/eviction post, body: [{apiVersion: policy/v1beta1}, {apiVersion: null, kind: null}, {deleteOptions: {dryRun: [All]}}]}
  - {of: pods/binding post, body: [{target: {kind: Pod}}, {metadata: {labels: {a: b}, annotations: {a: b}}}]}
  - {of: namespaces/finalize put, body: [{spec: {finalizers: []}}, {spec: {finalizers: [a]}}]}
  - {of: secrets post, body: [{data: {a: "YWJj\nZGVm\n"}}, {data: {a: YQ}}, {data: {a: [97]}}, {stringData: {n0: a}}]}
  - of: resourcequotas post
    body: [{spec: {hard: {cpu: 0.5, memory: 1024Mi, pods: 1000, requests.cpu: " 1 ", limits.cpu: "+1.e3", limits.memory: 0.1Gi}}}]
  - of: leases.* post
    body: [{spec: {renewTime: "2020-01-01T02:00:00.000001+02:00"}}, {spec: {renewTime: "2020-01-01T00:00:00Z"}},
           '{"metadata": {"name": "$NAME"}, "spec": {"leaseTransitions": 1.0}}']
  - of: configmaps post
    header: ["Content-Type: application/yaml"]
    body:
      - "---\nmetadata: {name: $NAME}\n---\nmetadata: {name: other}\n"
      - "metadata: {name: $NAME}\nimmutable: yes\ndata: {1: a, true: b, c: 2020-01-01}"
      - "metadata: {name: $NAME}\ndata: {a: on}"
      - "metadata: {name: $NAME, labels: &a {a: b}}\ndata: {<<: *a, c: !!str 1}"

  # Rules that the generator rarely reaches.
  - of: pods post
    body:
      - {spec: {imagePullSecrets: [{name: ""}], schedulerName: a b, dnsConfig: {searches: [_a.b., .]}}}
      - {spec: {dnsConfig: {searches: [a b]}}}
      - {spec: {volumes: [{name: data, projected: {sources: [{}]}}]}}
      - {metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/n0: localhost/a}}}
      - {metadata: {annotations: {container.apparmor.security.beta.kubernetes.io/a: unconfined}}}
      - {metadata: {annotations: {controller.kubernetes.io/pod-deletion-cost: "+1"}}}
      - {spec: {containers: [{name: a, image: " "}]}}
      - {spec: {containers: [{name: a, image: a, volumeMounts: [{name: data, mountPath: /a, mountPropagation: Bidirectional}]}]}}
      - {spec: {containers: [{name: a, image: a, securityContext: {procMount: Unmasked}}]}}
      - {spec: {containers: [{name: a, image: a, volumeDevices: [{name: data, devicePath: /a}]}]}}
      - {spec: {containers: [{name: a, image: a, lifecycle: {preStop: {sleep: {seconds: 2}}}}]}}
      - {spec: {containers: [{name: a, image: a, resources: {claims: [{name: a}]}}]}}
      - {spec: {containers: [{name: a, image: a, resources: {requests: {a.test/gpu: 1}}}]}}
      - {spec: {containers: [{name: a, image: a, env: [{name: a, valueFrom: {resourceFieldRef: {resource: limits.cpu, divisor: 1Ki}}}]}]}}
  - of: statefulsets.* post
    body:
      - {spec: {revisionHistoryLimit: -1, template: {metadata: {finalizers: [a]}, spec: {containers: [{name: a, image: " "}]}}}}
      - {metadata: {name: a.$NAME}}
  - {of: services post, body: [{spec: {type: LoadBalancer, ports: [{port: 10250}]}}, {spec: {clusterIP: None, externalName: a}}]}
  - of: ingresses.* post
    body: [{metadata: {annotations: {kubernetes.io/ingress.class: skep}}}, {metadata: {annotations: {kubernetes.io/ingress.class: a}}}]
  - {of: events* post, body: [{metadata: {name: "A:$NAME"}}]}
  - {of: jobs.v1.batch put, body: [{spec: {completions: 2, parallelism: 2}}]}

  # Patches.
  - of: (configmaps|widgets*test) patch
    header: [*merge, *strategic, *json, "Content-Type: application/json", "Content-Type: application/merge-patch+json; charset=utf-8"]
    body: ["", "null", "{}", "[]", "a: b", {metadata: {name: other}}, {metadata: {uid: other}}, {metadata: {resourceVersion: "1"}},
           {metadata: {labels: {a: 1}}}, {metadata: {labels: null}}, {kind: Secret}, {apiVersion: v2}, {metadata: null}]
  - of: (configmaps|widgets*test) patch
    header: [*json]
    body:
      - [{op: replace, path: /metadata/labels/a, value: b}]
      - [{op: replace, path: /metadata/annotations, value: {a: b}}]
      - [{op: replace, path: /metadata/annotations/a, value: b}]
      - [{op: add, path: /metadata/annotations/a, value: b}]
      - [{op: add, path: /metadata/labels/a~1b, value: c, unknown: 1}]
      - [{op: add, path: /metadata/labels/a}]
      - [{op: add, path: metadata/labels/a, value: b}]
      - [{op: remove, path: /metadata/labels/a}]
      - [{op: test, path: /metadata/labels/a, value: null}]
      - [{op: test, path: /metadata/name, value: other}]
      - [{op: copy, from: /metadata/name, path: /metadata/labels/a}, {op: move, from: /metadata/labels/a, path: /metadata/labels/b}]
      - [{op: copy, from: /metadata/labels/a, path: /metadata/labels/b}]
      - [{op: add, path: /metadata/finalizers, value: [a/a, a/b]}, {op: remove, path: /metadata/finalizers/-1}]
      - [{op: add, path: /metadata/finalizers, value: [a/a]}, {op: add, path: /metadata/finalizers/-1, value: a/b}]
      - [{op: unknown, path: /a}]
      - [{}]
  - of: deployments.v1.apps patch
    header: [*json]
    body:
      - [{op: add, path: /spec/template/spec/containers/0/resources/limits, value: {cpu: 1}}]
      - [{op: add, path: /spec/template/spec/securityContext/runAsUser, value: 1}]
      - [{op: replace, path: /spec/paused, value: true}]
  - of: deployments.v1.apps patch
    header: [*strategic]
    body:
      - {spec: {strategy: {$retainKeys: [type], type: Recreate}}}
      - {spec: {strategy: {$patch: replace, type: Recreate}}}
      - {spec: {strategy: {$patch: delete}}}
      - {spec: {strategy: {$patch: unknown}}}
      - {metadata: {$deleteFromPrimitiveList/finalizers: [a/a], finalizers: [a/b, a/b]}}
      - {spec: {template: {spec: {containers: [{name: n1, image: a, env: [{name: a, value: null}]}]}}}}
      - {spec: {template: {spec: {containers: [{image: a}]}}}}
      - {spec: {template: {spec: {containers: [{$patch: replace}, {name: n1, image: a}]}}}}
      - {spec: {template: {spec: {containers: [{name: n0, env: [{name: n0, $patch: delete}, {name: n2}]}]}}}}
      - {spec: {template: {spec: {containers: [{name: n0, $setElementOrder/env: [{name: n1}, {name: n0}]}]}}}}
      - {spec: {template: {spec: {containers: [{name: n0, env: []}]}}}}
      - {spec: {template: {spec: {volumes: [{name: data, $retainKeys: [name, secret], secret: {secretName: a}}]}}}}
  - of: (configmaps|widgets*test) patch
    query: [fieldManager=a, fieldManager=a&force=True, fieldManager=a&force=False, fieldManager=a&dryRun=All, ""]
    header: [*apply]
    body: [{apiVersion: $VERSION, kind: $KIND, metadata: {name: $NAME, labels: {case: other}}}]
  - of: (configmaps|widgets*test) patch
    query: [fieldManager=a]
    header: [*apply]
    body:
      - ""
      - {metadata: {name: $NAME}}
      - {apiVersion: $VERSION, kind: $KIND}
      - {apiVersion: $VERSION, kind: $KIND, metadata: {name: other}}
      - {apiVersion: $VERSION, kind: $KIND, metadata: {name: $NAME, creationTimestamp: null, labels: null}}
      - {apiVersion: $VERSION, kind: $KIND, metadata: {name: $NAME, managedFields: []}}
      - {apiVersion: $VERSION, kind: $KIND, metadata: {name: $NAME}, unknown: 1}
  - of: deployments.*/scale patch
    query: [fieldManager=a&force=true]
    header: [*apply]
    body: [{apiVersion: autoscaling/v1, kind: Scale, metadata: {name: $NAME}, spec: {replicas: 2}}]

  # Deleting.
  - of: (configmaps|pods|widgets*test) (delete|deletecollection)
    query:
      [dryRun=All, dryRun=x, gracePeriodSeconds=0, gracePeriodSeconds=-1, gracePeriodSeconds=x, orphanDependents=True,
       orphanDependents=False, propagationPolicy=Orphan, propagationPolicy=background, propagationPolicy=,
       orphanDependents=true&propagationPolicy=Orphan, ignoreStoreReadErrorWithClusterBreakingPotential=true, limit=1, uid=other]
  - of: (configmaps|widgets*test) delete
    query: ["", propagationPolicy=Orphan&dryRun=All]
    body:
      ["{}", "null", '""', " ", {kind: DeleteOptions, apiVersion: v1}, {kind: DeleteOptions, apiVersion: meta.k8s.io/v1},
       {kind: DeleteOptions, apiVersion: $VERSION}, {kind: $KIND, apiVersion: $VERSION}, {unknown: 1}, {preconditions: {uid: $UID}},
       {preconditions: {uid: other}}, {preconditions: {resourceVersion: "1"}}, {gracePeriodSeconds: -1}, {dryRun: [All]}]
