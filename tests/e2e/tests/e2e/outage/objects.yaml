{apiVersion: v1, kind: Service, metadata: {name: linked}, spec: {ports: [{port: 81}]}}
---
{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {name: runc}, handler: runc}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}
---
{apiVersion: resource.k8s.io/v1, kind: DeviceClass, metadata: {name: file}, spec: {}}
---
apiVersion: resource.k8s.io/v1
kind: ResourceSlice
metadata: {name: files}
spec:
  driver: files.skep.io
  nodeName: e2e-outage-1
  pool: {name: files, generation: 1, resourceSliceCount: 1}
  devices: [{name: dra1}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaim
metadata: {name: device}
spec: {devices: {requests: [{name: any, exactly: {deviceClassName: file}}]}}
---
# Writes what it gets from each kind of reference to /out/seen, and exits when that file is removed.
apiVersion: v1
kind: Pod
metadata: {name: app}
spec:
  terminationGracePeriodSeconds: 1
  runtimeClassName: runc
  imagePullSecrets: [{name: pull}]
  resourceClaims: [{name: device, resourceClaimName: device}]
  initContainers:
    - name: init
      image: "@IMAGE@"
      imagePullPolicy: Always
      command: [sh, -c, "echo kept | tee /claim/file >/ephemeral/file"]
      envFrom: [{secretRef: {name: env}}]
      volumeMounts: [{name: claim, mountPath: /claim}, {name: ephemeral, mountPath: /ephemeral}]
  containers:
    - name: main
      image: "@IMAGE@"
      imagePullPolicy: IfNotPresent
      command:
        - sh
        - -ec
        - |
          trap exit TERM
          cd /v
          for file in projected/token projected/bundle projected/certificate image/bin/busybox \
              /var/run/secrets/kubernetes.io/serviceaccount/token; do test -s $file; done
          echo $SECRET $CONFIG $SECRET_key $CONFIG_key $MANY_key $NODE $LINKED_SERVICE_PORT \
              ${HOST_IP:+ip} ${CPUS:+cpus} ${KUBERNETES_SERVICE_HOST:+api} $FILE_dra1 $FILES \
              `awk 1 secret/key config/key subpath projected/secret projected/config downward/name \
                  claim/file ephemeral/file` >/out/seen
          while [ -e /out/seen ]; do sleep 0.1; done
      env:
        - {name: SECRET, valueFrom: {secretKeyRef: {name: env, key: key}}}
        - {name: CONFIG, valueFrom: {configMapKeyRef: {name: env, key: key}}}
        - {name: NODE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: HOST_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
        - {name: CPUS, valueFrom: {resourceFieldRef: {resource: limits.cpu}}}
      envFrom: ["@MANY@", {prefix: SECRET_, secretRef: {name: from}}, {prefix: CONFIG_, configMapRef: {name: from}}]
      resources: {claims: [{name: device}], limits: {files.skep.io/file: 3}}
      volumeMounts:
        - {name: out, mountPath: /out}
        - {name: secret, mountPath: /v/secret}
        - {name: config, mountPath: /v/config}
        - {name: config, mountPath: /v/subpath, subPath: key}
        - {name: projected, mountPath: /v/projected}
        - {name: downward, mountPath: /v/downward}
        - {name: claim, mountPath: /v/claim}
        - {name: ephemeral, mountPath: /v/ephemeral}
        - {name: image, mountPath: /v/image}
  volumes:
    - {name: out, hostPath: {path: "@OUT@"}}
    - {name: secret, secret: {secretName: volume}}
    - {name: config, configMap: {name: volume}}
    - {name: downward, downwardAPI: {items: [{path: name, fieldRef: {fieldPath: metadata.name}}]}}
    - {name: claim, persistentVolumeClaim: {claimName: data}}
    - {name: image, image: {reference: "@IMAGE@"}}
    - name: ephemeral
      ephemeral:
        volumeClaimTemplate: {spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}}
    - name: projected
      projected:
        sources:
          - secret: {name: projected, items: [{key: key, path: secret}]}
          - configMap: {name: projected, items: [{key: key, path: config}]}
          - serviceAccountToken: {audience: example, path: token}
          - clusterTrustBundle: {signerName: example.com/e2e, labelSelector: {}, path: bundle}
          - podCertificate: {signerName: example.com/e2e, keyType: ED25519, credentialBundlePath: certificate}
