use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use kube::ResourceExt as _;
use kube::runtime::watcher::Event;

use super::*;
use crate::{Item, Mark};

/// An entry of the pod or policy `name`, or of the Node.
fn entry(kind: Kind, name: &str, exists: bool) -> Entry {
    let value = Bytes::from_static(if kind == Kind::Policy { b"{}" } else { b"" });
    Key::new(kind, ObjectName::new("n", name)).entry(exists.then_some(value), 1)
}

fn apply(replica: &Replica, entries: &[Entry], revision: u64, digest: u64) -> Result<(), Diverged> {
    let entries = entries
        .iter()
        .map(|entry| entry.encode_to_vec().into())
        .collect();
    replica.apply(
        entries,
        &Commit {
            revision,
            digest,
            ..Commit::default()
        },
    )
}

/// The next update as text, and its mark.
fn read(items: &mut BoxStream<'static, Item>) -> (String, Mark) {
    fn text<K: kube::Resource>(event: Event<Arc<K>>) -> String {
        match event {
            Event::Apply(object) | Event::InitApply(object) => format!("+{}", object.name_any()),
            Event::Delete(object) => format!("-{}", object.name_any()),
            Event::Init => "[".to_owned(),
            Event::InitDone => "]".to_owned(),
        }
    }
    let mut all = String::new();
    loop {
        all += &match items.next().now_or_never().unwrap().unwrap() {
            Item::End(mark) => return (all, mark),
            Item::Pod(event) => text(event),
            Item::Policy(event) => text(event),
            Item::Node(event) => text(event),
            _ => unreachable!(),
        };
    }
}

#[test]
fn a_revision_is_acknowledged_when_the_readers_that_it_affects_have_marked_it() {
    let replica = Replica::new("a");
    let readers = [Kind::Pod, Kind::Policy].map(|kind| replica.reader(&[kind]));
    let marked = replica.marked();
    let [mut pods, mut policies] = readers.each_ref().map(crate::Reader::items);
    assert!(
        pods.next().now_or_never().is_none(),
        "an empty replica is not an empty list"
    );
    apply(&replica, &[], 5, 0).unwrap();
    read(&mut pods).1.done();
    assert_eq!(*marked.borrow(), 0);
    read(&mut policies).1.done();
    assert_eq!(*marked.borrow(), 5);

    apply(&replica, &[], 6, 0).unwrap();
    apply(&replica, &[entry(Kind::Pod, "p", true)], 7, 0).unwrap();
    let first = read(&mut pods).1;
    apply(&replica, &[entry(Kind::Pod, "q", true)], 8, 0).unwrap();
    assert_eq!(*marked.borrow(), 6);
    first.done();
    assert_eq!(*marked.borrow(), 7);

    // The loop panics, and is restarted.
    drop((read(&mut pods), pods));
    let (listed, mark) = read(&mut readers[0].items());
    assert_eq!((listed.as_str(), *marked.borrow()), ("[+p+q]", 7));
    mark.done();
    assert_eq!(*marked.borrow(), 8);
}

#[test]
fn a_slow_reader_gets_the_last_state_with_peers_around_their_policies() {
    let replica = Replica::new("a");
    let mut items = replica.reader(&[Kind::Policy, Kind::Pod]).items();
    apply(
        &replica,
        &[
            entry(Kind::Pod, "peer", true),
            entry(Kind::Policy, "old", true),
        ],
        1,
        0,
    )
    .unwrap();
    assert_eq!(read(&mut items).0, "[[+peer+old]]");
    apply(
        &replica,
        &[
            entry(Kind::Pod, "peer", false),
            entry(Kind::Policy, "new", true),
        ],
        2,
        0,
    )
    .unwrap();
    apply(
        &replica,
        &[
            entry(Kind::Policy, "old", false),
            entry(Kind::Pod, "z", true),
        ],
        3,
        0,
    )
    .unwrap();
    assert_eq!(read(&mut items).0, "+z+new-old-peer");
    for round in 0..2 * PENDING_EXCESS_MAX {
        for exists in [true, false] {
            apply(
                &replica,
                &[entry(Kind::Pod, &round.to_string(), exists)],
                4,
                0,
            )
            .unwrap();
        }
    }
    assert_eq!(
        read(&mut items).0,
        "[[+z+new]]",
        "the pending keys are bounded"
    );
}

#[test]
fn an_update_with_another_digest_changes_nothing_and_asks_for_a_snapshot() {
    let replica = Replica::new("a");
    let [a, b] = ["a", "b"].map(|name| entry(Kind::Node, name, true));
    apply(&replica, std::slice::from_ref(&a), 5, a.hash).unwrap();
    assert_eq!(replica.position(), (5, a.hash));
    assert_eq!(
        apply(&replica, std::slice::from_ref(&b), 6, b.hash),
        Err(Diverged)
    );
    assert_eq!(replica.position(), (0, 0));
    assert_eq!(read(&mut replica.reader(&[Kind::Node]).items()).0, "[+a]");
}

#[test]
fn a_changed_slice_is_decoded_once_and_not_kept() {
    let replica = Replica::new("a");
    let mut readers = [replica.slices(), replica.slices()];
    let mut next = |reader: usize| readers[reader].next().now_or_never().unwrap().unwrap();
    replica.load(&[], true);
    for reader in [0, 0, 1, 1] {
        assert!(matches!(next(reader), Event::Init | Event::InitDone));
    }
    let change = |service: &str| {
        let value = crate::v1::Slice {
            service: service.to_owned(),
            ..Default::default()
        };
        let key = Key::new(Kind::Slice, ObjectName::new("n", "s"));
        replica.load(&[key.entry(Some(value.encode_to_vec().into()), 1)], false);
    };

    // The second reader is slow, and must not get the version that the first has decoded.
    change("old");
    next(0);
    change("new");
    let (Event::Apply(first), Event::Apply(second)) = (next(0), next(1)) else {
        panic!("both readers see the change");
    };
    assert_eq!(second.service.as_deref(), Some("new"));
    assert!(Arc::ptr_eq(&first, &second));
    assert_eq!(Arc::strong_count(&first), 2);
}
