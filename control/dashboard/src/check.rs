//! The findings of `skep net check`, and the state of each Service.
//!
//! A check runs only when a page asks for it, and lists the objects as that page's user. Its report
//! is shared by the users who may list exactly the same kinds in the same scope, which each request
//! asks the API again. So a user sees what their own `skep net check` would print.

mod lister;
mod report;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use skep_fair::FairPool;
use skep_netcheck::Kind;
use tokio::runtime::Handle;

use self::lister::{Lister, resource};
pub(crate) use self::report::{Health, Report, Subject};
use crate::api::Api;
use crate::summary::Summary;

/// The dashboard repeats a check no sooner than this, and no sooner than ten times its duration.
/// Until then, pages show the last report.
#[doc(alias = "limit")]
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(5);
const INTERVAL_FACTOR: u32 = 10;

/// The reports that the dashboard keeps for one namespace, for users with different permissions.
/// A further one replaces the least recently used.
#[doc(alias = "limit")]
const CHECK_REPORTS_MAX: usize = 4;

/// How long a report stays after it was due to be replaced.
const KEPT: Duration = Duration::from_secs(60);

/// How long a page waits for the check that it has started. Its next refresh gets the report.
const WAIT: Duration = Duration::from_secs(2);

/// The kinds that `Cluster::referenced` may ask for, besides [`Kind::CALLERS`].
const REFERENCED: [Kind; 4] = [
    Kind::IngressClass,
    Kind::Secret,
    Kind::Namespace,
    Kind::Node,
];

/// Runs checks, and keeps their reports.
pub(crate) struct Checker {
    summary: Arc<Summary>,
    pool: FairPool,
    /// By namespace, or `None` for the cluster. The most recently used entry is last.
    entries: Mutex<HashMap<Option<String>, Vec<Arc<Entry>>>>,
}

/// The result of asking for a report.
pub(crate) enum Checked {
    /// The user may not list Services, or the namespace does not exist.
    Unavailable,
    /// The first check has not finished.
    Pending,
    Done(Arc<Report>),
}

/// The check of one scope, for one set of permissions.
struct Entry {
    /// The kinds that its users may list.
    allowed: Vec<Kind>,
    state: Mutex<State>,
}

struct State {
    report: Option<Arc<Report>>,
    /// When the next check may start. `None` while one runs.
    due_at: Option<Instant>,
}

impl Checker {
    pub(crate) fn new(summary: Arc<Summary>) -> Self {
        Self {
            summary,
            pool: FairPool::new(skep_shares::DASHBOARD_CHECKS),
            entries: Mutex::default(),
        }
    }

    /// The latest report on a namespace, or on the cluster. Starts a check if one is due.
    pub(crate) async fn report(&self, api: &Api, namespace: Option<&str>) -> Checked {
        // Made-up names would each take an entry.
        if namespace.is_some_and(|name| !self.summary.has_namespace(name)) {
            return Checked::Unavailable;
        }
        let allowed = allowed(api, namespace).await;
        if !allowed.contains(&Kind::Service) {
            return Checked::Unavailable;
        }

        let now = Instant::now();
        let entry = self.entry(namespace, allowed, now);
        if entry.begin(now) {
            self.expire(now);
            let check = self.check(api, namespace, Arc::clone(&entry));
            let _may_continue = tokio::time::timeout(WAIT, tokio::spawn(check)).await;
        }

        let report = entry.state.lock().report.clone();
        report.map_or(Checked::Pending, Checked::Done)
    }

    fn entry(&self, namespace: Option<&str>, allowed: Vec<Kind>, now: Instant) -> Arc<Entry> {
        let mut all = self.entries.lock();
        let entries = all.entry(namespace.map(str::to_owned)).or_default();
        let known = entries.iter().position(|entry| entry.allowed == allowed);
        let known = known.map(|place| entries.remove(place));
        let entry = known
            .filter(|entry| !entry.is_expired(now))
            .unwrap_or_else(|| Arc::new(Entry::new(allowed, now)));

        entries.push(Arc::clone(&entry));
        if entries.len() > CHECK_REPORTS_MAX {
            entries.remove(0);
        }
        entry
    }

    /// Removes the reports that nobody looks at.
    fn expire(&self, now: Instant) {
        self.entries.lock().retain(|_, entries| {
            entries.retain(|entry| !entry.is_expired(now));
            !entries.is_empty()
        });
    }

    /// One check, which ends by storing its report in `entry`.
    fn check(
        &self,
        api: &Api,
        namespace: Option<&str>,
        entry: Arc<Entry>,
    ) -> impl Future<Output = ()> + use<> {
        let lister = Lister::new(api.clone(), Handle::current(), entry.allowed.clone());
        let namespace = namespace.map(str::to_owned);
        let owner = namespace.clone().unwrap_or_default();
        let summary = Arc::clone(&self.summary);
        let pool = self.pool.clone();

        let work = move || {
            let started = Instant::now();
            let report = lister.report(namespace.as_deref(), &summary);
            (report, started.elapsed())
        };
        async move {
            let result = match pool.acquire(&owner).await {
                Ok(permit) => permit.run(work).await,
                Err(_full) => None,
            };
            let (report, duration) = result.unzip();
            entry.finish(report, duration.unwrap_or_default(), Instant::now());
        }
    }
}

impl Checked {
    pub(crate) fn report(&self) -> Option<&Report> {
        match self {
            Self::Done(report) => Some(report),
            Self::Unavailable | Self::Pending => None,
        }
    }
}

impl Entry {
    fn new(allowed: Vec<Kind>, now: Instant) -> Self {
        let state = State {
            report: None,
            due_at: Some(now),
        };
        Self {
            allowed,
            state: Mutex::new(state),
        }
    }

    /// Returns whether the caller must run a check, and then call [`Entry::finish`].
    fn begin(&self, now: Instant) -> bool {
        let mut state = self.state.lock();
        state.due_at.take_if(|due_at| *due_at <= now).is_some()
    }

    /// Without a new report, the old one stays.
    fn finish(&self, report: Option<Report>, duration: Duration, now: Instant) {
        let interval = CHECK_INTERVAL_MIN.max(duration.saturating_mul(INTERVAL_FACTOR));
        let mut state = self.state.lock();
        state.due_at = Some(now.checked_add(interval).unwrap_or(now));
        if let Some(report) = report {
            state.report = Some(Arc::new(report));
        }
    }

    fn is_expired(&self, now: Instant) -> bool {
        let due_at = self.state.lock().due_at;
        due_at.is_some_and(|due_at| now.saturating_duration_since(due_at) > KEPT)
    }
}

/// The kinds that a check reads and the user may list.
async fn allowed(api: &Api, namespace: Option<&str>) -> Vec<Kind> {
    let kinds = [
        &Kind::CHECKED[..],
        &Kind::BACKENDS,
        &Kind::CALLERS,
        &REFERENCED,
    ];
    let reviews = kinds.concat().into_iter().map(|kind| async move {
        let may_list = api.may("list", &resource(kind), "", namespace).await;
        may_list.then_some(kind)
    });
    join_all(reviews).await.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(start: Instant, seconds: u64) -> Instant {
        start.checked_add(Duration::from_secs(seconds)).unwrap()
    }

    #[test]
    fn a_check_runs_for_at_most_a_tenth_of_the_time() {
        let start = Instant::now();
        let entry = Entry::new(Vec::new(), start);
        assert!(entry.begin(start));
        assert!(!entry.begin(after(start, 1_000)), "the first still runs");

        entry.finish(None, Duration::ZERO, start);
        assert!(!entry.begin(after(start, 4)));
        assert!(entry.begin(after(start, 5)));

        entry.finish(None, Duration::from_secs(3), start);
        assert!(!entry.begin(after(start, 29)));
        assert!(entry.begin(after(start, 30)));
    }

    #[test]
    fn a_namespace_evicts_only_its_own_reports() {
        let checker = Checker::new(Arc::default());
        let now = Instant::now();
        let other = checker.entry(Some("other"), vec![Kind::Pod], now);
        for kind in Kind::BACKENDS {
            checker.entry(Some("hog"), vec![kind], now);
        }

        let kept = checker.entries.lock()[&Some("hog".to_owned())].len();
        assert_eq!(kept, CHECK_REPORTS_MAX);
        let again = checker.entry(Some("other"), vec![Kind::Pod], now);
        assert!(Arc::ptr_eq(&other, &again));

        checker.expire(after(now, 61));
        assert!(checker.entries.lock().is_empty());
    }
}
