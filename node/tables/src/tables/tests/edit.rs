use std::time::Duration;

use skep_netmodel::{Adjustments, Edit, Ejection};

use std::collections::BTreeSet;

use super::*;

fn backend(number: u32) -> Backend {
    Backend::active(std::net::Ipv4Addr::from(0x0a2a_0000 + number).into(), 8080)
}

/// Gives a spec other backends.
fn edit(spec: &mut Arc<ServiceSpec>, backends: BTreeSet<Backend>) -> ([Change; 1], [Edit; 1]) {
    let before = BTreeSet::from_iter(spec.backends.clone());
    let removed = before.difference(&backends).copied().collect();
    let added = backends.difference(&before).copied().collect();
    let next = Arc::new(ServiceSpec {
        backends: Vec::from_iter(backends),
        ..ServiceSpec::clone(spec)
    });
    let former = std::mem::replace(spec, Arc::clone(&next));
    (
        [Change::Set(Arc::clone(&next))],
        [Edit {
            former,
            next,
            removed,
            added,
        }],
    )
}

#[test]
fn a_replaced_backend_takes_four_writes_at_any_size() {
    for len in [200, 10_000] {
        let mut tables = Tables::new(Limits {
            rows: 32_768,
            ..LIMITS
        });
        let mut web = Arc::new(spec("web", 1, None, &[]));
        let ops = (0..8_u32).map(|first| {
            let (changes, edits) = edit(&mut web, (first..first + len).map(backend).collect());
            tables
                .plan_edits(&changes, &edits, tables.edits())
                .unwrap()
                .ops()
        });
        // The first two plans write the two copies.
        assert_eq!(Vec::from_iter(ops)[2..], [4; 6]);
    }
}

#[test]
fn weights_slow_starts_and_ejections_take_few_writes_at_any_size() {
    // The weight of every tenth backend, and the most slots that a backend then has.
    for (len, (weight, slots)) in [400, 10_000]
        .into_iter()
        .flat_map(|len| [(100, 10), (200, 20), (7, 112)].map(|it| (len, it)))
    {
        let mut tables = Tables::new(Limits {
            rows: 1 << 16,
            maglev: 1 << 18,
            ..LIMITS
        });
        let one = |it: u32| Backend {
            weight: if it % 10 == 9 { weight } else { 100 },
            ..backend(it)
        };
        let backends = (0..len).map(one).collect();
        let options = Options {
            slow_start_s: 10,
            ..Options::default()
        };
        let mut web = Arc::new(ServiceSpec {
            backends,
            options,
            ..spec("web", 1, None, &[])
        });
        let mut adjustments = Adjustments::default();
        let mut written = Arc::clone(&web);
        for second in 0..60_u32 {
            let now = Duration::from_secs(second.into());
            let first = second / 30 + 1;
            let mut change = Edit::unchanged(&web).unwrap();
            match second % 30 {
                0 => [change] = edit(&mut web, (first..first + len).map(one).collect()).1,
                12 => adjustments.set_failure(one(50).end(), Some(Ejection::Refused), now),
                14 => adjustments.set_failure(one(50).end(), None, now),
                _ => {}
            }
            adjustments.follow_edit(&change, now);
            let change = adjustments.apply_edit(&change, &written, now);
            assert!(change.removed.len() + change.added.len() <= 2);
            written = Arc::clone(&change.next);
            let ops = tables
                .plan_edits(
                    &[Change::Set(Arc::clone(&written))],
                    &[change],
                    tables.edits(),
                )
                .unwrap()
                .ops();
            // A copy lacks two edits. Each removes, moves and adds the slots of one backend.
            assert!(
                second < 5 || ops <= 8 + 7 * slots,
                "{ops} writes at {second} s, for {len} with {weight}"
            );
        }
    }
}

#[test]
fn a_table_is_valid_in_any_order_but_only_with_the_right_shares() {
    let is_valid = |weights: [u16; 2], table: &[u16]| {
        let rows = weights.map(|weight| Row {
            weight,
            ..Row::default()
        });
        crate::balancing::has_shares(
            &rows,
            &crate::balancing::table_rows(table),
            table.len() as u32,
        )
    };
    let tables = [
        &[1, 0, 1][..],
        &[0, 0, 1, 1, 1, 1],
        &[0, 1],
        &[1, 1, 1],
        &[0, 1, 1, 2],
        &[],
    ];
    assert_eq!(
        tables.map(|table| is_valid([100, 200], table)),
        [true, true, false, false, false, false]
    );
    let rounded =
        [1, 2, 3].map(|light| is_valid([7, 1_000], &[vec![0; light], vec![1; 199]].concat()));
    assert_eq!(rounded, [false, true, false]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn edits_converge_and_write_no_row_before_its_grace_period(
        steps in prop::collection::vec((0..16_u8, prop::collection::vec((0..14_u32, 0..8_usize), 1..3)), 1..60),
        weights in prop::sample::select(vec![[100_u16; 4], [100, 100, 100, 50], [100, 30, 20, 100], [999, 1_000, 1, 7]]),
        (v6, slow_start_s) in (any::<bool>(), 0..2_u32),
    ) {
        let mut tables = Tables::new(LIMITS);
        let mut kernel = Kernel::default();
        let mut settled = 0;
        let options = Options { slow_start_s, ..Options::default() };
        let inactive = [BackendState::Standby, BackendState::Ejected(Ejection::Refused), BackendState::Terminating];
        let one = |(number, state): (u32, usize)| Backend {
            state: state.checked_sub(4).map_or(BackendState::Active, |at| inactive[at]),
            weight: weights[state % 4],
            address: if v6 { [0xfd00, 0, 0, 0, 0, 0, 0, number as u16].into() } else { backend(number).address },
            ..backend(number)
        };
        let mut web = Arc::new(ServiceSpec { protocol: Protocol::Udp, options, ..spec("web", 1, Some(30_080), &[]) });
        // The rows that a program may still read.
        let mut states = [0; 14];
        let mut read = BTreeSet::new();
        let mut read_tables = BTreeSet::new();
        for (action, changed) in steps {
            changed.into_iter().for_each(|(number, state)| states[number as usize] = state);
            let listed = (0..).zip(states).filter(|(_, state)| *state < 7);
            let (changes, edits) = edit(&mut web, listed.map(one).collect());
            if action < 10 {
                if action == 0 {
                    tables = Tables::restore(LIMITS, &kernel.dump());
                }
                (settled, read, read_tables) = (tables.edits(), BTreeSet::new(), BTreeSet::new());
            }
            let given = &edits[..usize::from(action != 10)];
            let plan = tables.plan_edits(&changes, given, settled).unwrap_or_else(|_| {
                tables.grace_passed();
                read.clear();
                read_tables.clear();
                tables.plan_edits(&changes, given, settled).unwrap()
            });
            read.extend(kernel.frontends.values().flat_map(|it| it.base..it.base + it.active + it.terminating));
            prop_assert!(plan.rows.iter().all(|(base, rows)| read.range(*base..*base + rows.len() as u32).count() == 0));
            read_tables.extend(kernel.frontends.values().flat_map(|it| it.maglev..it.maglev + it.slots.div_ceil(4)));
            let mut written = plan.tables.iter().flat_map(|(base, rows)| *base..*base + rows.len() as u32);
            prop_assert!(written.all(|row| !read_tables.contains(&row)));
            kernel.apply(&plan);
            prop_assert_eq!(crate::verify_services([&*web], &kernel.dump()), []);
            let mut frontends = kernel.frontends.values().filter(|it| it.service != 0);
            prop_assert!(frontends.all(|it| it.active as usize == web.active().count()));
            let gone = edits[0].removed.iter().filter(|old| web.backends.iter().all(|new| new.end() != old.end()));
            prop_assert!(BTreeSet::from_iter(plan.removed_backends.iter().map(crate::decode_row)).iter().eq(gone));
        }
        tables.plan_changes(&[Change::Remove(name("web"))]).unwrap();
        tables.grace_passed();
        prop_assert_eq!((tables.ranges.free_rows(), tables.maglevs.free_rows()), (LIMITS.rows, LIMITS.maglev));
    }
}
