//! Goes through the table of shares.
#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::FutureExt as _;
use skep_fair::{FairPool, FairQueue};
use skep_https::Account;
use skep_shares::{ALL, Budget, Ledger, Pool, Quota, Rule};

/// Text that shows that a file divides a resource, with a constructor that takes no row.
const MECHANISMS: [&str; 4] = ["FairQueue<", "FairQueue::", "Quota::new(", "Quota::public("];
/// The files that implement these mechanisms.
const IMPLEMENTATIONS: [&str; 3] = [
    "lib/fair/",
    "lib/https/src/quota.rs",
    "lib/netmodel/src/quota.rs",
];
/// The maps that programs write, and in which no owner can take another's room.
const UNSHARED_MAPS: &[(&str, &str)] = &[
    ("CAPTURE", "fixed size"),
    ("CT_COUNTS", "fixed size"),
    ("KERNEL_DROPS", "fixed size"),
    ("LAST_SYN_FLOOD", "fixed size"),
    ("LRU_OWNERS", "fixed size"),
    ("LRU_SLOTS", "fixed size"),
    ("METRICS", "fixed size"),
    ("RECENT_RATES", "fixed size"),
    ("ACTIVITY", "a row for each address of a local pod"),
    ("PROBES", "only the kubelet writes it"),
    ("SOCK_ORIGIN", "part of its socket"),
    ("ATTEMPTS", "a hint that the next SYN repeats"),
    ("SUSPECTS", "a hint that the next SYN repeats"),
    ("AYA_LOGS", "only for an administrator's debugging"),
    ("PACKETS", "only for an administrator's capture"),
];

#[tokio::test]
async fn each_share_serves_a_second_owner_while_the_first_has_filled_its_own() {
    let sources = sources(&["cli", "control", "ebpf", "lib", "node", "tests"]);
    for share in ALL {
        eprintln!("{}", share.name);
        match share.rule {
            Rule::Pool(pool) => tokio::task::unconstrained(fill_pool(pool)).await,
            Rule::Queue(_) => fill_queue(),
            Rule::Quota(quota) => fill_quota(quota),
            Rule::Budget(budget) => fill_budget(budget),
            // The resource's own test fills it, since that needs a kernel or private types.
            Rule::Custom(custom) => {
                let signature = format!("fn {}(", custom.test);
                let exists = sources.iter().any(|(_, text)| text.contains(&signature));
                assert!(exists, "the test {} does not exist", custom.test);
            }
        }

        let source = fs::read_to_string(root().join(share.source)).unwrap();
        let takes_row = matches!(share.rule, Rule::Pool(_) | Rule::Quota(_) | Rule::Budget(_));
        assert!(!takes_row || source.contains(share.name), "unused row");
    }
}

#[test]
fn each_file_that_divides_a_resource_has_a_row() {
    for (path, text) in sources(&["cli", "control", "lib", "node"]) {
        let product = text.split("#[cfg(test)]\nmod").next().unwrap();
        let divides = MECHANISMS.iter().any(|it| product.contains(it));
        let is_exempt =
            path.contains("/tests") || IMPLEMENTATIONS.iter().any(|it| path.starts_with(it));
        let has_row = ALL.iter().any(|share| share.source == path);
        assert!(!divides || is_exempt || has_row, "add {path} to the table");
    }
}

#[test]
fn each_map_that_programs_fill_has_a_row() {
    let mut listed = Vec::from_iter(UNSHARED_MAPS.iter().map(|(name, _why)| *name));
    for share in ALL {
        if let Rule::Custom(custom) = share.rule {
            listed.extend(custom.maps);
        }
    }
    listed.sort_unstable();
    listed.dedup();

    let by_programs = skep_abi::MAPS.iter();
    let by_programs = by_programs.filter(|spec| spec.writer == skep_abi::Writer::Programs);
    let mut filled = Vec::from_iter(by_programs.map(|spec| spec.name));
    filled.sort_unstable();
    assert_eq!(listed, filled);
}

/// The second owner is served at once, or else when the first returns a permit.
async fn fill_pool(limits: Pool) {
    let pool = FairPool::new(limits);
    let mut held = Vec::new();
    for _ in 0..limits.owner_permits {
        held.push(pool.acquire("first").await.unwrap());
    }
    let waiters = limits.owner_waiters.min(10_000);
    let mut waiting = Vec::from_iter((0..waiters).map(|_| Box::pin(pool.acquire("first"))));
    for waiter in &mut waiting {
        assert!(
            waiter.now_or_never().is_none(),
            "one owner exceeds its share"
        );
    }
    if waiters == limits.owner_waiters {
        assert!(pool.acquire("first").now_or_never().unwrap().is_err());
    }

    let mut second = Box::pin(pool.acquire("second"));
    if limits.permits == 1 {
        assert!((&mut second).now_or_never().is_none());
        held.clear();
    }
    let served = second.now_or_never();
    assert!(
        served.is_some_and(|it| it.is_ok()),
        "the second owner waits"
    );
}

fn fill_queue() {
    let mut queue = FairQueue::default();
    (0..10_000).for_each(|_| queue.push("first", "first"));
    let (turn, _) = queue.pop().unwrap();
    queue.push("second", "second");
    queue.finish(turn, Duration::from_millis(1));
    assert_eq!(queue.pop().unwrap().1, "second");
}

fn fill_quota(limits: Quota) {
    let quota = skep_https::Quota::new("things", limits.total, limits.owner);
    let [first, second] = ["first", "second"].map(|name| Account::User(name.into()));
    let _held = quota.take(&first, limits.owner).unwrap();
    assert!(quota.take(&first, 1).is_err());
    assert!(quota.take(&second, limits.owner).is_ok());
}

/// A tenant may have many namespaces or addresses, so fifty owners fill theirs first.
fn fill_budget(budget: Budget) {
    let mut ledger = Ledger::new(budget);
    for owner in 0..50 {
        let share = budget.share(ledger.used());
        assert!(share > 0 && share <= budget.total / 2);
        assert!(ledger.take(owner, share), "an owner gets nothing");
        assert!(!ledger.take(owner, 1), "an owner exceeds its share");
    }
    assert!(ledger.take(50, budget.total.div_ceil(1_000)));

    (0..=50).for_each(|owner| ledger.release(&owner, u64::MAX));
    assert_eq!(ledger.used(), 0);
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The paths and texts of the Rust files below some directories of the repository.
fn sources(directories: &[&str]) -> Vec<(String, String)> {
    let mut pending = Vec::from_iter(directories.iter().map(|&it| it.to_owned()));
    let mut found = Vec::new();
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(root().join(&directory)).unwrap() {
            let entry = entry.unwrap().path();
            let path = format!("{directory}/{}", entry.file_name().unwrap().display());
            if entry.is_dir() && !entry.join("CACHEDIR.TAG").exists() {
                pending.push(path);
            } else if entry.extension().is_some_and(|it| it == "rs") {
                found.push((path, fs::read_to_string(entry).unwrap()));
            }
        }
    }
    found
}
