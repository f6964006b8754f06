# The pods of `./x compare node`. A case is merged into `base`: objects by key, and lists are appended.
# `container` is the container that runs look.sh, which reports the files below /v.
objects:
- {apiVersion: v1, kind: ConfigMap, metadata: {name: map}, data: {a: one, b.c: "two\nlines"}, binaryData: {bin: aGk=}}
- {apiVersion: v1, kind: Secret, metadata: {name: secret}, stringData: {a: hidden}}

base:
  metadata: {}
  spec:
    nodeName: NODE_NAME
    restartPolicy: Never
    terminationGracePeriodSeconds: 1
    volumes: [{name: out, hostPath: {path: OUT_DIR}}]
  container:
    name: main
    image: busybox:1
    command: [sh, /out/look.sh]
    env: [{name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    volumeMounts: [{name: out, mountPath: /out}]

identities:
  root: {}
  user: {spec: {securityContext: {runAsUser: 1001}}}
  group: {spec: {securityContext: {runAsUser: 1001, runAsGroup: 1002, fsGroup: 1003, supplementalGroups: [7, 5]}}}
  mixed:
    container: {securityContext: {runAsUser: 1001}}
    spec: {initContainers: [{name: init, image: "busybox:1", command: ["true"], securityContext: {runAsUser: 1004}}]}

# Each runs with each identity.
volumes:
  generated:
    metadata: {labels: {app: web}, annotations: {text: "a \"b\" \e \u00a0 \u00e9\n"}}
    spec:
      volumes:
      - {name: map, configMap: {name: map}}
      - {name: items, configMap: {name: map, defaultMode: 256, items: [{key: a, path: ./x/z/a}, {key: bin, path: b, mode: 73}]}}
      - {name: secret, secret: {secretName: secret, defaultMode: 256}}
      - {name: optional, secret: {secretName: none, optional: true}}
      - name: downward
        downwardAPI:
          items:
          - {path: labels, fieldRef: {fieldPath: metadata.labels}}
          - {path: annotations, fieldRef: {fieldPath: metadata.annotations}}
          - {path: cpu, resourceFieldRef: {containerName: main, resource: limits.cpu}}
      - name: projected
        projected:
          defaultMode: 292
          sources: [{serviceAccountToken: {path: token}}, {secret: {name: secret}}, {configMap: {name: map, items: [{key: a, path: d/a}]}}]
    container:
      volumeMounts:
      - {name: map, mountPath: /v/map}
      - {name: items, mountPath: /v/items}
      - {name: secret, mountPath: /v/secret}
      - {name: optional, mountPath: /v/optional}
      - {name: downward, mountPath: /v/downward}
      - {name: projected, mountPath: /v/projected}
  empty:
    spec:
      volumes:
      - {name: disk, emptyDir: {}}
      - {name: memory, emptyDir: {medium: Memory}}
      - {name: small, emptyDir: {medium: Memory, sizeLimit: 1Mi}}
    container:
      resources: {limits: {memory: 64Mi}}
      volumeMounts:
      - {name: disk, mountPath: /v/disk}
      - {name: disk, mountPath: v/relative, readOnly: true}
      - {name: memory, mountPath: /v/memory}
      - {name: small, mountPath: /v/small}
  subpath:
    spec:
      volumes:
      - {name: disk, emptyDir: {}}
      - {name: memory, emptyDir: {medium: Memory}}
      - {name: map, configMap: {name: map}}
    container:
      volumeMounts:
      - {name: disk, mountPath: /v/disk}
      - {name: disk, mountPath: /v/deep, subPath: a/b}
      - {name: disk, mountPath: /v/expanded, subPathExpr: logs/$(POD)}
      - {name: memory, mountPath: /v/memory, subPath: a}
      - {name: map, mountPath: /v/key, subPath: a}
      - {name: map, mountPath: /v/no-key, subPath: none}
  nested:
    spec:
      volumes:
      - {name: map, configMap: {name: map}}
      - {name: secret, secret: {secretName: secret}}
      - {name: disk, emptyDir: {}}
    container:
      volumeMounts:
      - {name: disk, mountPath: /v/map/x/secret/disk}
      - {name: secret, mountPath: /v/map/x/secret/}
      - {name: disk, mountPath: /v/map/a}
      - {name: map, mountPath: /v/map}

others:
  host-path:
    spec:
      volumes:
      - {name: directory, hostPath: {path: OUT_DIR/made/here, type: DirectoryOrCreate}}
      - {name: file, hostPath: {path: OUT_DIR/file, type: FileOrCreate}}
      - {name: untyped, hostPath: {path: OUT_DIR/untyped}}
    container:
      volumeMounts: [{name: directory, mountPath: /v/d}, {name: file, mountPath: /v/f}, {name: untyped, mountPath: /v/u}]
  env:
    container:
      args: [$(A), $$(A), $(NONE), $(M_a)]
      workingDir: /made
      resources: {requests: {cpu: 10m, memory: 10Mi}, limits: {cpu: 1500m, memory: 100Mi}}
      envFrom: [{prefix: M_, configMapRef: {name: map}}, {secretRef: {name: secret}}, {secretRef: {name: none, optional: true}}]
      env:
      - {name: A, value: $(a)-$(LATER)-$(KUBERNETES_SERVICE_PORT)}
      - {name: LATER, value: x}
      - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
      - {name: HOST_IPS, valueFrom: {fieldRef: {fieldPath: status.hostIPs}}}
      - {name: POD_IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}
      - {name: ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
      - {name: CPU, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
      - {name: MEMORY, valueFrom: {resourceFieldRef: {resource: requests.memory, divisor: 1M}}}
      - {name: PAGES, valueFrom: {resourceFieldRef: {resource: limits.hugepages-2Mi}}}
      - {name: OPTIONAL, valueFrom: {configMapKeyRef: {name: map, key: none, optional: true}}}
  env-file:
    spec:
      volumes: [{name: disk, emptyDir: {}}]
      initContainers:
      - {name: init, image: "busybox:1", command: [sh, -c, "echo \"K='v'\" >/v/env"], volumeMounts: [{name: disk, mountPath: /v}]}
    container:
      env:
      - {name: FILE, valueFrom: {fileKeyRef: {volumeName: disk, path: env, key: K}}}
      - {name: OPTIONAL, valueFrom: {fileKeyRef: {volumeName: disk, path: env, key: NONE, optional: true}}}
  fqdn:
    spec: {hostname: h, subdomain: s, setHostnameAsFQDN: true, hostAliases: [{ip: 192.0.2.9, hostnames: [a, b]}]}
  dns:
    spec: {subdomain: s, dnsConfig: {nameservers: [192.0.2.53], searches: [a.example], options: [{name: edns0}]}}
  host-namespaces:
    spec: {hostNetwork: true, hostPID: true, hostIPC: true, automountServiceAccountToken: false}
    container: {env: [{name: POD_IPS, valueFrom: {fieldRef: {fieldPath: status.podIPs}}}]}
  shared-processes:
    spec:
      shareProcessNamespace: true
      securityContext: {sysctls: [{name: net/ipv4/ip_local_port_range, value: 2000 3000}, {name: kernel.shm_rmid_forced, value: "1"}]}
  restricted:
    spec: {securityContext: {runAsNonRoot: true, runAsUser: 1001, seccompProfile: {type: RuntimeDefault}}}
    container:
      securityContext:
        {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL], add: [NET_BIND_SERVICE]}}
  group-only: {container: {securityContext: {runAsGroup: 7}, stdin: true, tty: true}}
  guaranteed: {container: {resources: {limits: {cpu: 200m, memory: 64Mi}}}}
  pod-level: {spec: {resources: {requests: {cpu: 10m, memory: 500Mi}, limits: {cpu: 500m, memory: 600Mi}}}}
  sidecar:
    spec: {initContainers: [{name: side, image: "busybox:1", command: [sleep, "100000"], restartPolicy: Always}]}
    container: {resources: {requests: {memory: 500Mi}}}
  probe:
    container:
      env: [{name: WORD, value: two words}]
      readinessProbe: {exec: {command: [test, $(WORD), "=", two words]}, periodSeconds: 2, timeoutSeconds: 30}
  unready: {container: {readinessProbe: {exec: {command: [sh, -c, echo no; exit 1]}, periodSeconds: 2, timeoutSeconds: 30}}}
  unused-volume: {spec: {volumes: [{name: none, secret: {secretName: none}}]}}

  message:
    spec:
      containers:
      - {name: file, image: "busybox:1", command: [sh, -c, "seq 2000 >/m; exit 3"], terminationMessagePath: m}
      - {name: log, image: "busybox:1", command: [sh, -c, "echo last; exit 4"], terminationMessagePolicy: FallbackToLogsOnError}
  no-binary: {spec: {containers: [{name: none, image: "busybox:1", command: [/none]}]}}
  init-fails:
    spec: {initContainers: [{name: a, image: "busybox:1", command: ["false"]}, {name: b, image: "busybox:1"}]}
  hook-fails: {container: {lifecycle: {postStart: {exec: {command: [sh, -c, "until test -e /out/$POD; do sleep 1; done; exit 1"]}}}}}
  deadline: {spec: {activeDeadlineSeconds: 1}, container: {image: "none:1", imagePullPolicy: Never}}
  no-image: {container: {image: "none:1", imagePullPolicy: Never}}
  bad-image: {container: {image: "UPPER case"}}
  no-key: {container: {env: [{name: A, valueFrom: {secretKeyRef: {name: secret, key: none}}}]}}
  no-map:
    spec: {volumes: [{name: v, configMap: {name: none}}]}
    container: {volumeMounts: [{name: v, mountPath: /v}]}
  no-item:
    spec: {volumes: [{name: v, secret: {secretName: secret, items: [{key: none, path: p}]}}]}
    container: {volumeMounts: [{name: v, mountPath: /v}]}
  no-socket:
    spec: {volumes: [{name: v, hostPath: {path: OUT_DIR, type: Socket}}]}
    container: {volumeMounts: [{name: v, mountPath: /v}]}
  no-variable: {container: {volumeMounts: [{name: out, mountPath: /v, subPathExpr: $(NONE)}]}}
  non-root: {spec: {securityContext: {runAsNonRoot: true}}}

  rejected-cpu: {container: {resources: {requests: {cpu: "10000"}}}}
  rejected-selector: {spec: {nodeSelector: {none: none}}}
  rejected-sysctl: {spec: {securityContext: {sysctls: [{name: kernel.msgmax, value: "1"}]}}}
  rejected-os: {spec: {os: {name: windows}}}
  rejected-os-label: {metadata: {labels: {kubernetes.io/os: windows}}}
