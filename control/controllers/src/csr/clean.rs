//! Decides when a request is deleted.

use std::cmp::Reverse;
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;

use super::{has_condition, is_issued};

pub(super) type Requests = Vec<Arc<CertificateSigningRequest>>;

/// The retention of a decided request.
const DECIDED: SignedDuration = SignedDuration::from_hours(1);
/// The retention of a pending request.
const PENDING: SignedDuration = SignedDuration::from_hours(24);
/// The pending CertificateSigningRequests of one node. Beyond the limit, its oldest are deleted.
#[doc(alias = "limit")]
const NODE_REQUESTS_MAX: usize = 16;

/// Splits a node's pending requests into those that are kept and those beyond the limit.
pub(super) fn split_at_limit(mut kept: Requests) -> (Requests, Requests) {
    // Timestamps have whole seconds.
    kept.sort_by_cached_key(|csr| {
        let version = csr
            .metadata
            .resource_version
            .as_ref()
            .and_then(|text| text.parse::<u64>().ok());
        Reverse((csr.metadata.creation_timestamp.clone(), version))
    });
    let excess = kept.split_off(NODE_REQUESTS_MAX.min(kept.len()));
    (kept, excess)
}

/// The time until the request is deleted; zero or negative if it is due.
pub(super) fn time_left(csr: &CertificateSigningRequest, now: Timestamp) -> SignedDuration {
    let conditions = || {
        csr.status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten())
    };
    let decided = conditions()
        .filter_map(|condition| condition.last_update_time.as_ref())
        .map(|time| time.0)
        .max();
    let created = csr
        .metadata
        .creation_timestamp
        .as_ref()
        .map_or(now, |time| time.0);
    let done = is_issued(csr) || has_condition(csr, "Denied") || has_condition(csr, "Failed");
    let (since, keep) = if done {
        (decided.unwrap_or(created), DECIDED)
    } else {
        (created, PENDING)
    };
    keep.saturating_sub(now.duration_since(since))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_nodes_oldest_requests_are_beyond_the_limit() {
        let request = |index: usize| {
            let created = format!("2026-01-01T00:00:0{}Z", index / 10);
            let meta =
                json!({"resourceVersion": (index + 9).to_string(), "creationTimestamp": created});
            Arc::new(skep_codec::from_value(json!({"metadata": meta, "spec": {}})).unwrap())
        };
        let excess = |count| split_at_limit((0..count).map(request).collect()).1;
        assert_eq!(excess(NODE_REQUESTS_MAX), []);
        assert_eq!(excess(NODE_REQUESTS_MAX + 2), [request(1), request(0)]);
    }

    #[test]
    fn decided_requests_expire_after_an_hour_and_pending_after_a_day() {
        let left = |status: Value| {
            let meta = json!({"name": "a", "creationTimestamp": "2026-01-01T00:00:00Z"});
            let csr =
                skep_codec::from_value(json!({"metadata": meta, "spec": {}, "status": status}))
                    .unwrap();
            time_left(&csr, "2026-01-01T02:00:00Z".parse().unwrap()).as_hours()
        };
        assert_eq!(left(json!({})), 22);
        let decided = |what: &str| {
            json!([{
                "type": what,
                "status": "True",
                "lastUpdateTime": "2026-01-01T00:30:00Z",
            }])
        };
        assert_eq!(
            left(json!({"conditions": decided("Approved")})),
            22,
            "it may still be signed"
        );
        assert_eq!(left(json!({"conditions": decided("Denied")})), 0);
        assert_eq!(
            left(json!({"conditions": decided("Approved"), "certificate": "eA=="})),
            0
        );
    }
}
