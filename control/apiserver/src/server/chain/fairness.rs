//! Priority and fairness (KEP-1040). A watch holds its seat until it has started; other streams are
//! exempt.

use std::time::Instant;

use http::{HeaderName, HeaderValue, StatusCode};

use super::{Answer, Next};
use crate::authz::Action;
use crate::metrics::{GaugeGuard, RequestMetrics};
use crate::object::Served;
use crate::request::info::{Path, RequestInfo, Verb};
use crate::request::{Call, negotiate};
use crate::response::status::ApiError;
use crate::server::Inner;

/// A list takes one seat for each of these objects, up to [`LIST_SEATS_MAX`]. Upstream's values.
const OBJECTS_PER_SEAT: usize = 100;
const LIST_SEATS_MAX: usize = 10;

const SCHEMA_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-flowschema-uid");
const LEVEL_UID: HeaderName = HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid");

pub(super) fn step(server: &Inner, mut call: Call, next: Next) -> Answer<'_> {
    Box::pin(async move {
        let (action, seats, verb) = match &*call.info {
            Path::Resource(info) if info.is_long_running() && info.verb != Verb::Watch => {
                return next.run(server, call).await;
            }
            Path::Resource(info) => (info.action(None), seats(server, info, &call), info.verb),
            Path::NonResource(_) => (
                Action::Path {
                    verb: &call.method.as_str().to_lowercase(),
                    path: &call.path,
                },
                1,
                Verb::Get,
            ),
        };
        let began = Instant::now();
        let turn = server.fairness.wait(&call.user, &action, seats).await;
        let turn = turn.map_err(|_| reject(server, &call))?;
        call.queued = call.queued.saturating_add(began.elapsed());
        let _in_flight = GaugeGuard::inflight(verb);
        let mut response = next.run(server, call).await?;
        if let Some(turn) = turn {
            for (name, uid) in [
                (SCHEMA_UID, &turn.flow.schema_uid),
                (LEVEL_UID, &turn.level_uid),
            ] {
                response
                    .headers_mut()
                    .extend(HeaderValue::from_str(uid).ok().map(|uid| (name, uid)));
            }
        }
        Ok(response)
    })
}

/// Counts a rejected request. Names that the server does not serve must not become labels.
fn reject(server: &Inner, call: &Call) -> ApiError {
    let is_served = |info: &RequestInfo| {
        Served::find(
            &server.registry(),
            &info.group,
            &info.version,
            &info.resource,
        )
        .is_some_and(|served| {
            info.subresource
                .as_ref()
                .is_none_or(|name| served.subresources.iter().any(|known| known.name() == name))
        })
    };
    let unknown = RequestInfo {
        verb: Verb::Other,
        ..RequestInfo::default()
    };
    let info = match &*call.info {
        Path::Resource(info) if is_served(info) => info,
        _ => &unknown,
    };
    RequestMetrics::new(info, negotiate::is_apply(&call.headers), false)
        .terminate(StatusCode::TOO_MANY_REQUESTS);
    ApiError::too_many_requests()
}

/// The cost of a list depends on the number of objects that it scans.
fn seats(server: &Inner, info: &RequestInfo, call: &Call) -> u32 {
    if info.verb != Verb::List {
        return 1;
    }
    let served = Served::find(
        &server.registry(),
        &info.group,
        &info.version,
        &info.resource,
    );
    let prefix = info
        .namespace
        .as_ref()
        .map(|namespace| format!("{namespace}/"))
        .unwrap_or_default();
    let most = LIST_SEATS_MAX * OBJECTS_PER_SEAT;
    let most = call
        .query
        .get("limit")
        .and_then(|limit| limit.parse().ok())
        .filter(|limit| *limit > 0)
        .map_or(most, |limit: usize| limit.min(most));
    let count = served.map_or(0, |served| {
        server.writer.storage.cache.count(&served, &prefix, most)
    });
    u32::try_from(count.div_ceil(OBJECTS_PER_SEAT))
        .unwrap_or(1)
        .max(1)
}
