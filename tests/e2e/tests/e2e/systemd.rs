//! A node on a machine with systemd: the cgroup driver, crun, the host's own paths, and a shutdown
//! that logind announces.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use skep_e2e::{WITHIN, artifacts};
use skep_testkit::cluster::{PAUSE, SHARED_DISK, log_path, log_tail, read, state_dir};
use skep_testkit::{Netns, Process, remove_cgroup_tree, wait_until};

const NAME: &str = "e2e-systemd";
/// The mount points and file system types that kube-prometheus-stack hides from node_exporter, as
/// far as they occur here. Only the cache of API objects is the node's own.
const REPORTED_MOUNTS: &str = "findmnt -rno TARGET -t nonsfs,nooverlay \
    | grep -Ev '^/(run/containerd/.+|var/lib/kubelet/.+)' \
    | grep -E 'e2e-systemd|^/var/lib/kubelet' | sort -u";

const PODS: &str = "
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: crun}
handler: crun
---
apiVersion: v1
kind: Pod
metadata: {name: runc}
spec:
  containers: [{name: c, image: 'busybox:1', command: [sleep, '1000'], resources: {limits: {memory: 64Mi, cpu: 500m}}}]
  terminationGracePeriodSeconds: 1
---
apiVersion: v1
kind: Pod
metadata: {name: crun}
spec:
  runtimeClassName: crun
  containers: [{name: c, image: 'busybox:1', command: [sleep, '1000']}]
  terminationGracePeriodSeconds: 1
";

/// systemd with `skep up` as a service, as `machine.sh` boots it.
struct Machine {
    netns: Netns,
    kubectl: PathBuf,
    process: Process,
}

impl Machine {
    fn boot() -> Result<Self> {
        remove()?;
        let artifacts = artifacts()?;
        let dir = state_dir(NAME);
        let netns = Netns::create(NAME)?;
        for command in [
            "link add eth0 up type veth peer name eth1",
            "link set eth1 up",
            "address add 198.18.0.1/24 dev eth0",
        ] {
            netns.ip(&command.split(' ').collect::<Vec<_>>())?;
        }
        let images = artifacts
            .images
            .iter()
            .map(|image| format!("--image {} ", image.display()));
        let unit = format!(
            "[Unit]\nDefaultDependencies=no\nAfter=logind.service\n[Service]\nStandardError=append:{}\n\
             ExecStart={} up --name {NAME} --node-ip 198.18.0.1 --interface eth0 --sandbox-image {PAUSE} {} {} \
             --cgroup-driver systemd --runtime-handler crun=crun --pod-max-pids 77 --host-paths true \
             --serve-host true --shutdown-grace-period 30s --keep\n",
            log_path(NAME).display(),
            artifacts.skep.display(),
            SHARED_DISK.join(" "),
            images.collect::<String>(),
        );
        fs::create_dir_all(dir.join("units"))?;
        fs::write(dir.join("units/skep.service"), unit)?;
        fs::write(dir.join("machine.sh"), include_str!("machine.sh"))?;
        let mut boot = netns.command("sh")?;
        // `unshare` ignores SIGTERM.
        let process = Process::spawn(
            boot.arg(dir.join("machine.sh")).arg(NAME).arg(&dir),
            Duration::ZERO,
        )?;
        Ok(Self {
            netns,
            kubectl: artifacts.kubectl,
            process,
        })
    }

    fn kubectl(&self, args: &[&str]) -> Result<String> {
        let mut command = self.netns.command(&self.kubectl.to_string_lossy())?;
        read(
            command
                .env("KUBECONFIG", state_dir(NAME).join("admin.kubeconfig"))
                .args(args),
        )
    }

    /// Runs a command of the shell in the machine.
    fn run(&self, script: &str) -> Result<String> {
        let first = fs::read_to_string(format!("/proc/{0}/task/{0}/children", self.process.id()))?;
        read(Command::new("nsenter").args([
            "--mount",
            "--pid",
            "--target",
            first.trim(),
            "sh",
            "-c",
            script,
        ]))
    }

    fn wait_for(&self, wanted: &str, observe: impl Fn(&Self) -> Result<String>) -> Result<()> {
        let mut last = String::new();
        let seen = wait_until(&format!("{wanted:?}"), 2 * WITHIN, || {
            last = observe(self).unwrap_or_else(|error| format!("{error:#}"));
            Ok(last.trim() == wanted)
        });
        seen.with_context(|| format!("the last answer was {last:?}; {}", log_tail(NAME)))
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ended = self.process.stop();
        if let Err(error) = wait_until("the machine's end", WITHIN, || Ok(remove().is_ok())) {
            eprintln!("{NAME} left behind: {error:#}");
        }
    }
}

fn remove() -> Result<()> {
    let root = Path::new("/sys/fs/cgroup");
    for hierarchy in fs::read_dir(root)?
        .flatten()
        .map(|entry| entry.path())
        .chain([root.to_owned()])
    {
        remove_cgroup_tree(&hierarchy.join(NAME))?;
    }
    if state_dir(NAME).exists() {
        fs::remove_dir_all(state_dir(NAME))?;
    }
    Netns::remove_stale(NAME)
}

#[test]
fn pods_are_slices_that_keep_their_limits_and_end_before_the_machine() -> Result<()> {
    let machine = Machine::boot()?;
    let manifest = state_dir(NAME).join("pods.yaml");
    fs::write(&manifest, PODS)?;
    machine.wait_for("", |machine| {
        machine
            .kubectl(&["apply", "-f", &manifest.to_string_lossy()])
            .map(|_| String::new())
    })?;
    let phases = |machine: &Machine| {
        machine.kubectl(&["get", "pods", "-o", "jsonpath={..phase} {..status.reason}"])
    };
    machine.wait_for("Running Running", phases)?;
    machine.kubectl(&["exec", "crun", "--", "nc", "10.96.0.1", "443", "-e", "true"])?;
    let handled = fs::read_dir(state_dir(NAME).join("containerd/handlers/crun/k8s.io"))?.flatten();
    assert_eq!(
        handled
            .filter(|entry| entry.path().join("status").exists())
            .count(),
        2,
        "crun's own records"
    );
    machine.run("ls -L /var/log/containers/crun_default_c-*.log /etc/cni/net.d/10-skep.conflist /opt/cni/bin/skep*")?;

    let uid = machine
        .kubectl(&["get", "pod", "runc", "-o", "jsonpath={.metadata.uid}"])?
        .replace('-', "_");
    let unit = format!("kubepods-pod{uid}.slice");
    let slice = format!("kubepods.slice/{unit}");
    let cgroup = machine.run("cat /proc/$(pidof sleep | sed 's/ .*//')/cgroup")?;
    assert!(
        cgroup.contains("/machine/kubepods.slice/kubepods-"),
        "{cgroup}"
    );
    let dir = state_dir(NAME).display().to_string();
    assert_eq!(
        machine.run(REPORTED_MOUNTS)?,
        format!("/var/lib/kubelet\n{dir}\n{dir}/api-cache\n")
    );
    // systemd writes all limits again when it reloads.
    let limits = format!(
        "systemctl daemon-reload; cd /sys/fs/cgroup; \
         echo $(cat {slice}/memory.max memory/{slice}/memory.limit_in_bytes {slice}/pids.max pids/{slice}/pids.max 2>/dev/null)"
    );
    machine.wait_for("67108864 77", |machine| machine.run(&limits))?;
    // Shares of cgroup v1, or the weights that they are mapped to.
    let weights = "cd /sys/fs/cgroup; cat cpu/kubepods.slice/*-b*/cpu.shares 2>/dev/null \
        || cat kubepods.slice/*-b*/cpu.weight | tr 1 2";
    machine.wait_for("2\n2", |machine| machine.run(weights))?;
    let resize = r#"{"spec":{"containers":[{"name":"c","resources":{"limits":{"memory":"96Mi"},"requests":{"memory":"96Mi"}}}]}}"#;
    machine.kubectl(&["patch", "pod", "runc", "--subresource=resize", "-p", resize])?;
    machine.wait_for("100663296 77", |machine| machine.run(&limits))?;
    let metrics = machine.kubectl(&[
        "get",
        "--raw",
        &format!("/api/v1/nodes/{NAME}/proxy/metrics/cadvisor"),
    ])?;
    let is_throttling =
        |line: &str| line.starts_with("container_cpu_cfs_periods_total") && line.contains(".scope");
    assert!(metrics.lines().any(is_throttling), "{metrics}");

    let pids = "pidof sleep";
    let before = machine.run(pids)?;
    machine.run("systemctl restart skep")?;
    machine.wait_for("here", |machine| {
        machine.kubectl(&["exec", "runc", "--", "echo", "here"])
    })?;
    assert_eq!(machine.run(pids)?, before);

    machine.kubectl(&["delete", "pod", "runc"])?;
    machine.wait_for("", |machine| {
        machine.run(&format!("systemctl list-units --quiet {unit}"))
    })?;

    let is_off = |machine: &Machine| machine.run("systemctl is-active poweroff.target");
    machine.run(
        "busctl call org.freedesktop.login1 /org/freedesktop/login1 \
         org.freedesktop.login1.Manager PowerOff b false",
    )?;
    machine.wait_for("active", is_off)?;
    assert_eq!(phases(&machine)?, "Failed Terminated");
    machine.wait_for("", |machine| {
        machine.run("systemctl list-units --quiet 'skep-*.slice' 'kubepods*'")
    })
}
