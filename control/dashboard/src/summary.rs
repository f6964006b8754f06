//! Counts for the overview, which all users share.
//!
//! One watch of each counted resource keeps the class of every object, and its problem, if any. So
//! a page costs the same with ten pods and with ten thousand. The page decides who may see the
//! counts.

mod fact;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::StreamExt;
use jiff::Timestamp;
use parking_lot::{RwLock, RwLockReadGuard};
use skep_informer::{ListWatch, RawObject, Representation, WatchEvent, list_and_watch};
use tokio_util::sync::CancellationToken;

pub(crate) use self::fact::{Fact, Problem};

/// Classifies an object. `None` if its bytes are not of the expected form.
type Summarize = fn(&RawObject) -> Option<Fact>;

/// Plural, path, field selector.
const COUNTED: [(&str, &str, &str, Summarize); 10] = [
    ("pods", "/api/v1/pods", "", fact::pod),
    ("nodes", "/api/v1/nodes", "", fact::node),
    (
        "deployments",
        "/apis/apps/v1/deployments",
        "",
        fact::workload,
    ),
    (
        "statefulsets",
        "/apis/apps/v1/statefulsets",
        "",
        fact::workload,
    ),
    ("daemonsets", "/apis/apps/v1/daemonsets", "", fact::workload),
    ("jobs", "/apis/batch/v1/jobs", "", fact::job),
    (
        "persistentvolumeclaims",
        "/api/v1/persistentvolumeclaims",
        "",
        fact::claim,
    ),
    ("services", "/api/v1/services", "", fact::service),
    ("events", "/api/v1/events", "type=Warning", fact::event),
    ("namespaces", "/api/v1/namespaces", "", fact::any),
];

/// Namespace and name.
pub(crate) type Key = (String, String);

/// The state of all counted resources.
#[derive(Default)]
pub(crate) struct Summary {
    tallies: BTreeMap<&'static str, RwLock<Tally>>,
}

/// The objects of one resource.
#[derive(Default)]
struct Tally {
    facts: BTreeMap<Key, Fact>,
    /// Objects by namespace and class.
    counts: BTreeMap<String, BTreeMap<&'static str, usize>>,
    /// Objects with a problem, the latest first, each with its grace period in seconds.
    troubled: BTreeMap<(Reverse<Option<Timestamp>>, Key), i64>,
    /// The objects of a new list so far.
    listed: Option<BTreeSet<Key>>,
}

impl Summary {
    pub(crate) fn start(client: &kube::Client, stop: &CancellationToken) -> Arc<Self> {
        let tallies = COUNTED
            .iter()
            .map(|(plural, ..)| (*plural, RwLock::default()))
            .collect();
        let summary = Arc::new(Self { tallies });
        for (plural, path, selector, summarize) in COUNTED {
            let watch = ListWatch {
                path: path.to_owned(),
                selector,
                representation: Representation::Object,
            };
            let summary = Arc::clone(&summary);
            let events = list_and_watch(client.clone(), watch);
            let follow = async move {
                let mut events = std::pin::pin!(events);
                while let Some(event) = events.next().await {
                    if let Some(tally) = summary.tallies.get(plural) {
                        // A panic leaves one object uncounted.
                        let _logged = skep_supervisor::catch(|| {
                            tally.write().apply(event, summarize);
                        });
                    }
                }
            };
            tokio::spawn(stop.clone().run_until_cancelled_owned(follow));
        }
        summary
    }

    fn read(&self, plural: &str) -> Option<RwLockReadGuard<'_, Tally>> {
        Some(self.tallies.get(plural)?.read())
    }

    /// The number of objects in each class, of one namespace or of all.
    pub(crate) fn counts(
        &self,
        plural: &str,
        namespace: Option<&str>,
    ) -> BTreeMap<&'static str, usize> {
        let mut sums = BTreeMap::new();
        let Some(tally) = self.read(plural) else {
            return sums;
        };
        for (_, classes) in tally
            .counts
            .iter()
            .filter(|(known, _)| namespace.is_none_or(|wanted| wanted == *known))
        {
            for (class, count) in classes {
                *sums.entry(*class).or_default() += count;
            }
        }
        sums
    }

    /// Problems that have outlasted their grace period: their count, and the latest ones up to
    /// `most`.
    pub(crate) fn problems(
        &self,
        plural: &str,
        namespace: Option<&str>,
        now: Timestamp,
        most: usize,
    ) -> (usize, Vec<(Key, Problem)>) {
        self.read(plural)
            .map(|tally| tally.problems(namespace, now, most))
            .unwrap_or_default()
    }

    /// Objects whose name, namespace or state contains a text, up to `most`. `wanted` is in lower
    /// case. `None` if the resource is not counted.
    pub(crate) fn find(
        &self,
        plural: &str,
        namespace: Option<&str>,
        wanted: &str,
        most: usize,
    ) -> Option<Vec<Key>> {
        let tally = self.read(plural)?;
        let has = |text: &str| text.to_lowercase().contains(wanted);
        let matches = |(key, fact): &(&Key, &Fact)| {
            let reason = fact
                .problem
                .as_ref()
                .is_some_and(|problem| has(&problem.reason));
            namespace.is_none_or(|own| own == key.0)
                && (has(&key.1) || has(&key.0) || has(fact.class) || reason)
        };
        Some(
            tally
                .facts
                .iter()
                .filter(matches)
                .take(most)
                .map(|(key, _)| key.clone())
                .collect(),
        )
    }

    pub(crate) fn has_namespace(&self, name: &str) -> bool {
        let key = (String::new(), name.to_owned());
        self.read("namespaces")
            .is_some_and(|tally| tally.facts.contains_key(&key))
    }

    /// The names of all namespaces.
    pub(crate) fn namespaces(&self) -> Vec<String> {
        let tally = self.read("namespaces");
        tally
            .map(|tally| tally.facts.keys().map(|(_, name)| name.clone()).collect())
            .unwrap_or_default()
    }
}

impl Tally {
    fn problems(
        &self,
        namespace: Option<&str>,
        now: Timestamp,
        most: usize,
    ) -> (usize, Vec<(Key, Problem)>) {
        let mut count = 0;
        let mut latest = Vec::new();
        for ((Reverse(since), key), grace_s) in &self.troubled {
            if namespace.is_some_and(|wanted| wanted != key.0) || !is_due(*since, *grace_s, now) {
                continue;
            }
            count += 1;
            if latest.len() < most
                && let Some(problem) = self.facts.get(key).and_then(|fact| fact.problem.clone())
            {
                latest.push((key.clone(), problem));
            }
        }
        (count, latest)
    }

    fn apply(&mut self, event: WatchEvent, summarize: Summarize) {
        match event {
            WatchEvent::Init => self.listed = Some(BTreeSet::new()),
            WatchEvent::Apply(object) => {
                let key = (object.namespace.clone(), object.name.clone());
                if let Some(listed) = &mut self.listed {
                    listed.insert(key.clone());
                }
                self.set(
                    key,
                    skep_supervisor::catch(|| summarize(&object)).ok().flatten(),
                );
            }
            WatchEvent::Delete(object) => self.set((object.namespace, object.name), None),
            WatchEvent::InitDone(_) => {
                let Some(listed) = self.listed.take() else {
                    return;
                };
                let gone: Vec<Key> = self
                    .facts
                    .keys()
                    .filter(|key| !listed.contains(*key))
                    .cloned()
                    .collect();
                gone.into_iter().for_each(|key| self.set(key, None));
            }
        }
    }

    fn set(&mut self, key: Key, fact: Option<Fact>) {
        if let Some(before) = self.facts.remove(&key) {
            if let Some(classes) = self.counts.get_mut(&key.0)
                && let Some(count) = classes.get_mut(before.class)
            {
                *count -= 1;
                classes.retain(|_, count| *count > 0);
                if classes.is_empty() {
                    self.counts.remove(&key.0);
                }
            }
            if let Some(problem) = before.problem {
                self.troubled.remove(&(Reverse(problem.since), key.clone()));
            }
        }
        let Some(fact) = fact else { return };
        *self
            .counts
            .entry(key.0.clone())
            .or_default()
            .entry(fact.class)
            .or_default() += 1;
        if let Some(problem) = &fact.problem {
            self.troubled
                .insert((Reverse(problem.since), key.clone()), problem.grace_s);
        }
        self.facts.insert(key, fact);
    }
}

/// Whether a problem has outlasted its grace period.
fn is_due(since: Option<Timestamp>, grace_s: i64, now: Timestamp) -> bool {
    since.is_none_or(|since| now.as_second() - since.as_second() >= grace_s)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(namespace: &str, name: &str) -> Key {
        (namespace.to_owned(), name.to_owned())
    }

    #[test]
    fn counts_follow_changes() {
        let mut tally = Tally::default();
        let fact = |class, wrong: bool| {
            Some(Fact {
                class,
                problem: wrong.then(Problem::default),
            })
        };
        tally.set(key("a", "1"), fact("Running", false));
        tally.set(key("a", "2"), fact("Failing", true));
        tally.set(key("b", "1"), fact("Running", false));
        assert_eq!((tally.counts["a"]["Running"], tally.troubled.len()), (1, 1));
        tally.set(key("a", "2"), fact("Running", false));
        assert_eq!(
            (
                tally.counts["a"]["Running"],
                tally.counts["a"].len(),
                tally.troubled.len()
            ),
            (2, 1, 0)
        );
        tally.set(key("b", "1"), None);
        assert!(!tally.counts.contains_key("b") && tally.facts.len() == 2);
    }

    #[test]
    fn the_latest_problems_are_listed_and_all_are_counted() {
        let mut tally = Tally::default();
        let now = "2026-01-01T01:00:00Z".parse().unwrap();
        let since = |minute: usize| Some(format!("2026-01-01T00:{minute:02}:00Z").parse().unwrap());
        let fact = |since, grace_s| Fact {
            class: "Failing",
            problem: Some(Problem {
                since,
                grace_s,
                ..Problem::default()
            }),
        };
        for minute in 0..30 {
            tally.set(key("a", &minute.to_string()), Some(fact(since(minute), 0)));
        }
        tally.set(key("a", "soon"), Some(fact(since(59), 300)));
        tally.set(key("b", "old"), Some(fact(None, 0)));
        let told = |tally: &Tally, namespace| {
            let (count, latest) = tally.problems(namespace, now, 2);
            (
                count,
                latest
                    .into_iter()
                    .map(|((_, name), _)| name)
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(
            told(&tally, None),
            (31, vec!["29".to_owned(), "28".to_owned()])
        );
        assert_eq!(told(&tally, Some("b")), (1, vec!["old".to_owned()]));
        // The problem is fixed, and another one begins.
        tally.set(key("a", "29"), None);
        tally.set(key("a", "3"), Some(fact(since(40), 0)));
        assert_eq!(
            told(&tally, Some("a")),
            (29, vec!["3".to_owned(), "28".to_owned()])
        );
    }
}
