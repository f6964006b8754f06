//! Runs the same pods under Skep and under an upstream kubelet, on one machine with the same
//! runtime. Each pod is reduced to facts, such as `subpath-user file./part = 777 0:0`. A fact that
//! differs must be listed in `node/differences.yaml`.

mod history;
mod layout;
mod stats;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_testkit::fleet::{Family, Fleet, Options};
use skep_testkit::kubelet::{self, Kubelet};

use crate::build::{self, Profile};
use crate::demo::poll;
use crate::shell::{read, say};
use crate::{cluster, paths, up};

const WITHIN: Duration = Duration::from_secs(600);
/// Events and status follow the containers. A kubelet's periodic work takes up to this long.
const QUIET: Duration = Duration::from_secs(12);
/// Fields that name the elements of lists whose order does not matter.
const NAMES: [&str; 3] = ["destination", "name", "type"];

/// `pods.yaml`. Pods are merged from `base`, a case, and for `volumes` each identity.
#[derive(Deserialize)]
struct Cases {
    objects: Vec<Value>,
    base: Value,
    identities: BTreeMap<String, Value>,
    volumes: BTreeMap<String, Value>,
    others: BTreeMap<String, Value>,
}

/// An entry of `differences.yaml`. In a pattern, `*` stands for any text.
#[derive(Deserialize)]
struct Difference {
    facts: Vec<String>,
    reason: String,
}

/// Values by pod and name.
type Facts = BTreeMap<String, String>;

/// A node with its own copy of all objects.
struct Side {
    namespace: &'static str,
    node: String,
    socket: PathBuf,
    root_dir: PathBuf,
    /// Its containerd's settings for registries.
    certs_dir: PathBuf,
    /// The `hostPath` in which containers report what they see.
    out: PathBuf,
}

pub(super) fn run(program: &Path, parts: &[String]) -> Result<()> {
    let mut histories: history::Histories = load("histories.yaml")?;
    let known: Vec<&str> = histories
        .keys()
        .map(String::as_str)
        .chain(["layout", "pods", "stats"])
        .collect();
    ensure!(
        parts.iter().all(|part| known.contains(&part.as_str())),
        "the parts are {}",
        known.join(", ")
    );
    let is_chosen = |name: &str| parts.is_empty() || parts.iter().any(|part| part == name);
    histories.retain(|name, _| is_chosen(name));
    build::run(Profile::Dev)?;
    up::stop_on_signals()?;
    let artifacts = cluster::artifacts(Profile::Dev)?;
    let out = tempfile::tempdir()?;
    let node_args = vec!["--image-pull-progress-timeout=15s".to_owned()];
    let options = Options {
        nodes: 1,
        family: Family::Dual,
        node_args,
        ..Options::default()
    };
    let mut fleet = Fleet::start("compare", &artifacts, options)?;
    let mut peer = Kubelet::start(&fleet, program, &artifacts.images)?;
    let node = fleet.find("1")?;
    let dir = fleet.node_dir(&node);
    let side = |namespace, node, [socket, root_dir, certs_dir]: [PathBuf; 3]| Side {
        namespace,
        node,
        socket,
        root_dir,
        certs_dir,
        out: out.path().join(namespace),
    };
    let sides = [
        side(
            "side-a",
            node,
            ["run/containerd.sock", "", "containerd/certs.d"].map(|path| dir.join(path)),
        ),
        side(
            "side-b",
            kubelet::NODE.to_owned(),
            [peer.socket.clone(), peer.root_dir(), peer.certs_dir()],
        ),
    ];
    sides.iter().try_for_each(|side| side.create(&fleet))?;
    // This part needs nodes that have run no other pods.
    let compared = is_chosen("stats").then(|| stats::run(&fleet, &sides));
    let mut facts = [Facts::new(), Facts::new()];
    if is_chosen("layout") {
        layout::run(&fleet, &peer, &sides, &mut facts)?;
    }
    if is_chosen("pods") {
        let cases: Cases = load("pods.yaml")?;
        let pods = cases.pods();
        say(&format!(
            "{} pods under Skep and under the kubelet",
            pods.len()
        ));
        let objects = [cases.objects, pods].concat();
        sides
            .iter()
            .try_for_each(|side| side.send(&fleet, "create", &objects))?;
        for (side, facts) in sides.iter().zip(&mut facts) {
            facts.extend(side.observe(&fleet)?);
        }
    }
    let ran = history::run(&mut fleet, &mut peer, &sides, &histories, &mut facts);
    ran.and(compared.unwrap_or(Ok(()))).and(report(
        &facts[0],
        &facts[1],
        &load::<Vec<Difference>>("differences.yaml")?,
    ))
}

fn source(name: &str) -> PathBuf {
    paths::root().join("xtask/src/compare/node").join(name)
}

fn load<T: DeserializeOwned>(name: &str) -> Result<T> {
    serde_saphyr::from_str(&fs::read_to_string(source(name))?)
        .with_context(|| format!("parse {name}"))
}

impl Cases {
    fn pods(&self) -> Vec<Value> {
        let pod = |name: String, overlays: &[&Value]| {
            let mut all = self.base.clone();
            overlays.iter().for_each(|overlay| merge(&mut all, overlay));
            all["metadata"]["name"] = json!(name);
            merge(&mut all["spec"], &json!({"containers": []}));
            let container = json!([all["container"].take()]);
            merge(&mut all["spec"]["containers"], &container);
            json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": all["metadata"],
                "spec": all["spec"],
            })
        };
        let mut pods: Vec<Value> = self
            .others
            .iter()
            .map(|(name, case)| pod(name.clone(), &[case]))
            .collect();
        for (name, case) in &self.volumes {
            pods.extend(
                self.identities
                    .iter()
                    .map(|(who, identity)| pod(format!("{name}-{who}"), &[case, identity])),
            );
        }
        pods
    }
}

/// Merges objects by key, and appends lists.
fn merge(base: &mut Value, overlay: &Value) {
    match (base, overlay) {
        (Value::Object(base), Value::Object(overlay)) => {
            overlay
                .iter()
                .for_each(|(key, value)| merge(base.entry(key).or_insert(Value::Null), value));
        }
        (Value::Array(base), Value::Array(overlay)) => base.extend(overlay.iter().cloned()),
        (base, _) => *base = overlay.clone(),
    }
}

impl Side {
    fn create(&self, fleet: &Fleet) -> Result<()> {
        fs::create_dir(&self.out)?;
        fs::set_permissions(&self.out, fs::Permissions::from_mode(0o777))?;
        fs::copy(source("look.sh"), self.out.join("look.sh"))?;
        fleet.kubectl(&["create", "namespace", self.namespace])?;
        let has = |object| {
            fleet
                .kubectl(&["get", "-n", self.namespace, object])
                .is_ok()
        };
        poll("the namespace", WITHIN, || {
            Ok((has("sa/default") && has("cm/kube-root-ca.crt")).then_some(()))
        })
    }

    fn ctr(&self) -> Command {
        let mut ctr = Command::new("ctr");
        ctr.arg("--address")
            .arg(&self.socket)
            .arg("--namespace=k8s.io");
        ctr
    }

    /// Runs `kubectl create` or `kubectl apply`.
    fn send(&self, fleet: &Fleet, verb: &str, objects: &[Value]) -> Result<()> {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string();
        let manifest = self.out.join("objects.json");
        fs::write(
            &manifest,
            list.replace("OUT_DIR", &self.out.to_string_lossy())
                .replace("NODE_NAME", &self.node),
        )?;
        fleet
            .kubectl(&[
                verb,
                "-n",
                self.namespace,
                "-f",
                &manifest.to_string_lossy(),
            ])
            .map(drop)
    }

    fn list(&self, fleet: &Fleet, resource: &str) -> Result<Vec<Value>> {
        let path = format!("/api/v1/namespaces/{}/{resource}", self.namespace);
        let mut list: Value = serde_json::from_str(&fleet.kubectl(&["get", "--raw", &path])?)?;
        Ok(serde_json::from_value(list["items"].take())?)
    }

    /// Waits until each pod is ready, has ended, or has a warning or an ended container, and
    /// nothing changes any more.
    fn observe(&self, fleet: &Fleet) -> Result<Facts> {
        let mut last = Facts::new();
        let mut since = Instant::now();
        let pods = poll("the pods to settle", WITHIN, || {
            std::thread::sleep(QUIET / 4);
            let pods = self.list(fleet, "pods")?;
            let events = self.list(fleet, "events")?;
            let all: Vec<Facts> = pods.iter().map(|pod| self.facts(pod, &events)).collect();
            let is_settled = |facts: &Facts| {
                facts.iter().any(|(name, value)| {
                    match name.split_once(' ').map_or("", |(_, name)| name) {
                        "status.conditions.Ready.status" => value == "True",
                        "status.phase" => value == "Failed" || value == "Succeeded",
                        name => {
                            name.starts_with("event.Warning")
                                || matches("status.container*.terminated.exitCode", name)
                        }
                    }
                })
            };
            let are_settled = all.iter().all(is_settled);
            let now = Facts::from_iter(all.into_iter().flatten());
            if now != last {
                (last, since) = (now, Instant::now());
            }
            Ok((are_settled && since.elapsed() >= QUIET).then_some(pods))
        })?;
        for pod in &pods {
            last.extend(self.generalize(pod, self.specs(pod)?));
        }
        Ok(last)
    }

    /// A pod's status and events, and what its container has seen.
    fn facts(&self, pod: &Value, events: &[Value]) -> Facts {
        let mut facts = Facts::new();
        flatten("status", &pod["status"], &mut facts);
        let mut messages = BTreeMap::<String, BTreeSet<&str>>::new();
        for event in events
            .iter()
            .filter(|event| event["involvedObject"]["uid"] == pod["metadata"]["uid"])
        {
            let name = [
                &event["type"],
                &event["reason"],
                &event["involvedObject"]["fieldPath"],
            ]
            .map(text)
            .join(".");
            messages
                .entry(format!("event.{name}"))
                .or_default()
                .insert(text(&event["message"]));
        }
        facts.extend(
            messages
                .into_iter()
                .map(|(name, all)| (name, Vec::from_iter(all).join(" | "))),
        );
        let seen =
            fs::read_to_string(self.out.join(text(&pod["metadata"]["name"]))).unwrap_or_default();
        facts.extend(
            seen.lines()
                .filter_map(|line| line.split_once('='))
                .map(|(a, b)| (a.to_owned(), b.to_owned())),
        );
        self.generalize(pod, facts)
    }

    /// The OCI specs of a pod's containers and sandbox.
    fn specs(&self, pod: &Value) -> Result<Facts> {
        let spec = |id: &str| -> Result<Value> {
            Ok(serde_json::from_str(&read(self.ctr().args([
                "containers",
                "info",
                "--spec",
                id,
            ]))?)?)
        };
        let mut specs = BTreeMap::new();
        for status in statuses(pod).filter(|status| status["state"]["running"].is_object()) {
            let own = spec(text(&status["containerID"]).trim_start_matches("containerd://"))?;
            specs.insert(
                "sandbox",
                spec(text(&own["annotations"]["io.kubernetes.cri.sandbox-id"]))?,
            );
            specs.insert(text(&status["name"]), own);
        }
        let mut facts = Facts::new();
        for (name, mut spec) in specs {
            // These are sets. The runtime's seccomp profile is long, and the same for both.
            for list in ["/process/env", "/linux/maskedPaths"] {
                if let Some(Value::Array(list)) = spec.pointer_mut(list) {
                    list.sort_by_key(ToString::to_string);
                }
            }
            // Each side has its own parent of `kubepods`, and the last part is the container's ID.
            let cgroup = text(&spec["linux"]["cgroupsPath"]);
            let parent = cgroup.rsplit_once('/').unwrap_or_default().0;
            spec["linux"]["cgroupsPath"] = json!(parent.split_once("/kubepods").map(|it| it.1));
            spec["linux"]["seccomp"] = spec["linux"]["seccomp"]["defaultAction"].clone();
            flatten(&format!("oci.{name}"), &spec, &mut facts);
        }
        // Paths on the node, and IDs.
        let is_local = |name: &str| {
            [".source", ".path", ".sandbox-id"]
                .iter()
                .any(|end| name.ends_with(end))
        };
        facts
            .iter_mut()
            .filter(|(name, _)| is_local(name))
            .for_each(|(_, value)| *value = "SET".to_owned());
        for (_, path) in facts
            .iter_mut()
            .filter(|(name, _)| name.ends_with(".sandbox-log-directory"))
        {
            path.drain(..path.rfind('/').unwrap_or(0));
        }
        Ok(facts)
    }

    /// Replaces what is unique to this copy of a pod, and puts the pod's name before each fact.
    fn generalize(&self, pod: &Value, facts: Facts) -> Facts {
        let out = self.out.to_string_lossy();
        let mut unique = vec![
            (&*out, "OUT_DIR"),
            (self.namespace, "NAMESPACE"),
            (text(&pod["metadata"]["uid"]), "UID"),
        ];
        let ips = items(&pod["status"]["podIPs"]).filter(|_| pod["spec"]["hostNetwork"] != true);
        unique.extend(
            ips.map(|ip| text(&ip["ip"]))
                .map(|ip| (ip, if ip.contains(':') { "POD_V6" } else { "POD_V4" })),
        );
        unique.extend(statuses(pod).map(|status| (text(&status["containerID"]), "ID")));
        let volumes = items(&pod["spec"]["volumes"]).map(|volume| text(&volume["name"]));
        unique.extend(
            volumes
                .filter(|name| name.starts_with("kube-api-access"))
                .map(|name| (name, "TOKEN")),
        );
        unique.retain(|(own, _)| !own.is_empty());
        let general = |text: String| {
            unique
                .iter()
                .fold(text, |text, (own, name)| text.replace(own, name))
        };
        let pod = text(&pod["metadata"]["name"]);
        facts
            .into_iter()
            .map(|(name, value)| (format!("{pod} {}", general(name)), general(value)))
            .collect()
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    items(&pod["status"]["initContainerStatuses"]).chain(items(&pod["status"]["containerStatuses"]))
}

/// Adds a fact for each scalar and each list of scalars. Of a time, only its presence counts.
fn flatten(path: &str, value: &Value, facts: &mut Facts) {
    match value {
        Value::Null => {}
        Value::Object(fields) => fields
            .iter()
            .for_each(|(key, field)| flatten(&format!("{path}.{key}"), field, facts)),
        Value::Array(list) if list.iter().all(Value::is_object) => {
            for (index, item) in list.iter().enumerate() {
                let name = NAMES.iter().find_map(|field| item[field].as_str());
                flatten(
                    &format!(
                        "{path}.{}",
                        name.map_or_else(|| index.to_string(), str::to_owned)
                    ),
                    item,
                    facts,
                );
            }
        }
        _ => {
            let shown = value
                .as_str()
                .map_or_else(|| value.to_string(), str::to_owned);
            let is_time = path.ends_with("At") || path.ends_with("Time");
            facts.insert(
                path.to_owned(),
                if is_time { "SET".to_owned() } else { shown },
            );
        }
    }
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some((start, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let Some(name) = name.strip_prefix(start) else {
        return false;
    };
    (0..=name.len())
        .filter_map(|at| name.get(at..))
        .any(|end| matches(rest, end))
}

fn report(ours: &Facts, theirs: &Facts, listed: &[Difference]) -> Result<()> {
    let names: BTreeSet<&String> = ours.keys().chain(theirs.keys()).collect();
    let mut counts = vec![0_usize; listed.len()];
    let mut unlisted = 0;
    for name in names
        .iter()
        .filter(|name| ours.get(**name) != theirs.get(**name))
    {
        match listed
            .iter()
            .position(|known| known.facts.iter().any(|pattern| matches(pattern, name)))
        {
            Some(index) => counts[index] += 1,
            None => {
                let [ours, theirs] =
                    [ours, theirs].map(|facts| facts.get(*name).map_or("(none)", String::as_str));
                println!("{name}\n    skep:    {ours}\n    kubelet: {theirs}");
                unlisted += 1;
            }
        }
    }
    listed
        .iter()
        .zip(counts)
        .for_each(|(known, count)| println!("{count:>5} {}", known.reason));
    println!("{} facts were compared", names.len());
    ensure!(
        unlisted == 0,
        "{unlisted} differences are not listed in {}",
        source("differences.yaml").display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_differences_pass() {
        let listed = [Difference {
            facts: vec!["a* file.*".to_owned()],
            reason: String::new(),
        }];
        let passes = |name: &str| {
            report(
                &[(name.to_owned(), "1".to_owned())].into(),
                &Facts::new(),
                &listed,
            )
            .is_ok()
        };
        assert_eq!(
            ["ab file./x", "b file./x", "a env.X"].map(passes),
            [true, false, false]
        );
    }
}
