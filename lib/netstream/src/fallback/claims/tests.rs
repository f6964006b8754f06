use serde_json::json;

use super::*;

fn claims(uses_pod_cidrs: bool, internal_ips: &[(&str, &str)]) -> Claims {
    let parse = |(address, node): &(&str, &str)| (address.parse().unwrap(), (*node).to_owned());
    let addressing = Addressing {
        service_ranges: vec!["10.96.0.0/12".parse().unwrap()],
        uses_pod_cidrs,
        internal_ips: internal_ips.iter().map(parse).collect(),
        ..Addressing::default()
    };
    Claims::new("own", addressing)
}

/// The node `n{number}`, which is older than those with higher numbers.
fn node(number: u8, addresses: &[&str], is_ready: bool) -> Node {
    let address = |text| json!({"type": "InternalIP", "address": text});
    let status = if is_ready { "True" } else { "False" };
    let node = json!({
        "metadata": {
            "name": format!("n{number}"),
            "creationTimestamp": format!("2026-01-0{number}T00:00:00Z"),
        },
        "spec": {"podCIDRs": [format!("10.42.{number}.0/24")]},
        "status": {
            "addresses": Vec::from_iter(addresses.iter().map(address)),
            "conditions": [{"type": "Ready", "status": status}],
        },
    });
    skep_codec::from_value(node).unwrap()
}

fn with_key(mut node: Node) -> Node {
    let slot = WIREGUARD_KEYS[0].to_owned();
    node.annotations_mut().insert(slot, "key,1".to_owned());
    node
}

fn own(addresses: &[&str]) -> Node {
    let mut own = node(9, addresses, true);
    own.metadata.name = Some("own".to_owned());
    own
}

fn apply(claims: &mut Claims, nodes: impl IntoIterator<Item = Node>) {
    for node in nodes {
        claims.set_node(node, true);
    }
    claims.judge_nodes();
}

fn accepted(claims: &Claims, name: &str) -> v1::Node {
    v1::Node::decode(claims.checked_node(name).unwrap().value().unwrap()).unwrap()
}

fn pod(name: &str, node: &str, address: &str) -> PodClaims {
    let pod = json!({
        "metadata": {"namespace": "a", "name": name},
        "spec": {"nodeName": node, "containers": []},
        "status": {"podIP": address},
    });
    PodClaims::of(&skep_codec::from_value(pod).unwrap())
}

fn has_address(entry: &Entry) -> bool {
    let pod = v1::Pod::decode(entry.value.clone().unwrap()).unwrap();
    !pod.addresses.is_empty()
}

#[test]
fn a_node_gets_no_address_of_a_pod_a_service_or_another_node() {
    let mut claims = claims(true, &[]);
    apply(&mut claims, [node(2, &["192.0.2.2"], true)]);
    for other in ["10.42.2.7", "10.96.0.1", "192.0.2.2", "::ffff:192.0.2.2"] {
        for addresses in [["192.0.2.1", other], [other, "192.0.2.1"]] {
            apply(&mut claims, [node(1, &addresses, true)]);
            assert_eq!(accepted(&claims, "n1").addresses, ["192.0.2.1"]);
            assert_eq!(accepted(&claims, "n2").addresses, ["192.0.2.2"]);
        }
    }

    let many = [1, 3, 4, 5, 6].map(|host| format!("192.0.2.{host}"));
    apply(
        &mut claims,
        [node(1, &many.each_ref().map(String::as_str), true)],
    );
    assert_eq!(accepted(&claims, "n1").addresses, many[..4]);
}

#[test]
fn an_address_passes_on_only_while_its_first_holder_is_away() {
    let mut claims = claims(true, &[]);
    apply(&mut claims, [node(2, &["192.0.2.2"], true)]);
    apply(&mut claims, [node(1, &["192.0.2.2"], true)]);
    for (is_ready, expected) in [(true, 0), (false, 1), (true, 0)] {
        // A relist does not change who was first.
        claims.begin_list();
        let listed = [
            node(1, &["192.0.2.2"], true),
            node(2, &["192.0.2.2"], is_ready),
        ];
        apply(&mut claims, listed);
        assert_eq!(accepted(&claims, "n1").addresses.len(), expected);
    }

    claims.set_node(node(2, &[], true), false);
    assert_eq!(Vec::from_iter(claims.judge_nodes()), ["n1"]);
    assert_eq!(accepted(&claims, "n1").addresses, ["192.0.2.2"]);
}

#[test]
fn a_new_daemon_knows_the_holder_from_the_kernel_or_else_lets_nobody_gain() {
    let victim = || node(2, &["192.0.2.2"], true);
    let mut restarted = claims(true, &[("192.0.2.2", "n2")]);
    apply(
        &mut restarted,
        [node(1, &["192.0.2.2"], true), with_key(victim())],
    );
    assert!(accepted(&restarted, "n1").addresses.is_empty());

    // Without keys, the last daemon may have let both keep it.
    let mut restarted = claims(true, &[("192.0.2.2", "n1")]);
    apply(&mut restarted, [node(1, &["192.0.2.2"], true), victim()]);
    assert_eq!(accepted(&restarted, "n2").addresses, ["192.0.2.2"]);

    let mut fresh = claims(true, &[]);
    let older = node(1, &["192.0.2.1", "192.0.2.2"], true);
    apply(&mut fresh, [older, victim()]);
    assert_eq!(accepted(&fresh, "n1").addresses, ["192.0.2.1"]);
    assert_eq!(accepted(&fresh, "n2").addresses, ["192.0.2.2"]);
}

#[test]
fn nobody_keeps_a_contested_address_of_the_family_that_the_tunnel_does_not_use() {
    let mut claims = claims(true, &[]);
    let first = node(1, &["192.0.2.1", "2001:db8::2"], true);
    let second = node(2, &["192.0.2.2", "2001:db8::2"], true);
    apply(&mut claims, [own(&["192.0.2.9"]), first, second]);
    assert_eq!(accepted(&claims, "n1").addresses, ["192.0.2.1"]);
    assert_eq!(accepted(&claims, "n2").addresses, ["192.0.2.2"]);
}

#[test]
fn a_range_that_is_wrong_or_of_the_other_family_cuts_off_no_node() {
    let mut claims = claims(true, &[]);
    claims.addressing.pod_ranges = vec!["fd00::/48".parse().unwrap()];
    let addressing = &mut claims.addressing;
    addressing
        .service_ranges
        .push("10.42.0.0/16".parse().unwrap());
    apply(
        &mut claims,
        [own(&["10.96.0.9"]), node(1, &["10.96.0.1"], true)],
    );
    let other = accepted(&claims, "n1");
    assert_eq!(other.addresses, ["10.96.0.1"]);
    assert_eq!(other.pod_cidrs, ["10.42.1.0/24"]);
}

#[test]
fn a_copied_key_and_an_overlapping_pod_cidr_are_ignored() {
    let mut claims = claims(true, &[]);
    apply(&mut claims, [with_key(node(2, &["192.0.2.2"], true))]);
    for cidr in ["10.42.2.128/25", "10.42.0.0/16", "10.96.1.0/24"] {
        let mut later = with_key(node(3, &["192.0.2.3"], true));
        later.spec.as_mut().unwrap().pod_cidrs = Some(vec![cidr.to_owned()]);
        apply(&mut claims, [later]);
        let [first, second] = ["n2", "n3"].map(|name| accepted(&claims, name));
        assert_eq!((first.annotations.len(), first.pod_cidrs.len()), (1, 1));
        assert_eq!((second.annotations.len(), second.pod_cidrs.len()), (0, 0));
    }
}

#[test]
fn a_pod_has_only_addresses_of_its_nodes_cidr_even_if_it_arrives_first() {
    let mut claims = claims(true, &[]);
    for (name, address) in [("own", "10.42.1.5"), ("foreign", "10.42.2.5")] {
        assert!(!has_address(&claims.set_pod(
            pod(name, "n1", address),
            true,
            true
        )));
    }
    apply(&mut claims, [node(1, &["192.0.2.1"], true)]);
    let valid = claims.judge_pods();
    assert_eq!(Vec::from_iter(valid.iter().map(|it| &it.name)), ["own"]);
    assert!(has_address(&valid[0]));

    // Its tombstone has no address either.
    let deleted = claims.set_pod(pod("foreign", "n1", "10.42.2.5"), false, true);
    assert!(!has_address(&deleted) && claims.refused_pods.is_empty());
}

#[test]
fn behind_another_plugin_an_address_stays_with_its_first_pod() {
    let mut claims = claims(false, &[]);
    apply(&mut claims, [1, 2].map(|number| node(number, &[], true)));
    let first = || pod("first", "n2", "10.42.1.5");
    assert!(has_address(&claims.set_pod(first(), true, true)));
    assert!(!has_address(&claims.set_pod(
        pod("second", "n1", "10.42.1.5"),
        true,
        true
    )));
    apply(&mut claims, [node(1, &["10.42.1.5"], true)]);
    assert!(accepted(&claims, "n1").addresses.is_empty());
    assert_eq!(claims.judge_pods(), []);

    claims.set_pod(first(), false, true);
    assert!(has_address(&claims.judge_pods()[0]));
}

#[test]
fn behind_another_plugin_a_pod_takes_no_nodes_address() {
    let mut claims = claims(false, &[]);
    apply(
        &mut claims,
        [node(1, &[], true), node(2, &["192.0.2.2"], true)],
    );
    let entry = claims.set_pod(pod("copy", "n1", "192.0.2.2"), true, true);
    assert!(!has_address(&entry));
    claims.judge_nodes();
    assert_eq!(accepted(&claims, "n2").addresses, ["192.0.2.2"]);
}

#[test]
fn behind_another_plugin_a_pod_keeps_its_address_if_pods_are_listed_before_nodes() {
    let mut claims = claims(false, &[]);
    apply(&mut claims, [1, 2].map(|number| node(number, &[], true)));
    claims.set_pod(pod("first", "n2", "10.42.1.5"), true, true);

    claims.begin_list();
    let copy = claims.set_pod(pod("copy", "n1", "10.42.1.5"), true, false);
    let first = claims.set_pod(pod("first", "n2", "10.42.1.5"), true, false);
    assert!(has_address(&first) && !has_address(&copy));
}
