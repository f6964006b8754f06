apiVersion: v2
name: skep-network
description: Skep's eBPF network in an existing Kubernetes cluster, as an observer, a service proxy or the CNI plugin
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.30.0-0"
