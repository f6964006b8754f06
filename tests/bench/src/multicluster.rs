//! Compares a backend in a linked cluster with one on another node of the same cluster.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kube::api::{Patch, PatchParams};
use kube::config::{Config, KubeConfigOptions, Kubeconfig};
use kube::core::Request;
use serde_json::{Value, json};
use skep_benchmark::{Results, Turns, Unit, World, settings};
use skep_testkit::cluster::{Artifacts, read};
use skep_testkit::fleet::{self, Fleet, Options, SERVER};
use skep_testkit::{Netns, wait_until};

const CLUSTERS: [&str; 2] = ["bench-own", "bench-linked"];
/// In the order of the clusters.
const SUBJECTS: [&str; 2] = ["same-cluster", "skep"];
const METHOD: &str = "Two clusters are linked with the path `routed`, and all their nodes are on \
    one bridge. For `skep`, a Service has its backend in the other cluster, and for \
    `same-cluster` on another node. `connect_p50` is measured in a pod. `change_time` lasts from \
    the request that changes an EndpointSlice until a node port leads to the new backend.";
const CONNECT_ROUNDS: usize = 9;
/// With more, the sockets in TIME-WAIT would make the last rounds search for free ports.
const CONNECTIONS: &str = "1000";
const CHANGE_ROUNDS: usize = 100;
/// Lets the work that follows a change end before the next one.
const CHANGE_PAUSE: Duration = Duration::from_millis(100);
const POLL_PAUSE: Duration = Duration::from_micros(100);
/// The pods of each cluster, between which its slice alternates.
const PODS: [&str; 2] = ["a", "b"];
const WRITERS: usize = 8;
const SETTLE: Duration = Duration::from_secs(20);
const WITHIN: Duration = Duration::from_secs(120);
const IMPORT_POLL_PAUSE: Duration = Duration::from_secs(45);
const IMPORTED_WITHIN: Duration = Duration::from_mins(30);

const SERVICES: &str = "/api/v1/namespaces/default/services";
const SLICES: &str = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices";
const EXPORTS: &str = "/apis/multicluster.x-k8s.io/v1beta1/namespaces/default/serviceexports";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The number of further imported Services with which changes are measured again.
    #[arg(long, default_value_t = 5_000)]
    imports: usize,
}

/// A Service of the first cluster, and the cluster that has its backends.
struct Subject {
    name: &'static str,
    client: kube::Client,
    /// The address of each of [`PODS`].
    pods: [String; 2],
    cluster_ip: String,
    node_port: SocketAddr,
    /// The index of the pod that the slice has.
    current: usize,
}

pub(crate) async fn run(artifacts: &Artifacts, args: &Args, results: &mut Results) -> Result<()> {
    let [own, linked] = start(artifacts)?;
    let mut subjects = [
        Subject::start(SUBJECTS[0], &own, &own).await?,
        Subject::start(SUBJECTS[1], &own, &linked).await?,
    ];
    create(&subjects[1].client, EXPORTS, export(SUBJECTS[1])).await?;
    let outside = own.router();
    for subject in &subjects {
        subject.wait_for_backend(&outside)?;
    }

    results.add(measure_connect(&own, &subjects)?);
    let before = measure_changes(&outside, &mut subjects, 0, results.seed).await?;
    results.add(before);

    import([&own, &linked], &subjects[1], args.imports).await?;
    let after = measure_changes(&outside, &mut subjects, args.imports, results.seed).await?;
    results.add(after);

    results.method = vec![METHOD.to_owned()];
    results.baseline = Some(SUBJECTS[0].to_owned());
    Ok(())
}

fn start(artifacts: &Artifacts) -> Result<[Fleet; 2]> {
    let options = |site, nodes| Options {
        nodes,
        site,
        ..Options::default()
    };
    let own = Fleet::start(CLUSTERS[0], artifacts, options(0, 2))?;
    let linked = Fleet::start(CLUSTERS[1], artifacts, options(1, 1))?;
    fleet::connect(artifacts, CLUSTERS, true)?;
    fleet::connect_directly(artifacts, CLUSTERS)?;

    let mut link = fleet::cluster_command(artifacts, "link", CLUSTERS)?;
    read(link.args(["--namespaces", "default"]))?;
    Ok([own, linked])
}

fn measure_connect(own: &Fleet, subjects: &[Subject; 2]) -> Result<World> {
    start_pod(own, "client", &own.find("1")?)?;
    let targets = subjects
        .each_ref()
        .map(|it| format!("--target={}:80", it.cluster_ip));
    let mut words = vec!["exec", "client", "--", "/skep-echo", "connect"];
    words.extend(["--count", CONNECTIONS, &targets[0], &targets[1]]);

    let mut world = World::new(settings([("imports", 0_usize)]));
    for _ in 0..CONNECT_ROUNDS {
        let rows: Vec<Value> = serde_json::from_str(&own.kubectl(&words)?)?;
        for (subject, row) in subjects.iter().zip(rows) {
            let median = row["p50_us"].as_f64().context("no median")?;
            world.add(subject.name, "connect_p50", Unit::Microseconds, median);
        }
    }
    Ok(world)
}

async fn measure_changes(
    outside: &Netns,
    subjects: &mut [Subject; 2],
    imports: usize,
    seed: u64,
) -> Result<World> {
    tokio::time::sleep(SETTLE).await;
    let mut world = World::new(settings([("imports", imports)]));
    for turn in Turns::new(subjects.len(), CHANGE_ROUNDS, seed) {
        let subject = &mut subjects[turn.subject];
        let took_ms = subject.change(outside).await?.as_secs_f64() * 1e3;
        if turn.round.is_some() {
            world.add(subject.name, "change_time", Unit::Milliseconds, took_ms);
        }
        tokio::time::sleep(CHANGE_PAUSE).await;
    }
    Ok(world)
}

/// Exports Services with one endpoint each, and waits until both clusters have imported them. A
/// cluster imports its own exports too.
async fn import(clusters: [&Fleet; 2], linked: &Subject, count: usize) -> Result<()> {
    let began = Instant::now();
    let add = async |number| {
        let name = format!("s{number}");
        create(&linked.client, SERVICES, service(&name)).await?;
        create(&linked.client, SLICES, slice(&name, &linked.pods[0])).await?;
        create(&linked.client, EXPORTS, export(&name)).await?;
        anyhow::Ok(())
    };
    let added = stream::iter(0..count).map(add).buffer_unordered(WRITERS);
    added.try_collect::<()>().await?;

    for cluster in clusters {
        loop {
            let names = cluster.kubectl(&["get", "serviceimports", "-o=name"])?;
            let imported = names.lines().count();
            eprintln!("{imported} imports after {:.0?}", began.elapsed());
            // The subject is one too.
            if imported > count {
                break;
            }
            ensure!(began.elapsed() < IMPORTED_WITHIN, "not all were imported");
            tokio::time::sleep(IMPORT_POLL_PAUSE).await;
        }
    }
    Ok(())
}

impl Subject {
    async fn start(name: &'static str, own: &Fleet, backends: &Fleet) -> Result<Self> {
        let node = backends.nodes().pop().context("no node")?;
        let [first, second] = PODS.map(|pod| start_pod(backends, pod, &node));
        let pods = [first?, second?];
        let client = client(backends).await?;
        create(&client, SLICES, slice(name, &pods[0])).await?;

        let mut frontend = service(name);
        frontend["spec"]["type"] = "NodePort".into();
        if !std::ptr::eq(own, backends) {
            create(&client, SERVICES, service(name)).await?;
            frontend["metadata"]["annotations"] = json!({"service.skep.io/clusters": "all"});
        }
        let created = create(&self::client(own).await?, SERVICES, frontend).await?;
        let spec = &created["spec"];
        let cluster_ip = spec["clusterIP"].as_str().context("no cluster IP")?;
        let port = skep_codec::from_value(spec["ports"][0]["nodePort"].clone())?;
        Ok(Self {
            name,
            client,
            pods,
            cluster_ip: cluster_ip.to_owned(),
            node_port: SocketAddr::new(own.address(&own.find("1")?)?, port),
            current: 0,
        })
    }

    /// Replaces the endpoint by the other pod. Returns the time until that answers.
    async fn change(&mut self, outside: &Netns) -> Result<Duration> {
        self.current = 1 - self.current;
        let patch = Patch::Merge(slice(self.name, &self.pods[self.current]));
        let request = Request::new(SLICES).patch(self.name, &PatchParams::default(), &patch)?;

        let began = Instant::now();
        self.client.request_text(request).await?;
        Ok(self.wait_for_backend(outside)? - began)
    }

    /// Returns the time of the first answer from the current pod.
    fn wait_for_backend(&self, outside: &Netns) -> Result<Instant> {
        let pod = PODS[self.current];
        let began = Instant::now();
        outside.enter(|| {
            while !ask(self.node_port).is_ok_and(|it| it.trim_end().ends_with(pod)) {
                ensure!(began.elapsed() < WITHIN, "{} does not answer", self.name);
                sleep(POLL_PAUSE);
            }
            Ok(Instant::now())
        })?
    }
}

/// The response that ends with the backend's name.
fn ask(address: SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, WITHIN)?;
    stream.set_read_timeout(Some(WITHIN))?;
    stream.write_all(b"GET /name HTTP/1.0\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Returns the pod's address.
fn start_pod(fleet: &Fleet, name: &str, node: &str) -> Result<String> {
    wait_until("the default ServiceAccount", WITHIN, || {
        Ok(fleet.kubectl(&["get", "serviceaccount/default"]).is_ok())
    })?;
    let flags = [
        format!("--overrides={}", json!({"spec": {"nodeName": node}})),
        format!("--env=POD_NAME={name}"),
    ];
    let run = ["run", name, "--image=skep-echo:v1", &flags[0], &flags[1]];
    fleet.kubectl(&[&run[..], &["--", "serve"]].concat())?;

    let pod = format!("pod/{name}");
    fleet.kubectl(&["wait", "--for=condition=Ready", "--timeout=120s", &pod])?;
    fleet.kubectl(&["get", &pod, "-o", "jsonpath={.status.podIP}"])
}

async fn client(fleet: &Fleet) -> Result<kube::Client> {
    let kubeconfig = Kubeconfig::read_from(fleet.kubeconfig(SERVER))?;
    let config = Config::from_custom_kubeconfig(kubeconfig, &KubeConfigOptions::default()).await?;
    Ok(config.try_into()?)
}

async fn create(client: &kube::Client, path: &str, object: Value) -> Result<Value> {
    let request = Request::new(path).create(&Default::default(), object.to_string().into())?;
    Ok(client.request(request).await?)
}

fn service(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"ports": [{"name": "http", "port": 80}]}})
}

fn slice(service: &str, address: &str) -> Value {
    json!({
        "metadata": {"name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": [{"addresses": [address]}],
    })
}

fn export(name: &str) -> Value {
    json!({
        "apiVersion": "multicluster.x-k8s.io/v1beta1",
        "kind": "ServiceExport",
        "metadata": {"name": name},
    })
}
