# Where Skep differs from kubelet 1.34.3 in `./x compare node`, and why. A fact is `POD NAME`; `*` stands for any text.
- reason: Kubernetes 1.35 and 1.36 changed these messages.
  facts: ["* event.Normal.Created.*", "* event.Normal.Started.*", "* event.Normal.Pulled.*"]
- reason: Since Kubernetes 1.35, the quotes in an env file are not part of the value.
  facts: ["env-file env.FILE", "env-file oci.main.process.env"]
- reason: Skep has no cgroups for QoS classes. Each pod's cgroup is directly below that of all pods.
  facts: ["* oci.*.linux.cgroupsPath"]
- reason: The pause container has a seccomp profile only if the pod has one or shares its PID namespace.
  facts: ["* oci.sandbox.linux.seccomp"]
