//! The pool from which the other tests get their programs.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use skep_bpf::{Datapath, Options};
use skep_netmodel::Protocol;
use skep_netns::{backend, cluster_ip, service};
use skep_testkit::{Cgroup, Netns};
use skep_topology::{Pins, unique_tag};

struct Pool(PathBuf);

impl Drop for Pool {
    fn drop(&mut self) {
        let _absent = std::fs::remove_dir_all(&self.0);
    }
}

#[test]
fn programs_are_passed_on_with_empty_maps_and_never_shared() {
    let tag = unique_tag();
    let netns = Netns::create(&tag).unwrap();
    let cgroup = Cgroup::create(&tag).unwrap();
    let pool = Pool(format!("/sys/fs/bpf/{tag}-pool").into());
    let open = |name: &str| {
        let pins = Pins(skep_bpf::pin_dir(&format!("{tag}-{name}")));
        let options = Options::new(&pins.0, cgroup.path());
        (
            netns
                .enter(|| Datapath::open_pooled(&options, &pool.0))
                .unwrap()
                .unwrap(),
            pins,
        )
    };
    let ids = |datapath: &Datapath| {
        datapath
            .inspect()
            .programs()
            .unwrap()
            .iter()
            .map(|row| row.id)
            .collect()
    };
    let content = |datapath: &Datapath| -> Vec<_> {
        datapath
            .inspect()
            .maps()
            .unwrap()
            .iter()
            .map(|row| (row.name, row.entries))
            .collect()
    };

    let first = open("first");
    let first_ids: BTreeSet<u32> = ids(&first.0);
    let new = content(&first.0);
    let frontend = cluster_ip(Ipv4Addr::new(10, 96, 0, 10), 80);
    let backend = backend(Ipv4Addr::new(10, 42, 0, 2), 80);
    first
        .0
        .apply_services(&[service("web", Protocol::Tcp, &[frontend], &[backend])])
        .unwrap();
    let used = content(&first.0);
    let second = open("second");
    drop(first);
    let third = open("third");

    assert!(first_ids.is_disjoint(&ids(&second.0)));
    assert_eq!(ids(&third.0), first_ids);
    assert_ne!(used, new);
    assert_eq!(content(&third.0), new);
}
