mod edit;

use std::net::IpAddr;
use std::sync::Arc;

use proptest::prelude::*;
use skep_abi::Backend as Row;
use skep_netmodel::{Algorithm, Backend, BackendState, Frontend, ObjectName, Options, PortName};

use super::*;
use crate::{Dump, MapDump, Order, RawEntry, decode_services};

const LIMITS: Limits = Limits {
    frontends: 48,
    rows: 64,
    maglev: 2_400,
};

fn name(text: &str) -> PortName {
    PortName {
        service: ObjectName::new("ns", text),
        port: String::new(),
        external: false,
        v6: false,
    }
}

fn spec(text: &str, vip: u8, node_port: Option<u16>, hosts: &[(u8, BackendState)]) -> ServiceSpec {
    let own = Frontend {
        address: FrontendAddress::Ip([10, 96, 0, vip].into()),
        port: 80,
        scope: Scope::External,
    };
    let node = node_port.map(|port| Frontend {
        address: FrontendAddress::Node,
        port,
        scope: Scope::External,
    });
    let backend = |&(host, state): &(u8, BackendState)| Backend {
        state,
        ..Backend::active([10, 42, 0, host].into(), 8080)
    };
    ServiceSpec {
        name: name(text),
        protocol: Protocol::Tcp,
        frontends: [own].into_iter().chain(node).collect(),
        backends: hosts.iter().map(backend).collect(),
        affinity_timeout_s: 0,
        remote_only: false,
        tiers: None,
        sources: Vec::new(),
        options: Options::default(),
    }
}

fn with_maglev(is_on: bool) -> Options {
    Options {
        algorithm: if is_on {
            Algorithm::Maglev
        } else {
            Algorithm::Random
        },
        ..Options::default()
    }
}

fn active(hosts: &[u8]) -> Vec<(u8, BackendState)> {
    hosts
        .iter()
        .map(|&host| (host, BackendState::Active))
        .collect()
}

fn set(spec: ServiceSpec) -> Change {
    Change::Set(Arc::new(spec))
}

#[test]
fn the_ports_of_a_service_share_an_affinity_id_that_outlives_the_first() {
    let port = |service: &str, port: &str, vip, external| {
        let mut spec = spec(service, vip, None, &active(&[1, 2]));
        spec.name.port = port.to_owned();
        spec.name.external = external;
        spec.options.has_service_affinity = true;
        spec
    };
    let mut tables = Tables::new(LIMITS);
    let mut ids = |changes: &[Change]| {
        let plan = tables.plan_changes(changes).unwrap();
        let frontends = plan.frontends.iter().filter(|(key, _)| key.proto != 0);
        Vec::from_iter(frontends.map(|(_, frontend)| frontend.affinity_id))
    };

    let first = port("sip", "b", 1, false);
    let ports = [
        first.clone(),
        port("sip", "b", 2, true),
        port("sip", "c", 3, false),
        port("sip", "c", 4, true),
        port("sips", "b", 5, false),
    ];
    assert_eq!(ids(&ports.map(set)), [1, 2, 1, 2, 5]);
    let replaced = [Change::Remove(first.name), set(port("sip", "a", 6, false))];
    assert_eq!(ids(&replaced), [1]);
}

/// The kernel's tables, to which plans are applied.
#[derive(Default)]
struct Kernel {
    frontends: BTreeMap<SvcKey, Svc>,
    rows: Vec<Row>,
    tables: Vec<MaglevRow>,
    names: BTreeMap<u32, String>,
    service_maps: BTreeMap<&'static str, BTreeMap<Vec<u8>, Vec<u8>>>,
}

impl Kernel {
    fn apply(&mut self, plan: &Plan) {
        self.rows.resize(LIMITS.rows as usize, Row::default());
        self.tables
            .resize(LIMITS.maglev as usize, MaglevRow::default());
        self.names.extend(plan.names.iter().cloned());
        for (base, rows) in &plan.rows {
            for frontend in self.frontends.values() {
                let end = frontend.base + frontend.active + frontend.terminating;
                assert!(
                    base + rows.len() as u32 <= frontend.base || *base >= end,
                    "rows of a live frontend were overwritten"
                );
            }
            self.rows[*base as usize..*base as usize + rows.len()].copy_from_slice(rows);
        }
        for (base, table) in &plan.tables {
            for frontend in self
                .frontends
                .values()
                .filter(|frontend| frontend.slots > 0)
            {
                let end = frontend.maglev + frontend.slots.div_ceil(4);
                assert!(
                    base + table.len() as u32 <= frontend.maglev || *base >= end,
                    "the table of a live frontend was overwritten"
                );
            }
            self.tables[*base as usize..*base as usize + table.len()].copy_from_slice(table);
        }

        self.frontends.extend(plan.frontends.iter().copied());
        for changes in &plan.service_maps {
            let map = self.service_maps.entry(changes.map.name).or_default();
            for entry in &changes.written {
                map.insert(entry.key.clone(), entry.value.clone());
            }
            for key in &changes.removed {
                assert!(map.remove(key).is_some());
            }
        }
        for key in &plan.removed_frontends {
            assert!(self.frontends.remove(key).is_some());
        }

        for id in &plan.removed_names {
            assert!(self.names.remove(id).is_some());
        }
        assert!(self.frontends.len() <= LIMITS.frontends as usize);
    }

    fn dump(&self) -> Dump {
        let dump = |map: &BTreeMap<Vec<u8>, Vec<u8>>| MapDump {
            capacity: 16,
            entries: map
                .clone()
                .into_iter()
                .map(|(key, value)| RawEntry { key, value })
                .collect(),
        };
        Dump {
            frontends: self
                .frontends
                .iter()
                .map(|(key, frontend)| (*key, *frontend))
                .collect(),
            rows: self.rows.clone(),
            tables: self.tables.clone(),
            names: self.names.clone().into_iter().collect(),
            service_maps: self
                .service_maps
                .iter()
                .map(|(name, map)| (*name, dump(map)))
                .collect(),
        }
    }

    /// Each service as text.
    fn view(&self) -> Vec<String> {
        let rows = decode_services(&self.dump(), |_| None);
        let text = rows.iter().map(|row| {
            let backends = row.backends.iter().map(|b| {
                assert_eq!(b.service_id, row.id);
                format!(" {}:{} {:?}", b.address, b.port, b.state).to_lowercase()
            });
            assert!(row.maglev_valid, "{row:?}");
            let slots = if row.maglev_slots == 0 {
                String::new()
            } else {
                format!(" by {}", row.maglev_slots)
            };
            format!(
                "{} {}:{}{}{slots}",
                row.name,
                row.address,
                row.port,
                backends.collect::<String>()
            )
        });
        text.collect()
    }
}

#[test]
fn backends_are_written_to_a_new_range_before_their_frontend() {
    let mut tables = Tables::new(LIMITS);
    let mut hosts = active(&[5, 7]);
    hosts.push((9, BackendState::Terminating));
    let plan = tables
        .plan_changes(&[set(spec("web", 1, Some(30_080), &hosts))])
        .unwrap();
    assert_eq!(
        plan.to_string(),
        "name 1 ns/web\n\
         row 0 10.42.0.5:8080 of 1\n\
         row 1 10.42.0.7:8080 of 1\n\
         row 2 10.42.0.9:8080 terminating of 1\n\
         frontend 0.0.0.0:30080/6 service 1 rows 0+2+1\n\
         frontend 10.96.0.1:80/6 service 1 rows 0+2+1\n\
         address 10.96.0.1\n"
    );
}

#[test]
fn a_changed_list_retires_the_former() {
    let mut tables = Tables::new(LIMITS);
    tables
        .plan_changes(&[set(spec("web", 1, None, &active(&[5])))])
        .unwrap();
    let plan = tables
        .plan_changes(&[set(spec("web", 1, None, &active(&[5, 6])))])
        .unwrap();
    assert_eq!(
        plan.to_string(),
        "row 1 10.42.0.5:8080 of 1\n\
         row 2 10.42.0.6:8080 of 1\n\
         frontend 10.96.0.1:80/6 service 1 rows 1+2+0\n\
         retire 0+1\n"
    );
    assert!(
        tables
            .plan_changes(&[set(spec("web", 1, None, &active(&[5, 6])))])
            .unwrap()
            .is_empty()
    );
}

#[test]
fn only_frontends_change_if_the_backends_do_not() {
    let mut tables = Tables::new(LIMITS);
    tables
        .plan_changes(&[set(spec("web", 1, Some(30_080), &active(&[5])))])
        .unwrap();
    let plan = tables
        .plan_changes(&[set(spec("web", 1, Some(30_081), &active(&[5])))])
        .unwrap();
    assert_eq!(
        plan.to_string(),
        "frontend 0.0.0.0:30081/6 service 1 rows 0+1+0\ndelete 0.0.0.0:30080/6\n"
    );
}

#[test]
fn an_address_may_pass_from_one_service_to_another_at_once() {
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    kernel.apply(
        &tables
            .plan_changes(&[set(spec("old", 1, None, &active(&[5])))])
            .unwrap(),
    );
    let plan = tables
        .plan_changes(&[
            Change::Remove(name("old")),
            set(spec("new", 1, None, &active(&[6]))),
        ])
        .unwrap();
    kernel.apply(&plan);
    assert_eq!(kernel.view(), ["ns/new 10.96.0.1:80 10.42.0.6:8080 active"]);
}

#[test]
fn a_table_too_small_is_refused_with_the_size_it_needs() {
    let mut tables = Tables::new(Limits {
        frontends: 4,
        rows: 4,
        maglev: 64,
    });
    tables
        .plan_changes(&[set(spec("a", 1, None, &active(&[1, 2, 3])))])
        .unwrap();
    let full = tables
        .plan_changes(&[set(spec("b", 2, None, &active(&[1, 2])))])
        .unwrap_err();
    assert_eq!(
        full.to_string(),
        "map BACKENDS holds 4 entries and needs at least 5"
    );
    let changes = [set(spec("b", 2, None, &[])), set(spec("c", 3, None, &[]))];
    let full = tables.plan_changes(&changes).unwrap_err();
    assert_eq!(
        full.to_string(),
        "map SVC holds 4 entries and needs at least 6"
    );
    let plan = tables
        .plan_changes(&[set(spec("b", 2, None, &active(&[9])))])
        .unwrap();
    assert_eq!(
        plan.to_string(),
        "name 2 ns/b\nrow 3 10.42.0.9:8080 of 2\nfrontend 10.96.0.2:80/6 service 2 rows 3+1+0\naddress 10.96.0.2\n"
    );
}

#[test]
fn unnamed_frontends_stay_until_the_full_sync() {
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    kernel.apply(
        &tables
            .plan_changes(&[set(spec("a", 1, None, &active(&[1])))])
            .unwrap(),
    );
    kernel.names.clear();
    let mut restored = Tables::restore(LIMITS, &kernel.dump());
    kernel.names.insert(1, "?1".to_owned());
    kernel.apply(
        &restored
            .plan_changes(&[set(spec("b", 2, None, &active(&[2])))])
            .unwrap(),
    );
    assert_eq!(kernel.view().len(), 2);
    kernel.apply(
        &restored
            .plan_full([&spec("b", 2, None, &active(&[2]))])
            .unwrap(),
    );
    assert_eq!(kernel.view(), ["ns/b 10.96.0.2:80 10.42.0.2:8080 active"]);
}

#[test]
fn frontends_left_by_a_crash_keep_their_rows_until_rewritten() {
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    kernel.apply(
        &tables
            .plan_changes(&[set(spec("a", 1, Some(30_001), &active(&[1])))])
            .unwrap(),
    );
    let mut plan = tables
        .plan_changes(&[set(spec("a", 1, Some(30_001), &active(&[1, 2])))])
        .unwrap();
    plan.frontends.truncate(1);
    kernel.apply(&plan);
    let mut restored = Tables::restore(LIMITS, &kernel.dump());
    for hosts in [&[3, 4][..], &[5], &[6, 7, 8]] {
        kernel.apply(
            &restored
                .plan_changes(&[set(spec("b", 2, None, &active(hosts)))])
                .unwrap(),
        );
        restored.grace_passed();
    }
    kernel.apply(
        &restored
            .plan_changes(&[set(spec("a", 1, Some(30_001), &active(&[1, 2])))])
            .unwrap(),
    );
    let wanted = [
        "ns/a 0.0.0.0:30001 10.42.0.1:8080 active 10.42.0.2:8080 active",
        "ns/a 10.96.0.1:80 10.42.0.1:8080 active 10.42.0.2:8080 active",
    ];
    assert_eq!(kernel.view()[..2], wanted);
}

#[test]
fn an_address_as_a_whole_goes_with_its_last_port() {
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    let port = |number| {
        let mut spec = spec(&format!("p{number}"), 1, None, &active(&[5]));
        spec.frontends[0].port = number;
        spec
    };
    kernel.apply(
        &tables
            .plan_changes(&[set(port(80)), set(port(81))])
            .unwrap(),
    );
    let whole = SvcKey::address(Ip::from(IpAddr::from([10, 96, 0, 1])));
    assert_eq!(kernel.frontends[&whole].flags, skep_abi::SvcFlags::ADDRESS);
    kernel.apply(&tables.plan_changes(&[Change::Remove(name("p80"))]).unwrap());
    assert!(kernel.frontends.contains_key(&whole));
    let mut restored = Tables::restore(LIMITS, &kernel.dump());
    kernel.apply(
        &restored
            .plan_changes(&[Change::Remove(name("p81"))])
            .unwrap(),
    );
    assert!(kernel.frontends.is_empty());
}

#[test]
fn source_ranges_precede_their_frontends_and_go_with_their_service() {
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    let closed = |ranges: &[&str]| {
        let mut spec = spec("web", 1, None, &active(&[5]));
        let address = FrontendAddress::Balancer("192.0.2.7".parse().unwrap());
        spec.frontends.push(Frontend {
            address,
            ..spec.frontends[0]
        });
        spec.sources = ranges.iter().map(|range| range.parse().unwrap()).collect();
        spec
    };
    kernel.apply(
        &tables
            .plan_changes(&[set(closed(&["192.0.2.0/24", "10.0.0.0/8"]))])
            .unwrap(),
    );
    let shown = |kernel: &Kernel| {
        decode_services(&kernel.dump(), |_| None)
            .last()
            .unwrap()
            .sources
            .clone()
    };
    assert_eq!(shown(&kernel), ["10.0.0.0/8", "192.0.2.0/24"]);
    assert!(
        crate::verify_services([&closed(&["10.0.0.0/8", "192.0.2.0/24"])], &kernel.dump())
            .is_empty()
    );
    let found = crate::verify_services([&closed(&["10.0.0.0/8"])], &kernel.dump());
    assert_eq!(
        Vec::from_iter(found.iter().map(|one| one.table)),
        ["SOURCES", "SVC"]
    );
    assert_eq!(found[0].key, "service 1 from 192.0.2.0/24");
    let mut restored = Tables::restore(LIMITS, &kernel.dump());
    let plan = restored
        .plan_changes(&[set(closed(&["10.0.0.0/8"]))])
        .unwrap();
    assert_eq!(plan.to_string(), "SOURCES: write 0, delete 1\n");
    assert_eq!(plan.service_maps[0].order, Order::BeforeFrontends);
    kernel.apply(&plan);
    assert_eq!(shown(&kernel), ["10.0.0.0/8"]);
    kernel.apply(
        &restored
            .plan_changes(&[Change::Remove(name("web"))])
            .unwrap(),
    );
    assert!(kernel.service_maps["SOURCES"].is_empty() && kernel.frontends.is_empty());
    let many: Vec<String> = (0..17).map(|byte| format!("10.{byte}.0.0/16")).collect();
    let many: Vec<&str> = many.iter().map(String::as_str).collect();
    assert_eq!(
        restored
            .plan_changes(&[set(closed(&many))])
            .unwrap_err()
            .map,
        "SOURCES"
    );
}

#[test]
fn maglev_tables_are_written_only_for_external_clients() {
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    let maglev = |on, hosts: &[u8]| ServiceSpec {
        options: with_maglev(on),
        ..spec("web", 1, Some(30_080), &active(hosts))
    };
    let plan = tables.plan_changes(&[set(maglev(true, &[5, 6]))]).unwrap();
    assert_eq!(
        plan.to_string(),
        "name 1 ns/web\n\
         row 0 10.42.0.5:8080 of 1\n\
         row 1 10.42.0.6:8080 of 1\n\
         table 0+63\n\
         frontend 0.0.0.0:30080/6 service 1 rows 0+2+0 by 251 slots from 0\n\
         frontend 10.96.0.1:80/6 service 1 rows 0+2+0\n\
         address 10.96.0.1\n"
    );
    kernel.apply(&plan);
    assert!(crate::verify_services([&maglev(true, &[5, 6])], &kernel.dump()).is_empty());
    assert_eq!(
        crate::verify_services([&maglev(false, &[5, 6])], &kernel.dump()).len(),
        2
    );
    let mut damaged = kernel.dump();
    damaged.tables[7].0[1] ^= 1;
    assert_eq!(
        crate::verify_services([&maglev(true, &[5, 6])], &damaged)[0]
            .actual
            .split(" by ")
            .last(),
        Some("251 slots of another list")
    );

    // A restart changes nothing, except for a Maglev table that is wrong.
    let mut restored = Tables::restore(LIMITS, &kernel.dump());
    assert!(
        restored
            .plan_full([&maglev(true, &[5, 6])])
            .unwrap()
            .is_empty()
    );
    let mut restored = Tables::restore(LIMITS, &damaged);
    kernel.apply(&restored.plan_full([&maglev(true, &[5, 6])]).unwrap());
    assert_eq!(
        kernel.view()[0],
        "ns/web 0.0.0.0:30080 10.42.0.5:8080 active 10.42.0.6:8080 active by 251"
    );
    // One backend needs no table.
    kernel.apply(&restored.plan_changes(&[set(maglev(true, &[5]))]).unwrap());
    assert_eq!(
        kernel.view()[0],
        "ns/web 0.0.0.0:30080 10.42.0.5:8080 active"
    );
    restored.grace_passed();
    assert_eq!(restored.maglevs.free_rows(), LIMITS.maglev);
}

#[test]
fn without_room_for_a_maglev_table_nothing_changes() {
    let mut tables = Tables::new(Limits {
        maglev: 100,
        ..LIMITS
    });
    let maglev = |name, hosts: &[u8]| ServiceSpec {
        options: with_maglev(true),
        ..spec(name, 1, Some(30_080), &active(hosts))
    };
    let full = tables
        .plan_changes(&[set(maglev("web", &[1, 2, 3]))])
        .unwrap_err();
    assert_eq!(
        full.to_string(),
        "map MAGLEV holds 100 entries and needs at least 128"
    );
    assert_eq!(
        (tables.ranges.free_rows(), tables.maglevs.free_rows()),
        (LIMITS.rows, 100)
    );
    tables.plan_changes(&[set(maglev("web", &[1, 2]))]).unwrap();
}

#[test]
fn decoding_joins_pods() {
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    kernel.apply(
        &tables
            .plan_changes(&[set(spec("a", 1, None, &active(&[1, 2])))])
            .unwrap(),
    );
    let pod = |ip: IpAddr| (ip == IpAddr::from([10, 42, 0, 1])).then(|| "ns/pod".to_owned());
    let rows = decode_services(&kernel.dump(), pod);
    assert_eq!(
        (
            rows[0].backends[0].pod.as_str(),
            rows[0].backends[1].pod.as_str()
        ),
        ("ns/pod", "")
    );
}

proptest! {
    /// After any changes, restarts and grace periods, the tables match the last specs.
    #[test]
    fn random_changes_converge_to_the_specs(
        steps in prop::collection::vec((0u8..6, 0u8..6, prop::collection::vec((1u8..30, any::<bool>()), 0..5)), 1..60),
    ) {
        let mut tables = Tables::new(LIMITS);
        let mut kernel = Kernel::default();
        let mut desired: BTreeMap<u8, ServiceSpec> = BTreeMap::new();
        for (what, service, hosts) in steps {
            let hosts: Vec<_> = hosts.into_iter()
                .map(|(host, up)| (host, if up { BackendState::Active } else { BackendState::Terminating }))
                .collect();
            let mut sorted = spec(&format!("s{service}"), service, Some(30_000 + u16::from(service)), &hosts);
            sorted.backends.sort_unstable();
            sorted.backends.dedup();
            sorted.options = with_maglev(what % 2 == 0);
            if let Some(first) = sorted.backends.first_mut() {
                first.weight += u16::from(service);
            }
            match what {
                0 => {
                    tables = Tables::restore(LIMITS, &kernel.dump());
                    prop_assert!(tables.plan_full(desired.values()).unwrap().is_empty());
                }
                1 => tables.grace_passed(),
                2 => {
                    desired.remove(&service);
                    kernel.apply(&tables.plan_full(desired.values()).unwrap());
                }
                _ => match tables.plan_changes(&[set(sorted.clone())]) {
                    Ok(plan) => {
                        kernel.apply(&plan);
                        desired.insert(service, sorted);
                    }
                    // Retired ranges may leave too little room. Then the tables stay as they are.
                    Err(full) => prop_assert!(["BACKENDS", "MAGLEV"].contains(&full.map)),
                },
            }
        }
        let mut direct = Tables::new(LIMITS);
        let mut wanted = Kernel::default();
        wanted.apply(&direct.plan_full(desired.values()).unwrap());
        prop_assert_eq!(kernel.view(), wanted.view());
    }
}

#[test]
fn a_port_range_moves_between_services_and_is_restored() {
    let options = Options {
        port_range: skep_netmodel::PortRange::parse("10000-19999"),
        ..Options::default()
    };
    let [a, b] = ["a", "b"].map(|text| ServiceSpec {
        options,
        ..spec(text, 1, Some(30_080), &active(&[1]))
    });
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    for spec in [&a, &b] {
        kernel.apply(&tables.plan_full([spec]).unwrap());
        assert_eq!(
            (
                kernel.service_maps["PORT_RANGES"].len(),
                crate::verify_services([spec], &kernel.dump())
            ),
            (10, vec![])
        );
    }
    assert_eq!(
        decode_services(&kernel.dump(), |_| None)[1].properties["port_range"],
        "10000-19999"
    );
    kernel
        .service_maps
        .get_mut("PORT_RANGES")
        .unwrap()
        .pop_last();
    assert_eq!(
        crate::verify_services([&b], &kernel.dump())[0].key,
        "10.96.0.1:10000-10015/TCP"
    );
    assert_eq!(
        Tables::restore(LIMITS, &kernel.dump())
            .plan_full([&b])
            .unwrap()
            .ops(),
        1
    );
    let orphans = Dump {
        service_maps: kernel.dump().service_maps,
        ..Dump::default()
    };
    assert_eq!(
        Tables::restore(LIMITS, &orphans)
            .plan_full([])
            .unwrap()
            .service_maps[0]
            .removed
            .len(),
        9
    );
}

#[test]
fn an_entry_that_another_service_has_taken_over_outlives_its_first_owner() {
    let options = Options {
        port_range: skep_netmodel::PortRange::parse("1024-2047"),
        ..Options::default()
    };
    let [a, b] = ["a", "b"].map(|text| ServiceSpec {
        options,
        ..spec(text, 1, None, &active(&[1]))
    });
    let mut tables = Tables::new(LIMITS);
    let mut kernel = Kernel::default();
    for change in [set(a), set(b.clone()), Change::Remove(name("a"))] {
        kernel.apply(&tables.plan_changes(&[change]).unwrap());
    }
    assert_eq!(crate::verify_services([&b], &kernel.dump()), []);
}
