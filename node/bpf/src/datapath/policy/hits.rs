//! Adds the hit counters of rules before traffic needs them, so that no namespace can take the room
//! of another (ADR 407).

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::os::fd::AsFd as _;

use skep_abi::{POLICY_HITS, Plain as _, PolicyPrefix, PolicyRow, RuleKey};

use crate::error::{Context as _, Error};
use crate::kernel::raw_map::RawMap;
use crate::kernel::sys;
use crate::maps::Maps;

/// Adds the missing counters of the rules in these rows. `names` has the texts of policy ids.
pub(super) fn ensure_counters(
    maps: &Maps,
    rows: &[(PolicyPrefix, PolicyRow)],
    names: &BTreeMap<u32, String>,
) -> Result<(), Error> {
    let map = maps.raw(&POLICY_HITS);
    let (cpus, stride) = map.value_layout()?;
    let zeros = vec![0; cpus * stride];
    let add = |rule: &RuleKey| sys::add(map.as_fd(), rule.as_bytes(), &zeros);

    for rule in rules_in(rows) {
        let mut added = add(&rule);
        if matches!(&added, Err(error) if error.raw_os_error() == Some(libc::E2BIG)) {
            make_room(map, names)?;
            added = add(&rule);
        }
        added.context(|| format!("write map {}", POLICY_HITS.name))?;
    }
    Ok(())
}

fn rules_in(rows: &[(PolicyPrefix, PolicyRow)]) -> BTreeSet<RuleKey> {
    let mut rules = BTreeSet::new();
    for (prefix, row) in rows {
        // The default verdict belongs to no policy.
        for rule in [row.admin, row.other].iter().filter(|it| it.policy != 0) {
            rules.insert(RuleKey {
                policy: rule.policy,
                index: rule.index(),
                direction: prefix.key.direction,
                pad: 0,
            });
        }
    }
    rules
}

/// Deletes an eighth of the counters, so that the map is rarely read.
fn make_room(map: &RawMap, names: &BTreeMap<u32, String>) -> Result<(), Error> {
    let mut rules = Vec::new();
    map.visit(|key, _| rules.extend(RuleKey::from_prefix(key)))?;

    let count = rules.len().div_ceil(8);
    for rule in plan_evictions(rules, names, count) {
        map.delete(rule.as_bytes())?;
    }
    Ok(())
}

/// Chooses `count` counters, each from the namespace that has the most left.
fn plan_evictions(
    rules: Vec<RuleKey>,
    names: &BTreeMap<u32, String>,
    count: usize,
) -> Vec<RuleKey> {
    let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
    for rule in rules {
        // Cluster-scoped policies have no slash, and count as one namespace.
        let name = names.get(&rule.policy).and_then(|it| it.split_once('/'));
        let namespace = name.map(|(namespace, _)| namespace);
        by_namespace.entry(namespace).or_default().push(rule);
    }

    let sizes = by_namespace.iter().map(|(name, own)| (own.len(), *name));
    let mut largest = BinaryHeap::from_iter(sizes);
    let evict = || {
        let (len, namespace) = largest.pop()?;
        let rule = by_namespace.get_mut(&namespace)?.pop()?;
        largest.push((len - 1, namespace));
        Some(rule)
    };
    std::iter::from_fn(evict).take(count).collect()
}
