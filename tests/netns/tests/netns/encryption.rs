//! The tunnel inside WireGuard.

use std::net::{IpAddr, SocketAddr};

use skep_abi::{Metric, TUNNEL_PORT};
use skep_cni::WireGuard;
use skep_netmodel::RoutingMode::Vxlan;
use skep_netmodel::{NodeSpec, Protocol, PublicKey, plan_routing, plan_wireguard};
use skep_netns::{
    Cluster, Member, POD_PORT, Setup, backend, call, call_at, datagrams, datagrams_at,
    has_interface_type, node_port, require, service, there_and_back,
};

use crate::policy::rises;

fn devices(node: &Member) -> &WireGuard {
    node.wireguard.as_ref().unwrap().as_ref().unwrap()
}

/// Does what the nodes' daemons do. Keys in slot 1 are newer. Returns the devices in use.
fn sync(cluster: &Cluster) -> Vec<usize> {
    let status = |node| cluster.block_on(devices(node).status()).unwrap();
    let spec = |node| {
        let keys = status(node).keys;
        let keys = [0, 1].map(|slot| {
            Some(PublicKey {
                key: keys[slot].clone()?,
                created_s: slot as i64,
            })
        });
        NodeSpec {
            keys,
            ..node.spec.clone()
        }
    };
    let specs: Vec<NodeSpec> = cluster.nodes.iter().map(spec).collect();
    let mut used = Vec::new();
    for (node, own) in cluster.nodes.iter().zip(&specs) {
        let current = status(node);
        let remotes = plan_routing(&specs, &own.name, Vxlan, &[]).remotes;
        let has_handshake = |device: usize, key: &str| {
            current.peers[device]
                .get(key)
                .is_some_and(|it| it.handshake.is_some())
        };
        let spec = plan_wireguard(&own.keys, &specs, &remotes, has_handshake, |_| true);
        assert!(
            cluster
                .block_on(devices(node).apply(&spec, &current))
                .unwrap()
                .is_empty()
        );
        own.addresses.iter().for_each(|own| {
            cluster
                .block_on(devices(node).ensure_rule(*own, TUNNEL_PORT, true))
                .unwrap();
        });
        used.extend(spec.routes.into_values());
    }
    used
}

fn encrypted_cluster(over_ipv6: bool) -> Cluster {
    Cluster::new(&Setup {
        routing: Vxlan,
        is_encrypted: true,
        over_ipv6,
        ..Setup::default()
    })
}

#[test]
fn a_kernel_without_wireguard_is_reported() {
    let cluster = encrypted_cluster(false);
    require(
        !has_interface_type(&cluster, "wireguard"),
        "a kernel without WireGuard",
    );

    let Some(Err(error)) = &cluster.nodes[0].wireguard else {
        panic!("the node reports no error");
    };
    assert!(
        error
            .to_string()
            .starts_with("the kernel has no WireGuard: "),
        "{error}"
    );
}

#[test]
fn nothing_passes_in_the_clear() {
    for over_ipv6 in [false, true] {
        let cluster = encrypted_cluster(over_ipv6);
        let [first, second] = [0, 1].map(|it| &cluster.nodes[it]);
        let [client, server] = [0, 1].map(|it| cluster.pod(it, 0));
        let send =
            |from, to: SocketAddr, bytes: &[u8]| _ = datagrams_at(from, 0, to).send(bytes).unwrap();
        rises(first, Metric::DropUnencrypted, 1, || {
            send(&client.netns, (server.addresses[0], POD_PORT).into(), b"x");
        });
        let vxlan = [
            &[8, 0, 0, 0][..],
            &(skep_bpf::OVERLAY_VNI << 8).to_be_bytes(),
            &[0; 60],
        ]
        .concat();
        rises(second, Metric::DropUnencrypted, 1, || {
            send(
                &cluster.outside,
                (second.spec.addresses[0], TUNNEL_PORT).into(),
                &vxlan,
            );
        });
        // Nothing passes beside the tunnel.
        let to = server.addresses[0];
        let via = second
            .spec
            .addresses
            .iter()
            .find(|it| it.is_ipv4())
            .unwrap();
        let route = |verb| {
            first
                .netns
                .ip(&["route", verb, &to.to_string(), "via", &via.to_string()])
                .unwrap();
        };
        route("add");
        rises(first, Metric::DropUnencrypted, 1, || {
            drop(datagrams(&first.netns, 0, to).send(b"x"));
        });
        route("del");
    }
}

#[test]
fn the_tunnel_works_inside_wireguard() {
    for over_ipv6 in [false, true] {
        let cluster = encrypted_cluster(over_ipv6);
        require(
            has_interface_type(&cluster, "wireguard"),
            "a kernel with WireGuard",
        );
        let [first, second] = [0, 1].map(|it| &cluster.nodes[it]);
        let [client, server] = [0, 1].map(|it| cluster.pod(it, 0));
        let via = second
            .spec
            .addresses
            .iter()
            .find(|it| it.is_ipv4())
            .unwrap();

        cluster
            .nodes
            .iter()
            .for_each(|node| cluster.block_on(devices(node).set_key(0, true)).unwrap());
        cluster
            .block_on(devices(first).ensure_rule(*via, 4_789, true))
            .unwrap();
        assert_eq!(sync(&cluster), [0, 0]);
        let rules = String::from_utf8(
            first
                .netns
                .command("ip")
                .unwrap()
                .arg("rule")
                .output()
                .unwrap()
                .stdout,
        )
        .unwrap();
        assert_eq!(
            rules.matches("dport").count(),
            1,
            "the rule of a former port is removed: {rules}"
        );
        assert_eq!(first.network.mtu(), if over_ipv6 { 1_350 } else { 1_390 });
        let to = |address: IpAddr| {
            service(
                "web",
                Protocol::Tcp,
                &[node_port(30_080)],
                &[backend(address, POD_PORT)],
            )
        };
        first
            .datapath()
            .apply_services(&server.addresses.map(to))
            .unwrap();
        for (to, own) in server.addresses.into_iter().zip(&first.spec.addresses) {
            for from in [&client.netns, &first.netns] {
                there_and_back(&mut call(from, to).unwrap().2, 200_000);
                let socket = datagrams(from, 0, to);
                socket.send(&[7; 3_000]).unwrap();
                assert_eq!(socket.recv(&mut [0; 4_000]).unwrap(), 3_000);
            }
            there_and_back(
                &mut call_at(&cluster.outside, (*own, 30_080).into()).unwrap().2,
                200_000,
            );
        }
        assert_eq!(
            first
                .netns
                .enter(|| first.datapath().inspect().verify_programs())
                .unwrap()
                .unwrap(),
            []
        );

        // No datagram is repeated, so each loss would fail.
        let socket = datagrams(&client.netns, 0, server.addresses[0]);
        std::thread::scope(|scope| {
            let rotation = scope.spawn(|| {
                cluster
                    .nodes
                    .iter()
                    .for_each(|node| cluster.block_on(devices(node).set_key(1, true)).unwrap());
                skep_testkit::wait_until("the new keys", std::time::Duration::from_mins(2), || {
                    Ok(sync(&cluster) == [3, 3])
                })
                .unwrap();
                cluster
                    .nodes
                    .iter()
                    .for_each(|node| cluster.block_on(devices(node).set_key(0, false)).unwrap());
                assert_eq!(sync(&cluster), [3, 3]);
            });
            while !rotation.is_finished() {
                skep_netns::ask(&socket).unwrap();
            }
        });
        skep_netns::ask(&socket).unwrap();
        assert_eq!(
            cluster.block_on(devices(first).status()).unwrap().keys[0],
            None
        );
    }
}
