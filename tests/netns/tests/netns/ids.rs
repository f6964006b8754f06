//! A new object inherits nothing from a deleted one (ADR 366).

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};
use std::sync::Arc;

use skep_abi::{NAME_LAST_ID, NAME_SERVICE, NAMES, Name, NameKey, ROUND_ROBIN};
use skep_netmodel::{Change, PolicyState, Protocol};
use skep_netns::{
    AFFINITY_TIMEOUT_MAX_S, NODE, World, call_at, call_tcp, cluster_ip, delete_element, node_port,
    service, there_and_back, write_element,
};

const LAST_SERVICE_ID: NameKey = NameKey {
    kind: NAME_LAST_ID,
    id: NAME_SERVICE,
};

fn vip(host: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 96, 0, host), 80)
}

fn external(host: u8) -> SocketAddr {
    (NODE, 30_000 + u16::from(host)).into()
}

/// A Service with session affinity, at `vip(host)` and `external(host)`.
fn sticky(world: &World, name: &str, host: u8) -> Change {
    let frontends = [
        cluster_ip(*vip(host).ip(), 80),
        node_port(external(host).port()),
    ];
    let mut change = service(name, Protocol::Tcp, &frontends, &world.backends()[1..]);
    if let Change::Set(spec) = &mut change {
        Arc::make_mut(spec).affinity_timeout_s = AFFINITY_TIMEOUT_MAX_S;
    }
    change
}

/// Adds a Service, and returns its id.
fn add(world: &World, name: &str, host: u8) -> u32 {
    let datapath = world.datapath();
    let change = sticky(world, name, host);
    datapath.apply_services(&[change]).unwrap();
    let ids = datapath.inspect().service_ids(&format!("test/{name}"));
    ids.unwrap()[0]
}

fn remove(world: &World, name: &str) {
    let removal = Change::Remove(sticky(world, name, 0).name().clone());
    world.datapath().apply_services(&[removal]).unwrap();
}

fn restart(world: &mut World) {
    world.datapath = None;
    world.open().unwrap();
}

/// Deletes a Service that has connections, does `meanwhile`, and adds an unrelated Service.
fn check_successor(meanwhile: impl FnOnce(&mut World)) {
    let mut world = World::new(2);
    let old = add(&world, "old", 1);
    let mut streams: [TcpStream; 2] = [
        call_tcp(&world.pods[0].netns, vip(1)).unwrap().2,
        world.outside(|| call_at(&world.client, external(1)).unwrap().2),
    ];
    remove(&world, "old");
    meanwhile(&mut world);
    let new = add(&world, "new", 2);

    for stream in &mut streams {
        there_and_back(stream, 1_000);
    }
    let kernel = world.datapath().inspect();
    assert_ne!(new, old);
    for row in kernel.connections().unwrap() {
        assert_ne!(row.service, "test/new");
    }
    for row in kernel.affinity().unwrap() {
        assert_ne!(row.service, "test/new");
    }
    assert_eq!(kernel.service_stats().unwrap(), []);
}

#[test]
fn a_new_service_inherits_nothing() {
    check_successor(|_| {});
}

#[test]
fn a_new_service_inherits_nothing_after_a_restart() {
    check_successor(restart);
}

#[test]
fn a_new_service_inherits_nothing_after_the_maps_were_replaced() {
    check_successor(|world| {
        world.datapath = None;
        let mut options = world.options();
        options.sizes.connections = 4_096;
        let replace = || {
            let datapath = skep_bpf::Datapath::open(&options)?;
            datapath.sync_remotes(&[])?;
            datapath.sync_policy(&PolicyState::default())?;
            Ok::<_, skep_bpf::Error>(datapath)
        };
        let datapath = world.node.enter(replace).unwrap().unwrap();
        datapath.set_node_addresses(&[NODE.into()]).unwrap();
        world.datapath = Some(datapath);
        (0..2).try_for_each(|pod| world.adopt_pod(pod)).unwrap();
        let datapath = world.datapath();
        world
            .node
            .enter(|| datapath.sync_services([]))
            .unwrap()
            .unwrap();
        assert_eq!(datapath.inspect().connection_counts().unwrap().rows, 4_096);
    });
}

#[test]
fn a_new_service_inherits_nothing_from_a_version_that_reused_ids() {
    check_successor(|world| {
        // Such a version did not record its last id.
        let _ = delete_element(world.pin_dir(), &NAMES, &LAST_SERVICE_ID);
        restart(world);
    });
}

#[test]
fn service_ids_wrap_around_those_in_use() {
    let mut world = World::new(2);
    assert_eq!(add(&world, "first", 1), 1);
    let last = Name::new(&(u32::MAX - 1).to_string());
    write_element(world.pin_dir(), &NAMES, &LAST_SERVICE_ID, &last).unwrap();
    restart(&mut world);
    assert_eq!([add(&world, "a", 2), add(&world, "b", 3)], [u32::MAX, 2]);

    // The highest id in use is no longer the latest one.
    remove(&world, "b");
    restart(&mut world);
    assert_eq!(add(&world, "c", 3), 3);
    for host in 1..=3 {
        call_tcp(&world.pods[0].netns, vip(host)).unwrap();
    }
}

#[test]
fn counters_that_programs_add_for_a_deleted_service_are_swept() {
    let world = World::new(2);
    let old = add(&world, "old", 1);
    let kept = add(&world, "kept", 2);
    call_tcp(&world.pods[0].netns, vip(2)).unwrap();
    // The backend drops the first SYN, so that the socket is counted after its Service has gone.
    let backend = &world.pods[1].netns;
    backend
        .ip(&[
            "route",
            "add",
            "blackhole",
            &world.pods[0].address.to_string(),
        ])
        .unwrap();
    let connect = || {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.connect(&vip(1).into()).unwrap_err();
        std::io::Result::Ok(socket)
    };
    let socket = world.pods[0].netns.enter(connect).unwrap().unwrap();
    remove(&world, "old");
    write_element(world.pin_dir(), &ROUND_ROBIN, &old, &0_u32).unwrap();

    let kernel = world.datapath().inspect();
    let entries = |map| {
        let maps = kernel.maps().unwrap();
        maps.iter().find(|row| row.name == map).unwrap().entries
    };
    let timeout = std::time::Duration::from_secs(20);
    skep_testkit::wait_until("a retransmit", timeout, || {
        Ok(entries("SVC_STATS") == Some(2))
    })
    .unwrap();
    drop(socket);

    world.datapath().sweep_deleted_services().unwrap();
    assert_eq!(
        [entries("SVC_STATS"), entries("ROUND_ROBIN")],
        [Some(1), Some(0)]
    );
    assert_eq!(kernel.service_stats().unwrap()[0].ids, [kept]);
}

/// Endpoint ids are reused, which is safe because no entry outlives its endpoint.
#[test]
fn nothing_refers_to_the_id_of_a_deleted_pod() {
    let world = World::new(2);
    let datapath = world.datapath();
    for pod in &world.pods {
        datapath.remove_endpoint(&[pod.address.into()]).unwrap();
    }
    world.adopt_pod(1).unwrap();

    let kernel = datapath.inspect();
    assert_eq!(kernel.endpoints().unwrap()[0].id, 1);
    let clients = kernel.local_clients().unwrap();
    let names: Vec<_> = clients.into_iter().map(|(_, name)| name).collect();
    // By its address, and by its network namespace.
    assert_eq!(names, vec![format!("test/{}", world.pods[1].name); 2]);
}

/// `RESOLVED` relies on this: its keys have the interface index of a pod, and outlive the pod.
#[test]
fn the_kernel_does_not_reuse_the_index_of_a_deleted_interface() {
    let world = World::new(0);
    let add_and_delete = || {
        let node = &world.node;
        node.ip(&["link", "add", "pod", "type", "veth"]).unwrap();
        let index = node.enter(|| nix::net::if_::if_nametoindex("pod"));
        node.ip(&["link", "delete", "pod"]).unwrap();
        index.unwrap().unwrap()
    };
    let first = add_and_delete();
    assert!(add_and_delete() > first);
}
