//! Paces writes by the work that they cause on nodes, in proxies and in controllers (ADR 334).
//!
//! That work is estimated in entries of the nodes' tables. An account pays for a large object after
//! it is stored: its next write of a network object or a pod in that namespace waits.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use skep_clock::InstantExt as _;
use skep_https::{Account, Refusal};
use skep_netmodel::Options;
use skep_registry::Object;
use skep_telemetry::{Component, Counter, Family, Labels};
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use crate::admission::Attributes;
use crate::cache::Cache;
use crate::object::Served;
use crate::request::Call;
use crate::request::info::{Path, Verb};

const NETWORKING: &str = "networking.k8s.io";

/// Entries a second in the large Services, NetworkPolicies, Ingresses, Gateways and routes that one
/// user writes in one namespace, through one API server. Further writes of these kinds and of pods
/// wait. New labels of a pod count as a sixteenth of its namespace's NetworkPolicies.
#[doc(alias = "limit")]
const ENTRIES_PER_SECOND: u32 = 250;
/// This much of each object costs nothing, so that any number of ordinary ones never waits.
const FREE_ENTRIES: usize = 32;
/// The nodes' quotas bound the work for larger objects.
const CHARGED_ENTRIES_MAX: usize = 2_500;
/// A listener has a status, a port of a Service, a socket and keys.
const LISTENER_ENTRIES: usize = 16;
/// The Maglev table of one port of a Service.
const TABLE_ENTRIES: usize = 24;
/// Nodes compile the policies again for a pod's new labels, but decode and admit none of them.
const RELABEL_DIVISOR: usize = 16;
/// Concurrent writes can begin before any of them is charged. This covers a namespace's quotas.
const DEBT_MAX: Duration = Duration::from_secs(120);
/// Then a write gets 429.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Further writes get 429. Waiting ones hold memory that their account needs in other namespaces.
const WAITERS_MAX: usize = 32;

static PACED: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    let help = "Writes that waited because their user had written large network objects";
    Component::ApiServer
        .registry()
        .counters("skep_apiserver_paced_writes", help)
});

/// An account and a namespace. Writes wait before they are authorized, so they must share nothing
/// with those of other accounts.
type Key = (Account, String);

/// Each charge removes the debts that are paid.
#[derive(Default)]
pub(crate) struct Pacing(Mutex<HashMap<Key, Debt>>);

struct Debt {
    paid_at: Instant,
    /// Lets one waiting write pass at a time, since it may add to the debt.
    turn: Arc<tokio::sync::Mutex<()>>,
}

impl Debt {
    fn is_open(&self) -> bool {
        self.paid_at > Instant::now() || Arc::strong_count(&self.turn) > 1
    }
}

impl Pacing {
    /// Waits until a request may run. Keep the guard until it has.
    pub(crate) async fn admit(
        &self,
        call: &mut Call,
    ) -> Result<Option<OwnedMutexGuard<()>>, Refusal> {
        let Path::Resource(info) = &*call.info else {
            return Ok(None);
        };
        let is_paced = matches!(info.verb, Verb::Create | Verb::Update | Verb::Patch)
            && info.subresource.is_none()
            && (estimator(&info.group, &info.resource).is_some()
                || info.group.is_empty() && info.resource == "pods")
            && !call.query.dry_run().unwrap_or_default();
        let Some(namespace) = info.namespace.as_ref().filter(|_| is_paced) else {
            return Ok(None);
        };
        let turn = self.wait(&(call.user.account(), namespace.clone())).await?;
        if turn.is_some() {
            PACED.get_or_create(&Labels::new()).inc();
            call.warnings.add(
                "this write was delayed, because you have just written large network objects here",
            );
        }
        Ok(turn)
    }

    /// Charges an object that was stored.
    pub(super) fn charge(&self, cache: &Cache, attributes: &Attributes<'_>, object: &dyn Object) {
        let target = attributes.target;
        let account = attributes.request.user.account();
        let Some(namespace) = target.namespace.as_ref().filter(|_| !account.is_system()) else {
            return;
        };

        let has_new_labels = || {
            let old = attributes.old.map(|old| &old.meta().labels);
            old != Some(&object.meta().labels)
        };
        let entries = match estimator(&target.served.group, &target.served.plural) {
            Some(entries) => entries(&object.to_value()),
            None if attributes.is_for("", "pods") && has_new_labels() => {
                relabel_entries(cache, namespace)
            }
            None => return,
        };
        self.add((account, namespace.clone()), entries);
    }

    async fn wait(&self, key: &Key) -> Result<Option<OwnedMutexGuard<()>>, Refusal> {
        let turn = self
            .0
            .lock()
            .get(key)
            .filter(|debt| debt.is_open())
            .map(|debt| Arc::clone(&debt.turn));
        let Some(turn) = turn else { return Ok(None) };
        if Arc::strong_count(&turn) - 1 > WAITERS_MAX {
            return Err(Refusal::new(
                "delayed writes in one namespace",
                "account",
                &key.0,
                WAITERS_MAX,
            ));
        }
        let paid = async {
            let turn = turn.lock_owned().await;
            let paid_at = self
                .0
                .lock()
                .get(key)
                .map_or_else(Instant::now, |debt| debt.paid_at);
            tokio::time::sleep_until(paid_at).await;
            Some(turn)
        };
        let what = "entries a second in large network objects";
        let refusal = |_| Refusal::new(what, "account", &key.0, ENTRIES_PER_SECOND as usize);
        tokio::time::timeout(WAIT_TIMEOUT, paid)
            .await
            .map_err(refusal)
    }

    fn add(&self, key: Key, entries: usize) {
        let entries = entries
            .saturating_sub(FREE_ENTRIES)
            .min(CHARGED_ENTRIES_MAX);
        if entries == 0 {
            return;
        }
        let mut debts = self.0.lock();
        let now = Instant::now();
        debts.retain(|_, debt| debt.is_open());
        let debt = debts.entry(key).or_insert_with(|| Debt {
            paid_at: now,
            turn: Arc::default(),
        });
        let cost = skep_clock::seconds_f64(entries as f64 / f64::from(ENTRIES_PER_SECOND));
        debt.paid_at = now.plus(
            debt.paid_at
                .duration_since(now)
                .saturating_add(cost)
                .min(DEBT_MAX),
        );
    }
}

/// The function that counts the entries in an object of a resource.
fn estimator(group: &str, resource: &str) -> Option<fn(&Value) -> usize> {
    const GATEWAY: &str = "gateway.networking.k8s.io";
    Some(match (group, resource) {
        ("", "services") => service_entries,
        (NETWORKING, "networkpolicies") => policy_entries,
        (NETWORKING, "ingresses") => |it| {
            sum(&it["spec"]["rules"], |rule| len(&rule["http"]["paths"])) + len(&it["spec"]["tls"])
        },
        (GATEWAY, "gateways" | "listenersets") => |it| {
            sum(&it["spec"]["listeners"], |one| {
                LISTENER_ENTRIES * len(&one["tls"]["certificateRefs"])
            })
        },
        (GATEWAY, _) if resource.ends_with("routes") => route_entries,
        _ => return None,
    })
}

fn service_entries(service: &Value) -> usize {
    let annotations =
        Deserialize::deserialize(&service["metadata"]["annotations"]).unwrap_or_default();
    let spec = &service["spec"];
    let is_hashed = Options::parse(&annotations).0.algorithm.is_hashed();
    let table = if is_hashed { TABLE_ENTRIES } else { 0 };
    let frontends = match spec["type"].as_str() {
        Some("LoadBalancer") => 3,
        Some("NodePort") => 2,
        _ => 1,
    };
    let each = (frontends + table) * len(&spec["clusterIPs"]) + items(&spec["externalIPs"]).len();
    len(&spec["ports"]) * each + items(&spec["loadBalancerSourceRanges"]).len()
}

fn policy_entries(policy: &Value) -> usize {
    rows(&policy["spec"]["ingress"], "from") + rows(&policy["spec"]["egress"], "to")
}

/// The cost of a pod's new labels. It reads only as many policies as it takes to reach the maximum.
fn relabel_entries(cache: &Cache, namespace: &str) -> usize {
    const ROWS_MAX: usize = (FREE_ENTRIES + CHARGED_ENTRIES_MAX) * RELABEL_DIVISOR;
    const ROW_BYTES: usize = 256;
    let Some(served) = Served::find(&cache.registry(), NETWORKING, "v1", "networkpolicies") else {
        return 0;
    };
    let policies = cache.list(&served, &format!("{namespace}/")).items;
    let rows = policies.iter().try_fold(0, |rows, policy| {
        // A policy with few rows can still be long, and take as long to read.
        let own = policy_entries(&policy.value()).max(policy.bytes().len() / ROW_BYTES);
        Some(rows + own).filter(|rows| *rows < ROWS_MAX)
    });
    rows.unwrap_or(ROWS_MAX) / RELABEL_DIVISOR
}

/// Peers times ports. A range takes about one row for each bit of its length.
fn rows(rules: &Value, peers: &str) -> usize {
    let bits = |port: &Value| {
        port["endPort"]
            .as_u64()?
            .checked_sub(port["port"].as_u64()?)?
            .checked_ilog2()
    };
    sum(rules, |rule| {
        sum(&rule[peers], |peer| {
            1 + items(&peer["ipBlock"]["except"]).len()
        }) * sum(&rule["ports"], |port| {
            1 + bits(port).unwrap_or_default() as usize
        })
    })
}

fn route_entries(route: &Value) -> usize {
    let spec = &route["spec"];
    let rules = sum(&spec["rules"], |rule| {
        len(&rule["matches"]).max(len(&rule["backendRefs"]))
    });
    len(&spec["parentRefs"]) * len(&spec["hostnames"]) * rules
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// An empty list is a wildcard, and counts as one.
fn sum(list: &Value, entries: impl Fn(&Value) -> usize) -> usize {
    items(list).iter().map(entries).sum::<usize>().max(1)
}

fn len(list: &Value) -> usize {
    items(list).len().max(1)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key(user: &str, namespace: &str) -> Key {
        (Account::User(user.into()), namespace.to_owned())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_author_of_a_large_object_waits() {
        let pacing = Pacing::default();
        let began = Instant::now();
        pacing.add(key("a", "x"), FREE_ENTRIES + 1);
        pacing.add(key("b", "x"), FREE_ENTRIES);
        for other in [key("b", "x"), key("a", "y")] {
            assert!(pacing.wait(&other).await.unwrap().is_none());
        }
        pacing.wait(&key("a", "x")).await.unwrap().unwrap();
        assert_eq!(began.elapsed(), Duration::from_millis(4));
        pacing.add(key("b", "x"), usize::MAX);
        assert_eq!(pacing.0.lock().len(), 1, "a paid debt is forgotten");
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_writes_pay_for_each_other_until_they_time_out() {
        let pacing = Pacing::default();
        let began = Instant::now();
        let write = async || {
            let _turn = pacing
                .wait(&key("a", "x"))
                .await
                .map_err(|refusal| refusal.to_string())?;
            pacing.add(key("a", "x"), FREE_ENTRIES + 2_250);
            Ok(began.elapsed().as_secs())
        };
        let refusal =
            "too many entries a second in large network objects: the limit for user \"a\" is 250";
        let written = futures::future::join_all([(); 5].map(|()| write())).await;
        assert_eq!(
            written,
            [Ok(0), Ok(9), Ok(18), Ok(27), Err(refusal.to_owned())]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_waiting_writes_are_bounded() {
        let pacing = Pacing::default();
        pacing.add(key("a", "x"), FREE_ENTRIES + 1);
        let waits = (0..=WAITERS_MAX).map(async |_| {
            pacing
                .wait(&key("a", "x"))
                .await
                .err()
                .map(|it| it.to_string())
        });
        let refusals = Vec::from_iter(futures::future::join_all(waits).await.into_iter().flatten());
        assert_eq!(
            refusals,
            ["too many delayed writes in one namespace: the limit for user \"a\" is 32"]
        );
    }

    #[test]
    fn lists_multiply_as_they_do_on_nodes() {
        let networking = "networking.k8s.io";
        let gateway = "gateway.networking.k8s.io";
        let two = json!([{}, {}]);
        let rule = json!({
            "to": [{}, {"ipBlock": {"except": two}}],
            "ports": [{}, {"port": 1, "endPort": 8}],
        });
        for (group, resource, spec, expected) in [
            (
                "",
                "services",
                json!({"type": "NodePort", "ports": two, "clusterIPs": two, "externalIPs": two}),
                12,
            ),
            (
                networking,
                "networkpolicies",
                json!({"ingress": two, "egress": [rule]}),
                18,
            ),
            (
                networking,
                "ingresses",
                json!({"rules": [{"http": {"paths": two}}, {}], "tls": two}),
                5,
            ),
            (gateway, "listenersets", json!({"listeners": two}), 32),
            (
                gateway,
                "grpcroutes",
                json!({"parentRefs": two, "hostnames": two, "rules": [{"matches": two}]}),
                8,
            ),
        ] {
            assert_eq!(
                estimator(group, resource).unwrap()(&json!({"spec": spec})),
                expected,
                "{resource}"
            );
        }
        let metadata = json!({"annotations": {"service.skep.io/lb-algorithm": "source-hash"}});
        assert_eq!(
            service_entries(&json!({"metadata": metadata, "spec": {"ports": two}})),
            50
        );
    }
}
