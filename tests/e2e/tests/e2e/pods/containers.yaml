# Pods for pods.rs. $EARS is the address of a pod that records HTTP requests; $CPU and $MEMORY are the node's resources.

# Environment.
- name: env-of-objects
  script: echo $ONE $SECRET $M_one $S_one
  container:
    env:
    - {name: ONE, valueFrom: {configMapKeyRef: {name: things, key: one}}}
    - {name: SECRET, valueFrom: {secretKeyRef: {name: secrets, key: one}}}
    envFrom: [{prefix: M_, configMapRef: {name: things}}, {prefix: S_, secretRef: {name: secrets}}]
  prints: 1 s1 1 s1
- name: env-of-pod
  script: echo $NAME $NAMESPACE $IP $HOST $POD_UID
  container:
    env:
    - {name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: HOST, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
    - {name: POD_UID, valueFrom: {fieldRef: {fieldPath: metadata.uid}}}
  prints: env-of-pod default {/status/podIP} {/status/hostIP} {/metadata/uid}
- name: env-of-resources
  script: echo $CPU_LIMIT $CPU_REQUEST $MEMORY_LIMIT $MEMORY_REQUEST
  container:
    resources: {limits: {cpu: 1250m, memory: 64Mi}, requests: {cpu: 10m, memory: 32Mi}}
    env:
    - {name: CPU_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
    - {name: CPU_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: 1m}}}
    - {name: MEMORY_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory}}}
    - {name: MEMORY_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.memory, divisor: 1Mi}}}
  prints: 2 10 67108864 32
- name: env-of-node
  script: echo ${CPU_LIMIT} ${MEMORY_LIMIT}Ki
  container:
    env:
    - {name: CPU_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
    - {name: MEMORY_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: 1Ki}}}
  prints: $CPU $MEMORY
- name: env-of-services
  script: echo $WEB_SERVICE_HOST $WEB_SERVICE_PORT $WEB_PORT $WEB_PORT_8765_TCP_ADDR
  prints: 10.96.77.7 8765 tcp://10.96.77.7:8765 10.96.77.7

# Commands, and variables in them.
- name: words-of-image
  container: {image: "skep-echo:v1"}
  shows: {/status/phase: Failed, /status/containerStatuses/0/state/terminated/exitCode: 2}
- name: words-after-images
  container: {image: "skep-echo:v1", args: [--version]}
  prints: skep-echo $VERSION
- name: words-for-images
  container: {command: [echo, in its place]}
  prints: in its place
- name: words-of-both
  container:
    env: [{name: FOO, value: foo}, {name: BAR, value: "$(FOO)-bar;$(NONE);$$(FOO)"}]
    command: [sh, -c, 'echo "$0 $1"', "$(BAR)"]
    args: ["$(FOO)!"]
  prints: foo-bar;$(NONE);$(FOO) foo!

# Termination and termination messages.
- name: ends-well
  script: echo said; exit 0
  container: {terminationMessagePolicy: FallbackToLogsOnError}
  shows: {/status/phase: Succeeded, /status/containerStatuses/0/state/terminated/message: null}
- name: ends-well-with-words
  script: echo -n OK > /dev/termination-log
  container: {terminationMessagePolicy: FallbackToLogsOnError}
  shows: {/status/phase: Succeeded, /status/containerStatuses/0/state/terminated/message: OK}
- name: ends-badly
  script: echo -n DONE; exit 1
  container: {terminationMessagePolicy: FallbackToLogsOnError}
  shows:
    /status/phase: Failed
    /status/containerStatuses/0/state/terminated/message: DONE
    /status/containerStatuses/0/state/terminated/reason: Error
- name: ends-elsewhere
  script: echo -n DONE > /dev/termination-custom-log
  container: {terminationMessagePath: /dev/termination-custom-log, securityContext: {runAsUser: 1000}}
  shows: {/status/phase: Succeeded, /status/containerStatuses/0/state/terminated/message: DONE}
- name: restarts-always
  script: &thrice 'echo x >> /count/file; case $(wc -l < /count/file) in 1) exit 1;; 2) exit 0;; esac; sleep 3600'
  container: &count {volumeMounts: [{name: count, mountPath: /count}]}
  spec: {restartPolicy: Always, volumes: [{name: count, emptyDir: {}}]}
  shows: {/status/phase: Running, /status/containerStatuses/0/restartCount: 2, /status/containerStatuses/0/ready: true}
- name: restarts-on-failure
  script: *thrice
  container: *count
  spec: {restartPolicy: OnFailure, volumes: [{name: count, emptyDir: {}}]}
  shows: {/status/phase: Succeeded, /status/containerStatuses/0/restartCount: 1, /status/containerStatuses/0/ready: false}
- name: restarts-never
  script: *thrice
  container: *count
  spec: {volumes: [{name: count, emptyDir: {}}]}
  shows: {/status/phase: Failed, /status/containerStatuses/0/restartCount: 0, /status/containerStatuses/0/ready: false}
- name: runs-too-long
  script: sleep 3600
  spec: {activeDeadlineSeconds: 3600}
  shows: {/status/phase: Failed, /status/reason: DeadlineExceeded}

# Init containers.
- name: init-then-ends
  script: cat /shared/order
  container: &shared {volumeMounts: [{name: shared, mountPath: /shared}]}
  spec:
    volumes: [{name: shared, emptyDir: {}}]
    initContainers:
    - {name: one, image: "busybox:1", command: [sh, -c, echo 1 >> /shared/order], volumeMounts: &at [{name: shared, mountPath: /shared}]}
    - {name: two, image: "busybox:1", command: [sh, -c, echo 2 >> /shared/order], volumeMounts: *at}
  prints: |
    1
    2
- name: init-then-runs
  script: test "$(cat /shared/order)" = "$(printf '1\n2')" && sleep 3600
  container: *shared
  spec:
    restartPolicy: Always
    volumes: [{name: shared, emptyDir: {}}]
    initContainers:
    - {name: one, image: "busybox:1", command: [sh, -c, echo 1 >> /shared/order], volumeMounts: *at}
    - {name: two, image: "busybox:1", command: [sh, -c, echo 2 >> /shared/order], volumeMounts: *at}
  shows: {/status/phase: Running, /status/initContainerStatuses/1/ready: true, /status/containerStatuses/0/restartCount: 0}
- name: init-fails
  script: echo never
  spec: {initContainers: [{name: bad, image: "busybox:1", command: ["false"]}]}
  shows:
    /status/phase: Failed
    /status/initContainerStatuses/0/restartCount: 0
    /status/containerStatuses/0/state/waiting/reason: PodInitializing
- name: init-fails-again
  script: echo never
  spec: {restartPolicy: Always, initContainers: [{name: bad, image: "busybox:1", command: ["false"]}]}
  shows:
    /status/phase: Pending
    /status/initContainerStatuses/0/restartCount: 1+
    /status/containerStatuses/0/state/waiting/reason: PodInitializing

# Hosts files.
- name: hosts-of-pod
  script: head -n 1 /etc/hosts; grep foo /etc/hosts
  spec: {hostAliases: [{ip: 123.45.67.89, hostnames: [foo, bar]}]}
  prints: "# Kubernetes-managed hosts file.\n123.45.67.89\tfoo\tbar"
- name: hosts-of-a-subdomain
  script: grep querier /etc/hosts
  spec: {hostname: querier, subdomain: dns-test}
  prints: "{/status/podIP}\tquerier.dns-test.default.svc.cluster.local\tquerier"
- name: hosts-of-node
  script: head -n 1 /etc/hosts
  spec: {hostNetwork: true}
  prints: "# Kubernetes-managed hosts file (host network)."
- name: hosts-of-its-own
  script: cat /etc/hosts
  container: {volumeMounts: [{name: own, mountPath: /etc/hosts, subPath: one}]}
  spec: {volumes: [{name: own, configMap: {name: things}}]}
  prints: "1"

# DNS servers.
- name: asks-its-own
  script: cat /etc/resolv.conf
  spec: {dnsPolicy: None, dnsConfig: {nameservers: [1.1.1.1], searches: [resolv.conf.local], options: [{name: ndots, value: "2"}]}}
  prints: "search resolv.conf.local\nnameserver 1.1.1.1\noptions ndots:2"

# Security context.
- name: may-not-write
  script: touch /here 2> /dev/null && echo written || echo refused
  container: {securityContext: {readOnlyRootFilesystem: true}}
  prints: refused
- name: may-write
  script: touch /here && echo written; grep -E 'CapEff|NoNewPrivs' /proc/self/status
  container: {securityContext: {readOnlyRootFilesystem: false, privileged: false}}
  prints: "written\nCapEff:\t00000000a80425fb\nNoNewPrivs:\t0"
- name: is-somebody
  script: id -u; grep NoNewPrivs /proc/self/status
  container: {securityContext: {runAsUser: 65534, allowPrivilegeEscalation: false}}
  prints: "65534\nNoNewPrivs:\t1"
- name: is-who-the-container-says
  script: id -u; id -g
  container: {securityContext: {runAsUser: 1001, runAsGroup: 2002}}
  spec: {securityContext: {runAsUser: 1, runAsGroup: 2}}
  prints: "1001\n2002"
- name: is-who-the-pod-says
  script: id -u; id -g
  spec: {securityContext: {runAsUser: 1001, runAsGroup: 2002}}
  prints: "1001\n2002"
- name: has-sysctls
  script: cat /proc/sys/kernel/shm_rmid_forced
  spec: {securityContext: {sysctls: [{name: kernel.shm_rmid_forced, value: "1"}]}}
  prints: "1"
- name: has-a-class
  script: echo runs
  spec: {runtimeClassName: runc}
  prints: runs

# Subpaths with variable expansion.
- name: path-of-name
  script: echo written > /sub/file; cat /whole/path-of-name/file
  container:
    env: [{name: NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
    volumeMounts: [{name: v, mountPath: /whole}, {name: v, mountPath: /sub, subPathExpr: $(NAME)}]
  spec: &empty {volumes: [{name: v, emptyDir: {}}]}
  prints: written
- name: path-of-a-user
  script: touch /sub/file; stat -c '%a %g' /sub
  container: {volumeMounts: [{name: v, mountPath: /sub, subPath: new}]}
  spec: {securityContext: {runAsUser: 1001, fsGroup: 1002}, volumes: [{name: v, emptyDir: {}}]}
  prints: 2777 1002
- name: mount-in-a-mount
  script: cat /outer/one /outer/in/ner/one
  container: {volumeMounts: [{name: v, mountPath: /outer}, {name: v, mountPath: /outer/in/ner}]}
  spec: {volumes: [{name: v, configMap: {name: things}}, {name: unused, secret: {secretName: none}}]}
  prints: "11"
- name: variable-of-a-file
  script: echo $A
  container: {env: [{name: A, valueFrom: {fileKeyRef: {volumeName: v, path: env, key: K}}}]}
  spec:
    volumes: [{name: v, emptyDir: {}}]
    initContainers:
    - {name: i, image: "busybox:1", command: [sh, -c, "echo \"K='v'\" > /v/env"], volumeMounts: [{name: v, mountPath: /v}]}
  prints: v
- name: path-from-the-root
  script: echo never
  container: {env: [{name: WHERE, value: /tmp}], volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(WHERE)}]}
  spec: *empty
  shows: &refused {/status/phase: Pending, /status/containerStatuses/0/state/waiting/reason: CreateContainerConfigError}
- name: path-upwards
  script: echo never
  container: {env: [{name: WHERE, value: ..}], volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(WHERE)}]}
  spec: *empty
  shows: *refused
- name: path-of-annotation
  script: echo written > /sub/file; cat /whole/there/path/file
  container:
    env: [{name: WHERE, valueFrom: {fieldRef: {fieldPath: "metadata.annotations['where']"}}}]
    volumeMounts: [{name: v, mountPath: /whole}, {name: v, mountPath: /sub, subPathExpr: $(WHERE)/path}]
  spec: *empty
  prints: written

# An invalid annotation is ignored, with an event.
- name: mistyped-translation
  script: "true"
  metadata: {annotations: {network.skep.io/service-translation: packets}}
- name: valid-translation
  script: "true"
  metadata: {annotations: {network.skep.io/service-translation: packet}}

# Probes. Those that must pass have a long timeout: while all these pods start, the default of one second is too short.
- name: probes-pass
  spec:
    restartPolicy: Always
    containers:
    - name: http
      image: skep-echo:v1
      args: [serve, --grpc, "5000"]
      startupProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1, failureThreshold: 600}
      livenessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1, timeoutSeconds: 30}
    - name: grpc
      image: busybox:1
      command: [sleep, "3600"]
      startupProbe: {grpc: {port: 5000}, periodSeconds: 1, failureThreshold: 600}
      livenessProbe: {grpc: {port: 5000}, periodSeconds: 1, timeoutSeconds: 30}
    - name: tcp
      image: busybox:1
      command: [sleep, "3600"]
      startupProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, failureThreshold: 600}
      livenessProbe: {tcpSocket: {port: 8080}, periodSeconds: 1, timeoutSeconds: 30}
    - name: exec
      image: busybox:1
      command: [sh, -c, echo ok > /tmp/health; sleep 3600]
      startupProbe: {exec: {command: [cat, /tmp/health]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 600}
      livenessProbe: {exec: {command: [cat, /tmp/health]}, periodSeconds: 1, timeoutSeconds: 30}
  shows:
    /status/phase: Running
    /status/containerStatuses/0/ready: true
    /status/containerStatuses/1/ready: true
    /status/containerStatuses/2/ready: true
    /status/containerStatuses/3/ready: true
- name: probe-fails
  script: mkdir /tmp/w; echo ok > /tmp/w/healthz; httpd -p 8080 -h /tmp/w; until [ -e /tmp/started ]; do sleep 0.1; done; rm /tmp/w/healthz; sleep 3600
  container:
    startupProbe: {exec: {command: [touch, /tmp/started]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 600}
    livenessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1, failureThreshold: 1}
  spec: {restartPolicy: Always}
  shows: {/status/phase: Running, /status/containerStatuses/0/restartCount: 2+}
- name: probe-errors
  script: sleep 3600
  container: {livenessProbe: {exec: {command: [/none]}, periodSeconds: 1, timeoutSeconds: 30, failureThreshold: 1}}
  spec: {restartPolicy: Always}
  shows: {/status/phase: Running}
- name: probe-of-nobody
  container: {image: "skep-echo:v1", args: [serve, --grpc, "5000"], livenessProbe: {grpc: {port: 2333}, periodSeconds: 1, failureThreshold: 1}}
  spec: {restartPolicy: Always}
  shows: {/status/phase: Running, /status/containerStatuses/0/restartCount: 1+}
- name: ready-late
  script: sleep 3600
  container: {readinessProbe: {exec: {command: ["true"]}, initialDelaySeconds: 5, periodSeconds: 1, timeoutSeconds: 30}}
  spec: {restartPolicy: Always}
  shows: {/status/phase: Running, /status/containerStatuses/0/ready: true, /status/containerStatuses/0/restartCount: 0}
- name: ready-never
  script: sleep 3600
  container: {readinessProbe: {exec: {command: ["false"]}, periodSeconds: 1}}
  spec: {restartPolicy: Always}
  shows: {/status/phase: Running, /status/containerStatuses/0/ready: false}

# Hooks.
- name: hook-holds-next-container
  spec:
    volumes: [{name: v, emptyDir: {}}]
    containers:
    - name: first
      image: busybox:1
      command: [sleep, "3600"]
      volumeMounts: [{name: v, mountPath: /v}]
      lifecycle: {postStart: {exec: {command: [sh, -c, sleep 2; touch /v/done]}}}
    - {name: c, image: "busybox:1", command: [test, -e, /v/done], volumeMounts: [{name: v, mountPath: /v}]}
  shows: {/status/containerStatuses/0/state/terminated/exitCode: 0, /status/containerStatuses/1/ready: true}
- name: hooks-by-command
  script: &ends trap exit TERM; sleep 3600 & wait
  container:
    lifecycle:
      postStart: {exec: {command: [wget, -q, -O, /dev/null, "http://$EARS:8080/started-by-command"]}}
      preStop: {exec: {command: [wget, -q, -O, /dev/null, "http://$EARS:8080/stopped-by-command"]}}
  spec: {terminationGracePeriodSeconds: 30}
  shows: {/status/phase: Running}
- name: hooks-by-request
  script: *ends
  container:
    lifecycle:
      postStart: {httpGet: {host: $EARS, port: 8080, path: /started-by-request}}
      preStop: {httpGet: {host: $EARS, port: 8080, path: /stopped-by-request}}
  spec: {terminationGracePeriodSeconds: 30}
  shows: {/status/phase: Running}

# The files of an image as a volume: nobody can write or run them.
- name: image-volume
  script: ls /image/skep-echo && ! touch /image/new 2>/dev/null && ! /image/skep-echo 2>/dev/null
  container: {volumeMounts: [{name: image, mountPath: /image}]}
  spec: {volumes: [{name: image, image: {reference: "skep-echo:v1", pullPolicy: Never}}]}
  prints: |
    /image/skep-echo
