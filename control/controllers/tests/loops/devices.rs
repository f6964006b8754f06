//! ResourceClaims, from their templates to their release.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice,
};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use skep_codec::from_value;

use crate::cluster::{Cluster, SUCCEEDS, eventually};

/// The objects of a cluster with the class `gpu`.
struct Site {
    client: Client,
    pods: Api<Pod>,
    claims: Api<ResourceClaim>,
}

fn one_gpu() -> Value {
    json!({"name": "r", "exactly": {"deviceClassName": "gpu"}})
}

fn gpus(names: &[&str]) -> Value {
    names.iter().map(|name| json!({"name": name})).collect()
}

impl Site {
    async fn new(cluster: &Cluster) -> Self {
        let client = cluster.client();
        let class: DeviceClass =
            from_value(json!({"metadata": {"name": "gpu"}, "spec": {}})).unwrap();
        Api::all(client.clone())
            .create(&PostParams::default(), &class)
            .await
            .unwrap();
        Self {
            pods: Api::default_namespaced(client.clone()),
            claims: Api::default_namespaced(client.clone()),
            client,
        }
    }

    async fn publish(&self, node: &str, devices: Value) {
        let pool = json!({"name": node, "generation": 1, "resourceSliceCount": 1});
        let spec = json!({"driver": "gpu.io", "nodeName": node, "pool": pool, "devices": devices});
        let slice = json!({
            "apiVersion": "resource.k8s.io/v1",
            "kind": "ResourceSlice",
            "metadata": {"name": node},
            "spec": spec,
        });
        let slices: Api<ResourceSlice> = Api::all(self.client.clone());
        slices
            .patch(node, &PatchParams::apply("driver"), &Patch::Apply(slice))
            .await
            .unwrap();
    }

    async fn template(&self, request: Value) {
        let template = json!({
            "metadata": {"name": "t"},
            "spec": {"spec": {"devices": {"requests": [request]}}},
        });
        let template: ResourceClaimTemplate = from_value(template).unwrap();
        Api::default_namespaced(self.client.clone())
            .create(&PostParams::default(), &template)
            .await
            .unwrap();
    }

    async fn claim(&self, name: &str, request: Value) {
        let claim = from_value(
            json!({"metadata": {"name": name}, "spec": {"devices": {"requests": [request]}}}),
        );
        self.claims
            .create(&PostParams::default(), &claim.unwrap())
            .await
            .unwrap();
    }

    /// A pod with this claim, or with one of the template.
    async fn pod(&self, name: &str, claim: Option<&str>, mut spec: Value) {
        let template = claim.is_none().then_some("t");
        spec["resourceClaims"] = json!([{
            "name": "c",
            "resourceClaimName": claim,
            "resourceClaimTemplateName": template,
        }]);
        if spec["containers"].is_null() {
            spec["containers"] = json!([{"name": "c", "image": "i"}]);
        }
        let pod = from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap();
        eventually("the pod is accepted", async || {
            self.pods.create(&PostParams::default(), &pod).await.is_ok()
        })
        .await;
    }

    async fn get(&self, pod: &str) -> Value {
        json!(self.pods.get_opt(pod).await.unwrap())
    }

    async fn node_of(&self, pod: &str) -> String {
        eventually(&format!("{pod} is bound"), async || {
            self.get(pod).await["spec"]["nodeName"].is_string()
        })
        .await;
        self.get(pod).await["spec"]["nodeName"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    async fn waits(&self, pod: &str, why: &str) {
        let says = async || {
            self.get(pod).await["status"]["conditions"][0]["message"]
                .to_string()
                .contains(why)
        };
        eventually(&format!("{pod} waits: {why}"), says).await;
        assert_eq!(self.get(pod).await["spec"]["nodeName"], Value::Null);
    }

    /// For each claim, sorted: its first device and the number of its pods.
    async fn allocations(&self) -> Vec<String> {
        let describe = |claim: ResourceClaim| {
            let status = json!(claim.status);
            let device = status["allocation"]["devices"]["results"][0]["device"]
                .as_str()
                .unwrap_or("none");
            format!(
                "{device}:{}",
                status["reservedFor"].as_array().map_or(0, Vec::len)
            )
        };
        let mut all: Vec<_> = self
            .claims
            .list(&ListParams::default())
            .await
            .unwrap()
            .into_iter()
            .map(describe)
            .collect();
        all.sort();
        all
    }

    async fn has(&self, expected: &[&str]) {
        eventually(&format!("the claims are {expected:?}"), async || {
            self.allocations().await == expected
        })
        .await;
    }

    async fn delete(&self, pod: &str) {
        self.pods
            .delete(pod, &DeleteParams::default())
            .await
            .unwrap();
    }
}

/// `[sig-node] [DRA] control plane with node-local resources uses all resources`
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_device_goes_to_one_pod_and_then_to_the_next() {
    let cluster = Cluster::start().await;
    let site = Site::new(&cluster).await;
    cluster.add_node("large", "8").await;
    let names = ["p0", "p1", "p2", "p3", "p4"];
    for name in names {
        site.pod(name, None, json!({})).await;
    }
    site.template(one_gpu()).await;
    site.waits("p4", "2 cannot allocate all claims").await;
    site.publish("small", gpus(&["a"])).await;
    site.publish("large", gpus(&["b", "c", "d"])).await;
    site.has(&["a:1", "b:1", "c:1", "d:1", "none:0"]).await;

    let on_small = ListParams::default().fields("spec.nodeName=small");
    eventually("a pod is on the small node", async || {
        site.pods.list(&on_small).await.unwrap().items.len() == 1
    })
    .await;
    site.pods
        .delete_collection(&DeleteParams::default(), &on_small)
        .await
        .unwrap();
    site.has(&["a:1", "b:1", "c:1", "d:1"]).await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_claim_is_made_allocated_and_deleted_once_despite_crashes() {
    let mut cluster = Cluster::start().await;
    let site = Site::new(&cluster).await;
    site.publish("small", gpus(&["a"])).await;
    site.claim("held", one_gpu()).await;
    site.pod("holder", Some("held"), json!({})).await;
    site.has(&["a:1"]).await;
    site.pod(
        "job",
        None,
        json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": SUCCEEDS}]}),
    )
    .await;

    // Only a crashing control plane sees the template. A restarted scheduler knows what is
    // allocated.
    let mut steps = 0;
    let is_done = async || {
        let all = site.allocations().await;
        let job = site.get("job").await;
        assert!(
            all.len() <= 2 && all.iter().filter(|claim| claim.starts_with("a:")).count() <= 1,
            "{all:?}"
        );
        match steps {
            0 => site.template(one_gpu()).await,
            1 if job["status"]["conditions"]
                .to_string()
                .contains("cannot allocate") =>
            {
                site.delete("holder").await;
            }
            _ => return job["status"]["phase"] == "Succeeded" && all == ["none:0"],
        }
        steps += 1;
        false
    };
    cluster
        .eventually_despite_crashes("the job has run, and its claim is gone", is_done)
        .await;
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_follow_their_shared_claim_until_its_device_is_tainted() {
    let cluster = Cluster::start().await;
    let site = Site::new(&cluster).await;
    cluster.add_node("large", "8").await;
    let mut fast = json!({"name": "fast", "attributes": {"fast": {"bool": true}}});
    site.publish("large", json!([fast])).await;
    site.publish(
        "small",
        json!([{"name": "slow", "attributes": {"fast": {"bool": false}}}]),
    )
    .await;
    let selectors = |expression: &str| {
        json!([{
            "cel": {"expression": format!("device.attributes['gpu.io'].{expression}")},
        }])
    };
    site.template(json!({
        "name": "r",
        "exactly": {
            "deviceClassName": "gpu",
            "selectors": selectors("fast ? device.attributes['a'].b : true"),
        },
    }))
    .await;
    // The selector is true on one node, and fails to evaluate on the other.
    site.pod("faulty", None, json!({})).await;
    site.waits("faulty", "CEL runtime error").await;
    site.delete("faulty").await;

    let alternatives = json!([
        {"name": "best", "deviceClassName": "gpu", "selectors": selectors("fast")},
        {"name": "any", "deviceClassName": "gpu"},
    ]);
    site.claim(
        "shared",
        json!({"name": "r", "firstAvailable": alternatives}),
    )
    .await;
    site.pod("placed", Some("shared"), json!({"nodeName": "large"}))
        .await;
    for name in ["a", "b", "c"] {
        site.pod(name, Some("shared"), json!({})).await;
    }
    for name in ["a", "b", "c"] {
        assert_eq!(site.node_of(name).await, "large");
    }
    site.has(&["fast:4"]).await;
    site.delete("a").await;
    site.has(&["fast:3"]).await;

    // Another node cannot speak for the pool.
    let pool = json!({"name": "large", "generation": 2, "resourceSliceCount": 1});
    let spec = json!({"driver": "gpu.io", "nodeName": "small", "pool": pool, "devices": [fast]});
    let forged: ResourceSlice =
        from_value(json!({"metadata": {"name": "forged"}, "spec": spec})).unwrap();
    Api::all(cluster.client())
        .create(&PostParams::default(), &forged)
        .await
        .unwrap();
    fast["taints"] = json!([{"key": "hot", "effect": "NoExecute"}]);
    site.publish("large", json!([fast])).await;
    site.has(&["none:0"]).await;
    assert_eq!(site.get("b").await, Value::Null);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_waits_for_binding_conditions_and_moves_on_after_a_failure() {
    let cluster = Cluster::start().await;
    let site = Site::new(&cluster).await;
    let remote = |name: &str| {
        json!([{
            "name": name,
            "bindingConditions": ["Attached"],
            "bindingFailureConditions": ["Failed"],
        }])
    };
    let report = async |device: &str, kind: &str| {
        let condition = json!({
            "type": kind,
            "status": "True",
            "reason": "Test",
            "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        let status = json!({
            "status": {
                "devices": [{
                    "driver": "gpu.io",
                    "pool": "small",
                    "device": device,
                    "conditions": [condition],
                }],
            },
        });
        site.claims
            .patch_status("c", &PatchParams::default(), &Patch::Merge(status))
            .await
            .unwrap();
    };
    site.publish("small", remote("a")).await;
    site.claim("c", one_gpu()).await;
    site.pod("p", Some("c"), json!({})).await;
    site.has(&["a:1"]).await;
    site.publish("small", remote("b")).await;
    report("a", "Failed").await;
    site.has(&["b:1"]).await;
    assert_eq!(site.get("p").await["spec"]["nodeName"], Value::Null);
    report("b", "Attached").await;
    assert_eq!(site.node_of("p").await, "small");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deleted_claim_is_created_again_from_its_template() {
    let cluster = Cluster::start().await;
    let site = Site::new(&cluster).await;
    site.template(one_gpu()).await;
    site.pod("p", None, json!({})).await;
    site.waits("p", "cannot allocate").await;
    site.claims
        .delete_collection(&DeleteParams::default(), &ListParams::default())
        .await
        .unwrap();
    site.publish("small", gpus(&["a"])).await;
    assert_eq!(site.node_of("p").await, "small");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rule_previews_its_effect_then_evicts_and_blocks_the_device_until_it_is_deleted() {
    let cluster = Cluster::start().await;
    let site = Site::new(&cluster).await;
    site.publish("small", gpus(&["x"])).await;
    site.claim("shared", one_gpu()).await;
    site.pod("a", Some("shared"), json!({})).await;
    site.node_of("a").await;
    site.has(&["x:1"]).await;

    let rules: Api<DeviceTaintRule> = Api::all(cluster.client());
    let spec = json!({
        "deviceSelector": {"driver": "gpu.io", "device": "x"},
        "taint": {"key": "hot", "effect": "None"},
    });
    let rule = from_value(json!({"metadata": {"name": "r"}, "spec": spec})).unwrap();
    rules.create(&PostParams::default(), &rule).await.unwrap();
    let reports = async |part: &str| {
        eventually(part, async || {
            json!(rules.get("r").await.unwrap().status)
                .to_string()
                .contains(part)
        })
        .await;
    };
    reports("1 published device selected. 1 allocated device selected. 1 pod would be evicted in 1 namespace").await;
    let evict = Patch::Merge(json!({"spec": {"taint": {"effect": "NoExecute"}}}));
    rules
        .patch("r", &PatchParams::default(), &evict)
        .await
        .unwrap();
    site.has(&["none:0"]).await;
    reports("1 pod evicted since starting the controller").await;

    site.pod("b", Some("shared"), json!({})).await;
    site.waits("b", "cannot allocate all claims").await;
    rules.delete("r", &DeleteParams::default()).await.unwrap();
    assert_eq!(site.node_of("b").await, "small");
    cluster.stop().await;
}
