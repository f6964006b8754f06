//! `skep scheduler explain` against what schedulers really do with random pods.
//!
//! With `SKEP_KUBE_SCHEDULER`, that binary runs beside our scheduler under another `schedulerName`,
//! and gets three of four pods. `SKEP_SEEDS` sets the number of clusters.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use http::Method;
use serde_json::{Value, json};
use skep_e2e::WITHIN;
use skep_testkit::cluster::read;
use skep_testkit::scheduling::{NAMESPACES, PRIORITIES, RandomObjects};
use skep_testkit::{Netns, Process, wait_until};
use tempfile::TempDir;

const NODES: usize = 5;
const OURS: &str = "ours";
const STOCK: &str = "stock";

/// A server without controllers and nodes, and perhaps a kube-scheduler.
struct Cluster {
    stock: Option<Process>,
    _server: Process,
    client: kube::Client,
    runtime: tokio::runtime::Runtime,
    _netns: Netns,
    dir: TempDir,
}

fn write_config(path: PathBuf, profiles: &[&str], kubeconfig: &Path) -> Result<PathBuf> {
    let config = json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": {"kubeconfig": kubeconfig},
        "leaderElection": {"leaderElect": false},
        "profiles": Vec::from_iter(profiles.iter().map(|name| json!({"schedulerName": name}))),
    });
    std::fs::write(&path, config.to_string())?;
    Ok(path)
}

fn spawn(command: &mut Command, log: &Path) -> Result<Process> {
    Process::spawn(
        command
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(log)?),
        Duration::from_secs(10),
    )
}

impl Cluster {
    fn start(stock: Option<&Path>) -> Result<Self> {
        let dir = TempDir::new()?;
        let netns = Netns::create(&format!("e2e-scheduling-{}", std::process::id()))?;
        let kubeconfig = dir.path().join("admin.kubeconfig");
        let file = |name| dir.path().join(name);
        netns.ip(&["address", "add", "192.0.2.1", "dev", "lo"])?;
        let mut command = Command::new(skep_e2e::skep()?);
        command.args([
            "server",
            "--listen=127.0.0.1:0",
            "--advertise=192.0.2.1:6443",
            "--without=controllers,dashboard",
        ]);
        command
            .arg("--netns")
            .arg(netns.path())
            .arg("--state-dir")
            .arg(dir.path());
        command.arg("--scheduler-config").arg(write_config(
            file("ours.json"),
            &[OURS],
            &kubeconfig,
        )?);
        let server = spawn(&mut command, &file("server.log"))?;
        wait_until(
            "the server's kubeconfig",
            WITHIN,
            || Ok(kubeconfig.exists()),
        )?;
        write_config(file("both.json"), &[OURS, STOCK], &kubeconfig)?;
        let runtime = tokio::runtime::Runtime::new()?;
        let client = runtime.block_on(crate::client(&kubeconfig))?;
        let config = write_config(file("stock.json"), &[STOCK], &kubeconfig)?;
        let mut cluster = Self {
            stock: None,
            _server: server,
            client,
            runtime,
            _netns: netns,
            dir,
        };
        cluster.add_namespaces()?;
        let log = cluster.dir.path().join("stock.log");
        let start = |program| {
            spawn(
                Command::new(program)
                    .arg("--secure-port=0")
                    .arg("--config")
                    .arg(config),
                &log,
            )
        };
        cluster.stock = stock.map(start).transpose()?;
        Ok(cluster)
    }

    fn send(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        let media = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let body = if body.is_null() {
            Vec::new()
        } else {
            body.to_string().into_bytes()
        };
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", media)
            .body(body)?;
        Ok(self.runtime.block_on(self.client.request(request))?)
    }

    /// The pods of the application `a` have a Service, and so the default constraints.
    fn add_namespaces(&self) -> Result<()> {
        for priority in PRIORITIES {
            let class = json!({"metadata": {"name": format!("p{priority}")}, "value": priority});
            self.send(
                Method::POST,
                "/apis/scheduling.k8s.io/v1/priorityclasses",
                &class,
            )?;
        }
        for (name, team) in NAMESPACES {
            self.send(
                Method::POST,
                "/api/v1/namespaces",
                &json!({"metadata": {"name": name, "labels": {"team": team}}}),
            )?;
            let account =
                json!({"metadata": {"name": "default"}, "automountServiceAccountToken": false});
            self.send(
                Method::POST,
                &format!("/api/v1/namespaces/{name}/serviceaccounts"),
                &account,
            )?;
            let service = json!({
                "metadata": {"name": "a"},
                "spec": {"selector": {"app": "a"}, "ports": [{"port": 80}]},
            });
            self.send(
                Method::POST,
                &format!("/api/v1/namespaces/{name}/services"),
                &service,
            )?;
        }
        Ok(())
    }

    fn explain(&self, namespace: &str, pod: &str, format: &str) -> Result<String> {
        let mut command = Command::new(skep_e2e::skep()?);
        command.args(["scheduler", "explain", pod, "-n", namespace, "-o", format]);
        command
            .arg("--kubeconfig")
            .arg(self.dir.path().join("admin.kubeconfig"));
        read(
            command
                .arg("--config")
                .arg(self.dir.path().join("both.json")),
        )
    }

    /// `NAMESPACE/NAME` of all pods.
    fn pods(&self) -> Result<Vec<String>> {
        let list = self.send(Method::GET, "/api/v1/pods", &Value::Null)?;
        let key = |pod: &Value| {
            [&pod["metadata"]["namespace"], &pod["metadata"]["name"]]
                .map(|part| part.as_str().unwrap())
                .join("/")
        };
        Ok(list["items"].as_array().unwrap().iter().map(key).collect())
    }

    /// Explains a pod while it is gated, and then lets its scheduler decide. Returns what happened.
    fn compare(&self, mut pod: Value, number: usize) -> Result<&'static str> {
        let [namespace, name] =
            ["namespace", "name"].map(|key| pod["metadata"][key].as_str().unwrap().to_owned());
        let path = format!("/api/v1/namespaces/{namespace}/pods/{name}");
        pod["spec"]["schedulingGates"] = json!([{"name": "example.com/explain"}]);
        pod["spec"]["terminationGracePeriodSeconds"] = 0.into();
        self.send(
            Method::POST,
            &format!("/api/v1/namespaces/{namespace}/pods"),
            &pod,
        )?;
        let explained = serde_json::from_str::<Value>(&self.explain(&namespace, &name, "json")?)?;
        let before = self.pods()?;
        ensure!(explained["gated"] == "waiting for scheduling gates: [example.com/explain]");
        let mut now = self.send(
            Method::PATCH,
            &path,
            &json!({"spec": {"schedulingGates": null}}),
        )?;
        let must_wait = explained["unschedulable"].is_string() && explained["preemption"].is_null();
        let decided = wait_until("a decision", WITHIN, || {
            now = self.send(Method::GET, &path, &Value::Null)?;
            Ok(now["spec"]["nodeName"].is_string()
                || (must_wait && now["status"]["conditions"][0]["reason"] == "Unschedulable"))
        });
        let context = format!(
            "{pod}\nwas explained as {explained}\nand became {} {}",
            now["spec"]["nodeName"], now["status"]
        );
        ensure!(decided.is_ok(), "{context}");
        if must_wait {
            let message = now["status"]["conditions"][0]["message"]
                .as_str()
                .unwrap_or_default();
            // PostFilter plugins do not run for an explanation.
            ensure!(
                message.replace("no new claims to deallocate, ", "") == explained["unschedulable"],
                "{context}"
            );
            self.send(Method::DELETE, &path, &Value::Null)?;
            return Ok("unschedulable");
        }
        // Preemption prefers pods that started later.
        let started = format!("2026-01-01T00:{:02}:{:02}Z", number / 60, number % 60);
        self.send(
            Method::PATCH,
            &format!("{path}/status"),
            &json!({"status": {"startTime": started}}),
        )?;
        if let Some(victims) = explained["preemption"]["victims"].as_array() {
            let after = self.pods()?;
            let gone: Vec<_> = before.iter().filter(|pod| !after.contains(pod)).collect();
            let are_same =
                gone.len() == victims.len() && gone.iter().all(|pod| victims.contains(&json!(pod)));
            ensure!(are_same, "{context}\nwithout {gone:?}");
            return Ok("preempting");
        }
        let nodes = explained["nodes"].as_array().unwrap();
        let is_best = |node: &Value| {
            node["name"] == now["spec"]["nodeName"] && node["total"] == nodes[0]["total"]
        };
        ensure!(nodes.iter().any(is_best), "{context}");
        Ok("bound")
    }
}

#[test]
fn schedulers_decide_as_explained() -> Result<()> {
    let stock = std::env::var_os("SKEP_KUBE_SCHEDULER").map(PathBuf::from);
    let seeds = std::env::var("SKEP_SEEDS").map_or(Ok(1), |seeds| seeds.parse())?;
    let pods = if stock.is_some() { 60 } else { 12 };
    let mut outcomes = std::collections::BTreeMap::new();
    for seed in 0..seeds {
        let cluster = Cluster::start(stock.as_deref())?;
        let mut random = RandomObjects::new(seed);
        for number in 0..NODES {
            let node = random.node(&format!("n{number}"));
            cluster.send(Method::POST, "/api/v1/nodes", &node)?;
            // No controller removes the taint of new nodes.
            cluster.send(
                Method::PATCH,
                &format!("/api/v1/nodes/n{number}"),
                &json!({"spec": node["spec"]}),
            )?;
        }
        for number in 0..pods {
            let mut pod = random.pod(&format!("p{number}"));
            let scheduler = if stock.is_some() && number % 4 != 0 {
                STOCK
            } else {
                OURS
            };
            pod["spec"]["schedulerName"] = scheduler.into();
            let outcome = cluster
                .compare(pod, number)
                .map_err(|error| error.context(format!("seed {seed}")))?;
            *outcomes.entry((scheduler, outcome)).or_insert(0) += 1;
        }
        let bound = cluster.pods()?.remove(0);
        let (namespace, name) = bound.split_once('/').unwrap();
        let table = cluster.explain(namespace, name, "table")?;
        println!("{table}");
        assert!(
            table.contains("Bound to:      n") && table.contains("NodeResourcesFit"),
            "{table}"
        );
        let missing = cluster
            .explain(namespace, "missing", "table")
            .unwrap_err()
            .to_string();
        assert!(missing.contains(r#"pods "missing" not found"#), "{missing}");
    }
    println!("{outcomes:?}");
    Ok(())
}
