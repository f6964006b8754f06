//! Several API servers on one store, which all write at once.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::{ConfigMap, Endpoints, Namespace, Secret, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Client;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, ObjectMeta, PostParams};
use kube::core::{ApiResource, GroupVersionKind};
use serde_json::{Value, json};
use skep_apiserver::{ApiServer, Options};
use skep_codec::from_value;

use crate::harness::{Server, config_map, eventually, options, refusal};

/// Two servers with their addresses on one store.
async fn pair() -> (Server, ApiServer) {
    let first = Server::start_with(at(1)).await;
    let second = first.restarted_with(at(2)).await;
    (first, second)
}

fn at(host: u8) -> Options {
    let advertise = Some(([192, 0, 2, host], 6443).into());
    Options {
        advertise,
        ..options(&["ServiceAccount"])
    }
}

fn clients(first: &Server, second: &ApiServer) -> [Client; 2] {
    [
        first.client(),
        second.client("system:kube-test", &["system:masters"]),
    ]
}

/// The endpoints of the Service `kubernetes`, as both kinds of objects list them.
async fn endpoints(client: &Client) -> BTreeSet<String> {
    let slice = Api::<EndpointSlice>::namespaced(client.clone(), "default")
        .get("kubernetes")
        .await
        .unwrap();
    let old = Api::<Endpoints>::namespaced(client.clone(), "default")
        .get("kubernetes")
        .await
        .unwrap();
    let new: BTreeSet<String> = slice
        .endpoints
        .into_iter()
        .flatten()
        .flat_map(|one| one.addresses)
        .collect();
    let old = old
        .subsets
        .into_iter()
        .flatten()
        .flat_map(|subset| subset.addresses.into_iter().flatten());
    new.into_iter()
        .chain(old.map(|address| address.ip))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_service_kubernetes_lists_live_servers() {
    let (first, second) = pair().await;
    let [client, _] = clients(&first, &second);
    let both = BTreeSet::from(["192.0.2.1", "192.0.2.2"].map(str::to_owned));
    assert_eq!(endpoints(&client).await, both);
    // A server that crashes is removed after a delay, and one that shuts down at once.
    second.shutdown();
    let third = first.restarted_with(at(3)).await;
    eventually("the dead server is removed", async || {
        endpoints(&client).await == BTreeSet::from(["192.0.2.1", "192.0.2.3"].map(str::to_owned))
    })
    .await;
    assert!(third.withdraw().await);
    assert_eq!(
        endpoints(&client).await,
        BTreeSet::from(["192.0.2.1".to_owned()])
    );
    // The last one stays.
    third.shutdown();
    eventually("it is alone", async || !first.api.withdraw().await).await;
    assert_eq!(
        endpoints(&client).await,
        BTreeSet::from(["192.0.2.1".to_owned()])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_endpoint_stays_if_all_servers_stop_at_once() {
    let (first, second) = pair().await;
    let [client, _] = clients(&first, &second);
    eventually("both have a Lease", async || {
        let leases = Api::<Lease>::namespaced(client.clone(), "kube-system");
        let all = leases.list(&ListParams::default()).await.unwrap();
        all.items.len() == 2
    })
    .await;

    tokio::join!(first.api.withdraw(), second.withdraw());
    assert_ne!(endpoints(&client).await, BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn what_one_server_acknowledges_all_others_show() {
    let (first, second) = pair().await;
    let [one, two] = clients(&first, &second).map(Api::<ConfigMap>::default_namespaced);
    for number in 0..50 {
        let name = format!("m{number}");
        let (here, there) = if number % 2 == 0 {
            (&one, &two)
        } else {
            (&two, &one)
        };
        here.create(&PostParams::default(), &config_map(&name, "1"))
            .await
            .unwrap();
        assert!(there.get_opt(&name).await.unwrap().is_some());
        assert_eq!(
            there
                .list(&ListParams::default())
                .await
                .unwrap()
                .items
                .len(),
            1
        );
        there.delete(&name, &DeleteParams::default()).await.unwrap();
        assert!(here.get_opt(&name).await.unwrap().is_none());
    }
}

/// Operators create a definition, see it established, and then use it: each request can reach
/// another server.
#[tokio::test(flavor = "multi_thread")]
async fn a_resource_that_one_server_installs_is_known_to_the_others() {
    let (first, second) = pair().await;
    let [one, two] = clients(&first, &second);
    for number in 0..10 {
        let plural = format!("things{number}");
        let kind = format!("Thing{number}");
        let definition = json!({
            "metadata": {"name": format!("{plural}.example.com")},
            "spec": {
                "group": "example.com",
                "scope": "Namespaced",
                "names": {"plural": plural, "kind": kind},
                "versions": [{
                    "name": "v1",
                    "served": true,
                    "storage": true,
                    "schema": {
                        "openAPIV3Schema": {
                            "type": "object",
                            "x-kubernetes-preserve-unknown-fields": true,
                        },
                    },
                }],
            },
        });
        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        first.create(path, &definition).await;
        let one_path = format!("{path}/{plural}.example.com");
        eventually("the definition is established", async || {
            let (_, now) = first.json("GET", &one_path, &Value::Null).await;
            now["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten()
                .any(|c| c["type"] == "Established" && c["status"] == "True")
        })
        .await;
        let resource = ApiResource::from_gvk_with_plural(
            &GroupVersionKind::gvk("example.com", "v1", &kind),
            &plural,
        );
        let things = |client: &Client| {
            Api::<DynamicObject>::namespaced_with(client.clone(), "default", &resource)
        };
        let thing = DynamicObject::new("a", &resource);
        things(&two)
            .create(&PostParams::default(), &thing)
            .await
            .unwrap();
        things(&one).get("a").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn addresses_and_ports_are_given_once() {
    let (first, second) = pair().await;
    let clients = clients(&first, &second).map(Api::<Service>::default_namespaced);
    let created = (0..60).map(|number| {
        let service = json!({
            "metadata": {"name": format!("s{number}")},
            "spec": {"type": "NodePort", "ports": [{"port": 80}]},
        });
        let api = clients[number % 2].clone();
        let service = from_value(service).unwrap();
        async move {
            api.create(&PostParams::default(), &service)
                .await
                .unwrap()
                .spec
                .unwrap()
        }
    });
    let specs = futures::future::join_all(created).await;
    let ips: BTreeSet<&str> = specs
        .iter()
        .filter_map(|spec| spec.cluster_ip.as_deref())
        .collect();
    let ports: BTreeSet<i32> = specs
        .iter()
        .filter_map(|spec| spec.ports.as_ref()?[0].node_port)
        .collect();
    assert_eq!((ips.len(), ports.len()), (60, 60));

    // The same address, asked for at the same time.
    let wanted = json!({
        "metadata": {"generateName": "w"},
        "spec": {"clusterIP": "10.96.0.99", "ports": [{"port": 80}]},
    });
    let wanted: Service = from_value(wanted).unwrap();
    let wanted = &wanted;
    let params = &PostParams::default();
    let asked = clients
        .iter()
        .cycle()
        .take(8)
        .map(|api| api.create(params, wanted));
    let got = futures::future::join_all(asked).await;
    assert_eq!(got.iter().filter(|got| got.is_ok()).count(), 1);
    for refused in got.into_iter().filter(Result::is_err) {
        assert!(
            refusal(refused)
                .message
                .contains("provided IP is already allocated")
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_holds_for_writes_of_all_servers() {
    const HARD: usize = 100;
    let (first, second) = pair().await;
    let quota =
        json!({"metadata": {"name": "q"}, "spec": {"hard": {"count/secrets": HARD.to_string()}}});
    let quota = first
        .create("/api/v1/namespaces/default/resourcequotas", &quota)
        .await;
    let mut status = quota.clone();
    status["status"] = json!({"hard": quota["spec"]["hard"], "used": {"count/secrets": "0"}});
    let (code, status) = first
        .json(
            "PUT",
            "/api/v1/namespaces/default/resourcequotas/q/status",
            &status,
        )
        .await;
    assert_eq!(code, 200, "{status}");
    let clients = clients(&first, &second).map(Api::<Secret>::default_namespaced);
    let secret = |number| Secret {
        metadata: ObjectMeta {
            name: Some(format!("s{number}")),
            ..ObjectMeta::default()
        },
        ..Secret::default()
    };
    // A write that keeps losing to the other server's gets 429, and clients repeat it.
    let create = async |server: usize, number| loop {
        match clients[server]
            .create(&PostParams::default(), &secret(number))
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 429 => {}
            answer => return answer,
        }
    };
    // One server has many writes at once, the other one after another.
    let many = (0..HARD).map(|number| create(0, number));
    let few = async {
        let mut answers = Vec::new();
        for number in HARD..HARD + 20 {
            answers.push(create(1, number).await);
        }
        answers
    };
    let (many, few) = tokio::join!(futures::future::join_all(many), few);
    let mut refusals = BTreeMap::<String, usize>::new();
    let created = many
        .into_iter()
        .chain(few)
        .filter_map(|answer| match answer {
            Ok(_) => Some(()),
            Err(kube::Error::Api(status)) => {
                let text = if status.message.contains("exceeded quota") {
                    "exceeded quota"
                } else {
                    &status.message
                };
                *refusals.entry(text.to_owned()).or_default() += 1;
                None
            }
            Err(error) => panic!("{error}"),
        });
    assert_eq!(created.count(), HARD, "{refusals:?}");
    assert_eq!(
        refusals,
        BTreeMap::from([("exceeded quota".to_owned(), 20)])
    );
    let (_, now) = first
        .json(
            "GET",
            "/api/v1/namespaces/default/resourcequotas/q",
            &Value::Null,
        )
        .await;
    assert_eq!(now["status"]["used"]["count/secrets"], HARD.to_string());
}

/// The namespace controller lists what a namespace holds after it began to terminate. An object
/// that a lagging server creates later would stay forever.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_outlives_its_namespace() {
    let (first, second) = pair().await;
    let [one, two] = clients(&first, &second);
    let namespaces = Api::<Namespace>::all(one.clone());
    for round in 0..5 {
        let name = format!("brief{round}");
        let namespace = Namespace {
            metadata: ObjectMeta {
                name: Some(name.clone()),
                ..ObjectMeta::default()
            },
            ..Namespace::default()
        };
        namespaces
            .create(&PostParams::default(), &namespace)
            .await
            .unwrap();
        let maps = Api::<ConfigMap>::namespaced(two.clone(), &name);
        let writers = (0..8).map(|writer| {
            let maps = maps.clone();
            tokio::spawn(async move {
                let mut made = 0;
                while maps
                    .create(
                        &PostParams::default(),
                        &config_map(&format!("m{writer}-{made}"), "1"),
                    )
                    .await
                    .is_ok()
                {
                    made += 1;
                }
                made
            })
        });
        let writers: Vec<_> = writers.collect();
        tokio::time::sleep(Duration::from_millis(20)).await;
        namespaces
            .delete(&name, &DeleteParams::default())
            .await
            .unwrap();
        // From now on, the number of objects does not rise.
        let here = Api::<ConfigMap>::namespaced(one.clone(), &name);
        let found = here.list(&ListParams::default()).await.unwrap().items.len();
        let made: usize = futures::future::join_all(writers)
            .await
            .into_iter()
            .map(Result::unwrap)
            .sum();
        assert_eq!(made, found);
    }
}
