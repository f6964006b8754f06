apiVersion: v2
name: skep-service-proxy
description: Skep's eBPF service proxy, as a kube-proxy replacement in any Kubernetes cluster
type: application
version: 0.2.0
appVersion: 0.2.0
