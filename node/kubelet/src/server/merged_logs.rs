//! `GET /skep/logs`: the logs of all containers of this node, merged by time. Parameters:
//! `namespace`, `selector` (a `LabelSelector` in JSON), `sinceTime`, `grep` (a regular expression)
//! and `follow`.

use std::collections::{BTreeMap, HashMap};

use axum::body::Body;
use axum::extract::{Query, State};
use axum::response::IntoResponse;
use http::header::CONTENT_TYPE;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::core::{Selector, SelectorExt as _};
use tokio::sync::mpsc;

use super::{Rejection, Server, bad, logs};
use crate::log::{Filter, Labels, pattern, send_merged};

/// Chunks that wait for the client.
const CHUNKS_MAX: usize = 4;

pub(super) async fn get(
    State(server): State<Server>,
    Query(query): Query<HashMap<String, String>>,
) -> Result<impl IntoResponse, Rejection> {
    let filter = filter(&query).map_err(bad)?;
    let (out, mut chunks) = mpsc::channel(CHUNKS_MAX);
    let root = server.context.options.pod_logs_dir();
    let pods = server.pods;
    // A thread of its own, since it may live for hours.
    std::thread::spawn(move || {
        let labels = || -> Labels {
            let all = pods.pods().into_iter().map(|pod| pod.metadata.clone());
            all.filter_map(|meta| Some((meta.uid?, meta.labels.unwrap_or_default())))
                .collect()
        };
        send_merged(&root, &filter, &labels, &out);
    });
    let stream = futures::stream::poll_fn(move |context| chunks.poll_recv(context));
    Ok((
        [(CONTENT_TYPE, "application/jsonl")],
        Body::from_stream(stream),
    ))
}

fn filter(query: &HashMap<String, String>) -> Result<Filter, String> {
    let invalid = |name: &str, error: &dyn std::fmt::Display| format!("{name}: {error}");
    let text = |name: &str| query.get(name).filter(|text| !text.is_empty());
    let selector: Option<LabelSelector> = match text("selector") {
        Some(json) => serde_json::from_str(json).map_err(|error| invalid("selector", &error))?,
        None => None,
    };
    let selector = selector
        .map(Selector::try_from)
        .transpose()
        .map_err(|error| invalid("selector", &error))?;
    let labels = move |labels: &BTreeMap<String, String>| {
        selector
            .as_ref()
            .is_none_or(|wanted| wanted.matches(labels))
    };
    Ok(Filter {
        namespace: text("namespace").cloned(),
        labels: Box::new(labels),
        since: text("sinceTime")
            .map(|at| at.parse())
            .transpose()
            .map_err(|error| invalid("sinceTime", &error))?,
        pattern: text("grep")
            .map(|re| pattern(re))
            .transpose()
            .map_err(|error| invalid("grep", &error))?,
        follow: logs::flag(query, "follow"),
    })
}
