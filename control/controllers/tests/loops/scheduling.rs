//! The scheduler's loop: profiles, extenders, plugins of the binding cycle, and crashes.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::Json;
use axum::routing::post;
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Binding, ConfigMap, Pod};
use k8s_openapi::api::scheduling::v1::PriorityClass;
use kube::api::{DeleteParams, ListParams, PostParams};
use kube::{Api, Client, ResourceExt};
use parking_lot::Mutex;
use serde_json::{Value, json};
use skep_codec::from_value;
use skep_scheduler::{
    Attempt, Config, CycleState, NodeInfo, Options, Plugin, PodInfo, Point, Registration,
};

use crate::cluster::{Cluster, eventually};
use crate::placement::{create, place, pods};

fn options(mut config: Value) -> Options {
    config["apiVersion"] = "kubescheduler.config.k8s.io/v1".into();
    config["kind"] = "KubeSchedulerConfiguration".into();
    Options {
        config: Config::parse(&config.to_string()).unwrap(),
        ..Options::default()
    }
}

fn asking(cpu: &str) -> Value {
    json!([{"name": "c", "image": "i", "resources": {"requests": {"cpu": cpu}}}])
}

async fn add_class(client: &Client) {
    let class = from_value(json!({"metadata": {"name": "high"}, "value": 1000})).unwrap();
    Api::<PriorityClass>::all(client.clone())
        .create(&PostParams::default(), &class)
        .await
        .unwrap();
}

/// Creates a pod, and waits for its node.
async fn schedule(client: &Client, name: &str, spec: Value) -> String {
    create(client, name, spec).await;
    eventually(&format!("{name} is bound"), async || {
        place(client, name).await.is_some()
    })
    .await;
    place(client, name).await.unwrap()
}

async fn waits(client: &Client, name: &str, why: &str) {
    eventually(&format!("{name} waits: {why}"), async || {
        let conditions = pods(client)
            .get(name)
            .await
            .unwrap()
            .status
            .unwrap_or_default()
            .conditions;
        conditions.iter().flatten().any(|condition| {
            condition
                .message
                .as_ref()
                .is_some_and(|text| text.contains(why))
        })
    })
    .await;
}

/// A cluster with the nodes `small` and `other`, which are both known to be ready.
async fn two_nodes(options: Options) -> Cluster {
    let cluster = Cluster::start_with(options).await;
    cluster.add_node("other", "8").await;
    create(
        &cluster.client(),
        "probe",
        json!({"containers": asking("9")}),
    )
    .await;
    waits(&cluster.client(), "probe", "2 Insufficient cpu").await;
    pods(&cluster.client())
        .delete("probe", &DeleteParams::default())
        .await
        .unwrap();
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_profile_schedules_its_own_pods() {
    let packing = json!([{
        "name": "NodeResourcesFit",
        "args": {"scoringStrategy": {"type": "MostAllocated"}},
    }]);
    let profiles = json!([
        {"schedulerName": "default-scheduler"},
        {"schedulerName": "packer", "pluginConfig": packing},
    ]);
    let cluster = two_nodes(options(json!({"profiles": profiles}))).await;
    let client = cluster.client();
    create(
        &client,
        "foreign",
        json!({"schedulerName": "somebody-else"}),
    )
    .await;
    let first = schedule(&client, "first", json!({"containers": asking("2")})).await;
    assert_eq!(
        schedule(
            &client,
            "packed",
            json!({"containers": asking("2"), "schedulerName": "packer"})
        )
        .await,
        first
    );
    assert_ne!(
        schedule(&client, "spread", json!({"containers": asking("2")})).await,
        first
    );
    assert_eq!(place(&client, "foreign").await, None);
    cluster.stop().await;
}

/// An extender that confines pods named `only-NODE` to that node, prefers the node `other`,
/// protects its pods from preemption, and binds. Returns its URL, and the pods that it has bound.
async fn serve_extender(client: Arc<Mutex<Option<Client>>>) -> (String, Arc<Mutex<Vec<String>>>) {
    let bound = Arc::new(Mutex::new(Vec::new()));
    let filter = async |Json(args): Json<Value>| {
        let only = args["Pod"]["metadata"]["name"]
            .as_str()
            .unwrap()
            .strip_prefix("only-");
        let nodes = args["Nodes"]["items"].as_array().unwrap().iter();
        let (passed, failed): (Vec<_>, Vec<_>) =
            nodes.partition(|node| only.is_none_or(|only| node["metadata"]["name"] == only));
        let failed: BTreeMap<_, _> = failed
            .iter()
            .map(|node| (node["metadata"]["name"].as_str().unwrap(), "not that one"))
            .collect();
        Json(json!({"nodes": {"items": passed}, "failedNodes": failed}))
    };
    let prioritize = async || Json(json!([{"Host": "other", "Score": 10}]));
    let preempt = async |Json(args): Json<Value>| {
        let victims = args["NodeNameToVictims"]["small"]["Pods"]
            .as_array()
            .into_iter()
            .flatten();
        let victims: Vec<_> = victims
            .map(|pod| json!({"UID": pod["metadata"]["uid"]}))
            .collect();
        Json(json!({"NodeNameToMetaVictims": {"small": {"Pods": victims}}}))
    };
    let names = Arc::clone(&bound);
    let bind = move |Json(args): Json<Value>| async move {
        let api = pods(client.lock().as_ref().unwrap());
        let name = args["PodName"].as_str().unwrap();
        names.lock().push(name.to_owned());
        let binding = json!({
            "metadata": {"name": name, "uid": args["PodUID"]},
            "target": {"name": args["Node"]},
        });
        let binding: Binding = from_value(binding).unwrap();
        api.create_subresource::<_, Value>("binding", name, &PostParams::default(), &binding)
            .await
            .unwrap();
        Json(json!({"Error": ""}))
    };
    let router = axum::Router::new()
        .route("/v1/filter", post(filter))
        .route("/v1/prioritize", post(prioritize))
        .route("/v1/preempt", post(preempt))
        .route("/v1/bind", post(bind));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/v1", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, router).into_future());
    (url, bound)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extender_filters_scores_chooses_victims_and_binds() {
    let for_extender = Arc::new(Mutex::new(None));
    let (url, bound) = serve_extender(Arc::clone(&for_extender)).await;
    let extenders = json!([
        {"urlPrefix": url, "filterVerb": "missing", "ignorable": true},
        {
            "urlPrefix": url,
            "filterVerb": "missing",
            "managedResources": [{"name": "example.com/x", "ignoredByScheduler": true}],
        },
        {
            "urlPrefix": url,
            "weight": 5,
            "httpTimeout": "1m",
            "filterVerb": "filter",
            "prioritizeVerb": "prioritize",
            "preemptVerb": "preempt",
            "bindVerb": "bind",
        },
    ]);
    let cluster = two_nodes(options(json!({"extenders": extenders}))).await;
    let client = cluster.client();
    *for_extender.lock() = Some(client.clone());
    assert_eq!(
        schedule(&client, "one", json!({"containers": asking("4")})).await,
        "other"
    );
    assert_eq!(
        schedule(&client, "two", json!({"containers": asking("1")})).await,
        "other",
        "though it is fuller"
    );
    for name in ["only-small", "three"] {
        assert_eq!(
            schedule(&client, name, json!({"containers": asking("4")})).await,
            "small"
        );
    }
    add_class(&client).await;
    // Without the extender, one victim on the other node would be enough.
    let urgent = json!({"containers": asking("7"), "priorityClassName": "high"});
    assert_eq!(schedule(&client, "urgent", urgent).await, "small");
    assert_eq!(
        *bound.lock(),
        ["one", "two", "only-small", "three", "urgent"]
    );
    create(&client, "only-nowhere", json!({})).await;
    waits(
        &client,
        "only-nowhere",
        "0/2 nodes are available: 2 not that one.",
    )
    .await;
    let managed =
        json!([{"name": "c", "image": "i", "resources": {"limits": {"example.com/x": "1"}}}]);
    create(&client, "managed", json!({"containers": managed})).await;
    waits(&client, "managed", &format!("extender {url}/missing: ")).await;
    cluster.stop().await;
}

/// The calls that [`Doorman`] received.
static CALLS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Lets a pod wait until there is a ConfigMap with its name, and fails its first PreBind.
struct Doorman(skep_informer::Informer<ConfigMap>);

impl Doorman {
    fn note(point: &str, pod: &PodInfo) {
        CALLS.lock().push(format!("{point} {}", pod.pod.name_any()));
    }

    fn calls(pod: &str) -> String {
        let calls = CALLS.lock();
        calls
            .iter()
            .filter_map(|call| call.strip_suffix(pod))
            .collect()
    }
}

impl Plugin for Doorman {
    fn reserve(
        &self,
        pod: &PodInfo,
        state: &mut CycleState,
        node: &NodeInfo,
    ) -> Result<(), String> {
        Doorman::note("reserve", pod);
        state.write(node.name().to_owned());
        Ok(())
    }

    fn unreserve<'a>(&'a self, attempt: Attempt<'a>, _: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async { Doorman::note("unreserve", attempt.pod) })
    }

    fn permit<'a>(&'a self, attempt: Attempt<'a>, _: &'a str) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            let mut tick = tokio::time::interval(std::time::Duration::from_millis(20));
            while self.0.get("default", &attempt.pod.pod.name_any()).is_none() {
                tick.tick().await;
            }
            Ok(())
        })
    }

    fn pre_bind<'a>(
        &'a self,
        attempt: Attempt<'a>,
        node: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        assert_eq!(attempt.state.read::<String>().unwrap(), node);
        let has_failed = Doorman::calls(&attempt.pod.pod.name_any()).contains("unreserve");
        Box::pin(async move {
            if has_failed {
                Ok(())
            } else {
                Err("not the first time".to_owned())
            }
        })
    }

    fn post_bind(&self, attempt: Attempt<'_>, _: &str) {
        Doorman::note("post_bind", attempt.pod);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_keeps_its_room_while_it_waits_for_a_permit_and_loses_it_after_a_failure() {
    let mut options = Options::default();
    options.plugins.push(Registration {
        name: "Doorman",
        points: &[
            Point::Reserve,
            Point::Permit,
            Point::PreBind,
            Point::PostBind,
        ],
        weight: 1,
        make: |args, handle| args.none(Doorman(handle.informer())),
    });
    let cluster = Cluster::start_with(options).await;
    let client = cluster.client();
    create(&client, "first", json!({"containers": asking("5")})).await;
    eventually("it waits for its permit", async || {
        Doorman::calls("first") == "reserve "
    })
    .await;
    create(&client, "second", json!({"containers": asking("5")})).await;
    waits(&client, "second", "1 Insufficient cpu").await;
    let ticket = from_value(json!({"metadata": {"name": "second"}})).unwrap();
    Api::<ConfigMap>::default_namespaced(client.clone())
        .create(&PostParams::default(), &ticket)
        .await
        .unwrap();
    pods(&client)
        .delete("first", &DeleteParams::default())
        .await
        .unwrap();
    eventually("the second is bound at its second try", async || {
        Doorman::calls("second") == "reserve unreserve reserve post_bind "
            && Doorman::calls("first") == "reserve unreserve "
    })
    .await;
    assert_eq!(place(&client, "second").await.unwrap(), "small");
    cluster.stop().await;
}

/// Panics on the pod that is named after an extension point.
struct Buggy;

impl Plugin for Buggy {
    fn reserve(&self, pod: &PodInfo, _: &mut CycleState, _: &NodeInfo) -> Result<(), String> {
        assert!(pod.pod.name_any() != "reserve", "planted");
        Ok(())
    }

    fn pre_bind<'a>(
        &'a self,
        attempt: Attempt<'a>,
        _: &'a str,
    ) -> BoxFuture<'a, Result<(), String>> {
        assert!(attempt.pod.pod.name_any() != "pre-bind", "planted");
        Box::pin(async { Ok(()) })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_panic_fails_one_pod_and_leaks_no_resources() {
    let mut options = Options::default();
    let points = &[Point::Reserve, Point::PreBind];
    options.plugins.push(Registration {
        name: "Buggy",
        points,
        weight: 1,
        make: |args, _| args.none(Buggy),
    });
    let cluster = Cluster::start_with(options).await;
    let client = cluster.client();
    for name in ["reserve", "pre-bind"] {
        create(&client, name, json!({"containers": asking("5")})).await;
        waits(&client, name, "the scheduler panicked: planted").await;
    }
    create(&client, "other", json!({"containers": asking("5")})).await;
    eventually("the other pod is bound", async || {
        place(&client, "other").await.is_some()
    })
    .await;
    cluster.stop().await;
}

/// Checks that no node is overfull and that no pod has moved. Returns how many pods of each
/// priority are bound.
async fn count_bound(client: &Client, nodes: &mut BTreeMap<String, String>) -> (usize, usize) {
    let all = pods(client)
        .list(&ListParams::default())
        .await
        .unwrap()
        .items;
    let mut used = BTreeMap::new();
    let mut bound = (0, 0);
    for Pod { metadata, spec, .. } in all {
        let Some((node, priority)) = spec.and_then(|spec| spec.node_name.zip(spec.priority)) else {
            continue;
        };
        assert_eq!(
            *nodes
                .entry(metadata.uid.unwrap())
                .or_insert_with(|| node.clone()),
            node
        );
        *used.entry(node).or_insert(0) += if priority == 0 { 2 } else { 3 };
        *(if priority == 0 {
            &mut bound.0
        } else {
            &mut bound.1
        }) += 1;
    }
    assert!(used.values().all(|cpu| *cpu <= 8), "{used:?}");
    bound
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_is_overfull_though_the_scheduler_is_killed_after_each_write() {
    let mut cluster = two_nodes(Options::default()).await;
    let client = cluster.client();
    let mut nodes = BTreeMap::new();
    add_class(&client).await;
    cluster.pause().await;
    for number in 0..8 {
        create(
            &client,
            &format!("low-{number}"),
            json!({"containers": asking("2")}),
        )
        .await;
    }
    cluster
        .eventually_despite_crashes("the nodes are full", async || {
            count_bound(&client, &mut nodes).await == (8, 0)
        })
        .await;
    cluster.pause().await;
    for number in 0..5 {
        create(
            &client,
            &format!("high-{number}"),
            json!({"containers": asking("3"), "priorityClassName": "high"}),
        )
        .await;
    }
    let is_done = async || {
        let (low, high) = count_bound(&client, &mut nodes).await;
        assert!(low >= 2, "more victims than needed");
        high == 4
    };
    cluster
        .eventually_despite_crashes("four have got the room of others", is_done)
        .await;
    cluster.stop().await;
}
