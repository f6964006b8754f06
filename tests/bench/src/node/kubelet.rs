//! A kubelet on the machine of Skep's node. It has a containerd of its own with the same settings,
//! and the same CNI plugin.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use kube::config::Kubeconfig;
use serde_json::json;
use skep_testkit::fleet::{Fleet, SERVER};
use skep_testkit::{Process, wait_until};

pub(super) const NODE: &str = "kubelet";
const WITHIN: Duration = Duration::from_secs(60);

/// A kubelet sets sysctls of the whole machine, and writes to places that no option changes.
const CONFINED: &str = r#"set -e
mkdir -p /var/lib/kubelet
mount -t tmpfs none /var/lib/kubelet
mount -t tmpfs none /var/log
mount -o bind,ro /proc/sys /proc/sys
echo 0 > sysctl
for name in kernel/panic kernel/panic_on_oops vm/overcommit_memory; do mount --bind sysctl /proc/sys/$name; done
exec "$@""#;

pub(super) struct Kubelet {
    process: Process,
    _containerd: Process,
}

impl Kubelet {
    /// Returns when its Node is ready.
    pub(super) async fn start(fleet: &Fleet, program: &Path, images: &[PathBuf]) -> Result<Self> {
        let node = fleet.node_dir(super::NODE);
        let (dir, at) = (node.join("peer"), |part: &str| node.join(part).display().to_string());
        fs::create_dir_all(&dir)?;
        let settings = fs::read_to_string(node.join("containerd/config.toml"))?;
        let settings = settings.replace(&at("containerd"), &at("peer")).replace(&at("run"), &at("peer"));
        fs::write(dir.join("config.toml"), settings)?;
        let mut command = fleet.on_node(super::NODE, "containerd")?;
        command.arg("--config").arg(dir.join("config.toml")).stderr(fs::File::create(dir.join("containerd.log"))?);
        let (containerd, socket) = (Process::spawn(&mut command, WITHIN)?, dir.join("containerd.sock"));
        wait_until("the kubelet's containerd", WITHIN, || Ok(socket.exists()))?;
        for image in images {
            skep_cri::import_image(&socket, "overlayfs", image).await?;
        }

        let mut kubeconfig = Kubeconfig::read_from(fleet.kubeconfig(SERVER))?;
        let cluster = kubeconfig.clusters.first_mut().and_then(|named| named.cluster.as_mut());
        cluster.context("no cluster")?.server = Some(format!("https://{}:6443", fleet.address(super::NODE)?));
        fs::write(dir.join("kubeconfig"), serde_json::to_vec(&kubeconfig)?)?;
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": format!("unix://{}", socket.display()),
            "cgroupRoot": format!("/skep-{}", super::NODE), "failCgroupV1": false, "failSwapOn": false,
            "port": 10260, "healthzPort": 0, "podLogsDir": dir.join("logs"), "oomScoreAdj": 0,
            "makeIPTablesUtilChains": false, "evictionHard": {"memory.available": "100Mi"},
            "imageGCHighThresholdPercent": 100, "featureGates": {"KubeletInUserNamespace": true},
        });
        fs::write(dir.join("config.json"), config.to_string())?;
        let mut command = fleet.on_node(super::NODE, "unshare")?;
        command.args(["--mount", "sh", "-c", CONFINED, "sh"]).arg(std::path::absolute(program)?).current_dir(&dir);
        command.args(["--config=config.json", "--kubeconfig=kubeconfig", "--hostname-override", NODE]);
        command.arg(format!("--node-ip={}", fleet.address(super::NODE)?));
        command.args(["--root-dir", &at("peer/kubelet"), "--cert-dir", &at("peer/pki")]);
        let process = Process::spawn(command.stderr(fs::File::create(dir.join("log"))?), WITHIN)?;
        let is_ready = || fleet.kubectl(&["wait", "--for=condition=Ready", "--timeout=1s", "node", NODE]).is_ok();
        wait_until("the kubelet's Node", WITHIN, || Ok(is_ready()))
            .with_context(|| fs::read_to_string(dir.join("log")).unwrap_or_default())?;
        Ok(Self { process, _containerd: containerd })
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.id()
    }
}
