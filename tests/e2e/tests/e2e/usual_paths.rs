//! Add-ons find logs, volumes, the runtime and CNI at the host paths that their manifests name.

use std::process::Command;

use anyhow::Result;
use serde_json::{Value, json};
use skep_e2e::TestCluster;
use skep_testkit::cgroup2_root;
use skep_testkit::cluster::read;

const AGENT: &str = "
apiVersion: v1
kind: Pod
metadata: {name: agent}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: busybox:1
      command: [sleep, '3600']
      volumeMounts:
        - {name: logs, mountPath: /var/log, readOnly: true}
        - {name: socket, mountPath: /cri.sock}
        - {name: run, mountPath: /host/run, readOnly: true}
        - {name: kubelet, mountPath: /pod-resources}
        - {name: bin, mountPath: /host/bin}
        - {name: conf, mountPath: /host/net.d}
  volumes:
    - {name: logs, hostPath: {path: /var/log}}
    - {name: socket, hostPath: {path: /run/containerd/containerd.sock, type: Socket}}
    - {name: run, hostPath: {path: /var/run}}
    - {name: kubelet, hostPath: {path: /var/lib/kubelet/pod-resources, type: Directory}}
    - {name: bin, hostPath: {path: /opt/cni/bin, type: Directory}}
    - {name: conf, hostPath: {path: /etc/cni/net.d, type: Directory}}
";

const LIMITED: &str = "
apiVersion: v1
kind: Pod
metadata:
  name: limited
  annotations: {kubernetes.io/ingress-bandwidth: 1M, kubernetes.io/egress-bandwidth: 2M}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: main, image: 'busybox:1', command: [sh, -c, 'echo hello; exec sleep 3600']}]
";

/// Installs a plugin that records the input of ADD, and returns the previous result.
const INSTALL: &str = r#"cat >/host/bin/bandwidth <<'END'
#!/bin/sh
[ "$CNI_COMMAND" != ADD ] || tee "$0.input" | sed 's/.*"prevResult":\(.*\),"runtimeConfig".*/\1/'
END
chmod +x /host/bin/bandwidth"#;

#[test]
fn add_ons_find_the_node_at_the_usual_paths() -> Result<()> {
    let mut test = TestCluster::start("e2e-paths")?;
    let run = |test: &TestCluster, pod: &str, script: &str| {
        test.cluster
            .kubectl(&["exec", pod, "--", "sh", "-c", script])
    };
    test.apply(AGENT)?;
    test.cluster.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "--timeout=120s",
        "pod/agent",
    ])?;
    run(
        &test,
        "agent",
        "[ /cri.sock -ef /host/run/containerd/containerd.sock ] && [ -S /pod-resources/kubelet.sock ]",
    )?;

    run(&test, "agent", INSTALL)?;
    let mut list: Value =
        serde_json::from_str(&run(&test, "agent", "cat /host/net.d/*.conflist")?)?;
    list["plugins"]
        .as_array_mut()
        .unwrap()
        .push(json!({"type": "bandwidth", "capabilities": {"bandwidth": true}}));
    run(
        &test,
        "agent",
        &format!("cd /host/net.d; echo '{list}' >new; mv new *.conflist"),
    )?;
    test.cluster.kill()?;
    test.cluster.restart()?;
    test.apply(LIMITED)?;
    test.cluster.kubectl(&[
        "wait",
        "--for=condition=Ready",
        "--timeout=120s",
        "pod/limited",
    ])?;
    let shown = ["get", "pod", "limited", "-o", "json"];
    let pod: Value = serde_json::from_str(&test.cluster.kubectl(&shown)?)?;
    let text = |pointer: &str| pod.pointer(pointer).and_then(Value::as_str).unwrap();
    let input: Value =
        serde_json::from_str(&run(&test, "agent", "cat /host/bin/bandwidth.input")?)?;
    assert_eq!(
        input["prevResult"]["ips"][0]["address"],
        format!("{}/32", text("/status/podIP"))
    );
    assert_eq!(
        run(&test, "limited", "ip link")?
            .matches("qdisc tbf")
            .count(),
        2,
        "one in each direction"
    );

    let id = text("/status/containerStatuses/0/containerID").trim_start_matches("containerd://");
    let link = format!("/var/log/containers/limited_default_main-{id}.log");
    let target = format!(
        "/var/log/pods/default_limited_{}/main/0.log\n",
        text("/metadata/uid")
    );
    assert_eq!(run(&test, "agent", &format!("readlink {link}"))?, target);
    test.wait_until("the log", || {
        run(&test, "agent", &format!("grep ' stdout F hello' {link}")).is_ok()
    })?;
    test.cluster.kubectl(&["delete", "pod", "limited"])?;
    assert!(!run(&test, "agent", "ls /var/log/containers")?.contains("limited"));
    Ok(())
}

/// A pod with a claim for files and one for a block device. Its container exits on request.
fn pod_with_claims(name: &str) -> String {
    let claim = |suffix: &str, mode: &str| {
        format!(
            "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {name}-{suffix}}}, \
             spec: {{volumeMode: {mode}, accessModes: [ReadWriteOnce], \
             resources: {{requests: {{storage: 1Mi}}}}}}}}\n---\n"
        )
    };
    let pod = format!(
        "
apiVersion: v1
kind: Pod
metadata: {{name: {name}}}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: busybox:1
      command: [sh, -c, 'echo started >>/data/log; until rm /part/exit; do sleep 1; done 2>&-']
      resources: {{requests: {{cpu: 100m}}}}
      volumeMounts:
        - {{name: data, mountPath: /data}}
        - {{name: data, mountPath: /part, subPath: part}}
        - {{name: host, mountPath: /host, readOnly: true}}
      volumeDevices: [{{name: raw, devicePath: /dev/raw}}]
  volumes:
    - {{name: data, persistentVolumeClaim: {{claimName: {name}-files}}}}
    - {{name: raw, persistentVolumeClaim: {{claimName: {name}-raw}}}}
    - {{name: host, hostPath: {{path: /usr/share}}}}
"
    );
    format!(
        "---\n{}{}{pod}",
        claim("files", "Filesystem"),
        claim("raw", "Block")
    )
}

/// The mounts of Velero's node agent.
const BACKUP_AGENT: &str = "
apiVersion: v1
kind: Pod
metadata: {name: agent}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: main
      image: busybox:1
      command: [sleep, '3600']
      volumeMounts:
        - {name: pods, mountPath: /host_pods, mountPropagation: HostToContainer}
        - {name: plugins, mountPath: /var/lib/kubelet/plugins, mountPropagation: HostToContainer}
  volumes:
    - {name: pods, hostPath: {path: /var/lib/kubelet/pods}}
    - {name: plugins, hostPath: {path: /var/lib/kubelet/plugins}}
";

/// If `SKEP_FORMER` names the binary of an earlier release, that one starts the first pod.
#[test]
fn a_backup_agent_finds_claims_and_an_upgrade_moves_none() -> Result<()> {
    let mut test = TestCluster::start_former("e2e-claims")?;
    let ready = [
        "wait",
        "--for=condition=Ready",
        "--timeout=120s",
        "pods",
        "--all",
    ];
    let run = |test: &TestCluster, pod: &str, script: &str| {
        test.cluster
            .kubectl(&["exec", pod, "--", "sh", "-c", script])
    };
    let get = |test: &TestCluster, object: &str, path: &str| {
        test.cluster
            .kubectl(&["get", object, "-o", &format!("jsonpath={{{path}}}")])
    };
    test.apply(BACKUP_AGENT)?;
    test.apply(&pod_with_claims("old"))?;
    test.cluster.kubectl(&ready)?;
    let old = get(&test, "pod/old", ".metadata.uid")?;
    let cgroup = cgroup2_root()?.join("skep-e2e-claims");
    let places = |test: &TestCluster| -> Result<_> {
        let mounts = run(
            test,
            "agent",
            &format!("grep {old} /proc/mounts | grep -v subpaths"),
        )?;
        let pattern = format!("pod{old}");
        let cgroups = read(Command::new("find").arg(&cgroup).args(["-name", &pattern]))?;
        Ok((mounts, cgroups))
    };
    let before = places(&test)?;

    test.cluster.kill()?;
    test.upgrade()?;
    test.apply(&pod_with_claims("new"))?;
    test.cluster.kubectl(&ready)?;
    assert_eq!(
        run(&test, "old", "cat /data/log; touch /part/exit")?,
        "started\n"
    );
    test.wait_until("the container's second start", || {
        run(&test, "old", "[ -b /dev/raw ] && cat /data/log")
            .is_ok_and(|log| log == "started\nstarted\n")
    })?;
    assert_eq!(places(&test)?, before);

    let new = get(&test, "pod/new", ".metadata.uid")?;
    let files = get(&test, "pvc/new-files", ".spec.volumeName")?;
    let raw = get(&test, "pvc/new-raw", ".spec.volumeName")?;
    let restore = format!(
        "cd /host_pods/{new}; [ -b volumeDevices/*/{raw} ] && cd volumes/*/{files}/mount \
         && cat log && echo restored >file"
    );
    assert_eq!(run(&test, "agent", &restore)?, "started\n");
    assert_eq!(run(&test, "new", "cat /data/file")?, "restored\n");
    assert!(cgroup.join(format!("kubepods/burstable/pod{new}")).exists());

    test.cluster.kubectl(&["delete", "pod", "old", "new"])?;
    let left = "find /var/lib/kubelet/plugins/kubernetes.io ! -type d -o -name '*pvc-*'";
    assert_eq!(run(&test, "agent", left)?, "");
    test.cluster.kubectl(&["delete", "pod", "agent"])?;
    assert!(!cgroup.join("pods").exists());
    Ok(())
}
