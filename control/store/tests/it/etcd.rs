//! Edge cases that follow etcd's behaviour.

use bytes::Bytes;
use skep_store::{
    Compare, CompareOp, CompareTarget, Error, LeaseOp, Memory, Op, OpResult, Range, Refusal,
    StateMachine, Txn, TxnResult, WatchLogLimits,
};

struct Store {
    machine: StateMachine,
    backend: Memory,
}

impl Store {
    fn new() -> Store {
        Store {
            machine: StateMachine::new(WatchLogLimits::default()),
            backend: Memory::default(),
        }
    }

    fn txn(&mut self, ops: Vec<Op>) -> TxnResult {
        self.machine
            .apply(
                &Txn {
                    success: ops,
                    ..Txn::default()
                },
                &mut self.backend,
            )
            .unwrap()
            .0
    }

    fn refused(&mut self, ops: Vec<Op>) -> Refusal {
        match self.machine.apply(
            &Txn {
                success: ops,
                ..Txn::default()
            },
            &mut self.backend,
        ) {
            Err(Error::Refused(refusal)) => refusal,
            other => panic!("{other:?}"),
        }
    }
}

fn put(key: &'static str) -> Op {
    Op::Put {
        key: Bytes::from(key),
        value: Bytes::from("v"),
        lease: 0,
    }
}

fn delete(start: &'static str, end: Option<&'static str>) -> Op {
    Op::Delete {
        start: Bytes::from(start),
        end: end.map(Bytes::from),
    }
}

#[test]
fn a_transaction_with_changes_has_one_revision() {
    let mut store = Store::new();
    assert_eq!(store.txn(vec![put("a"), put("b")]).revision, 1);
    assert_eq!(store.txn(vec![delete("x", None)]).revision, 1);
    assert_eq!(store.txn(vec![]).revision, 1);
    assert_eq!(store.txn(vec![delete("a", Some("\0"))]).revision, 2);
}

#[test]
fn a_key_changes_once_in_a_transaction() {
    let mut store = Store::new();
    let duplicate = |key: &'static str| Refusal::DuplicateKey {
        key: Bytes::from(key),
    };
    assert_eq!(store.refused(vec![put("a"), put("a")]), duplicate("a"));
    assert_eq!(
        store.refused(vec![put("b"), delete("a", Some("c"))]),
        duplicate("a")
    );
    assert_eq!(
        store.refused(vec![delete("a", None), put("a")]),
        duplicate("a")
    );
    assert_eq!(store.refused(vec![put("")]), Refusal::EmptyKey);
    // Deletes may overlap. The second one finds nothing.
    store.txn(vec![put("a")]);
    let result = store.txn(vec![delete("a", None), delete("a", Some("b"))]);
    assert!(
        matches!(&result.results[..], [OpResult::Delete { prev }, OpResult::Delete { prev: none }]
        if prev.len() == 1 && none.is_empty())
    );
}

#[test]
fn a_read_in_a_transaction_sees_the_writes_before_it() {
    let mut store = Store::new();
    let read = || {
        Op::Range(Range {
            start: Bytes::from("a"),
            ..Range::default()
        })
    };
    let result = store.txn(vec![read(), put("a"), read()]);
    let counts: Vec<_> = result
        .results
        .iter()
        .map(|r| {
            if let OpResult::Range(r) = r {
                r.count
            } else {
                9
            }
        })
        .collect();
    assert_eq!(counts, [0, 9, 1]);
}

#[test]
fn comparisons_of_missing_values_fail() {
    let mut store = Store::new();
    for op in [
        CompareOp::Equal,
        CompareOp::NotEqual,
        CompareOp::Less,
        CompareOp::Greater,
    ] {
        let compare = vec![Compare {
            key: Bytes::from("a"),
            target: CompareTarget::Value(Bytes::new()),
            op,
        }];
        let txn = Txn {
            compare,
            ..Txn::default()
        };
        assert!(
            !store
                .machine
                .apply(&txn, &mut store.backend)
                .unwrap()
                .0
                .succeeded
        );
    }
}

#[test]
fn a_reversed_range_is_empty() {
    let mut store = Store::new();
    store.txn(vec![put("a"), put("b")]);
    for (start, end) in [("b", "a"), ("a", "a"), ("z", "\u{1}")] {
        let range = Range {
            start: Bytes::from(start),
            end: Some(Bytes::from(end)),
            ..Range::default()
        };
        assert_eq!(
            store.machine.range(&range, &store.backend).unwrap().count,
            0
        );
    }
}

fn each(start: &'static str, end: &'static str, target: CompareTarget) -> Compare {
    let target = CompareTarget::Each {
        end: Bytes::from(end),
        target: Box::new(target),
    };
    Compare {
        key: Bytes::from(start),
        target,
        op: CompareOp::Equal,
    }
}

#[test]
fn a_comparison_can_cover_a_range() {
    let mut store = Store::new();
    store.txn(vec![put("a"), put("b")]);
    store.txn(vec![put("b")]);
    let mut holds = |compare| {
        let txn = Txn {
            compare: vec![compare],
            ..Txn::default()
        };
        store
            .machine
            .apply(&txn, &mut store.backend)
            .unwrap()
            .0
            .succeeded
    };
    assert!(holds(each("a", "c", CompareTarget::CreateRevision(1))));
    assert!(!holds(each("a", "c", CompareTarget::Version(1))));
    assert!(holds(each("a", "b", CompareTarget::Version(1))));
    // A range without keys is like a missing key.
    assert!(holds(each("x", "z", CompareTarget::Version(0))));
    assert!(!holds(each("x", "z", CompareTarget::Value(Bytes::new()))));
}

#[test]
fn transactions_can_be_nested() {
    let mut store = Store::new();
    let missing = |key: &'static str| Compare {
        key: Bytes::from(key),
        target: CompareTarget::Version(0),
        op: CompareOp::Equal,
    };
    let inner = |key| {
        Op::Txn(Box::new(Txn {
            compare: vec![missing("a")],
            success: vec![put(key)],
            failure: vec![],
        }))
    };
    // The inner comparison was made before the outer put.
    let done = store.txn(vec![put("a"), inner("b")]);
    assert_eq!(done.revision, 1);
    assert!(
        matches!(&done.results[1], OpResult::Txn(inner) if inner.succeeded && inner.results.len() == 1)
    );
    assert_eq!(
        store.refused(vec![put("c"), inner("c")]),
        Refusal::DuplicateKey {
            key: Bytes::from("c")
        }
    );
    let refused = store.refused(vec![inner("bb"), delete("b", Some("c"))]);
    assert_eq!(
        refused,
        Refusal::DuplicateKey {
            key: Bytes::from("b")
        }
    );
    // Only one of two branches runs.
    let either = Txn {
        compare: vec![missing("a")],
        success: vec![put("d")],
        failure: vec![delete("d", None)],
    };
    assert_eq!(store.txn(vec![Op::Txn(Box::new(either))]).revision, 1);
}

#[test]
fn an_update_keeps_what_it_does_not_name() {
    let mut store = Store::new();
    let update = |value: Option<&'static str>, lease| Op::Update {
        key: "a".into(),
        value: value.map(Bytes::from),
        lease,
    };
    assert_eq!(
        store.refused(vec![update(None, None)]),
        Refusal::KeyNotFound {
            key: Bytes::from("a")
        }
    );
    store
        .machine
        .apply_lease(
            LeaseOp::Grant {
                id: 7,
                ttl_s: 5,
                renewal: 0,
            },
            &mut store.backend,
        )
        .unwrap();
    store.txn(vec![put("a")]);
    store.txn(vec![update(None, Some(7))]);
    store.txn(vec![update(Some("w"), None)]);
    let found = store
        .machine
        .range(
            &Range {
                start: "a".into(),
                ..Range::default()
            },
            &store.backend,
        )
        .unwrap();
    assert_eq!(
        (
            &found.kvs[0].value[..],
            found.kvs[0].lease,
            found.kvs[0].version
        ),
        (&b"w"[..], 7, 3)
    );
    assert_eq!(
        store.refused(vec![update(None, Some(8))]),
        Refusal::LeaseNotFound { id: 8 }
    );
}

#[test]
fn the_keys_of_a_lease_are_deleted_in_one_revision() {
    let mut store = Store::new();
    let lease = |store: &mut Store, op| store.machine.apply_lease(op, &mut store.backend).unwrap();
    lease(
        &mut store,
        LeaseOp::Grant {
            id: -1,
            ttl_s: 5,
            renewal: 3,
        },
    );
    let attached = |key: &'static str| Op::Put {
        key: key.into(),
        value: "v".into(),
        lease: -1,
    };
    store.txn(vec![attached("b"), attached("a"), attached("c"), put("d")]);
    store.txn(vec![put("c")]);
    assert_eq!(
        lease(&mut store, LeaseOp::Expire { id: -1, renewal: 2 }).map(|lease| lease.renewal),
        Some(3)
    );
    assert_eq!(
        lease(&mut store, LeaseOp::Expire { id: -1, renewal: 3 }),
        None
    );
    let gone = store.machine.changes(3, 9, &store.backend).unwrap();
    assert_eq!((gone.len(), gone[0].events.len()), (1, 2));
    assert_eq!(store.machine.leases().count(), 0);
}
