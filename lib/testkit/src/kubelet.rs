//! An upstream kubelet on the machine of a fleet's first node. It has a containerd of its own with
//! the same settings, and the same CNI plugin.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::cluster::read;
use crate::fleet::Fleet;
use crate::{Process, wait_until};

/// The name of the kubelet's Node.
pub const NODE: &str = "kubelet";
const WITHIN: Duration = Duration::from_secs(60);

/// A kubelet sets sysctls of the whole machine, and writes to places that no option changes. Only
/// the mounts in its own directory leave its mount namespace: containerd needs them.
const CONFINED: &str = r#"set -e
mkdir -p /var/lib/kubelet
for dir in /var/lib/kubelet /var/log /proc/sys; do mount --make-private "$(findmnt -no TARGET -T $dir | tail -1)"; done
mount -t tmpfs none /var/lib/kubelet
mount -t tmpfs none /var/log
mount -o bind,ro /proc/sys /proc/sys
echo 0 > sysctl
for name in kernel/panic kernel/panic_on_oops vm/overcommit_memory; do mount --bind sysctl /proc/sys/$name; done
exec "$@""#;

/// A running kubelet. Its containers end with the fleet.
pub struct Kubelet {
    process: Process,
    command: Command,
    _containerd: Process,
    root: SharedMount,
    /// The socket of its containerd.
    pub socket: PathBuf,
}

/// A directory that is mounted on itself, so that mounts below it reach other namespaces.
struct SharedMount(PathBuf);

impl SharedMount {
    fn create(dir: PathBuf) -> Result<Self> {
        fs::create_dir_all(&dir)?;
        read(
            Command::new("mount")
                .args(["--bind", "--make-private", "--make-shared"])
                .args([&dir, &dir]),
        )?;
        Ok(Self(dir))
    }
}

impl Drop for SharedMount {
    fn drop(&mut self) {
        let _unmounted = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// Creates the parent of the kubelet's `kubepods` in every hierarchy. In the node's own, the
/// kubelet would remove Skep's pods as orphans.
fn create_cgroup_root(host: &str) -> Result<String> {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = fs::read_dir(root)?.flatten().map(|entry| entry.path());
    let nodes = hierarchies
        .chain([root.to_owned()])
        .map(|hierarchy| hierarchy.join(format!("skep-{host}")));

    for node in nodes.filter(|node| node.exists()) {
        let own = node.join("peer");
        fs::create_dir_all(&own)?;
        // A new cpuset of cgroup v1 is empty.
        for name in ["cpuset.cpus", "cpuset.mems"] {
            if let Ok(inherited) = fs::read(node.join(name)) {
                fs::write(own.join(name), inherited)?;
            }
        }
    }
    Ok(format!("/skep-{host}/peer"))
}

impl Kubelet {
    /// Returns when its Node is ready.
    ///
    /// # Errors
    /// containerd or the kubelet does not start. The error has the kubelet's log.
    pub fn start(fleet: &Fleet, program: &Path, images: &[PathBuf]) -> Result<Self> {
        let host = fleet.find("1")?;
        let node = fleet.node_dir(&host);
        let dir = node.join("peer");
        let at = |part: &str| node.join(part).display().to_string();
        let root = SharedMount::create(dir.join("kubelet"))?;
        let settings = fs::read_to_string(node.join("containerd/config.toml"))?;
        let settings = settings
            .replace(&at("containerd"), &at("peer"))
            .replace(&at("run"), &at("peer"));
        fs::write(dir.join("config.toml"), settings)?;
        let mut command = fleet.on_node(&host, "containerd")?;
        command
            .arg("--config")
            .arg(dir.join("config.toml"))
            .stderr(fs::File::create(dir.join("containerd.log"))?);
        let containerd = Process::spawn(&mut command, WITHIN)?;
        let socket = dir.join("containerd.sock");
        wait_until("the kubelet's containerd", WITHIN, || Ok(socket.exists()))?;
        for image in images {
            let mut ctr = Command::new("ctr");
            read(
                ctr.arg("--address")
                    .arg(&socket)
                    .args(["--namespace=k8s.io", "images", "import"])
                    .arg(image),
            )?;
        }

        let mut kubeconfig: Value =
            serde_json::from_str(&fleet.kubectl(&["config", "view", "--raw", "-o=json"])?)?;
        kubeconfig["clusters"][0]["cluster"]["server"] =
            json!(format!("https://{}:6443", fleet.address(&host)?));
        fs::write(dir.join("kubeconfig"), serde_json::to_vec(&kubeconfig)?)?;
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "containerRuntimeEndpoint": format!("unix://{}", socket.display()),
            "cgroupRoot": create_cgroup_root(&host)?,
            "failCgroupV1": false,
            "failSwapOn": false,
            "port": 10260,
            "healthzPort": 0,
            "podLogsDir": dir.join("logs"),
            "oomScoreAdj": 0,
            "makeIPTablesUtilChains": false,
            "evictionHard": {"memory.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,
            "clusterDNS": ["10.96.0.10"],
            "clusterDomain": "cluster.local",
            "featureGates": {
                "KubeletInUserNamespace": true,
                "EnvFiles": true,
                "KubeletEnsureSecretPulledImages": true,
            },
            "serializeImagePulls": false,
            "registryPullQPS": 0,
        });
        fs::write(dir.join("config.json"), config.to_string())?;
        let mut command = fleet.on_node(&host, "unshare")?;
        command
            .args([
                "--mount",
                "--propagation=unchanged",
                "sh",
                "-c",
                CONFINED,
                "sh",
            ])
            .arg(std::path::absolute(program)?)
            .current_dir(&dir);
        command.args([
            "--config=config.json",
            "--kubeconfig=kubeconfig",
            "--hostname-override",
            NODE,
        ]);
        let ips = fleet.kubectl(&[
            "get",
            "node",
            &host,
            "-o=jsonpath={..addresses[?(@.type=='InternalIP')].address}",
        ])?;
        command.arg(format!("--node-ip={}", ips.replace(' ', ",")));
        // Without this, cAdvisor finds no containers.
        command.arg("--containerd").arg(&socket);
        command.args([
            "--root-dir",
            &at("peer/kubelet"),
            "--cert-dir",
            &at("peer/pki"),
        ]);
        let process = Process::spawn(command.stderr(fs::File::create(dir.join("log"))?), WITHIN)?;
        let is_ready = || {
            fleet
                .kubectl(&[
                    "wait",
                    "--for=condition=Ready",
                    "--timeout=1s",
                    "node",
                    NODE,
                ])
                .is_ok()
        };
        wait_until("the kubelet's Node", WITHIN, || Ok(is_ready()))
            .with_context(|| fs::read_to_string(dir.join("log")).unwrap_or_default())?;
        Ok(Self {
            process,
            _containerd: containerd,
            command,
            root,
            socket,
        })
    }

    /// Kills the kubelet with SIGKILL, and starts it again.
    ///
    /// # Errors
    /// It cannot be killed or started.
    pub fn restart(&mut self) -> Result<()> {
        self.process.child().kill()?;
        self.process.child().wait()?;
        self.process = Process::spawn(&mut self.command, WITHIN)?;
        Ok(())
    }

    /// The kubelet's `--root-dir`.
    #[must_use]
    pub fn root_dir(&self) -> PathBuf {
        self.root.0.clone()
    }

    /// The directory of its containerd's settings for registries.
    #[must_use]
    pub fn certs_dir(&self) -> PathBuf {
        self.socket.with_file_name("certs.d")
    }

    /// The process ID of the kubelet.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.id()
    }
}
