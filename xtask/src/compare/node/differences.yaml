# Where Skep differs from kubelet 1.34.3 in `./x compare node`, and why. A fact is `POD NAME`; `*` stands for any text.
- reason: Kubernetes 1.35 and 1.36 changed these messages.
  facts: ["* event.Normal.Created.*", "* event.Normal.Started.*", "* event.Normal.Pulled.*"]
- reason: Since Kubernetes 1.35, the quotes in an env file are not part of the value.
  facts: ["env-file env.FILE", "env-file oci.main.process.env"]
- reason: Skep has no cgroups for QoS classes. Each pod's cgroup is directly below that of all pods.
  facts: ["* oci.*.linux.cgroupsPath"]
- reason: The pause container has a seccomp profile only if the pod has one or shares its PID namespace.
  facts: ["* oci.sandbox.linux.seccomp"]
- reason: Kubernetes 1.36 added a pod's own resources to its status.
  facts: ["pod-level status.resources.*", "pod-level status.allocatedResources.*"]
- reason: Both show their runtime's hostname. Skep's node in a network namespace has its own; the kubelet's has the machine's.
  facts:
  - host-namespaces hostname
  - host-namespaces env.HOSTNAME
  - host-namespaces content./etc/hostname
  - host-namespaces oci.main.process.env
- reason: If the deadline passes while the sandbox is created, Skep tries no container. The kubelet finishes its sync first.
  facts: ["deadline event.Warning.ErrImageNeverPull.*", "deadline event.Warning.Failed.*"]
- reason: Under the kubelet, one pod's pull with a Secret takes a preloaded image away from the other pods.
  facts: ["preloaded-and-pulled failed-pull.*"]
- reason: The kubelet needs a feature gate and containerd 2.1 for image volumes.
  facts: ["pulled-volume moved-tag.*"]
- reason: With containerd 1.6, the kubelet does not end a pull that makes no progress.
  facts: ["stalled-* stalled-pull.12"]
