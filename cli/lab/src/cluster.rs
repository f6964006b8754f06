//! `skep bench cluster`: measures the Services of any Kubernetes cluster.
//!
//! Everything is created in one new namespace, which is deleted at the end. A client pod takes all
//! measurements by its own clock, and prints them to its log, so this machine needs only the API.

mod api;
mod objects;
pub(crate) mod pod;

use std::io::{BufRead as _, IsTerminal as _, Write as _};
use std::net::Ipv4Addr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use http::Method;
use serde_json::{Value, json};
use skep_benchmark::{Host, Plot, PlotKind, Results, Turns, Unit, World, settings};
use skep_guard::stop_on_signals;
use skep_lab_args::Cluster;

use self::api::Api;
use self::objects::{LABEL, ROLLOUT, ROLLOUT_REPLICAS};
use self::pod::{DIRECT, Job, SERVICE, Target};

const NAMESPACES: &str = "/api/v1/namespaces";
const PREFIX: &str = "skep-bench-";
/// The server pods, each with a Service of the same name: on the client's node, and on another.
const PATHS: [&str; 2] = ["same-node", "other-node"];
/// The pods of service proxies. Beside kube-proxy, Skep only observes.
const PROXIES: [&str; 2] = ["kube-proxy-", "skep-network-"];
/// The chart's other pods, whose names start like those of its proxy.
const CONTROLLER: &str = "skep-network-controller-";
/// Reasons of a waiting container that need the user's action.
const FATAL: [&str; 5] = [
    "ImagePullBackOff",
    "InvalidImageName",
    "ErrImageNeverPull",
    "CrashLoopBackOff",
    "CreateContainerConfigError",
];

/// Measures, and removes what it has created, also after an error or a signal. Returns `None` if it
/// was only asked to clean up.
///
/// # Errors
/// The user does not confirm, the cluster refuses an object, or a pod fails.
pub(crate) fn run(args: &Cluster) -> Result<Option<Results>> {
    let api = Api::connect(
        args.kubeconfig.as_deref(),
        args.context.clone(),
        Duration::from_secs(args.timeout),
    )?;
    let leftovers = api.list(&format!(
        "{NAMESPACES}?labelSelector={}%3D{}",
        LABEL.0, LABEL.1
    ))?;
    let leftovers: Vec<&str> = leftovers
        .iter()
        .map(name)
        .filter(|name| name.starts_with(PREFIX))
        .collect();
    let Some(image) = &args.image else {
        eprintln!(
            "Namespaces of runs at {}, which may still be active: [{}]",
            api.server,
            leftovers.join(", ")
        );
        ensure!(
            leftovers.is_empty() || args.yes || confirm()?,
            "nothing was deleted"
        );
        return leftovers
            .iter()
            .try_for_each(|namespace| remove(&api, namespace))
            .map(|()| None);
    };
    ensure!(
        leftovers.is_empty(),
        "another run is active, or was killed: namespace {} exists; remove it with --cleanup",
        leftovers.join(", ")
    );
    let nodes = choose_nodes(api.list("/api/v1/nodes")?, &args.nodes)?;
    let namespace = format!("{PREFIX}{:05x}", Turns::seed() & 0xf_ffff);
    let mut sizes = args.services.clone();
    sizes.sort_unstable();
    sizes.dedup();
    let run = Run {
        api: &api,
        args,
        image,
        namespace: &namespace,
        nodes: &nodes,
        sizes: &sizes,
    };
    eprintln!("{}", run.plan());
    ensure!(args.yes || confirm()?, "nothing was created");
    let results = run.describe()?;
    std::fs::create_dir_all(&args.out)
        .with_context(|| format!("--out: create {}", args.out.display()))?;
    stop_on_signals()?;
    // Progress lines panic if their pipe is closed, as when Ctrl-C has also ended `tee`.
    let measured = catch_unwind(AssertUnwindSafe(|| run.measure(results)))
        .unwrap_or_else(|_| Err(anyhow!("panicked")));
    match (measured, remove(&api, &namespace)) {
        (Err(error), Err(removal)) => bail!("{error:#}\n{removal:#}"),
        (measured, removed) => removed.and(measured).map(Some),
    }
}

struct Run<'a> {
    api: &'a Api,
    args: &'a Cluster,
    image: &'a str,
    namespace: &'a str,
    /// The client's Node, and another one if there is one.
    nodes: &'a [Value],
    sizes: &'a [u32],
}

impl Run<'_> {
    fn plan(&self) -> String {
        let Self {
            api,
            namespace,
            image,
            ..
        } = self;
        let nodes = self.nodes.iter().map(name).collect::<Vec<_>>();
        let most = self.sizes.last().unwrap_or(&0);
        format!(
            "In the cluster at {}, this creates namespace {namespace} with:\n  \
             * {} server pods and a client pod from {image}, on {}\n  \
             * up to {most} more Services, each with an EndpointSlice of {} unused addresses in 198.18.0.0/15\n  \
             * a Role with which the client changes Services, EndpointSlices and a Deployment there\n\
             The Services take addresses of the cluster's Service CIDR, and every node will program them. The client\n\
             saturates one CPU and the link between the nodes for short turns.\n\
             The namespace is deleted at the end, also after Ctrl-C.",
            api.server,
            nodes.len() + ROLLOUT_REPLICAS,
            nodes.join(" and "),
            self.args.endpoints,
        )
    }

    fn describe(&self) -> Result<Results> {
        let mut results = Results::begin(
            "skep bench",
            "cluster",
            "How fast are this cluster's Services?",
        );
        let status = &self.nodes[0]["status"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let memory_kib = text(&status["capacity"]["memory"])
            .trim_end_matches("Ki")
            .parse()
            .unwrap_or(0);
        let version = text(&self.api.send(Method::GET, "/version", None)?["gitVersion"]);
        results.host = Host {
            kernel: text(&status["nodeInfo"]["kernelVersion"]),
            cpus: text(&status["capacity"]["cpu"]).parse().unwrap_or(0),
            memory_mib: memory_kib / 1_024,
            tools: [
                ("Kubernetes".to_owned(), version),
                ("image".to_owned(), self.image.to_owned()),
            ]
            .into(),
            ..Host::default()
        };
        results.settings = settings([("rounds", self.args.rounds), ("rate", self.args.rate)]);
        // Unlike in the lab, the pod network is part of what two runs compare.
        results.baseline = Some(DIRECT.to_owned());
        results.method = [
            "A client pod connects to server pods in turns: directly, and through a ClusterIP \
             Service. The host is the client's node.",
            "The client itself creates Services and changes EndpointSlices, and times from its \
             request to the first answer. The rollout is of a server that stops listening at \
             SIGTERM, without a preStop hook.",
        ]
        .map(str::to_owned)
        .into();
        let plot = |metric: &str, title: &str| {
            Plot::new(
                &metric.replace('_', "-"),
                title,
                metric,
                PlotKind::Against("services".to_owned()),
            )
        };
        for path in &PATHS[..self.nodes.len()] {
            for (metric, title) in [
                ("connect_p50", "Median time to connect"),
                (
                    "open_loop_p99",
                    "99th percentile of a request at a fixed rate",
                ),
                ("new_connections", "New connections"),
                ("requests", "Requests on one connection"),
                ("throughput", "Throughput of one connection"),
            ] {
                let plot =
                    plot(metric, &format!("{title}, {path}")).at(settings([("path", *path)]));
                results.plots.push(Plot {
                    name: format!("{}-{path}", plot.name),
                    ..plot
                });
            }
        }
        results.plots.extend([
            plot("new_service", "Time until a new Service answers"),
            plot("changed_endpoint", "Time until a changed endpoint answers"),
            plot("rollout_failures", "Failed connections during a rollout"),
            plot("proxy_rss", "Anonymous memory of the service proxy"),
        ]);
        Ok(results)
    }

    fn measure(&self, mut results: Results) -> Result<Results> {
        let Self {
            api,
            namespace,
            image,
            args,
            ..
        } = self;
        let metadata = json!({"name": namespace, "labels": {LABEL.0: LABEL.1}});
        api.send(
            Method::POST,
            NAMESPACES,
            Some(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})),
        )?;
        eprintln!("starting the servers");
        objects::access()
            .iter()
            .try_for_each(|object| api.create(namespace, object).map(drop))?;
        let node = name(&self.nodes[0]);
        api.create(namespace, &objects::deployment(image, node))?;
        let targets = PATHS
            .iter()
            .zip(self.nodes)
            .map(|(path, node)| self.start_server(path, name(node)));
        let targets = targets.collect::<Result<Vec<_>>>()?;
        let rollout = self.create_service(ROLLOUT)?;
        let mut created = 0;
        for &services in self.sizes {
            eprintln!("{services} Services: creating them");
            let fillers =
                (created..services).flat_map(|number| objects::filler(number, args.endpoints));
            api.create_all(namespace, fillers)
                .context("create the Services; a smaller --services may fit")?;
            created = services;
            eprintln!("{services} Services: measuring");
            let mut world = World::new(settings([
                ("services", services),
                ("endpoints", args.endpoints),
            ]));
            if targets.len() < PATHS.len() {
                world.skip("", "other-node: only one node takes part");
            }
            let Cluster {
                rounds,
                rate,
                timeout,
                ..
            } = **args;
            let namespace = (*namespace).to_owned();
            let seed = results.seed;
            let job = Job {
                namespace,
                targets: targets.clone(),
                rollout,
                rounds,
                rate,
                timeout,
                seed,
                world,
            };
            let mut world = self.run_client(&format!("client-{services}"), node, &job)?;
            if let Err(error) = self.measure_proxy(node, &mut world) {
                world.skip("", format!("the proxy's memory: {error:#}"));
            }
            results.add(world);
            if self.sizes.last() == Some(&services) {
                results.end();
            }
            results.write(&args.out.join("results.json"))?;
        }
        Ok(results)
    }

    /// Adds the memory of the node's service proxy, if that is a pod, from the kubelet's stats.
    fn measure_proxy(&self, node: &str, world: &mut World) -> Result<()> {
        let summary = self.api.send(
            Method::GET,
            &format!("/api/v1/nodes/{node}/proxy/stats/summary"),
            None,
        )?;
        let each = |list: &Value| list.as_array().cloned().unwrap_or_default();
        let pods = each(&summary["pods"]);
        let Some(pod) = find_proxy(&pods) else {
            return Ok(());
        };
        for (metric, field) in [
            ("proxy_rss", "rssBytes"),
            ("proxy_working_set", "workingSetBytes"),
        ] {
            let bytes: f64 = each(&pod["containers"])
                .iter()
                .filter_map(|it| it["memory"][field].as_f64())
                .sum();
            ensure!(bytes > 0.0, "the kubelet reports no {field}");
            world.add(SERVICE, metric, Unit::Mebibytes, bytes / f64::from(1 << 20));
        }
        Ok(())
    }

    fn start_server(&self, path: &str, node: &str) -> Result<Target> {
        self.api
            .create(self.namespace, &objects::server(path, self.image, node))?;
        let service = self.create_service(path)?;
        let pod = self.wait_for_pod(path, |status| {
            status["containerStatuses"][0]["ready"] == true
        })?;
        let addresses = pod["podIPs"].as_array().into_iter().flatten();
        let pod = addresses
            .filter_map(|it| it["ip"].as_str()?.parse().ok())
            .next();
        Ok(Target {
            path: path.to_owned(),
            pod: pod.context("the pods have no IPv4 address")?,
            service,
        })
    }

    fn create_service(&self, app: &str) -> Result<Ipv4Addr> {
        self.api
            .create_service(self.namespace, &objects::service(app, Some(app)))
    }

    fn run_client(&self, name: &str, node: &str, job: &Job) -> Result<World> {
        self.api.create(
            self.namespace,
            &objects::client(name, self.image, node, &serde_json::to_string(job)?),
        )?;
        let status = self.wait_for_pod(name, |status| {
            matches!(status["phase"].as_str(), Some("Succeeded" | "Failed"))
        })?;
        let log = self
            .api
            .text(&format!("{NAMESPACES}/{}/pods/{name}/log", self.namespace))?;
        ensure!(
            status["phase"] == "Succeeded",
            "the client pod failed: {}",
            log.trim()
        );
        serde_json::from_str(log.lines().last().unwrap_or_default()).with_context(|| {
            format!(
                "the client pod printed no results; is {} of this version? {log}",
                self.image
            )
        })
    }

    /// Returns the pod's status.
    fn wait_for_pod(&self, name: &str, holds: impl Fn(&Value) -> bool) -> Result<Value> {
        let path = format!("{NAMESPACES}/{}/pods/{name}", self.namespace);
        let pod = self.api.wait(&format!("pod {name}"), &path, |pod| {
            let status = &pod["status"];
            let state = &pod["status"]["containerStatuses"][0]["state"];
            let reason = state["waiting"]["reason"].as_str().unwrap_or_default();
            let message = &state["waiting"]["message"];
            ensure!(
                !FATAL.contains(&reason),
                "pod {name}: {reason}: {message}; check --image"
            );
            let has_run = state["terminated"]["reason"]
                .as_str()
                .is_some_and(|reason| reason != "StartError");
            ensure!(
                status["phase"] != "Failed" || has_run,
                "pod {name} did not start: {} {state}",
                status["message"]
            );
            Ok(holds(status))
        })?;
        Ok(pod["status"].clone())
    }
}

fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

/// The wanted Nodes, or else the first two that accept any Linux pod.
fn choose_nodes(all: Vec<Value>, wanted: &[String]) -> Result<Vec<Value>> {
    ensure!(
        wanted.len() <= 2
            && wanted
                .first()
                .is_none_or(|first| wanted.get(1) != Some(first)),
        "--nodes takes one or two different nodes"
    );
    let find = |wanted: &String| {
        all.iter()
            .find(|node| name(node) == wanted)
            .cloned()
            .with_context(|| format!("--nodes: there is no node {wanted}"))
    };
    if !wanted.is_empty() {
        return wanted.iter().map(find).collect();
    }
    let is_usable = |node: &Value| {
        let each = |list: &Value| list.as_array().cloned().unwrap_or_default().into_iter();
        each(&node["status"]["conditions"])
            .any(|it| it["type"] == "Ready" && it["status"] == "True")
            && each(&node["spec"]["taints"]).all(|taint| taint["effect"] == "PreferNoSchedule")
            && node["spec"]["unschedulable"] != true
            && node["status"]["nodeInfo"]["operatingSystem"] != "windows"
    };
    let nodes: Vec<Value> = all
        .into_iter()
        .filter(is_usable)
        .take(PATHS.len())
        .collect();
    ensure!(
        !nodes.is_empty(),
        "no Linux node is Ready and without taints: choose one or two with --nodes"
    );
    Ok(nodes)
}

fn confirm() -> Result<bool> {
    let input = std::io::stdin();
    ensure!(
        input.is_terminal(),
        "cannot prompt without a terminal: add --yes to go ahead"
    );
    eprint!("\nGo ahead? [y/N] ");
    Ok(matches!(
        input
            .lock()
            .lines()
            .next()
            .transpose()?
            .as_deref()
            .map(str::trim),
        Some("y" | "Y" | "yes")
    ))
}

/// Deletes a namespace, and waits until it is gone.
fn remove(api: &Api, namespace: &str) -> Result<()> {
    let _closed = writeln!(std::io::stderr(), "deleting namespace {namespace}");
    api.delete(&format!("{NAMESPACES}/{namespace}"))
        .with_context(|| {
            format!(
                "namespace {namespace} may be left: remove it with `skep bench cluster --cleanup`"
            )
        })
}

/// The service proxy among the pods of a kubelet's summary.
fn find_proxy(pods: &[Value]) -> Option<&Value> {
    PROXIES.iter().find_map(|prefix| {
        pods.iter().find(|pod| {
            let name = pod["podRef"]["name"].as_str().unwrap_or_default();
            name.starts_with(prefix) && !name.starts_with(CONTROLLER)
        })
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_nodes_that_accept_any_pod_are_chosen_by_default() {
        let node = |name: &str, ready: &str, spec: Value| {
            json!({
                "metadata": {"name": name},
                "spec": spec,
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            })
        };
        let all = vec![
            node(
                "tainted",
                "True",
                json!({"taints": [{"effect": "NoSchedule"}]}),
            ),
            node("down", "Unknown", json!({})),
            node("cordoned", "True", json!({"unschedulable": true})),
            node(
                "a",
                "True",
                json!({"taints": [{"effect": "PreferNoSchedule"}]}),
            ),
            node("b", "True", json!({})),
            node("c", "True", json!({})),
        ];
        let chosen = |all: &[Value], wanted: &[&str]| {
            let nodes = choose_nodes(
                all.to_vec(),
                &wanted.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>(),
            );
            nodes.map_or_else(
                |error| error.to_string(),
                |nodes| nodes.iter().map(name).collect::<Vec<_>>().join(" "),
            )
        };
        assert_eq!(chosen(&all, &[]), "a b");
        assert_eq!(chosen(&all, &["c", "tainted"]), "c tainted");
        assert_eq!(chosen(&all, &["x"]), "--nodes: there is no node x");
        assert_eq!(
            chosen(&all, &["a", "a"]),
            "--nodes takes one or two different nodes"
        );
        assert!(chosen(&all[..3], &[]).starts_with("no Linux node is Ready"));
    }

    #[test]
    fn the_proxy_is_kube_proxy_or_the_charts_daemon() {
        let pods = [
            "skep-network-controller-7855869c54-t6z2p",
            "skep-network-x7k2p",
            "kube-proxy-worker-1",
        ]
        .map(|name| json!({"podRef": {"name": name}}));

        assert_eq!(find_proxy(&pods), Some(&pods[2]));
        assert_eq!(find_proxy(&pods[..2]), Some(&pods[1]));
        assert_eq!(find_proxy(&pods[..1]), None);
    }
}
