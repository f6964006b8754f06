# cluster.sh fills in the words between @.
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {advertiseAddress: "@ADDRESS@"}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: "@VERSION@"
imageRepository: localhost
encryptionAlgorithm: ECDSA-P256
dns: {imageTag: v1.8.4}
etcd: {external: {endpoints: ["http://127.0.0.1:2379"]}}
networking: {podSubnet: 10.244.0.0/16, serviceSubnet: 10.96.0.0/16}
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: "@MODE@"
oomScoreAdj: 0
# The default would change the whole machine.
conntrack: {maxPerCore: 0}
