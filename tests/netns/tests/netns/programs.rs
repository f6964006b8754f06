//! All programs load within their budget of verified instructions.

use std::collections::BTreeMap;

use skep_abi::Writer;
use skep_bpf::Xdp;
use skep_netmodel::RoutingMode;
use skep_netns::{Cluster, Setup, World, budgets};
use skep_tables::{MapCopies, Selection, browse};

#[test]
fn programs_load_within_their_budget() {
    // The programs of the tunnel, of drivers and of the wait device are not attached by default.
    let routing = RoutingMode::Vxlan;
    let xdp = Xdp::Native;
    let cluster = Cluster::new(&Setup {
        nodes: 1,
        pods: 0,
        routing,
        xdp,
        ..Setup::default()
    });
    let node = &cluster.nodes[0];
    node.netns
        .enter(|| node.datapath().ensure_wait_device())
        .unwrap()
        .unwrap();
    let mut rows = node.datapath().inspect().programs().unwrap();
    drop(cluster);
    let chained = crate::chained::programs().into_iter();
    rows.extend(chained.filter(|row| row.name.starts_with("chained_")));
    rows.extend(crate::takeover::observer_programs());
    let world = World::new(1);
    rows.extend(world.datapath().inspect().programs().unwrap());
    let budget = budgets();
    let mut loaded = BTreeMap::new();
    for row in rows {
        loaded.insert(row.name.clone(), row);
    }
    for (name, row) in &loaded {
        println!(
            "{name:13} {:20} {:6} verified, {:5} bytes of code",
            row.attach, row.verified_insns, row.jited_bytes
        );
    }
    assert_eq!(
        loaded.keys().map(String::as_str).collect::<Vec<_>>(),
        budget.keys().copied().collect::<Vec<_>>()
    );
    for (name, row) in &loaded {
        assert!(
            row.verified_insns <= budget[name.as_str()].verified_insns,
            "{name} is over its budget in budget.txt"
        );
    }
}

#[test]
fn maps_are_listed_with_their_use() {
    let world = World::new(2);
    let rows = world.datapath().inspect().maps().unwrap();
    let endpoints = rows.iter().find(|row| row.name == "ENDPOINTS").unwrap();
    assert_eq!((endpoints.entries, endpoints.kind), (Some(2), "hash"));
    // Some maps allocate memory only with their elements, and Linux 6.1 reports none for rings.
    let allocated = |row: &&skep_bpf::MapRow| {
        row.name != "SOCK_ORIGIN" && !matches!(row.kind, "lpm_trie" | "ringbuf")
    };
    assert!(
        rows.iter()
            .filter(allocated)
            .all(|row| row.memory_bytes > 0),
        "{rows:?}"
    );
    let pods: Vec<String> = world
        .datapath()
        .inspect()
        .endpoints()
        .unwrap()
        .into_iter()
        .map(|row| row.pod)
        .collect();
    assert_eq!(pods, ["test/pod0", "test/pod1"]);
}

#[test]
fn every_declared_map_has_a_pin_and_all_views() {
    let world = World::new(1);
    let kernel = world.datapath().inspect();
    let rows = kernel.maps().unwrap();
    let report = MapCopies::of(&*kernel).unwrap();
    for spec in &skep_abi::MAPS {
        let map = spec.name;
        // The inspector opens each map by its pin, and checks the layout.
        let row = rows.iter().find(|row| row.name == map).expect(map);
        assert!(row.entries.is_some() || !spec.is_counted, "{map}");

        let entries = kernel.entries(map).unwrap();
        assert_eq!(entries.is_some(), spec.kind.is_listable(), "{map}");
        let Some(entries) = entries else { continue };
        assert!(entries.iter().all(|entry| !entry.key.is_empty()), "{map}");
        // Programs may change their own maps between two reads.
        if spec.is_counted && spec.writer != Writer::Programs {
            assert_eq!(row.entries, Some(entries.len() as u32), "{map}");
        }

        let all = Selection {
            map,
            ..Selection::default()
        };
        let fields = browse(&*kernel, &all).unwrap().fields;
        assert!(fields.iter().any(|field| field.is_key), "{map}");
        assert_eq!(browse(&report, &all).unwrap().fields, fields, "{map}");
    }
    let layout = kernel.entries("KERNEL_LAYOUT").unwrap().unwrap();
    assert!(layout[0].value.starts_with("skb_head="), "{layout:?}");
}

#[tokio::test]
async fn debug_lines_come_while_they_are_asked_for() {
    let world = World::new(1);
    let vip = std::net::Ipv4Addr::new(10, 96, 9, 9);
    let nobody = skep_netns::service(
        "web",
        skep_netmodel::Protocol::Tcp,
        &[skep_netns::cluster_ip(vip, 80)],
        &[],
    );
    world.datapath().apply_services(&[nobody]).unwrap();
    let mut lines = world.datapath().debug_lines().unwrap();
    assert!(matches!(
        world.datapath().debug_lines(),
        Err(skep_bpf::Error::DebugBusy)
    ));
    world.datapath().debug(true).unwrap();
    let call = || skep_netns::call_tcp(&world.pods[0].netns, std::net::SocketAddrV4::new(vip, 80));
    call().unwrap_err();
    let line = tokio::time::timeout(std::time::Duration::from_secs(60), lines.next())
        .await
        .unwrap()
        .unwrap();
    assert!(line.contains("refused 10.96.9.9:80"), "{line}");
    world.datapath().debug(false).unwrap();
    call().unwrap_err();
    drop(lines);
    world.datapath().debug_lines().unwrap();
}
