//! Addresses that several Services or pods claim.

use super::*;

/// A Service of the year `2000 + age` with port 80, an external IP and a load balancer's address.
fn claimant(name: &str, age: u8, [cluster, external, balancer]: [&str; 3]) -> Service {
    let metadata = json!({
        "namespace": "shop",
        "name": name,
        "creationTimestamp": format!("20{age:02}-01-01T00:00:00Z"),
    });
    let listed = |ip: &str| Vec::from_iter((!ip.is_empty()).then(|| ip.to_owned()));
    let spec = json!({
        "type": "LoadBalancer",
        "clusterIP": cluster,
        "externalIPs": listed(external),
        "ports": [{"port": 80}],
    });
    let ingress: Vec<Value> = listed(balancer)
        .iter()
        .map(|ip| json!({"ip": ip}))
        .collect();
    skep_codec::from_value(json!({
        "metadata": metadata,
        "spec": spec,
        "status": {"loadBalancer": {"ingress": ingress}},
    }))
    .unwrap()
}

#[test]
fn an_address_conflict_is_reported() {
    let mut model = Model::new(node());
    model.upsert_service(&claimant("first", 1, ["10.96.0.1", "198.51.100.1", ""]));
    let outcome = model.upsert_service(&claimant("second", 2, ["10.96.0.2", "198.51.100.1", ""]));
    let problems: Vec<_> = outcome
        .problems
        .iter()
        .map(|it| (it.object.name.as_str(), &it.cause))
        .collect();
    assert_eq!(
        problems,
        [("second", &Cause::Taken("198.51.100.1:80/TCP".to_owned()))]
    );
}

#[test]
fn a_deferred_service_gives_up_its_address_when_another_gets_it() {
    for [old, new] in [
        [["10.96.0.1", "", ""]; 2],
        ["10.96.0.1", "10.96.0.2"].map(|ip| [ip, "198.51.100.1", ""]),
    ] {
        let mut model = Model::new(node());
        model.upsert_service(&claimant("old", 2, old));
        model.defer(true);
        model.remove_service("shop", "old");
        let deferred = model.upsert_service(&claimant("new", 1, new)).deferred;
        assert_eq!(
            text(&model.flush_service(&deferred[0]))[1],
            "remove shop/old"
        );
        assert!(model.deferred.is_empty() && model.outdated.is_empty());
    }
}

proptest! {
    #[test]
    fn a_conflicting_address_goes_by_precedence_and_passes_on(order in Just([0, 1, 2, 3]).prop_shuffle(), defer: bool) {
        let address = "192.0.2.1";
        let best_first = [
            claimant("z-cluster", 9, [address, "", ""]),
            claimant("y-balancer", 8, ["10.96.0.2", "", address]),
            claimant("x-older", 1, ["10.96.0.3", address, ""]),
            claimant("a-newer", 2, ["10.96.0.4", address, ""]),
        ];
        let port = crate::HostPort { host_ip: None, host_port: 80, container_port: 80, protocol: "tcp".to_owned() };
        let ports = HostPorts { pod: vec![[10, 42, 0, 1].into()], ports: vec![port] };
        let mut model = Model::new(node());
        let mut changes = model.replace_host_ports(&[(ObjectName::new("shop", "p"), ports)].into()).changes;
        model.defer(defer);
        order.iter().for_each(|index| changes.extend(model.upsert_service(&best_first[*index]).changes));
        changes.extend(model.flush().changes);
        for expected in ["z-cluster", "y-balancer", "x-older", "a-newer", "pod/p"] {
            // The last change of each port is what the kernel gets.
            let last: BTreeMap<&PortName, &Change> = changes.iter().map(|change| (change.name(), change)).collect();
            let holders = last.iter().filter(|(_, change)| change.to_string().contains("192.0.2.1:80"));
            prop_assert_eq!(holders.map(|(name, _)| name.service.name.as_str()).collect::<Vec<_>>(), [expected]);
            if expected != "pod/p" {
                changes.extend(model.remove_service("shop", expected).changes);
            }
        }
    }
}
