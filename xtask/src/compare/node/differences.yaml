# Where Skep differs from kubelet 1.34.3 in `./x compare node`, and why. A fact is `POD NAME`; `*` stands for any text.
- reason: Kubernetes 1.35 and 1.36 changed these messages.
  facts: ["* event.Normal.Created.*", "* event.Normal.Started.*", "* event.Normal.Pulled.*"]
- reason: Since Kubernetes 1.35, the quotes in an env file are not part of the value.
  facts: ["env-file env.FILE", "env-file oci.main.process.env"]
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
- reason: Skep records a pod's volumes in files of its own, so that a container can restart without the API.
  facts: ["layout file.pods/*/volume-names*", "layout file.*/volume.json", "layout file.pods/*/plugins/kubernetes.io~csi*"]
- reason: Only the kubelet itself reads its markers of finished volumes and its checkpoint of devices.
  facts: ["layout file.pods/*/plugins/kubernetes.io~empty-dir*", "* file.device-plugins/kubelet_internal_checkpoint"]
- reason: The file of a termination message is named after the container's attempt. The kubelet's name is random.
  facts: ["layout file.pods/*/containers/*/*"]
- reason: The kubelet holds a raw block device open with a further mount and a loop device. Skep leaves that to the driver.
  facts: ["layout *.plugins/kubernetes.io/csi/volumeDevices/*/dev*"]
- reason: Skep's sockets are for root only. So are the kubelet's, since connecting needs write permission.
  facts: ["* file.pod-resources/kubelet.sock", "* file.device-plugins/kubelet.sock"]
- reason: Skep's node has a built-in CSI driver.
  facts: ["* file.plugins/local.csi.skep.io*", "* file.plugins_registry/local.csi.skep.io.sock"]
- reason: Skep keeps the logs of deleted pods within a budget. The kubelet removes them at its next garbage collection.
  facts: ["left log.*"]
- reason: The kubelet lowers the CPU weight of a QoS class up to a minute after its pods are gone.
  facts: ["left cgroup./kubepods/burstable/cpu.shares", "left cgroup./kubepods/burstable/cpu.weight"]
