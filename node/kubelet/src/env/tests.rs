use serde_json::json;

use super::services::VARIABLES_MAX;
use super::*;

fn pod() -> Pod {
    skep_codec::from_value(json!({
        "metadata": {"name": "p", "namespace": "ns", "uid": "u", "labels": {"app": "web"}},
        "spec": {"nodeName": "n", "containers": [{"name": "c"}]},
        "status": {"podIPs": [{"ip": "10.1.2.3"}]}
    }))
    .unwrap()
}

fn node() -> NodeInfo {
    let ips = ["192.0.2.1", "2001:db8::1"]
        .map(|ip| ip.parse().unwrap())
        .into();
    NodeInfo {
        ips,
        allocatable: skep_codec::from_value(json!({"cpu": "4", "hugepages-2Mi": "1Gi"})).unwrap(),
    }
}

fn build_env(
    container: serde_json::Value,
    links: &BTreeMap<String, String>,
) -> Result<Vec<(String, String)>, Error> {
    let mut sources = Sources::default();
    let map =
        skep_codec::from_value(json!({"metadata": {"name": "m"}, "data": {"K": "v"}})).unwrap();
    sources.config_maps.insert("m".to_owned(), Some(map));
    let container: Container = skep_codec::from_value(container).unwrap();
    build(&pod(), &container, &sources, links, &node())
}

#[test]
fn later_sources_win_and_keep_their_place() {
    let links = BTreeMap::from([
        ("SVC_PORT".to_owned(), "80".to_owned()),
        ("K".to_owned(), "link".to_owned()),
    ]);
    let container = json!({
        "name": "c",
        "resources": {"limits": {"cpu": "1500m"}},
        "envFrom": [
            {"prefix": "P_", "configMapRef": {"name": "m"}},
            {"configMapRef": {"name": "m"}},
        ],
        "env": [
            {"name": "K", "value": "own"},
            {"name": "URL", "value": "$(K):$(SVC_PORT):$(NONE)"},
            {"name": "IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}},
            {
                "name": "APP",
                "valueFrom": {"fieldRef": {"fieldPath": "metadata.labels['app']"}},
            },
            {"name": "CPU", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}},
            {
                "name": "MILLI",
                "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu", "divisor": "1m"}},
            },
            {
                "name": "OPT",
                "valueFrom": {"secretKeyRef": {"name": "s", "key": "k", "optional": true}},
            },
        ],
    });
    let vars: Vec<String> = build_env(container, &links)
        .unwrap()
        .into_iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    assert_eq!(
        vars,
        [
            "P_K=v",
            "K=own",
            "URL=own:80:$(NONE)",
            "IP=10.1.2.3",
            "APP=web",
            "CPU=2",
            "MILLI=1500",
            "SVC_PORT=80"
        ]
    );
}

#[test]
fn the_downward_api_has_upstreams_values() {
    let mut pod = pod();
    pod.metadata.annotations = Some(
        [(
            "a".to_owned(),
            "'\"\n\0\x1b\u{a0}e\u{301}\u{e0001}".to_owned(),
        )]
        .into(),
    );
    let of = |path| field(&pod, &node(), path).unwrap();
    assert_eq!(
        [of("status.hostIP"), of("status.hostIPs")],
        ["192.0.2.1", "192.0.2.1,2001:db8::1"]
    );
    assert_eq!(
        of("metadata.annotations"),
        concat!(r#"a="'\"\n\x00\x1b\u00a0e"#, "\u{301}", r#"\U000e0001""#)
    );
    let unlimited =
        skep_codec::from_value(json!({"name": "c", "resources": {"limits": {"cpu": "0"}}}))
            .unwrap();
    for (name, expected) in [("limits.cpu", "4"), ("limits.hugepages-2Mi", "0")] {
        let reference = skep_codec::from_value(json!({"resource": name})).unwrap();
        assert_eq!(
            resource(&pod, &unlimited, &node(), &reference).unwrap(),
            expected
        );
    }
}

#[test]
fn errors_name_the_missing_source() {
    let none = BTreeMap::new();
    for (source, expected) in [
        (
            json!({"configMapKeyRef": {"name": "x", "key": "k"}}),
            "configmap \"x\" not found",
        ),
        (
            json!({"configMapKeyRef": {"name": "m", "key": "k"}}),
            "couldn't find key k in ConfigMap ns/m",
        ),
        (
            json!({"secretKeyRef": {"name": "s", "key": "k"}}),
            "secret \"s\" not found",
        ),
        (
            json!({"fieldRef": {"fieldPath": "spec.nope"}}),
            "unsupported fieldPath: spec.nope",
        ),
        (
            json!({"fileKeyRef": {"volumeName": "v", "path": "p", "key": "k"}}),
            "environment variable key \"k\" not found in file \"p\"",
        ),
        (json!({}), "unsupported source of env A"),
    ] {
        let container = json!({"name": "c", "env": [{"name": "A", "valueFrom": source}]});
        assert_eq!(
            build_env(container, &none).unwrap_err().to_string(),
            expected
        );
    }
}

/// A cluster's Services, each as `namespace/name`, a cluster address and ports.
fn services(all: &[(&str, &str, serde_json::Value)]) -> Services {
    let informer = skep_informer::Informer::new();
    for (version, (name, ip, ports)) in (1..).zip(all) {
        let (namespace, name) = name.split_once('/').unwrap();
        let service = json!({
            "metadata": {
                "name": name,
                "namespace": namespace,
                "resourceVersion": version.to_string(),
            },
            "spec": {"clusterIP": ip, "ports": ports},
        });
        informer.record(skep_codec::from_value(service).unwrap());
    }
    Services::new(informer)
}

fn lines(services: &Services, namespace: &str, enabled: bool) -> Vec<String> {
    services
        .links(namespace, enabled)
        .variables
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect()
}

const KUBERNETES: [&str; 7] = [
    "KUBERNETES_PORT=tcp://10.96.0.1:443",
    "KUBERNETES_PORT_443_TCP=tcp://10.96.0.1:443",
    "KUBERNETES_PORT_443_TCP_ADDR=10.96.0.1",
    "KUBERNETES_PORT_443_TCP_PORT=443",
    "KUBERNETES_PORT_443_TCP_PROTO=tcp",
    "KUBERNETES_SERVICE_HOST=10.96.0.1",
    "KUBERNETES_SERVICE_PORT=443",
];

#[test]
fn links_are_named_as_upstream() {
    let ports = json!([{"name": "web-a", "port": 80}, {"port": 53, "protocol": "UDP"}]);
    let all = [
        ("default/kubernetes", "10.96.0.1", json!([{"port": 443}])),
        ("ns/my-svc", "10.96.0.7", ports),
        ("ns/headless", "None", json!([{"port": 80}])),
    ];
    let cluster = services(&all);
    let own = [
        "MY_SVC_PORT=tcp://10.96.0.7:80",
        "MY_SVC_PORT_53_UDP=udp://10.96.0.7:53",
        "MY_SVC_PORT_53_UDP_ADDR=10.96.0.7",
        "MY_SVC_PORT_53_UDP_PORT=53",
        "MY_SVC_PORT_53_UDP_PROTO=udp",
        "MY_SVC_PORT_80_TCP=tcp://10.96.0.7:80",
        "MY_SVC_PORT_80_TCP_ADDR=10.96.0.7",
        "MY_SVC_PORT_80_TCP_PORT=80",
        "MY_SVC_PORT_80_TCP_PROTO=tcp",
        "MY_SVC_SERVICE_HOST=10.96.0.7",
        "MY_SVC_SERVICE_PORT=80",
        "MY_SVC_SERVICE_PORT_WEB_A=80",
    ];
    assert_eq!(
        lines(&cluster, "ns", true),
        [&KUBERNETES[..], &own].concat()
    );
    assert_eq!(lines(&cluster, "ns", false), KUBERNETES);
    assert_eq!(lines(&cluster, "other", true), KUBERNETES);
    let namesake = ("ns/kubernetes", "10.96.0.8", json!([{"port": 80}]));
    let cluster = services(&[all[0].clone(), namesake]);
    assert!(
        lines(&cluster, "ns", true)
            .iter()
            .all(|line| !line.contains("443"))
    );
}

#[test]
fn a_pod_gets_all_links_of_its_namespace_or_none() {
    let cluster = |count: usize, ports: &serde_json::Value| {
        let names: Vec<String> = (0..count).map(|number| format!("ns/s{number}")).collect();
        let own = names
            .iter()
            .map(|name| (name.as_str(), "10.96.1.1", ports.clone()));
        let kubernetes = ("default/kubernetes", "10.96.0.1", json!([{"port": 443}]));
        services(&own.chain([kubernetes]).collect::<Vec<_>>())
    };
    let one = json!([{"port": 80}]);
    // Seven variables per Service, plus those of the API server's Service.
    let most = (VARIABLES_MAX - KUBERNETES.len()) / 7;
    let links = cluster(most, &one).links("ns", true);
    assert_eq!(
        (links.variables.len(), links.omitted),
        (7 * most + KUBERNETES.len(), false)
    );
    // The limit counts variables, not Services.
    let several: serde_json::Value = (1..=20).map(|port| json!({"port": port})).collect();
    for cluster in [cluster(most + 1, &one), cluster(most / 5, &several)] {
        let links = cluster.links("ns", true);
        assert_eq!(
            (links.variables.len(), links.omitted),
            (KUBERNETES.len(), true)
        );
        assert!(
            !cluster.links("ns", false).omitted,
            "a pod that wants none misses none"
        );
        assert!(!cluster.links("other", true).omitted);
    }
}

#[test]
fn the_environment_is_limited_after_expansion() {
    let half = "x".repeat(ENVIRONMENT_BYTES_MAX / 2 - 1 - VARIABLE_BYTES);
    let with = |second: &str| {
        let env = json!([{"name": "A", "value": half}, {"name": "B", "value": second}]);
        build_env(json!({"name": "c", "env": env}), &BTreeMap::new()).map(|env| env.len())
    };
    assert_eq!(with("$(A)"), Ok(2));
    let text = "env[1]: exceeds the limit of 2097152 bytes for a container's environment";
    assert_eq!(with("$(A)x").unwrap_err().to_string(), text);
}

#[test]
fn prefixes_count_towards_the_limit() {
    let with = |len: usize| {
        let from = json!([{"prefix": "x".repeat(len), "configMapRef": {"name": "m"}}]);
        build_env(json!({"name": "c", "envFrom": from}), &BTreeMap::new()).map(|env| env.len())
    };
    let most = ENVIRONMENT_BYTES_MAX - "Kv".len() - VARIABLE_BYTES;
    assert_eq!(with(most), Ok(1));
    assert!(
        with(most + 1)
            .unwrap_err()
            .to_string()
            .starts_with("envFrom[0]: exceeds")
    );
}
