//! The catalog of faults in `catalog.yaml`, whose head describes the format.
//!
//! Each fault is planted alone. `skep net explain` and `skep net check` must name its cause and no
//! other, and a real connection must fail as `explain` says. Then its healthy twin must work, and
//! have no finding. `SKEP_FAULT=TEXT` plants only the faults with this text.
//!
//! [`observer`] plants the faults beside kube-proxy.

mod observer;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::UdpSocket;
use std::process::{Command, Output};

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_e2e::{TestFleet, WITHIN};
use skep_testkit::cluster::read;
use skep_testkit::fleet::{Family, Options};
use skep_testkit::wait_until;
use tempfile::NamedTempFile;

use crate::documentation::in_checkout;

const CATALOG: &str = include_str!("catalog.yaml");
const CLUSTER: &str = "e2e-catalog";
const NAMESPACE: &str = "shop";
/// The address of the nodes' router, which is the client outside and the upstream DNS server.
const OUTSIDE: &str = "198.18.0.254";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Variant {
    Broken,
    Working,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Catalog {
    templates: BTreeMap<String, Value>,
    shared: Vec<Value>,
    sections: Vec<Section>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Section {
    title: String,
    faults: Vec<Value>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Case {
    fault: String,
    service: Option<Value>,
    pod: Option<Value>,
    container: Option<Value>,
    policy: Option<Value>,
    ingress: Option<Value>,
    objects: Vec<Value>,
    connect: Option<String>,
    reason: String,
    causes: Vec<String>,
    check: BTreeMap<String, String>,
    observed: Option<String>,
    needs_skep: bool,
}

/// What becomes of a request.
#[derive(Debug, PartialEq, Eq)]
enum Response {
    Success,
    NoAddress,
    Refusal,
    Timeout,
    Status(String),
}

/// The commands that reach a cluster.
trait Cluster {
    fn kubectl(&self, args: &[&str]) -> Command;
    fn skep(&self, args: &[&str]) -> Command;
    /// Runs busybox on a host outside.
    fn busybox_outside(&self) -> Result<Command>;
}

struct Stage<C> {
    cluster: C,
    /// The placeholders of the catalog, and their values.
    values: Vec<(&'static str, String)>,
}

#[test]
fn each_fault_is_named_and_nothing_false_is_said() -> Result<()> {
    let resolv_conf = NamedTempFile::new()?;
    std::fs::write(&resolv_conf, format!("nameserver {OUTSIDE}\n"))?;
    let stage = Stage::start(&resolv_conf)?;
    let wanted = std::env::var("SKEP_FAULT").unwrap_or_default();

    let catalogs = [Variant::Broken, Variant::Working].map(|it| (it, Catalog::parse(it)));
    let mut failures = Vec::new();
    for number in 0..catalogs[0].1.entries().count() {
        for (variant, catalog) in &catalogs {
            // A new name keeps the caches and the terminating pods of earlier cases out of it.
            let name = format!("{variant:?}-{number}").to_lowercase();
            let entry = catalog.entries().nth(number).unwrap();
            let case: Case = serde_json::from_value(stage.fill(entry, &name))?;
            if !case.fault.contains(&wanted) {
                continue;
            }

            let objects = stage.fill(&json!(case.objects(catalog)), &name);
            if let Err(error) = stage.with(&objects, || stage.verify(&case, *variant)) {
                eprintln!("{name}: {}: {error:#}\n", case.fault);
                failures.push(format!("{name}: {}", case.fault));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");

    // No fault was one of a node, and the nodes were not installed.
    for node in stage.cluster.fleet.nodes() {
        let mut doctor = stage.cluster.fleet.on_node(&node, "skep")?;
        let output = doctor.arg("doctor").output()?;
        let has_peer = String::from_utf8_lossy(&output.stdout).contains("pod to pods of");
        ensure!(output.status.success() && has_peer, "{output:?}");
    }
    Ok(())
}

#[test]
fn the_guide_lists_every_fault() -> Result<()> {
    let mut tables = String::new();
    for section in Catalog::parse(Variant::Broken).sections {
        write!(
            tables,
            "\n## {}\n\n| Fault | `explain` | `check` | `flows` in `observe` |\n|---|---|---|---|\n",
            section.title
        )?;
        for entry in section.faults {
            let case: Case = serde_json::from_value(entry)?;
            ensure!(
                !case.causes.is_empty() || !case.check.is_empty(),
                "no command names the cause: {}",
                case.fault
            );

            let outcome = match case.reason.as_str() {
                _ if case.causes.is_empty() => String::new(),
                "" => "`forwarded`".to_owned(),
                reason => format!("`{reason}`"),
            };
            let findings = Vec::from_iter(case.check.keys().map(|reason| format!("`{reason}`")));
            let observed = match observer::failure(&case) {
                _ if case.needs_skep => "Not run".to_owned(),
                Some(reason) => format!("`{reason}`"),
                None => String::new(),
            };
            writeln!(
                tables,
                "| {} | {outcome} | {} | {observed} |",
                case.fault,
                findings.join(", ")
            )?;
        }
    }

    let path = in_checkout("docs/reference/faults.md");
    let page = std::fs::read_to_string(&path)?;
    let (before, documented) = page.split_at(page.find("\n## ").unwrap_or(page.len()));
    if std::env::var_os("SKEP_UPDATE").is_some() {
        return Ok(std::fs::write(path, [before, &tables].concat())?);
    }
    assert_eq!(
        documented, tables,
        "run SKEP_UPDATE=1 ./x test the_guide_lists_every_fault"
    );
    Ok(())
}

impl Catalog {
    fn parse(variant: Variant) -> Self {
        let mut text = String::new();
        let mut rest = CATALOG;
        while let Some((before, after)) = rest.split_once('<') {
            let (choice, after) = after.split_once('>').unwrap();
            let (broken, working) = choice.split_once('|').unwrap();
            text.extend([
                before,
                if variant == Variant::Broken {
                    broken
                } else {
                    working
                },
            ]);
            rest = after;
        }
        serde_saphyr::from_str(&(text + rest)).unwrap()
    }

    fn entries(&self) -> impl Iterator<Item = &Value> {
        self.sections.iter().flat_map(|section| &section.faults)
    }
}

impl Case {
    fn objects(&self, catalog: &Catalog) -> Vec<Value> {
        let mut pod = self.pod.clone();
        if pod.is_some() || self.container.is_some() {
            let mut container = catalog.templates["container"].clone();
            json_patch::merge(
                &mut container,
                self.container.as_ref().unwrap_or(&json!({})),
            );
            pod.get_or_insert_default()["containers"] = json!([container]);
        }

        let mut objects = self.objects.clone();
        for (template, spec) in [
            ("pod", &pod),
            ("service", &self.service),
            ("policy", &self.policy),
            ("ingress", &self.ingress),
        ] {
            let Some(spec) = spec else { continue };
            let mut object = catalog.templates[template].clone();
            let metadata = json!({"name": "NAME", "labels": {"app": "NAME"}});
            json_patch::merge(&mut object, &json!({"metadata": metadata, "spec": spec}));
            objects.push(object);
        }
        objects
    }
}

impl Cluster for TestFleet {
    fn kubectl(&self, args: &[&str]) -> Command {
        self.fleet.kubectl_command(args)
    }

    fn skep(&self, args: &[&str]) -> Command {
        self.fleet.skep_command(args)
    }

    fn busybox_outside(&self) -> Result<Command> {
        self.fleet.router().command("busybox")
    }
}

impl Stage<TestFleet> {
    fn start(resolv_conf: &NamedTempFile) -> Result<Self> {
        let options = Options {
            family: Family::Dual,
            node_args: vec![format!("--resolv-conf={}", resolv_conf.path().display())],
            ..Options::default()
        };
        let test = TestFleet::start(CLUSTER, options)?;
        let fleet = &test.fleet;
        let [one, two] = [1, 2].map(|number| format!("{CLUSTER}-{number}"));
        let gateway = fleet.address(&one)?.to_string();

        let router = fleet.router();
        for prefix in ["10.96.0.0/16", "192.0.2.16/28"] {
            router.ip(&["route", "add", prefix, "via", &gateway])?;
        }
        let socket = router.enter(|| UdpSocket::bind((OUTSIDE, 53)))??;
        std::thread::spawn(move || deny_all_names(&socket));

        let addresses = [gateway, fleet.address(&two)?.to_string()];
        let shared = Catalog::parse(Variant::Working).shared;
        Self::set_up(test, [one, two], addresses, &shared)
    }
}

impl<C: Cluster> Stage<C> {
    /// Creates the objects that all faults share, in a cluster with these two nodes.
    fn set_up(
        cluster: C,
        [one, two]: [String; 2],
        [address_one, address_two]: [String; 2],
        shared: &[Value],
    ) -> Result<Self> {
        let values = vec![
            ("ADDRESS_ONE", address_one),
            ("ADDRESS_TWO", address_two),
            ("NODE_ONE", one),
            ("NODE_TWO", two),
        ];
        let mut stage = Self { cluster, values };
        stage.kubectl(&format!("create namespace {NAMESPACE}"))?;
        stage.kubectl(&format!(
            "config set-context --current --namespace {NAMESPACE}"
        ))?;

        let shared = stage.fill(&json!(shared), "");
        // A new namespace has no ServiceAccount for a moment.
        eventually("the shared objects", || {
            stage.kubectl_with("apply", &shared)
        })?;
        stage.kubectl("wait --for=condition=Ready --timeout=120s pods --all --all-namespaces")?;
        let address = stage.kubectl("get pod web -o jsonpath={.status.podIP}")?;
        stage.values.push(("WEB_ADDRESS", address));
        Ok(stage)
    }

    fn kubectl(&self, line: &str) -> Result<String> {
        read(&mut self.cluster.kubectl(&Vec::from_iter(line.split(' '))))
    }

    /// Replaces the placeholders.
    fn fill(&self, value: &Value, name: &str) -> Value {
        let mut text = value.to_string().replace("NAME", name);
        for (placeholder, value) in &self.values {
            text = text.replace(placeholder, value);
        }
        serde_json::from_str(&text).unwrap()
    }

    /// Runs `work` while the objects exist.
    fn with(&self, objects: &Value, work: impl FnOnce() -> Result<()>) -> Result<()> {
        if *objects == json!([]) {
            return work();
        }
        let result = self.kubectl_with("create", objects).and_then(|()| work());
        result.and(self.kubectl_with("delete", objects))
    }

    fn kubectl_with(&self, verb: &str, objects: &Value) -> Result<()> {
        let file = NamedTempFile::new()?;
        let list = json!({"apiVersion": "v1", "kind": "List", "items": objects});
        std::fs::write(&file, list.to_string())?;
        let mut kubectl = self.cluster.kubectl(&[verb, "-f"]);
        read(kubectl.arg(file.path())).map(drop)
    }

    fn verify(&self, case: &Case, variant: Variant) -> Result<()> {
        let connection = case.connect.as_ref().and_then(|text| text.split_once(' '));
        let responds = |client, url, expected: &Response| {
            eventually("the real connection", || {
                let real = self.request(client, url)?;
                ensure!(
                    real == *expected,
                    "it ends in {real:?} instead of {expected:?}"
                );
                Ok(())
            })
        };

        if variant == Variant::Working {
            if let Some((client, url)) = connection {
                responds(client, url, &Response::Success)?;
                eventually("explain", || self.explain(client, url, None))?;
            }
            return eventually("check", || self.check(&BTreeMap::new()));
        }

        eventually("check", || self.check(&case.check))?;
        if let Some((client, url)) = connection {
            let predicted = eventually("explain", || self.explain(client, url, Some(case)))?;
            responds(client, url, &predicted)?;
        }
        Ok(())
    }

    /// Compares the explanation with the fault, if there is one. Returns what it predicts.
    fn explain(&self, client: &str, url: &str, fault: Option<&Case>) -> Result<Response> {
        let client = if client == "outside" { OUTSIDE } else { client };
        let (output, legs) = self.net(&["explain", client, url])?;
        let causes = Vec::from_iter(legs.iter().flat_map(|leg| items(&leg["causes"])));
        let mut outcomes = legs
            .iter()
            .flat_map(|leg| items(&leg["others"]).chain([&leg["outcome"]]));
        let failure = outcomes.find(|outcome| outcome["verdict"] != "forwarded");
        let [verdict, reason] =
            ["verdict", "reason"].map(|key| failure.map_or("", |it| text(&it[key])));

        let (code, expected, parts) = match fault {
            Some(case) => (1, case.reason.as_str(), case.causes.as_slice()),
            None => (0, "", &[][..]),
        };
        let is_named = |(cause, part): (&&Value, &String)| text(cause).contains(part.as_str());
        ensure!(
            output.status.code() == Some(code)
                && reason == expected
                && causes.len() == parts.len()
                && causes.iter().zip(parts).all(is_named),
            "{}, reason {reason:?}, causes {causes:?}, in {}",
            output.status,
            json!(legs)
        );

        Ok(match (verdict, reason) {
            _ if fault.is_none() => Response::Success,
            (_, "no_such_name") => Response::NoAddress,
            _ if reason.starts_with("http_") => Response::Status(reason.replace("http_", "")),
            ("refused", _) => Response::Refusal,
            _ => Response::Timeout,
        })
    }

    /// Requires the `expected` findings, and allows only notes besides.
    fn check(&self, expected: &BTreeMap<String, String>) -> Result<()> {
        let (_, findings) = self.net(&["check", "--all-namespaces", "--notes"])?;
        let is = |finding: &Value, (reason, part): (&String, &String)| {
            let message = format!("{}: {}", text(&finding["cause"]), text(&finding["remedy"]));
            finding["reason"] == *reason && message.contains(part)
        };

        let has_all = expected
            .iter()
            .all(|it| findings.iter().any(|finding| is(finding, it)));
        let mut problems = findings
            .iter()
            .filter(|finding| finding["severity"] != "note");
        let has_no_other = problems.all(|finding| expected.iter().any(|it| is(finding, it)));
        ensure!(has_all && has_no_other, "{}", json!(findings));
        Ok(())
    }

    fn net(&self, args: &[&str]) -> Result<(Output, Vec<Value>)> {
        let mut skep = self.cluster.skep(&["net", "--cluster", "-o", "json"]);
        let output = skep.args(args).output()?;
        let rows = serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
        Ok((output, rows))
    }

    fn request(&self, client: &str, url: &str) -> Result<Response> {
        let (namespace, pod) = client.split_once('/').unwrap_or((NAMESPACE, client));
        let mut busybox = if client == "outside" {
            self.cluster.busybox_outside()?
        } else {
            let exec = ["exec", "--namespace", namespace, pod, "--", "busybox"];
            self.cluster.kubectl(&exec)
        };

        let script = format!("busybox timeout 2 busybox wget -q -O /dev/null {url} 2>&1; echo $?");
        let output = read(busybox.args(["sh", "-c", &script]))?;
        let status = output
            .split_once("HTTP/1.1 ")
            .and_then(|(_, rest)| rest.get(..3));
        Ok(match (output.lines().last(), status) {
            (Some("0"), _) => Response::Success,
            (Some("143"), _) => Response::Timeout,
            (_, Some(status)) => Response::Status(status.to_owned()),
            _ if output.contains("bad address") => Response::NoAddress,
            _ if output.contains("can't connect") => Response::Refusal,
            _ => bail!("wget fails in an unknown way: {output}"),
        })
    }
}

/// Repeats an attempt until it succeeds. The error is that of the last one.
fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last = attempt();
    let _timeout = wait_until(what, WITHIN, || {
        if last.is_err() {
            last = attempt();
        }
        Ok(last.is_ok())
    });
    last.context(what.to_owned())
}

/// Answers each query with NXDOMAIN (RFC 1035), as the internet's servers do for a cluster's names.
fn deny_all_names(socket: &UdpSocket) {
    let mut message = [0; 1500];
    while let Ok((len, client)) = socket.recv_from(&mut message) {
        message[2] |= 0x80;
        message[3] = 0x83;
        let _lost = socket.send_to(&message[..len], client);
    }
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
