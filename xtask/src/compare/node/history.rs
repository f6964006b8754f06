//! Runs the steps of `histories.yaml` under Skep and the kubelet at once, with real registries.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_testkit::fleet::{Fleet, SERVER};
use skep_testkit::kubelet::Kubelet;
use tempfile::NamedTempFile;

use super::{Facts, QUIET, Side, text};
use crate::demo::poll;
use crate::image::{self, Entry, Image, Layer};
use crate::registry::Registry;
use crate::shell::{read, say};

const WITHIN: Duration = Duration::from_secs(150);
/// How much longer than Skep the kubelet may take. It retries at its next periodic sync.
const KUBELET_DELAY: Duration = Duration::from_secs(45);
/// Logs the image's version, and runs until it is told to exit. `$0` is the pod's name.
const SCRIPT: &str = "cat /volume/version >> /out/$0 || cat /version >> /out/$0; until rm /out/$0.exit 2>&-; do sleep 1; done";
/// The size of the images whose version is `large`.
const LARGE_BYTES: usize = 16 << 20;

pub(super) type Histories = BTreeMap<String, Vec<Step>>;

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Step {
    /// Versions by image name, for the registry.
    Push(BTreeMap<String, String>),
    /// The same, for the runtimes.
    Import(BTreeMap<String, String>),
    /// Creates or updates pull Secrets, given their `auths`.
    Secrets(BTreeMap<String, Value>),
    /// Writes the `auths` of the nodes' `config.json`.
    NodeConfig(Value),
    Pods(BTreeMap<String, Pod>),
    Delete(String),
    /// Makes a pod's container exit.
    Crash(String),
    /// By pod: the version of each of its starts, or the reason why there was none.
    Expect(BTreeMap<String, String>),
    /// Compares the pods' Events.
    Events,
    /// Waits until both runtimes have received a part of a large layer.
    Downloading,
    /// Limits what the registries send to a rate, in the units of `tc`.
    Bandwidth(String),
    StopRegistry,
    FreezeRegistry,
    StartRegistry,
    KillServer,
    StartServer,
    /// Kills and starts Skep's node and the kubelet.
    RestartNodes,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Pod {
    image: String,
    policy: Option<String>,
    #[serde(default)]
    secrets: Vec<String>,
    /// An image volume with the policy `Always`.
    volume: Option<String>,
}

struct Run<'a> {
    fleet: &'a mut Fleet,
    peer: &'a mut Kubelet,
    sides: &'a [Side; 2],
    private: Registry,
    public: Registry,
    facts: &'a mut [Facts; 2],
}

/// Adds the facts of both sides. Fails if Skep does not do what a step expects.
pub(super) fn run(
    fleet: &mut Fleet,
    peer: &mut Kubelet,
    sides: &[Side; 2],
    histories: &Histories,
    facts: &mut [Facts; 2],
) -> Result<()> {
    let private = Registry::start(fleet, 5000, &["ann", "bob"])?;
    let public = Registry::start(fleet, 5001, &[])?;
    let mut run = Run {
        fleet,
        peer,
        sides,
        private,
        public,
        facts,
    };
    for (name, steps) in histories {
        say(&format!("history {name}"));
        run.delete("--all")?;
        for (step, number) in steps.iter().zip(1..) {
            run.step(step, &format!("{name}.{number}"))
                .with_context(|| format!("step {number} of {name}"))?;
        }
    }
    Ok(())
}

impl Run<'_> {
    fn step(&mut self, step: &Step, label: &str) -> Result<()> {
        let mut sides = self.sides.iter();
        match step {
            Step::Push(images) => images.iter().try_for_each(|(name, version)| {
                let registry = if name.starts_with("public.") {
                    &self.public
                } else {
                    &self.private
                };
                registry.publish(
                    archive(name, version)?.path(),
                    &self.sides.each_ref().map(|side| &side.certs_dir),
                )
            }),
            Step::Import(images) => images.iter().try_for_each(|(name, version)| {
                let file = archive(name, version)?;
                sides.clone().try_for_each(|side| {
                    read(side.ctr().args(["images", "import"]).arg(file.path())).map(drop)
                })
            }),
            Step::Secrets(secrets) => self.apply(&Vec::from_iter(secrets.iter().map(secret))),
            Step::NodeConfig(auths) => {
                let config = json!({"auths": auths}).to_string();
                Ok(sides
                    .try_for_each(|side| fs::write(side.root_dir.join("config.json"), &config))?)
            }
            Step::Pods(pods) => self.apply(&Vec::from_iter(pods.iter().map(pod))),
            Step::Delete(pod) => self.delete(pod),
            Step::Crash(pod) => {
                Ok(sides
                    .try_for_each(|side| fs::write(side.out.join(format!("{pod}.exit")), ""))?)
            }
            Step::Expect(expected) => self.expect(expected, label),
            Step::Events => self.events(),
            Step::Downloading => sides.try_for_each(|side| {
                let active = || read(side.ctr().args(["content", "active"]));
                poll("a download", WITHIN, || {
                    Ok(active()?.contains("MB").then_some(()))
                })
            }),
            Step::Bandwidth(rate) => {
                let mut tc = self.fleet.router().command("tc")?;
                read(
                    tc.args(
                        "qdisc replace dev eth0 root tbf burst 256kb latency 100ms rate".split(' '),
                    )
                    .arg(rate),
                )
                .map(drop)
            }
            Step::StopRegistry => {
                self.private.stop();
                Ok(())
            }
            Step::FreezeRegistry => self.private.freeze(),
            Step::StartRegistry => self.private.restart(),
            Step::KillServer => self.fleet.kill_server(SERVER),
            Step::StartServer => self.fleet.start_server(SERVER),
            Step::RestartNodes => {
                self.fleet.kill_node(&self.sides[0].node)?;
                self.fleet.start_node(&self.sides[0].node, &[])?;
                self.peer.restart()
            }
        }
    }

    fn apply(&self, objects: &[Value]) -> Result<()> {
        self.sides
            .iter()
            .try_for_each(|side| side.send(self.fleet, "apply", objects))
    }

    fn delete(&self, pod: &str) -> Result<()> {
        let delete = |side: &Side| {
            self.fleet
                .kubectl(&["delete", "pod", pod, "-n", side.namespace, "--force"])
        };
        self.sides
            .iter()
            .try_for_each(|side| delete(side).map(drop))
    }

    fn expect(&mut self, expected: &Facts, label: &str) -> Result<()> {
        let mut ours = Facts::new();
        let waited = poll("Skep's pods", WITHIN, || {
            ours = self.outcomes(&self.sides[0], expected);
            Ok((ours == *expected).then_some(()))
        });
        waited.with_context(|| {
            let events =
                self.fleet
                    .kubectl(&["events", "--types=Warning", "-n", self.sides[0].namespace]);
            format!(
                "expected {expected:?}, found {ours:?}\n{}",
                events.unwrap_or_default()
            )
        })?;
        let since = Instant::now();
        let theirs = poll("the kubelet's pods", WITHIN, || {
            let theirs = self.outcomes(&self.sides[1], expected);
            Ok((theirs == *expected || since.elapsed() > KUBELET_DELAY).then_some(theirs))
        })?;
        for (facts, outcomes) in self.facts.iter_mut().zip([ours, theirs]) {
            facts.extend(
                outcomes
                    .into_iter()
                    .map(|(pod, outcome)| (format!("{pod} {label}"), outcome)),
            );
        }
        Ok(())
    }

    fn outcomes(&self, side: &Side, expected: &Facts) -> Facts {
        std::thread::sleep(Duration::from_secs(1));
        // The server may be down.
        let pods = side.list(self.fleet, "pods").unwrap_or_default();
        let outcome = |name: &String| {
            let pod = pods
                .iter()
                .find(|pod| pod["metadata"]["name"] == **name)
                .unwrap_or(&Value::Null);
            let reason = text(&pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"]);
            let starts = fs::read_to_string(side.out.join(name));
            starts.map_or_else(
                |_| reason.replace("ImagePullBackOff", "ErrImagePull"),
                |log| log.trim().to_owned(),
            )
        };
        expected
            .keys()
            .map(|name| (name.clone(), outcome(name)))
            .collect()
    }

    /// Back-offs are left out, because the kubelet reports them only if a sync falls into one.
    fn events(&mut self) -> Result<()> {
        std::thread::sleep(QUIET / 2);
        for (side, facts) in self.sides.iter().zip(self.facts.iter_mut()) {
            let mut events = side.list(self.fleet, "events")?;
            events.retain(|event| {
                event["reason"] != "BackOff" && !text(&event["message"]).ends_with("BackOff")
            });
            for pod in side.list(self.fleet, "pods")? {
                facts.extend(
                    side.facts(&pod, &events)
                        .into_iter()
                        .filter(|(name, _)| name.contains(" event.")),
                );
            }
        }
        Ok(())
    }
}

/// Busybox, and the file `/version`.
fn archive(name: &str, version: &str) -> Result<NamedTempFile> {
    let padding = name.repeat(if version == "large" {
        LARGE_BYTES / name.len()
    } else {
        1
    });
    let own = Layer::new(vec![
        Entry::text("version", &format!("{version} ")),
        Entry::text("padding", &padding),
    ])?;
    let layers = [&Layer::new(image::busybox()?)?, &own];
    let file = NamedTempFile::new()?;
    image::write(
        file.path(),
        &[Image {
            name,
            env: &["PATH=/bin"],
            layers: &layers,
            ..Image::default()
        }],
    )?;
    Ok(file)
}

fn secret((name, auths): (&String, &Value)) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name},
        "type": "kubernetes.io/dockerconfigjson",
        "stringData": {".dockerconfigjson": json!({"auths": auths}).to_string()},
    })
}

/// The pods use the host's network, because the kubelet's CNI plugin needs Skep's daemon.
fn pod((name, pod): (&String, &Pod)) -> Value {
    let mut volumes = vec![json!({"name": "out", "hostPath": {"path": "OUT_DIR"}})];
    let mut mounts = vec![json!({"name": "out", "mountPath": "/out"})];
    if let Some(image) = &pod.volume {
        volumes
            .push(json!({"name": "volume", "image": {"reference": image, "pullPolicy": "Always"}}));
        mounts.push(json!({"name": "volume", "mountPath": "/volume"}));
    }
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name},
        "spec": {
            "nodeName": "NODE_NAME",
            "hostNetwork": true,
            "terminationGracePeriodSeconds": 0,
            "volumes": volumes,
            "imagePullSecrets": Vec::from_iter(
                pod.secrets.iter().map(|name| json!({"name": name}))
            ),
            "containers": [{
                "name": "main",
                "image": pod.image,
                "imagePullPolicy": pod.policy,
                "command": ["sh", "-c", SCRIPT, name],
                "volumeMounts": mounts,
            }],
        },
    })
}
