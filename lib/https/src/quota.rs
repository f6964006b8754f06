//! A resource that accounts share, such as connections, watches or bytes.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use http::{HeaderValue, Response, StatusCode, header};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use parking_lot::Mutex;
use skep_telemetry::{Counter, Family, Labels, Registry};

use crate::account::Account;

/// Concurrent requests of one source at an ingress proxy that is three quarters full. Further ones
/// get 429.
#[doc(alias = "limit")]
const CROWDED_SOURCE_MAX: usize = 16;

static REFUSALS: LazyLock<Family<Labels, Counter>> = LazyLock::new(|| {
    Registry::global().counters(
        "skep_limit_refusals",
        "Connections and requests refused or ended at a limit",
    )
});

/// Counts a connection or request that was refused or ended, in `skep_limit_refusals_total`.
pub fn count_refusal(limit: &str, reason: &str) {
    REFUSALS
        .get_or_create(&vec![
            ("limit", limit.replace(' ', "_")),
            ("reason", reason.to_owned()),
        ])
        .inc();
}

/// `wanted`, but at most `1 / divisor` of the process's open file limit. The first call raises the
/// soft limit to the hard limit, as Go's runtime does.
#[must_use]
pub fn within_file_limit(wanted: usize, divisor: usize) -> usize {
    static FILES: LazyLock<u64> = LazyLock::new(|| {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or((1_024, 1_024));
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard).map_or(soft, |()| hard)
    });
    wanted.min(usize::try_from(*FILES).unwrap_or(usize::MAX) / divisor)
}

/// A limit was reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("too many {what}: the limit for {whose} is {limit}")]
pub struct Refusal {
    what: &'static str,
    whose: String,
    limit: usize,
}

impl Refusal {
    /// Creates a refusal and counts it. `reason` is the metric label.
    #[must_use]
    pub fn new(
        what: &'static str,
        reason: &str,
        whose: &dyn std::fmt::Display,
        limit: usize,
    ) -> Self {
        count_refusal(what, reason);
        Self {
            what,
            whose: whose.to_string(),
            limit,
        }
    }

    /// Status 429 with `Retry-After`, and the message as plain text.
    #[must_use]
    pub fn response(&self) -> Response<String> {
        let mut response = Response::new(format!("{self}\n"));
        *response.status_mut() = StatusCode::TOO_MANY_REQUESTS;
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        response.headers_mut().insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("text/plain; charset=utf-8"),
        );
        response
    }
}

/// A total with a limit for each account. Clones share it.
#[derive(Clone, Debug)]
pub struct Quota(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    what: &'static str,
    total_max: usize,
    /// The combined limit of accounts without access to the reserve.
    users_max: usize,
    account_max: usize,
    /// The limit per account once three quarters of the total are in use.
    crowded_max: usize,
    used: Mutex<Used>,
}

#[derive(Debug, Default)]
struct Used {
    total: usize,
    users: usize,
    accounts: HashMap<Account, usize>,
}

/// A part of a [`Quota`], until it is dropped.
#[derive(Debug)]
pub struct Permit {
    quota: Quota,
    account: Account,
    amount: usize,
}

impl Quota {
    /// A quarter of `total_max` is reserved for the control plane and nodes, and no other account
    /// gets more than a quarter. `what` is a plural, such as `watches`, for messages and metrics.
    #[must_use]
    pub fn new(what: &'static str, total_max: usize, account_max: usize) -> Self {
        let users_max = total_max - total_max / 4;
        let account_max = account_max.min(total_max.div_ceil(4));
        Self(Arc::new(Shared {
            what,
            total_max,
            users_max,
            account_max,
            crowded_max: account_max,
            used: Mutex::default(),
        }))
    }

    /// A quota for clients that never authenticate: a source gets at most half. The last quarter is
    /// for sources with low usage, so a few cannot take everything.
    #[must_use]
    pub fn public(what: &'static str, total_max: usize) -> Self {
        let account_max = total_max.div_ceil(2);
        let crowded_max = CROWDED_SOURCE_MAX;
        Self(Arc::new(Shared {
            what,
            total_max,
            users_max: total_max,
            account_max,
            crowded_max,
            used: Mutex::default(),
        }))
    }

    /// Takes `amount`, capped at the account's limit.
    ///
    /// # Errors
    /// A [`Refusal`] if the account's share or the total is exhausted.
    pub fn take(&self, account: &Account, amount: usize) -> Result<Permit, Refusal> {
        let Shared {
            what,
            total_max,
            users_max,
            account_max,
            crowded_max,
            ..
        } = *self.0;
        let amount = amount.min(account_max);
        let unreserved = if account.is_system() { 0 } else { amount };
        let mut used = self.0.used.lock();
        let is_crowded = used.total + amount > total_max - total_max / 4;
        let account_max = if is_crowded {
            account_max.min(crowded_max)
        } else {
            account_max
        };
        let own = used
            .accounts
            .get(account)
            .map_or(amount, |own| own + amount);
        let (reason, whose, limit): (_, &dyn std::fmt::Display, _) =
            if own > account_max && *account != Account::ControlPlane {
                ("account", account, account_max)
            } else if used.total + amount > total_max {
                ("total", &"this server", total_max)
            } else if used.users + unreserved > users_max {
                ("total", &"all users together", users_max)
            } else {
                used.total += amount;
                used.users += unreserved;
                used.accounts.insert(account.clone(), own);
                return Ok(Permit {
                    quota: self.clone(),
                    account: account.clone(),
                    amount,
                });
            };
        drop(used);
        Err(Refusal::new(what, reason, whose, limit))
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.quota.0.used.lock();
        used.total -= self.amount;
        used.users -= if self.account.is_system() {
            0
        } else {
            self.amount
        };
        match used.accounts.get_mut(&self.account) {
            Some(own) if *own > self.amount => *own -= self.amount,
            _ => drop(used.accounts.remove(&self.account)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_get_a_share_and_leave_the_reserve() {
        let quota = Quota::new("things", 8, 100);
        let take = |name: &str, amount| quota.take(&Account::User(name.into()), amount);
        let mut permits = vec![take("a", 1).unwrap(), take("a", 1).unwrap()];
        assert_eq!(
            take("a", 1).unwrap_err().to_string(),
            "too many things: the limit for user \"a\" is 2"
        );
        permits.extend([take("b", 2).unwrap(), take("c", 50).unwrap()]);
        assert_eq!(
            take("d", 1).unwrap_err().to_string(),
            "too many things: the limit for all users together is 6"
        );
        permits.extend(
            [Account::Node("n".into()), Account::ControlPlane]
                .map(|own| quota.take(&own, 1).unwrap()),
        );
        let full = quota.take(&Account::ControlPlane, 1).unwrap_err();
        assert_eq!(
            full.to_string(),
            "too many things: the limit for this server is 8"
        );
        assert!(
            Registry::global()
                .encode()
                .contains("skep_limit_refusals_total{limit=\"things\",reason=\"total\"} 2")
        );
        drop(permits);
        assert!(quota.0.used.lock().accounts.is_empty());
        let _all = [(); 4].map(|()| quota.take(&Account::ControlPlane, 2).unwrap());
    }

    #[test]
    fn a_few_sources_do_not_use_up_a_public_quota() {
        let quota = Quota::public("public things", 4_000);
        let take = |host| {
            quota
                .take(
                    &Account::Source(std::net::IpAddr::from([192, 0, 2, host]).into()),
                    1,
                )
                .ok()
        };
        let permits: Vec<Vec<Permit>> = (1..=4)
            .map(|host| std::iter::from_fn(|| take(host)).collect())
            .collect();
        assert_eq!(
            permits.iter().map(Vec::len).collect::<Vec<_>>(),
            [2_000, 1_000, 16, 16]
        );
    }
}
