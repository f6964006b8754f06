//! Eviction: deletes a pod if its disruption budget allows it.

use http::{Response, StatusCode};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::api::policy::v1::{Eviction, PodDisruptionBudget};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Preconditions, Time};
use skep_registry::{
    DisruptionError, Object, can_evict_unhealthy, can_ignore_pdb, check_and_decrement, covers_pod,
    typed_mut, typed_ref,
};

use super::subresource::admit_posted;
use super::{delete, encoder};
use crate::object::{Cached, Served};
use crate::request::negotiate::Output;
use crate::request::{Call, input};
use crate::response::status::{self, ApiError};
use crate::response::{self, Body};
use crate::storage::Target;
use crate::write::{self, DeleteOptions, Part, WriteOptions, Writer};

/// How long a client waits before it retries if the budget has not been computed yet.
const RETRY_SECONDS: i32 = 10;

pub(super) async fn evict(
    writer: &Writer,
    target: &Target,
    mut call: Call,
    output: Output,
) -> Result<Response<Body>, ApiError> {
    let body = std::mem::replace(&mut call.body, response::full(""));
    let mut parsed = input::parse(&call.headers, &input::read(body).await?)?;
    // Upstream still accepts the beta version, which has the same fields.
    if let Some(version) = parsed
        .value
        .get_mut("apiVersion")
        .filter(|version| version.as_str() == Some("policy/v1beta1"))
    {
        *version = "policy/v1".into();
    }
    let (eviction, warnings) = input::typed::<Eviction>(parsed, call.query.field_validation()?)?;
    call.warnings.extend(warnings);
    let dry_run = eviction
        .delete_options
        .as_ref()
        .map_or(Ok(false), delete::is_dry_run)?
        || call.query.dry_run()?;
    let mut write_options = call.write_options("eviction", dry_run);
    let eviction = admit_posted(writer, &write_options, target, eviction).await?;
    write_options.request.internal = true;
    let name = eviction.metadata.name.as_deref().unwrap_or_default();
    if !name.is_empty() && name != target.name {
        return Err(ApiError::bad_request(
            "name in URL does not match name in Eviction object",
        ));
    }
    let mut options = delete::validate_options(eviction.delete_options.unwrap_or_default())?;
    let current = writer.storage.current(target).await?;
    let decoded = current
        .decode(&target.served)
        .ok_or_else(|| target.not_found())?;
    let pod = typed_ref::<Pod>(&*decoded).ok_or_else(ApiError::no_such_path)?;
    if !can_ignore_pdb(pod) {
        match budget(writer, target, pod)? {
            // The pod is evicted outside the budget. This must still hold when it is deleted.
            Some((_, existing)) if can_evict_unhealthy(&existing, pod) => {
                pin_version(&mut options, &current);
            }
            Some((budget, _)) => {
                consume_disruption(writer, &write_options, &budget, &target.name).await?;
            }
            None => {}
        }
    }
    if options.preconditions.resource_version.is_none() {
        set_disruption_target(writer, &write_options, target).await?;
    }
    write::delete(writer, &write_options, target, &options).await?;
    Ok(encoder::render(
        StatusCode::CREATED,
        &status::created(),
        output,
    ))
}

fn pin_version(options: &mut DeleteOptions, current: &Cached) {
    let version = options
        .preconditions
        .resource_version
        .take()
        .unwrap_or_else(|| current.revision.to_string());
    let uid = options.preconditions.uid.take();
    options.preconditions = Preconditions {
        resource_version: Some(version),
        uid,
    };
}

/// The budget that covers the pod. More than one is an error.
fn budget(
    writer: &Writer,
    target: &Target,
    pod: &Pod,
) -> Result<Option<(Target, PodDisruptionBudget)>, ApiError> {
    let Some(served) = Served::find(
        &writer.storage.cache.registry(),
        "policy",
        "v1",
        "poddisruptionbudgets",
    ) else {
        return Ok(None);
    };
    let namespace = target.namespace.clone().unwrap_or_default();
    let all = writer
        .storage
        .cache
        .list(&served, &format!("{namespace}/"))
        .items;
    let decoded = all.iter().filter_map(|cached| cached.decode(&served));
    let mut covering = decoded
        .filter_map(|budget| typed_ref::<PodDisruptionBudget>(&*budget).cloned())
        .filter(|b| covers_pod(b, pod));
    let first = covering.next();
    let second = covering.next();
    if second.is_some() {
        let message = "This pod has more than one PodDisruptionBudget, which the eviction subresource does not support.";
        return Err(ApiError::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "",
            message,
        ));
    }
    let located = |budget: PodDisruptionBudget| {
        let name = budget.metadata.name.clone().unwrap_or_default();
        (
            Target {
                served: served.clone(),
                namespace: target.namespace.clone(),
                name,
            },
            budget,
        )
    };
    Ok(first.map(located))
}

/// Uses up one of the budget's allowed disruptions for this pod.
async fn consume_disruption(
    writer: &Writer,
    write_options: &WriteOptions,
    budget: &Target,
    pod: &str,
) -> Result<(), ApiError> {
    let mut change = |_: &Cached, old: &dyn Object| {
        let mut new = old.clone_object();
        let current =
            typed_mut::<PodDisruptionBudget>(&mut *new).ok_or_else(ApiError::no_such_path)?;
        check_and_decrement(current, pod, Timestamp::now())
            .map_err(|refusal| refused(&budget.name, refusal))?;
        Ok(new)
    };
    write::update(writer, write_options, budget, Part::Server, &mut change)
        .await
        .map(drop)
}

fn refused(budget: &str, refusal: DisruptionError) -> ApiError {
    match refusal {
        DisruptionError::Processing(why) => ApiError::disruption(why, Some(RETRY_SECONDS)),
        DisruptionError::Exhausted(why) => ApiError::disruption(why, None),
        DisruptionError::Broken(why) => ApiError::broken_budget(budget, &why),
    }
}

/// Adds the condition `DisruptionTarget` to the pod's status.
async fn set_disruption_target(
    writer: &Writer,
    write_options: &WriteOptions,
    target: &Target,
) -> Result<(), ApiError> {
    let mut change = |_: &Cached, old: &dyn Object| {
        let mut new = old.clone_object();
        let pod = typed_mut::<Pod>(&mut *new).ok_or_else(ApiError::no_such_path)?;
        let generation = pod.metadata.generation;
        let conditions = pod
            .status
            .get_or_insert_default()
            .conditions
            .get_or_insert_default();
        conditions.retain(|condition| condition.type_ != "DisruptionTarget");
        conditions.push(PodCondition {
            type_: "DisruptionTarget".to_owned(),
            status: "True".to_owned(),
            reason: Some("EvictionByEvictionAPI".to_owned()),
            message: Some("Eviction API: evicting".to_owned()),
            last_transition_time: Some(Time(Timestamp::now())),
            observed_generation: generation,
            ..PodCondition::default()
        });
        Ok(new)
    };
    write::update(writer, write_options, target, Part::Server, &mut change)
        .await
        .map(drop)
}
