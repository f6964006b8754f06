use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_codec::from_value;

use super::*;

fn on_create<T: DeserializeOwned>(
    warnings: fn(&T, Option<&T>) -> Vec<String>,
    object: Value,
) -> Vec<String> {
    warnings(&from_value(object).unwrap(), None)
}

#[test]
fn a_template_gets_upstreams_warnings() {
    let items =
        json!([{"key": "a", "path": "a"}, {"key": "b", "path": "ab"}, {"key": "c", "path": "a/c"}]);
    let env = json!([{"name": "A"}, {"name": "A", "value": "$(A):b"}, {"name": "A"}]);
    let object = json!({
        "metadata": {
            "annotations": {
                "container.apparmor.security.beta.kubernetes.io/c": "runtime/default",
            },
        },
        "spec": {
            "terminationGracePeriodSeconds": -1,
            "nodeSelector": {"beta.kubernetes.io/os": "linux"},
            "volumes": [
                {"name": "a", "gitRepo": {"repository": "r"}},
                {"name": "b", "configMap": {"name": "m", "items": items}},
            ],
            "initContainers": [{
                "name": "i",
                "ports": [{"name": "http", "containerPort": 80}],
            }],
            "containers": [{
                "name": "c",
                "env": env,
                "resources": {"requests": {"memory": "100m", "cpu": "100m"}},
                "ports": [{"name": "http", "containerPort": 80, "hostPort": 80}],
            }],
        },
    });
    assert_eq!(
        template("t", &from_value(object).unwrap()),
        [
            "t.spec.nodeSelector[beta.kubernetes.io/os]: deprecated since v1.14; use \"kubernetes.io/os\" instead",
            "t.spec.volumes[0].gitRepo: deprecated in v1.11, and disabled by default in v1.33+",
            "volume \"b\" (ConfigMap \"m\"): overlapping paths: \"a/c\" with \"a\"",
            "t.metadata.annotations[container.apparmor.security.beta.kubernetes.io/c]: deprecated since v1.30; use the \
             \"appArmorProfile\" field instead",
            "t.spec.containers[0].resources.requests[memory]: fractional byte value \"100m\" is invalid, must be an \
             integer",
            "t.spec.containers[0].env[2]: hides previous definition of \"A\", which may be dropped when using apply",
            "t.spec.containers[0].ports[0]: overlapping port definition with t.spec.initContainers[0].ports[0]",
            "t.spec.containers[0].ports[0]: duplicate port name \"http\" with t.spec.initContainers[0].ports[0], \
             services and probes that select ports by name will use t.spec.initContainers[0].ports[0]",
            "t.spec.terminationGracePeriodSeconds: must be >= 0; negative values are invalid and will be treated as 1",
        ]
    );
}

#[test]
fn the_warnings_of_a_pod_are_limited() {
    let ports = vec![json!({"containerPort": 80}); 1000];
    let object = json!({"spec": {"containers": [{"name": "c", "ports": ports}]}});
    assert_eq!(on_create(pod, object).len(), WARNINGS_MAX);
}

#[test]
fn warnings_do_not_multiply_a_long_name() {
    let items = vec![json!({"key": "a", "path": "a"}); 12];
    let volume = json!({"name": "v", "configMap": {"name": "m".repeat(100_000), "items": items}});
    let found = on_create(
        pod,
        json!({"spec": {"containers": [], "volumes": [volume]}}),
    );
    assert_eq!(found.len(), WARNINGS_MAX);
    assert!(found.iter().all(|warning| warning.len() < 400));
}

#[test]
fn addresses_should_be_canonical() {
    let spec = json!({
        "type": "ClusterIP", "clusterIP": "None", "externalIPs": ["192.0.2.1", "2001:DB8::1"],
        "loadBalancerSourceRanges": ["192.0.2.0/24", "192.0.2.1/24"],
    });
    assert_eq!(
        on_create(service, json!({"spec": spec})),
        [
            "spec.externalIPs is ignored for headless services",
            "spec.externalIPs[1]: IPv6 address \"2001:DB8::1\" should be in RFC 5952 canonical format (\"2001:db8::1\")",
            "spec.loadBalancerSourceRanges[1]: CIDR value \"192.0.2.1/24\" is ambiguous in this context (should be \
             \"192.0.2.0/24\" or \"192.0.2.1/32\"?)",
        ]
    );
}

#[test]
fn other_kinds_get_upstreams_warnings() {
    let hard =
        json!({"cpu": "2", "limits.cpu": "1", "requests.memory": "1Gi", "limits.memory": "1Gi"});
    assert_eq!(
        on_create(quota, json!({"spec": {"hard": hard}})),
        ["ResourceQuota cpu (2) should be less than limits.cpu (1)"]
    );
    assert_eq!(
        on_create(
            secret,
            json!({"type": "kubernetes.io/tls", "data": {"tls.crt": "", "tls.key": ""}})
        ),
        ["tls: failed to find any PEM data in certificate input"]
    );
    assert_eq!(
        on_create(
            claim,
            json!({"spec": {"resources": {"requests": {"storage": "500m"}}}})
        ),
        [
            "spec.resources.requests[storage]: fractional byte value \"500m\" is invalid, must be an integer"
        ]
    );
}

#[test]
fn a_service_is_warned_of_annotations_that_are_not_documented_for_it() {
    let warnings = |key: &str| {
        on_create(
            service,
            json!({"metadata": {"annotations": {key: ""}}, "spec": {}}),
        )
    };
    let page = include_str!("../../../../docs/reference/annotations.md");
    let rows = page
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    for (key, rest) in rows.filter(|(key, _)| key.starts_with(skep_balancing::PREFIX)) {
        assert_eq!(
            warnings(key).is_empty(),
            rest.starts_with("Service"),
            "{key}"
        );
    }
    let misspelt = warnings(skep_balancing::sleep::IDLE.trim_end_matches('s')).concat();
    assert!(
        misspelt.contains("/idle-second]: ignored") && misspelt.contains(" idle-seconds, "),
        "{misspelt}"
    );
}
