//! `metrics.k8s.io`: the resource usage of nodes and pods. A [`Sampler`] scrapes it from the
//! kubelets.
//!
//! No APIService is registered for the group, so that Helm can install metrics-server's own.

mod reading;
mod sampler;
mod series;

use std::sync::Arc;

use http::{Response, StatusCode};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use skep_registry::{
    ContainerMetrics, NodeMetrics, Object, PodMetrics, TypedObject, resource_usage,
};

pub(crate) use self::sampler::Sampler;
use self::sampler::Usage;
use super::encoder::{Include, ListMeta, ResponseEncoder};
use crate::object::{Cached, Served};
use crate::request::info::RequestInfo;
use crate::request::negotiate::Output;
use crate::request::{Call, Selection};
use crate::resource;
use crate::response::Body;
use crate::response::status::ApiError;
use crate::storage::Storage;

pub(crate) const GROUP: &str = "metrics.k8s.io";

pub(crate) async fn handle(
    sampler: Option<&Arc<Sampler>>,
    storage: &Storage,
    served: Served,
    path: &RequestInfo,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    resource::check_scope(&served, path)?;
    let options = call.query.list_options()?;
    let selection = Selection::new(
        &served,
        path.namespace.as_deref(),
        path.name.as_deref(),
        &options,
    )?;
    // The kinds have the same names as those of the measured objects.
    let measured = Served::find(&storage.cache.registry(), "", "v1", &served.plural);
    let (Some(sampler), Some(measured)) = (sampler, measured) else {
        return Err(ApiError::unavailable(
            "this server has no credentials for nodes",
        ));
    };
    let output = Output::of_custom(&call.headers, &call.query)?;
    let encoder = ResponseEncoder {
        served,
        output,
        include: Include::of(&call.query)?,
    };
    let usage = sampler.usage().await?;
    storage.catch_up().await?;
    let objects = storage.cache.list(&measured, &selection.prefix).items;
    let selected = objects.iter().filter(|object| selection.matches(object));
    let items: Vec<_> = selected
        .filter_map(|object| metrics(&encoder.served, object, &usage).map(Arc::new))
        .collect();
    match (&path.name, items.first()) {
        (None, _) => Ok(encoder.list(&ListMeta::default(), items)),
        (Some(_), Some(item)) => Ok(encoder.object(StatusCode::OK, item)),
        (Some(_), None) => Err(not_found(&encoder.served, &selection.prefix)),
    }
}

/// In metrics-server's wording.
fn not_found(served: &Served, key: &str) -> ApiError {
    ApiError::not_found(&served.kind.to_lowercase(), GROUP, key)
}

/// The metrics of a node or pod, if it was measured.
fn metrics(served: &Served, object: &Cached, usage: &Usage) -> Option<Cached> {
    let (namespace, name) = object
        .key
        .split_once('/')
        .map_or((None, &*object.key), |(space, name)| (Some(space), name));
    let labels = object
        .selectable
        .labels
        .iter()
        .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let metadata = ObjectMeta {
        name: Some(name.to_owned()),
        namespace: namespace.map(str::to_owned),
        labels: Some(labels.collect())
            .filter(|labels: &std::collections::BTreeMap<_, _>| !labels.is_empty()),
        creation_timestamp: Some(Time(Timestamp::now())),
        ..ObjectMeta::default()
    };
    let made: Box<dyn Object> = if namespace.is_none() {
        let rate = usage.nodes.get(name)?;
        let amounts = resource_usage(rate.cpu_nanos, rate.memory_bytes);
        Box::new(TypedObject(NodeMetrics::new(
            metadata,
            rate.at,
            rate.window,
            amounts,
        )))
    } else {
        let containers = usage.pods.get(&*object.key)?;
        let first = containers.first()?.1;
        let containers = containers.iter().map(|(name, rate)| ContainerMetrics {
            name: name.clone(),
            usage: resource_usage(rate.cpu_nanos, rate.memory_bytes),
        });
        Box::new(TypedObject(PodMetrics::new(
            metadata,
            first.at,
            first.window,
            containers.collect(),
        )))
    };
    Some(Cached::new(
        served,
        object.key.to_string(),
        0,
        &made.to_json(),
        &*made,
    ))
}
