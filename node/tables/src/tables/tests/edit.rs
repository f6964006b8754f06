use skep_netmodel::Edit;

use super::*;

fn backend(number: u32, is_active: bool) -> Backend {
    let state = if is_active { BackendState::Active } else { BackendState::Terminating };
    Backend { state, ..Backend::active(std::net::Ipv4Addr::from(0x0a2a_0000 + number).into(), 8080) }
}

/// Gives a spec other backends.
fn edit(spec: &mut Arc<ServiceSpec>, backends: BTreeSet<Backend>) -> ([Change; 1], [Edit; 1]) {
    let before = BTreeSet::from_iter(spec.backends.clone());
    let (removed, added) =
        (before.difference(&backends).copied().collect(), backends.difference(&before).copied().collect());
    let next = Arc::new(ServiceSpec { backends: Vec::from_iter(backends), ..ServiceSpec::clone(spec) });
    let former = std::mem::replace(spec, Arc::clone(&next));
    ([Change::Set(Arc::clone(&next))], [Edit { former, next, removed, added }])
}

#[test]
fn a_replaced_backend_takes_four_writes_at_any_size() {
    for len in [200, 10_000] {
        let (mut tables, mut web) =
            (Tables::new(Limits { rows: 32_768, ..LIMITS }), Arc::new(spec("web", 1, None, &[])));
        let ops = (0..8_u32).map(|first| {
            let (changes, edits) = edit(&mut web, (first..first + len).map(|it| backend(it, true)).collect());
            tables.plan_edits(&changes, &edits, tables.edits()).unwrap().ops()
        });
        // The first two plans write the two copies.
        assert_eq!(Vec::from_iter(ops)[2..], [4; 6]);
    }
}

proptest! {
    #[test]
    fn edits_converge_and_write_no_row_before_its_grace_period(
        steps in prop::collection::vec((0..16_u8, prop::collection::vec((0..14_u32, 0..6_u8), 1..3)), 1..60),
    ) {
        let (mut tables, mut kernel, mut settled) = (Tables::new(LIMITS), Kernel::default(), 0);
        let mut web = Arc::new(ServiceSpec { protocol: Protocol::Udp, ..spec("web", 1, Some(30_080), &[]) });
        // The rows that a program may still read.
        let (mut states, mut read) = ([0; 14], BTreeSet::new());
        for (action, changed) in steps {
            changed.into_iter().for_each(|(number, state)| states[number as usize] = state);
            let listed = (0..).zip(states).filter(|(_, state)| *state < 5);
            let (changes, edits) = edit(&mut web, listed.map(|(number, state)| backend(number, state < 3)).collect());
            if action < 10 {
                if action == 0 {
                    tables = Tables::restore(LIMITS, &kernel.dump());
                }
                (settled, read) = (tables.edits(), BTreeSet::new());
            }
            let given = &edits[..usize::from(action != 10)];
            let plan = tables.plan_edits(&changes, given, settled).unwrap_or_else(|_| {
                tables.grace_passed();
                read.clear();
                tables.plan_edits(&changes, given, settled).unwrap()
            });
            read.extend(kernel.frontends.values().flat_map(|it| it.base..it.base + it.active + it.terminating));
            prop_assert!(plan.rows.iter().all(|(base, rows)| read.range(*base..*base + rows.len() as u32).count() == 0));
            kernel.apply(&plan);
            prop_assert_eq!(crate::verify_services([&*web], &kernel.dump()), []);
            let mut frontends = kernel.frontends.values().filter(|it| it.service != 0);
            prop_assert!(frontends.all(|it| it.active as usize == web.active().count()));
            let gone = edits[0].removed.iter().filter(|old| web.backends.iter().all(|new| new.end() != old.end()));
            prop_assert!(BTreeSet::from_iter(plan.removed_backends.iter().map(crate::decode_row)).iter().eq(gone));
        }
        tables.plan_changes(&[Change::Remove(name("web"))]).unwrap();
        tables.grace_passed();
        prop_assert_eq!(tables.ranges.free_rows(), LIMITS.rows);
    }
}
