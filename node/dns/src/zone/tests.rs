//! The tables of Kubernetes' DNS specification 1.1, and what resolvers need besides.

use hickory_proto::rr::RecordType;
use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::*;

fn service(namespace: &str, name: &str, spec: &Value) -> Service {
    skep_codec::from_value(
        json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec}),
    )
    .unwrap()
}

fn slice(
    service: &str,
    number: u8,
    family: &str,
    endpoints: &Value,
    ports: &Value,
) -> skep_netmodel::slice::Slice {
    let labels = json!({"kubernetes.io/service-name": service});
    let metadata =
        json!({"namespace": "shop", "name": format!("{service}-{number}"), "labels": labels});
    let slice = json!({
        "metadata": metadata,
        "addressType": family,
        "endpoints": endpoints,
        "ports": ports,
    });
    skep_codec::from_value(slice).unwrap()
}

fn zone() -> Zone {
    let mut zone = Zone::new(
        "Cluster.Local.".parse().unwrap(),
        vec![[10, 96, 0, 10].into()],
    );
    let ports = json!([{"name": "https", "port": 443, "targetPort": 6443}]);
    zone.apply(Change::service(&service(
        "default",
        "kubernetes",
        &json!({"clusterIP": "10.96.0.1", "ports": ports}),
    )));
    let ports = json!([
        {"name": "http", "port": 80},
        {"port": 81},
        {"name": "dns", "port": 53, "protocol": "UDP"},
    ]);
    let ips = json!(["10.96.0.7", "fd00:96::7"]);
    zone.apply(Change::service(&service(
        "shop",
        "web",
        &json!({"clusterIP": ips[0], "clusterIPs": ips, "ports": ports}),
    )));
    let ports = json!([{"name": "http", "port": 8080, "protocol": "TCP"}]);
    zone.apply(Change::slice(&slice(
        "web",
        1,
        "IPv4",
        &json!([{"addresses": ["10.42.0.1"]}]),
        &ports,
    )));

    zone.apply(Change::service(&service(
        "shop",
        "db",
        &json!({"clusterIP": "None", "ports": [{"port": 5432}]}),
    )));
    let ports = json!([{"name": "sql", "port": 5432, "protocol": "TCP"}]);
    let endpoints = json!([
        {"addresses": ["10.42.0.5"], "hostname": "db-0", "conditions": {"ready": true}},
        {"addresses": ["10.42.0.6"], "hostname": "db-1", "conditions": {"ready": false}},
        {"addresses": ["10.42.0.7"]},
    ]);
    zone.apply(Change::slice(&slice("db", 1, "IPv4", &endpoints, &ports)));
    zone.apply(Change::slice(&slice(
        "db",
        2,
        "IPv6",
        &json!([{"addresses": ["fd00:42::5"], "hostname": "db-0"}]),
        &ports,
    )));

    zone.apply(Change::service(&service(
        "shop",
        "empty",
        &json!({"clusterIP": "None"}),
    )));
    let external = |name: &str| json!({"type": "ExternalName", "externalName": name});
    zone.apply(Change::service(&service(
        "shop",
        "pay",
        &external("www.example.com"),
    )));
    zone.apply(Change::service(&service(
        "shop",
        "odd",
        &external("192.0.2.1"),
    )));
    zone.apply(Change::complete());
    zone
}

/// The answer to a query such as `web.shop.svc A`, whose name is below the cluster's domain unless
/// it ends with a dot.
fn ask(zone: &Zone, question: &str) -> String {
    let (name, kind) = question.split_once(' ').unwrap();
    let name = if name.ends_with('.') {
        name.to_owned()
    } else {
        format!("{name}.cluster.local.")
    };
    let texts = |records: &[hickory_proto::rr::Record]| {
        let texts: Vec<String> = records
            .iter()
            .map(|record| record.data.to_string())
            .collect();
        texts.join(", ")
    };
    match zone.find(&name.parse().unwrap(), kind.parse::<RecordType>().unwrap()) {
        None => "elsewhere".to_owned(),
        Some(Found::NoName) => "no name".to_owned(),
        Some(Found::Unknown) => "unknown".to_owned(),
        Some(Found::Alias(_, target)) => format!("see {target}"),
        Some(Found::Answer(answer)) if answer.additionals.is_empty() => texts(&answer.records),
        Some(Found::Answer(answer)) => format!(
            "{} + {}",
            texts(&answer.records),
            texts(&answer.additionals)
        ),
    }
}

#[test]
fn the_tables_of_the_specification() {
    let zone = zone();
    for (question, expected) in [
        // 2.2: the schema's version.
        ("dns-version TXT", "1.1.0"),
        // 2.3: Services with cluster IPs.
        ("kubernetes.default.svc A", "10.96.0.1"),
        ("web.shop.svc A", "10.96.0.7"),
        ("web.shop.svc AAAA", "fd00:96::7"),
        (
            "_https._tcp.kubernetes.default.svc SRV",
            "0 100 443 kubernetes.default.svc.cluster.local. + 10.96.0.1",
        ),
        (
            "_dns._udp.web.shop.svc SRV",
            "0 50 53 web.shop.svc.cluster.local. + 10.96.0.7, fd00:96::7",
        ),
        ("_dns._tcp.web.shop.svc SRV", "no name"),
        (
            "1.0.96.10.in-addr.arpa. PTR",
            "kubernetes.default.svc.cluster.local.",
        ),
        (
            "7.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.6.9.0.0.0.0.d.f.ip6.arpa. PTR",
            "web.shop.svc.cluster.local.",
        ),
        // 2.4: headless Services.
        ("db.shop.svc A", "10.42.0.5, 10.42.0.7"),
        ("db.shop.svc AAAA", "fd00:42::5"),
        ("db-0.db.shop.svc A", "10.42.0.5"),
        ("db-0.db.shop.svc AAAA", "fd00:42::5"),
        ("db-1.db.shop.svc A", "no name"),
        ("10-42-0-7.db.shop.svc A", "10.42.0.7"),
        (
            "_sql._tcp.db.shop.svc SRV",
            "0 33 5432 db-0.db.shop.svc.cluster.local., 0 33 5432 10-42-0-7.db.shop.svc.cluster.local. \
             + 10.42.0.5, 10.42.0.7, fd00:42::5",
        ),
        (
            "5.0.42.10.in-addr.arpa. PTR",
            "db-0.db.shop.svc.cluster.local.",
        ),
        (
            "7.0.42.10.in-addr.arpa. PTR",
            "10-42-0-7.db.shop.svc.cluster.local.",
        ),
        ("empty.shop.svc A", "no name"),
        // 2.5: external names.
        ("pay.shop.svc A", "see www.example.com."),
        ("pay.shop.svc CNAME", "www.example.com."),
        ("x.pay.shop.svc A", "no name"),
        ("odd.shop.svc A", "no name"),
        // 2.6: pods by address.
        ("10-42-0-9.shop.pod A", "10.42.0.9"),
        ("fd00-42--9.shop.pod AAAA", "fd00:42::9"),
        ("web.shop.pod A", "no name"),
    ] {
        assert_eq!(ask(&zone, question), expected, "{question}");
    }
}

#[test]
fn a_name_exists_if_there_is_one_below_it() {
    let zone = zone();
    for name in [
        "svc",
        "pod",
        "shop.svc",
        "shop.pod",
        "_tcp.db.shop.svc",
        "_udp.web.shop.svc",
    ] {
        assert_eq!(ask(&zone, &format!("{name} A")), "", "{name}");
        assert_eq!(ask(&zone, &format!("{name} TXT")), "", "{name}");
    }
    // Resolvers go on with the next domain only from here.
    for name in [
        "none.svc",
        "none.shop.svc",
        "web.none.svc",
        "_udp.db.shop.svc",
        "a.b.c.web.shop.svc",
        "shop",
        "dns",
    ] {
        assert_eq!(ask(&zone, &format!("{name} A")), "no name", "{name}");
    }
    assert_eq!(
        ask(&zone, "kubernetes.default.svc AAAA"),
        "",
        "it has an address of the other family"
    );
    assert_eq!(
        ask(&zone, "KUBERNETES.default.SVC.cluster.LOCAL. A"),
        "10.96.0.1"
    );
    for name in [
        "example.com.",
        "local.",
        "mycluster.local.",
        "9.9.96.10.in-addr.arpa.",
        "96.10.in-addr.arpa.",
    ] {
        assert_eq!(ask(&zone, &format!("{name} PTR")), "elsewhere", "{name}");
    }
    assert!(
        ask(&zone, "cluster.local. SOA")
            .starts_with("ns.dns.cluster.local. hostmaster.cluster.local. ")
    );
    assert_eq!(
        ask(&zone, "cluster.local. NS"),
        "ns.dns.cluster.local. + 10.96.0.10"
    );
    assert_eq!(ask(&zone, "ns.dns A"), "10.96.0.10");
}

#[test]
fn no_name_is_denied_before_all_are_known() {
    let mut zone = Zone::new("cluster.local.".parse().unwrap(), Vec::new());
    zone.apply(Change::service(&service(
        "shop",
        "web",
        &json!({"clusterIP": "10.96.0.7"}),
    )));
    assert_eq!(
        [ask(&zone, "web.shop.svc A"), ask(&zone, "other.shop.svc A")],
        ["10.96.0.7", "unknown"]
    );
    zone.apply(Change::complete());
    assert_eq!(ask(&zone, "other.shop.svc A"), "no name");
}

#[test]
fn changes_and_removals_leave_nothing_behind() {
    let mut zone = zone();
    zone.apply(Change::service(&service(
        "shop",
        "web",
        &json!({"clusterIP": "10.96.0.8", "ports": []}),
    )));
    assert_eq!(ask(&zone, "web.shop.svc A"), "10.96.0.8");
    assert_eq!(ask(&zone, "7.0.96.10.in-addr.arpa. PTR"), "elsewhere");
    zone.apply(Change::slice(&slice(
        "db",
        1,
        "IPv4",
        &json!([{"addresses": ["10.42.0.8"]}]),
        &json!([]),
    )));
    assert_eq!(ask(&zone, "db.shop.svc A"), "10.42.0.8");
    assert_eq!(ask(&zone, "5.0.42.10.in-addr.arpa. PTR"), "elsewhere");

    let kept = ObjectName::new("default", "kubernetes");
    zone.apply(Change::retain_services([kept].into()));
    zone.apply(Change::retain_slices(BTreeSet::new()));
    assert_eq!(
        [
            ask(&zone, "shop.svc A"),
            ask(&zone, "kubernetes.default.svc A")
        ],
        ["no name", "10.96.0.1"]
    );
    assert_eq!(
        (
            zone.namespaces.len(),
            zone.cluster_ips.len(),
            zone.owners.len(),
            zone.slice_service.len()
        ),
        (1, 1, 0, 0)
    );
}

#[test]
fn a_cluster_ip_has_the_name_of_its_latest_service() {
    let mut zone = zone();
    zone.apply(Change::service(&service(
        "shop",
        "next",
        &json!({"clusterIP": "10.96.0.7"}),
    )));
    zone.apply(Change::remove_service(ObjectName::new("shop", "web")));
    assert_eq!(
        ask(&zone, "7.0.96.10.in-addr.arpa. PTR"),
        "next.shop.svc.cluster.local."
    );
}

/// Servers of other versions read and write this encoding.
#[test]
fn the_encoding_of_a_snapshot_stays_the_same() {
    let name = |name: &str| json!({"namespace": "shop", "name": name});
    let ports = json!([{"name": "http", "protocol": "tcp", "number": 80}]);
    let endpoints = json!([{"address": "10.42.0.5", "hostname": "db-0"}]);
    let saved = [
        json!({
            "Service": [
                name("web"),
                {"ClusterIp": {"endpoints": [{"address": "10.96.0.7"}], "ports": ports}},
            ],
        }),
        json!({"Service": [name("pay"), {"ExternalName": "example.com"}]}),
        json!({"Service": [name("db"), "Headless"]}),
        json!({"Slice": [name("db-1"), "db", {"endpoints": endpoints, "ports": ports}]}),
        json!({
            "Slice": [
                name("far-1"),
                "far",
                {"endpoints": [], "ports": [], "alias": "example.org"},
            ],
        }),
        json!("Complete"),
    ];
    let mut zone = Zone::new("cluster.local.".parse().unwrap(), Vec::new());
    saved
        .iter()
        .for_each(|change| zone.apply(skep_codec::from_value(change.clone()).unwrap()));
    assert_eq!(
        ask(&zone, "db.shop.svc SRV"),
        "0 100 80 db-0.db.shop.svc.cluster.local. + 10.42.0.5"
    );
    let snapshot: Vec<Value> = zone.snapshot().iter().map(|change| json!(change)).collect();
    assert!(
        snapshot.len() == saved.len() && saved.iter().all(|change| snapshot.contains(change)),
        "{snapshot:?}"
    );
}

#[test]
fn a_huge_headless_service_is_answered_in_part() {
    use super::lookup::{DNS_ENDPOINTS_MAX, DNS_RECORDS_MAX};
    let address = |number: usize| std::net::Ipv4Addr::from(0x0a64_0000 + number as u32).to_string();
    let with = |len: usize| {
        let mut zone = zone();
        let endpoints = (0..len).map(|number| json!({"addresses": [address(number)]}));
        zone.apply(Change::slice(&slice(
            "empty",
            1,
            "IPv4",
            &endpoints.collect(),
            &json!([{"name": "a", "port": 1}]),
        )));
        zone
    };
    for zone in [DNS_RECORDS_MAX, DNS_RECORDS_MAX + 1].map(with) {
        assert_eq!(
            ask(&zone, "empty.shop.svc A").split(", ").count(),
            DNS_RECORDS_MAX
        );
        assert_eq!(
            ask(&zone, "_a._tcp.empty.shop.svc SRV")
                .matches("empty")
                .count(),
            DNS_RECORDS_MAX
        );
    }
    let zone = with(DNS_ENDPOINTS_MAX + 1);
    let named = |number| {
        ask(
            &zone,
            &format!("{}.empty.shop.svc A", address(number).replace('.', "-")),
        )
    };
    assert_eq!(named(DNS_ENDPOINTS_MAX - 1), address(DNS_ENDPOINTS_MAX - 1));
    assert_eq!(named(DNS_ENDPOINTS_MAX), "no name");
}

#[test]
fn all_addresses_of_ready_endpoints_are_published_once() {
    let mut zone = Zone::new("cluster.local.".parse().unwrap(), Vec::new());
    let headless = json!({"clusterIP": "None"});
    zone.apply(Change::service(&service("shop", "db", &headless)));
    let draining = json!({"ready": false, "serving": true, "terminating": true});
    let endpoints = json!([
        {"addresses": ["10.42.0.1", "invalid", "10.42.0.2"]},
        {"addresses": ["10.42.0.3"], "conditions": draining},
    ]);
    for number in [1, 2] {
        let mut slice = slice("db", number, "IPv4", &endpoints, &json!([]));
        slice.skips_proxy = true;
        zone.apply(Change::slice(&slice));
    }
    zone.apply(Change::complete());

    let answer = ask(&zone, "db.shop.svc A");
    let counts = ["10.42.0.1", "10.42.0.2", "10.42.0.3"].map(|ip| answer.matches(ip).count());
    assert_eq!(counts, [1, 1, 0], "{answer}");
}

/// [`zone`] with the imports `web` and `db`, which the clusters `new` and `old` export.
fn zone_with_imports() -> Zone {
    let mut zone = zone();
    let ports = json!([{"name": "http", "port": 80}]);
    for (name, ip) in [("web-clusterset", "10.96.0.8"), ("db-clusterset", "None")] {
        let spec = json!({"clusterIP": ip, "ports": ports});
        zone.apply(Change::service(&service("shop", name, &spec)));
    }
    for (number, cluster) in [(1, "new"), (2, "old")] {
        let endpoints = json!([{"addresses": [format!("10.{number}.0.1")], "hostname": "db-0"}]);
        let mut imported = slice("db-clusterset", number, "IPv4", &endpoints, &ports);
        imported.source_cluster = Some(cluster.into());
        zone.apply(Change::slice(&imported));
    }
    zone
}

#[test]
fn the_tables_of_the_multicluster_specification() {
    let zone = zone_with_imports();
    let web = "0 100 80 web.shop.svc.clusterset.local. + 10.96.0.8";
    let db = "0 50 80 db-0.new.db.shop.svc.clusterset.local., \
        0 50 80 db-0.old.db.shop.svc.clusterset.local. + 10.1.0.1, 10.2.0.1";
    for (name, kind, expected) in [
        ("dns-version", "TXT", "1.0.0"),
        ("web.shop.svc", "A", "10.96.0.8"),
        ("web.shop.svc", "SRV", web),
        ("_http._tcp.web.shop.svc", "SRV", web),
        ("_tcp.web.shop.svc", "SRV", ""),
        ("db.shop.svc", "A", "10.1.0.1, 10.2.0.1"),
        ("db.shop.svc", "SRV", db),
        ("db-0.old.db.shop.svc", "A", "10.2.0.1"),
        ("old.db.shop.svc", "A", ""),
        ("db-0.db.shop.svc", "A", "no name"),
        ("db-0.far.db.shop.svc", "A", "no name"),
        ("kubernetes.default.svc", "A", "no name"),
    ] {
        let question = format!("{name}.clusterset.local. {kind}");
        assert_eq!(ask(&zone, &question), expected, "{question}");
    }
    assert_eq!(ask(&zone, "web.shop.svc A"), "10.96.0.7");
    assert_eq!(ask(&zone, "1.0.2.10.in-addr.arpa. PTR"), "elsewhere");
}

#[test]
fn an_unreachable_cluster_is_left_out_unless_it_is_asked_for() {
    let mut zone = zone_with_imports();
    zone.apply(Change::unreachable(["old".into()].into()));
    assert_eq!(ask(&zone, "db.shop.svc.clusterset.local. A"), "10.1.0.1");
    assert_eq!(
        ask(&zone, "db-0.old.db.shop.svc.clusterset.local. A"),
        "10.2.0.1"
    );
}
