mod reference;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::resource::v1::AllocationResult;
use serde_json::{Value, json};
use skep_codec::from_value;
use skep_kubernetes::resourceclaim::results;

use super::*;

/// An inventory with the class `gpu`, which selects the devices of the driver `gpu.io`.
struct Site {
    inventory: Inventory,
    claims: usize,
}

fn with(mut base: Value, more: &Value) -> Value {
    base.as_object_mut()
        .unwrap()
        .extend(more.as_object().unwrap().clone());
    base
}

fn request(name: &str, more: &Value) -> Value {
    json!({"name": name, "exactly": with(json!({"deviceClassName": "gpu"}), more)})
}

fn selecting(expression: &str) -> Value {
    let expression = format!("cel.bind(a, device.attributes['gpu.io'], {expression})");
    json!({"selectors": [{"cel": {"expression": expression}}]})
}

fn gpu(name: &str, numa: i64) -> Value {
    json!({"name": name, "attributes": {"numa": {"int": numa}}})
}

fn node(name: &str) -> Node {
    from_value(json!({"metadata": {"name": name, "labels": {"rack": name}}})).unwrap()
}

impl Site {
    /// With devices on the node `a`.
    fn new(devices: &Value) -> Self {
        let mut site = Self {
            inventory: Inventory::default(),
            claims: 0,
        };
        let spec = json!({
            "selectors": [{"cel": {"expression": "device.driver == 'gpu.io'"}}],
            "config": [{"opaque": {"driver": "gpu.io", "parameters": {"from": "class"}}}],
        });
        let class = from_value(json!({"metadata": {"name": "gpu"}, "spec": spec})).unwrap();
        site.inventory.set_class("gpu", Some(Arc::new(class)));
        site.publish("a", &json!({"nodeName": "a", "devices": devices}));
        site.publish(
            "other",
            &json!({"nodeName": "a", "driver": "nic.io", "devices": [{"name": "nic"}]}),
        );
        site
    }

    fn publish(&mut self, name: &str, more: &Value) {
        let pool = json!({"name": name, "generation": 1, "resourceSliceCount": 1});
        let slice = json!({
            "metadata": {"name": name},
            "spec": with(json!({"driver": "gpu.io", "pool": pool}), more),
        });
        self.inventory
            .set_slice(name, Some(Arc::new(from_value(slice).unwrap())));
    }

    /// Allocates a claim. Its UID is its number.
    fn allocate(&mut self, on: &str, devices: &Value) -> Result<AllocationResult, Error> {
        self.claims += 1;
        let meta = json!({"namespace": "n", "name": "c", "uid": self.claims.to_string()});
        let claim =
            Arc::new(from_value(json!({"metadata": meta, "spec": {"devices": devices}})).unwrap());
        let allocation = Allocator::new(&self.inventory, vec![claim])?
            .allocate(&self.inventory, &node(on))?
            .remove(0);
        self.inventory
            .set_allocation(&self.claims.to_string(), Some(&allocation));
        Ok(allocation)
    }

    /// The names of the devices that a claim gets on the node `a`, or the error.
    fn names(&mut self, devices: &Value) -> String {
        let names = |found: AllocationResult| {
            results(&found)
                .iter()
                .map(|one| one.device.as_str())
                .collect::<Vec<_>>()
                .join(" ")
        };
        self.allocate("a", devices)
            .map_or_else(|error| error.to_string(), names)
    }

    fn take(&mut self, more: &Value) -> String {
        self.names(&json!({"requests": [request("r", more)]}))
    }
}

const NONE: &str = "cannot allocate all claims";

#[test]
fn a_device_has_one_claim_besides_administrators() {
    let mut site = Site::new(&json!([gpu("x", 0), gpu("y", 0), gpu("z", 1)]));
    assert_eq!(site.take(&json!({"count": 2})), "x y");
    assert_eq!(site.take(&json!({"count": 2})), NONE);
    assert_eq!(site.take(&json!({"allocationMode": "All"})), NONE);
    assert_eq!(
        site.take(&json!({"allocationMode": "All", "adminAccess": true})),
        "x y z"
    );
    assert_eq!(site.take(&json!({})), "z");
    site.inventory.set_allocation("1", None);
    assert_eq!(
        site.take(&with(
            selecting("a.numa == 0"),
            &json!({"allocationMode": "All"})
        )),
        "x y"
    );
    assert_eq!(
        site.take(&with(
            selecting("a.numa == 7"),
            &json!({"allocationMode": "All"})
        )),
        NONE
    );
}

#[test]
fn claim_errors_are_reported() {
    let mut site = Site::new(&json!([gpu("x", 0)]));
    assert_eq!(
        site.take(&json!({"deviceClassName": "tpu"})),
        "request r: device class tpu does not exist"
    );
    assert_eq!(
        site.take(&selecting("a.fast")),
        "claim n/c: selector #0: CEL runtime error for device x: no such key: fast"
    );
    assert_eq!(
        site.take(&json!({"count": 33})),
        "claim n/c: number of requested devices 33 exceeds the claim limit of 32"
    );
}

#[test]
fn the_first_alternative_that_meets_the_constraints_gets_its_configuration() {
    let mut site = Site::new(&json!([gpu("x", 0), gpu("y", 1), gpu("z", 1)]));
    let alternative =
        |name: &str, count: u32| json!({"name": name, "deviceClassName": "gpu", "count": count});
    let config = |name: &str| {
        json!({
            "requests": [name],
            "opaque": {"driver": "gpu.io", "parameters": {"from": name}},
        })
    };
    let claim = json!({
        "requests": [
            request("one", &json!({})),
            {"name": "more", "firstAvailable": [alternative("two", 2), alternative("one", 1)]},
        ],
        "constraints": [{"matchAttribute": "gpu.io/numa"}],
        "config": [config("more/two"), config("more/one"), config("more")],
    });
    let result = |request: &str, device: &str| {
        json!({
            "request": request,
            "driver": "gpu.io",
            "pool": "a",
            "device": device,
        })
    };
    let from = |source: &str, config: Value| with(config, &json!({"source": source}));
    let expected = json!({
        "devices": {
            "results": [result("one", "y"), result("more/one", "z")],
            "config": [
                from(
                    "FromClass",
                    with(config("class"), &json!({"requests": ["one", "more/one"]}))
                ),
                from("FromClaim", config("more/one")),
                from("FromClaim", config("more")),
            ],
        },
        "nodeSelector": {
            "nodeSelectorTerms": [{
                "matchFields": [{"key": "metadata.name", "operator": "In", "values": ["a"]}],
            }],
        },
    });
    assert_eq!(json!(site.allocate("a", &claim).unwrap()), expected);
}

#[test]
fn devices_of_several_nodes_say_where_they_can_be_used() {
    let mut site = Site::new(&json!([]));
    let rack = json!({
        "nodeSelectorTerms": [{
            "matchExpressions": [{"key": "rack", "operator": "In", "values": ["b"]}],
        }],
    });
    site.publish(
        "rack",
        &json!({"nodeSelector": rack, "devices": [gpu("r1", 0), gpu("r2", 0)]}),
    );
    site.publish(
        "mixed",
        &json!({"perDeviceNodeSelection": true, "devices": [
            {"name": "own", "nodeName": "c"}, {"name": "any", "allNodes": true},
        ]}),
    );
    let claim = |count: u32| json!({"requests": [request("r", &json!({"count": count}))]});
    assert_eq!(site.allocate("a", &claim(2)), Err(Error::NoDevices));
    assert_eq!(site.allocate("a", &claim(1)).unwrap().node_selector, None);
    assert_eq!(
        json!(site.allocate("b", &claim(2)).unwrap().node_selector),
        rack
    );
    assert_eq!(
        results(&site.allocate("c", &claim(1)).unwrap())[0].device,
        "own"
    );
}

#[test]
fn only_the_complete_and_valid_latest_generation_of_a_pool_counts() {
    let mut site = Site::new(&json!([gpu("old", 0)]));
    let pool = json!({"name": "a", "generation": 2, "resourceSliceCount": 2});
    site.publish(
        "a1",
        &json!({"nodeName": "a", "pool": pool, "devices": [gpu("x", 0)]}),
    );
    assert_eq!(site.take(&json!({})), NONE);
    assert!(
        site.take(&json!({"allocationMode": "All"}))
            .contains("being updated")
    );
    site.publish(
        "a2",
        &json!({"nodeName": "a", "pool": pool, "devices": [gpu("x", 0)]}),
    );
    assert_eq!(
        site.take(&json!({})),
        "invalid resource pools were encountered"
    );
    site.publish(
        "a2",
        &json!({"nodeName": "a", "pool": pool, "devices": [gpu("y", 0)]}),
    );
    assert_eq!(site.take(&json!({"allocationMode": "All"})), "x y");
    ["a1", "a2"]
        .into_iter()
        .for_each(|name| site.inventory.set_slice(name, None));
    assert_eq!(site.take(&json!({})), "old");
}

#[test]
fn tainted_devices_need_a_toleration() {
    let tainted = |name: &str, effect: &str| {
        json!({
            "name": name,
            "taints": [{"key": "hot", "value": "yes", "effect": effect}],
        })
    };
    let mut site = Site::new(&json!([tainted("x", "NoSchedule"), tainted("y", "None")]));
    assert_eq!(site.take(&json!({})), "y");
    assert_eq!(
        site.take(&json!({"tolerations": [{"key": "hot", "value": "no"}]})),
        NONE
    );
    assert_eq!(
        site.take(&json!({"tolerations": [{"operator": "Exists", "effect": "NoExecute"}]})),
        NONE
    );
    assert_eq!(
        site.take(&json!({"tolerations": [{"key": "hot", "operator": "Exists"}]})),
        "x"
    );
}

#[test]
fn a_rule_taints_the_devices_that_it_selects() {
    let free = |selector: Value, effect: &str, request: Value| {
        let mut site = Site::new(&json!([gpu("x", 0), gpu("y", 0)]));
        // The second version of the rule replaces the first.
        for (selector, effect) in [(json!({"pool": "a"}), "NoSchedule"), (selector, effect)] {
            let rule = json!({
                "spec": {"deviceSelector": selector, "taint": {"key": "hot", "effect": effect}},
            });
            site.inventory
                .set_rule("r", Some(Arc::new(from_value(rule).unwrap())));
        }
        site.take(&request)
    };
    assert_eq!(free(json!({}), "NoExecute", json!({})), NONE);
    assert_eq!(free(json!({}), "None", json!({})), "x");
    assert_eq!(free(Value::Null, "NoSchedule", json!({})), "x");
    assert_eq!(
        free(
            json!({"driver": "gpu.io", "pool": "a", "device": "x"}),
            "NoSchedule",
            json!({})
        ),
        "y"
    );
    assert_eq!(
        free(json!({"driver": "nic.io"}), "NoSchedule", json!({})),
        "x"
    );
    assert_eq!(free(json!({"pool": "b"}), "NoSchedule", json!({})), "x");
    assert_eq!(
        free(
            json!({}),
            "NoSchedule",
            json!({"tolerations": [{"key": "hot", "operator": "Exists"}]})
        ),
        "x"
    );
}

#[test]
fn partitions_share_the_counters_of_their_pool() {
    let mut site = Site::new(&json!([]));
    let part = |name: &str, slices: &str| {
        json!({
            "name": name,
            "consumesCounters": [{"counterSet": "card", "counters": {"slices": {"value": slices}}}],
        })
    };
    let pool = json!({"name": "card", "generation": 1, "resourceSliceCount": 2});
    let counters = json!([{"name": "card", "counters": {"slices": {"value": "2"}}}]);
    site.publish(
        "counters",
        &json!({"nodeName": "a", "pool": pool, "sharedCounters": counters}),
    );
    let parts = [part("whole", "2"), part("left", "1"), part("right", "1")];
    site.publish(
        "parts",
        &json!({"nodeName": "a", "pool": pool, "devices": parts}),
    );
    assert_eq!(site.take(&json!({"count": 2})), "left right");
    assert_eq!(site.take(&json!({})), NONE);
    site.inventory.set_allocation("1", None);
    assert_eq!(
        [site.take(&json!({})), site.take(&json!({}))],
        ["whole", NONE]
    );
}

#[test]
fn claims_share_the_capacity_of_a_device_that_allows_it() {
    let mut site = Site::new(&json!([{
        "name": "x",
        "allowMultipleAllocations": true,
        "capacity": {"memory": {"value": "8Gi"}},
    }]));
    let memory = |amount: &str| json!({"capacity": {"requests": {"memory": amount}}});
    let twice = site
        .allocate(
            "a",
            &json!({"requests": [request("r", &memory("3Gi")), request("s", &memory("3Gi"))]}),
        )
        .unwrap();
    let [one, other] = results(&twice) else {
        panic!("{twice:?}")
    };
    assert!(one.share_id.is_some() && one.share_id != other.share_id);
    assert_eq!(json!(one.consumed_capacity), json!({"memory": "3Gi"}));
    assert_eq!(
        [
            site.take(&memory("3Gi")),
            site.take(&json!({})),
            site.take(&memory("2Gi"))
        ],
        [NONE, NONE, "x"]
    );
    site.inventory.set_allocation("1", None);
    assert_eq!(site.take(&memory("6Gi")), "x");
}

#[test]
fn a_hopeless_search_ends() {
    let mut site = Site::new(&(0..31).map(|i| gpu(&format!("d{i}"), i % 2)).collect());
    let matching = json!({
        "requests": [request("r", &json!({"count": 17}))],
        "constraints": [{"matchAttribute": "gpu.io/numa"}],
    });
    assert_eq!(site.names(&matching), NONE);
    let requests = [
        request("r", &json!({"count": 16})),
        request("s", &json!({"count": 16})),
    ];
    assert_eq!(
        site.names(&json!({"requests": requests})),
        "gave up trying to allocate devices"
    );
}

/// An allocator for one claim, with a request for each expression.
fn allocator(site: &Site, expressions: &[String]) -> Result<Allocator, Error> {
    let requests = Vec::from_iter(
        expressions
            .iter()
            .map(|text| request("r", &selecting(text))),
    );
    let claim =
        from_value(json!({"metadata": {}, "spec": {"devices": {"requests": requests}}})).unwrap();
    Allocator::new(&site.inventory, vec![Arc::new(claim)])
}

#[test]
fn all_searches_of_an_attempt_share_a_budget_that_fits_a_large_cluster() {
    let site = Site::new(&(0..64).map(|i| gpu(&format!("d{i}"), i % 2)).collect());
    let attempt = allocator(&site, &vec!["a.numa == 1".to_owned(); 4]).unwrap();
    let search = |allocator: &Allocator| allocator.rank(&site.inventory, &node("a"));
    assert_eq!(search(&attempt), Ok(0));
    let cost = attempt.budget.spent();
    assert!(cost > 64 * 4 * 10, "selectors count: {cost}");
    // The same on 5,000 nodes.
    for _ in 0..5_000 {
        attempt.budget.add_devices(64);
        attempt.budget.spend(cost).unwrap();
    }
    let extended = attempt
        .with_claim(&site.inventory, Default::default())
        .unwrap();
    attempt
        .budget
        .spend_steps(budget::ATTEMPT_COST_MAX - attempt.budget.spent() - cost)
        .unwrap();
    assert_eq!(
        [search(&attempt), search(&extended)],
        [Ok(0), Err(Error::TooExpensive)]
    );

    // With few devices the budget is smaller, and later nodes do not restore it.
    let attempt = allocator(&site, &[]).unwrap();
    assert_eq!(search(&attempt), Ok(0));
    assert_eq!(attempt.budget.spend(2_000_000 + 65 * 2_000), Ok(()));
    assert_eq!(attempt.budget.spend(1), Err(Error::TooExpensive));
    attempt.budget.add_devices(64);
    assert_eq!(search(&attempt), Err(Error::TooExpensive));
}

#[test]
fn selectors_are_parsed_once_and_bounded_for_a_pod() {
    let site = Site::new(&json!([]));
    let long = |i| {
        format!(
            "a.model == '{i}{}'",
            "x".repeat(selector::POD_SELECTORS_BYTES_MAX / 8)
        )
    };
    let parsed = || {
        allocator(&site, &vec![long(0); 8]).unwrap().requests[7].alternatives[0].selectors[1]
            .1
            .clone()
    };
    assert!(Arc::ptr_eq(&parsed(), &parsed()));
    let distinct = Vec::from_iter((0..8).map(long));
    assert!(allocator(&site, &distinct[..7]).is_ok());
    assert!(
        allocator(&site, &distinct)
            .unwrap_err()
            .to_string()
            .ends_with("at most 65536 bytes")
    );
}
