//! Reads of some objects, as for the users of one namespace.

use std::cell::Cell;
use std::net::Ipv4Addr;

use skep_netmodel::{Change, Protocol};
use skep_netns::{World, backend, cluster_ip, service};

/// A Service whose frontends all have the same backends.
fn sized(name: &str, host: u8, frontends: u16, backends: u16) -> Change {
    let frontend = |port| cluster_ip(Ipv4Addr::new(10, 96, 0, host), port);
    let frontends = Vec::from_iter((1..=frontends).map(frontend));
    let backend = |port| backend(Ipv4Addr::new(10, 42, 9, host), port);
    let backends = Vec::from_iter((1..=backends).map(backend));
    service(name, Protocol::Tcp, &frontends, &backends)
}

#[test]
fn a_small_service_is_read_and_charged_without_the_large_one_beside_it() {
    let world = World::new(0);
    let both = [sized("large", 1, 100, 200), sized("small", 2, 2, 3)];
    world.datapath().apply_services(&both).unwrap();
    let kernel = world.datapath().inspect();

    // Returns the rows if they are at most `rows_max`, and the number that were charged.
    let select = |name: &str, is_distinct, rows_max| {
        let charged = Cell::new(0);
        let admit = |rows, _| {
            charged.set(charged.get() + rows);
            charged.get() <= rows_max
        };
        let rows = kernel.select_services(&|it| it == name, is_distinct, &admit);
        (rows.unwrap(), charged.get())
    };

    // The rows are those of a full read, but none of the other's backends comes before them.
    let mut expected = kernel.services().unwrap();
    expected.retain(|row| row.name == "test/small");
    for row in &mut expected {
        assert_ne!(std::mem::take(&mut row.base), 0);
        (0..)
            .zip(&mut row.backends)
            .for_each(|(at, it)| it.row = at);
    }
    assert_eq!(select("test/small", false, 8), (Some(expected), 8));

    // The large one is refused at the first frontend that does not fit.
    assert_eq!(select("test/large", false, 300), (None, 402));
    let (distinct, charged) = select("test/large", true, 300);
    assert_eq!((distinct.unwrap().len(), charged), (1, 200));
}
