//! What add-ons find on a node: the kubelet's directory, the logs, the mounts in them, and the
//! cgroups. The facts are `layout KIND.PATH` while pods run, and `left KIND.PATH` after them.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;
use skep_testkit::fleet::Fleet;
use skep_testkit::kubelet::{self, Kubelet};

use super::{Facts, Side, WITHIN, items, load, statuses, text};
use crate::demo::poll;
use crate::shell::{read, say};

/// The parts of the kubelet's directory that add-ons mount, besides `device-plugins`.
const PARTS: [&str; 4] = ["pods", "plugins", "plugins_registry", "pod-resources"];
const DRIVER: &str = "local.csi.skep.io";
/// The settings that the kubelet makes for pods and their parents, in either version of cgroups.
const SETTINGS: [&str; 8] = [
    "cpu.shares",
    "cpu.cfs_period_us",
    "cpu.cfs_quota_us",
    "memory.limit_in_bytes",
    "cpu.weight",
    "cpu.max",
    "memory.max",
    "pids.max",
];
/// The kubelet unstages volumes and removes directories in loops with shorter periods.
const CLEANUP: Duration = Duration::from_secs(10);
const SEPARATORS: [char; 3] = ['/', '"', ' '];

/// One side's paths, and the names that differ between the sides.
struct Layout<'a> {
    side: &'a Side,
    places: Places,
    /// Each unique text, with what replaces it.
    names: Vec<(String, String)>,
}

/// What is not in a side's root directory.
struct Places {
    pod_logs: PathBuf,
    log_links: PathBuf,
    device_plugins: PathBuf,
    /// The parent of `kubepods`.
    cgroup: String,
}

/// Runs the pods of `layout.yaml` on both sides, which must have no others, and deletes them.
pub(super) fn run(
    fleet: &Fleet,
    peer: &Kubelet,
    sides: &[Side; 2],
    facts: &mut [Facts; 2],
) -> Result<()> {
    say("the layout of Skep's node and of the kubelet's");
    let [ours, theirs] = sides;
    share_driver(fleet, ours, theirs)?;
    for side in sides {
        fs::create_dir(side.out.join("local"))?;
        let objects = serde_json::to_string(&load::<Value>("layout.yaml")?)?;
        let objects = objects
            .replace("NAMESPACE", side.namespace)
            .replace("DRIVER_NODE", &ours.node);
        side.send(fleet, "create", &serde_json::from_str::<Vec<_>>(&objects)?)?;
    }

    for ((side, places), facts) in sides.iter().zip(places(ours, peer)).zip(facts) {
        let kubectl = |args: &[&str]| fleet.kubectl(&[&["-n", side.namespace], args].concat());
        kubectl(&[
            "wait",
            "--for=condition=Ready",
            "--timeout=5m",
            "pods",
            "--all",
        ])?;
        let mut names = unique_names(fleet, side)?;
        names.insert(
            0,
            (
                places.pod_logs.display().to_string(),
                "/var/log/pods".to_owned(),
            ),
        );
        let layout = Layout {
            side,
            places,
            names,
        };
        facts.extend(layout.observe("layout")?);

        kubectl(&["delete", "pods", "--all"])?;
        std::thread::sleep(CLEANUP);
        facts.extend(layout.observe("left")?);
    }
    Ok(())
}

fn places(ours: &Side, peer: &Kubelet) -> [Places; 2] {
    let skep = Places {
        pod_logs: ours.root_dir.join("logs/pods"),
        log_links: ours.root_dir.join("logs/containers"),
        device_plugins: ours.root_dir.join("device-plugins"),
        cgroup: format!("skep-{}", ours.node),
    };
    // No option moves two of the kubelet's directories. They are in its mount namespace.
    let root = PathBuf::from(format!("/proc/{}/root", peer.pid()));
    let kubelet = Places {
        pod_logs: peer.root_dir().with_file_name("logs"),
        log_links: root.join("var/log/containers"),
        device_plugins: root.join("var/lib/kubelet/device-plugins"),
        cgroup: format!("{}/peer", skep.cgroup),
    };
    [skep, kubelet]
}

/// Registers the CSI driver of Skep's node with the kubelet too.
fn share_driver(fleet: &Fleet, ours: &Side, theirs: &Side) -> Result<()> {
    for socket in fs::read_dir(ours.root_dir.join("plugins_registry"))? {
        let socket = socket?;
        let registry = theirs.root_dir.join("plugins_registry");
        symlink(socket.path(), registry.join(socket.file_name()))?;
    }
    poll("the kubelet to register the CSI driver", WITHIN, || {
        let node = fleet.kubectl(&["get", "csinode", kubelet::NODE, "-o=json"]);
        Ok(node.is_ok_and(|node| node.contains(DRIVER)).then_some(()))
    })
}

fn unique_names(fleet: &Fleet, side: &Side) -> Result<Vec<(String, String)>> {
    let root_dir = side.root_dir.to_string_lossy();
    let mut names = vec![
        (
            root_dir.trim_end_matches('/').to_owned(),
            "/var/lib/kubelet".to_owned(),
        ),
        (side.out.display().to_string(), "OUT_DIR".to_owned()),
        (format!("\"{}\"", side.node), "NODE".to_owned()),
    ];
    let mut add = |own: &str, name: String| names.push((own.to_owned(), name));

    for claim in side.list(fleet, "persistentvolumeclaims")? {
        let name = text(&claim["metadata"]["name"]);
        add(text(&claim["spec"]["volumeName"]), format!("PV-{name}"));
    }
    for pod in side.list(fleet, "pods")? {
        let name = text(&pod["metadata"]["name"]);
        add(text(&pod["metadata"]["uid"]), format!("UID-{name}"));
        for status in statuses(&pod) {
            let id = text(&status["containerID"]).trim_start_matches("containerd://");
            add(id, format!("ID-{}", text(&status["name"])));
        }
        let volumes = items(&pod["spec"]["volumes"]).map(|volume| text(&volume["name"]));
        for token in volumes.filter(|name| name.starts_with("kube-api-access")) {
            add(token, "TOKEN".to_owned());
        }
    }
    add(side.namespace, "NAMESPACE".to_owned());
    Ok(names)
}

impl Layout<'_> {
    fn observe(&self, label: &str) -> Result<Facts> {
        let mut facts = self.mounts()?;
        for part in PARTS {
            let dir = self.side.root_dir.join(part);
            walk(&dir, &format!("file.{part}"), &mut facts)?;
        }
        let places = &self.places;
        walk(&places.device_plugins, "file.device-plugins", &mut facts)?;
        walk(&places.pod_logs, "log.pods", &mut facts)?;
        walk(&places.log_links, "log.containers", &mut facts)?;
        for hierarchy in hierarchies()? {
            let pods = hierarchy.join(&places.cgroup).join("kubepods");
            add_cgroups(&pods, "cgroup./kubepods", &mut facts);
        }

        let general = |(name, value): (String, String)| {
            (
                format!("{label} {}", self.generalize(name)),
                self.generalize(value),
            )
        };
        // Both nodes keep the logs of earlier pods for a while.
        let is_current = |(name, value): &(String, String)| {
            let is_log = name.contains(" log.") && name.contains('/');
            !is_log || name.contains("_UID-") || value.contains("_UID-")
        };
        Ok(facts.into_iter().map(general).filter(is_current).collect())
    }

    /// The type and the flags of each mount in the directories of pods and plugins.
    fn mounts(&self) -> Result<Facts> {
        let list = read(Command::new("findmnt").args(["-rno", "TARGET,FSTYPE,VFS-OPTIONS"]))?;
        let mounts = list.lines().filter_map(|line| {
            let (target, rest) = line.split_once(' ')?;
            let path = Path::new(target).strip_prefix(&self.side.root_dir).ok()?;
            let is_inside = path
                .parent()?
                .iter()
                .next()
                .is_some_and(|it| PARTS.contains(&&*it.to_string_lossy()));
            is_inside.then(|| (format!("mount.{}", path.display()), rest.to_owned()))
        });
        Ok(mounts.collect())
    }

    fn generalize(&self, mut text: String) -> String {
        for (own, name) in &self.names {
            text = text.replace(own, name);
        }
        let parts = text.split_inclusive(SEPARATORS).map(|part| {
            let word = part.trim_end_matches(SEPARATORS);
            let digits = word.trim_start_matches("csi-");
            if digits.len() == 64 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
                part.replace(digits, "HASH")
            } else if word.starts_with("..2") {
                part.replace(word, "..TIME")
            } else {
                part.to_owned()
            }
        });
        parts.collect()
    }
}

/// Adds the type, mode and owner of each file, the target of each link, and `vol_data.json`.
fn walk(path: &Path, name: &str, facts: &mut Facts) -> Result<()> {
    let found = path.symlink_metadata();
    let found = found.with_context(|| format!("read {}", path.display()))?;
    let access = format!(
        "{:o} {}:{}",
        found.mode() & 0o7777,
        found.uid(),
        found.gid()
    );
    let kind = found.file_type();

    let value = if kind.is_symlink() {
        format!("link {}", fs::read_link(path)?.display())
    } else if kind.is_dir() {
        for entry in fs::read_dir(path)? {
            let entry = entry?;
            let below = format!("{name}/{}", entry.file_name().display());
            walk(&entry.path(), &below, facts)?;
        }
        format!("directory {access}")
    } else if kind.is_socket() {
        format!("socket {access}")
    } else if kind.is_block_device() {
        format!("device {access}")
    } else if path.ends_with("vol_data.json") {
        let data: BTreeMap<String, String> = serde_json::from_slice(&fs::read(path)?)?;
        format!("file {access} {data:?}")
    } else {
        format!("file {access}")
    };
    facts.insert(name.to_owned(), value);
    Ok(())
}

fn hierarchies() -> Result<Vec<PathBuf>> {
    let list = read(Command::new("findmnt").args(["-rno", "TARGET", "-t", "cgroup,cgroup2"]))?;
    let mounts = list.lines().filter(|it| it.starts_with("/sys/fs/cgroup"));
    Ok(mounts.map(PathBuf::from).collect())
}

/// Adds the settings of a cgroup and of its descendants.
fn add_cgroups(dir: &Path, name: &str, facts: &mut Facts) {
    for setting in SETTINGS {
        if let Ok(value) = fs::read_to_string(dir.join(setting)) {
            facts.insert(format!("{name}/{setting}"), value.trim().to_owned());
        }
    }
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.path().is_dir()) {
        let below = format!("{name}/{}", entry.file_name().display());
        add_cgroups(&entry.path(), &below, facts);
    }
}
