//! Add-ons find logs, the runtime and CNI at the host paths that their published manifests name.

use anyhow::Result;
use serde_json::{Value, json};
use skep_e2e::TestCluster;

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
