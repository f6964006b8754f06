apiVersion: v1
kind: Pod
metadata: {name: mtls}
spec:
  restartPolicy: Never
  containers:
    - name: app
      image: busybox:1
      command: [ls, /tls]
      volumeMounts: [{name: tls, mountPath: /tls}]
  volumes:
    - name: tls
      projected:
        sources:
          - podCertificate: {signerName: example.com/pods, keyType: ECDSAP256, credentialBundlePath: credentials.pem}
          - clusterTrustBundle: {signerName: example.com/pods, labelSelector: {}, path: ca.pem}
