//! Writes allocations and reservations, each only if the claim has not changed since it was read.

use std::time::Duration;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::api::{Patch, PatchParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use skep_informer::Lenient;
use skep_kubernetes::resourceclaim::{FINALIZER, allocation, consumer, is_reserved_for, results};

use super::extended::{Provided, plan_claim};
use super::ledger::Ledger;
use crate::framework::Attempt;

/// How long a pod waits for devices with binding conditions (KEP-5007).
const READY_WITHIN: SignedDuration = SignedDuration::from_mins(10);
/// A conflict means that another pod got its reservation, and a claim has room for 256.
const CONFLICTS_MAX: usize = 256;
/// The interval at which a waiting pod checks its timeout.
const TICK: Duration = Duration::from_secs(5);

fn api(client: &Client, claim: &ResourceClaim) -> Api<ResourceClaim> {
    Api::namespaced(client.clone(), &claim.namespace().unwrap_or_default())
}

fn named(claim: &ResourceClaim) -> String {
    format!(
        "claim {}/{}",
        claim.namespace().unwrap_or_default(),
        claim.name_any()
    )
}

fn failure(what: &str, claim: &ResourceClaim, error: kube::Error) -> String {
    format!(
        "{what} {}: {}",
        named(claim),
        skep_informer::describe(&error)
    )
}

/// Refreshes the cache.
pub(super) async fn read(
    ledger: &Ledger,
    client: &Client,
    claim: &ResourceClaim,
) -> Result<(), String> {
    let read = api(client, claim).get(&claim.name_any()).await;
    read.map(|read| ledger.claims.record(read))
        .map_err(|error| failure("get", claim, error))
}

/// Creates the claim for a pod's extended resources. Devices are allocated only after the pod's
/// status names the claim, so that none leak if the scheduler crashes between two writes.
pub(super) async fn create_extended(
    ledger: &Ledger,
    attempt: Attempt<'_>,
    provided: &Provided,
) -> Result<ResourceClaim, String> {
    let (mut claim, mappings) = plan_claim(&attempt.pod.pod, provided);
    let pod_uid = claim.metadata.uid.take();
    let created = api(attempt.client, &claim)
        .create(&PostParams::default(), &claim)
        .await;
    let created = created.map_err(|error| failure("create", &claim, error))?;
    ledger.claims.record(created.clone());
    let status =
        serde_json::json!({"resourceClaimName": created.name_any(), "requestMappings": mappings});
    let patch = serde_json::json!({
        "metadata": {"uid": pod_uid},
        "status": {"extendedResourceClaimStatus": status},
    });
    let pods = Api::<Lenient<Pod>>::namespaced(attempt.client.clone(), attempt.pod.namespace());
    let named = pods
        .patch_status(
            attempt.pod.name(),
            &PatchParams::default(),
            &Patch::Merge(patch),
        )
        .await;
    named.map_err(|error| failure("update the pod's status with", &created, error))?;
    Ok(created)
}

/// Reserves a claim for the pod, with the `chosen` devices or its existing allocation.
pub(super) async fn reserve(
    ledger: &Ledger,
    attempt: Attempt<'_>,
    claim: &ResourceClaim,
    chosen: Option<&AllocationResult>,
) -> Result<(), String> {
    for _ in 0..CONFLICTS_MAX {
        let latest = ledger
            .latest(claim)
            .filter(|latest| latest.metadata.deletion_timestamp.is_none());
        let latest =
            latest.ok_or_else(|| format!("{} got deleted in the meantime", named(claim)))?;
        if allocation(&latest) != allocation(claim) {
            let what = if allocation(&latest).is_some() {
                "allocated"
            } else {
                "deallocated"
            };
            return Err(format!(
                "{} got {what} elsewhere in the meantime",
                named(claim)
            ));
        }
        match write(ledger, attempt, latest.as_ref().clone(), chosen).await {
            Ok(()) => {
                if chosen.is_some() {
                    ledger.end_reservation(claim);
                }
                return Ok(());
            }
            Err(kube::Error::Api(status)) if status.code == 409 => {
                read(ledger, attempt.client, claim).await?;
            }
            Err(error) => return Err(failure("add reservation to", claim, error)),
        }
    }
    Err(format!("{}: too many conflicts", named(claim)))
}

async fn write(
    ledger: &Ledger,
    attempt: Attempt<'_>,
    mut claim: ResourceClaim,
    chosen: Option<&AllocationResult>,
) -> kube::Result<()> {
    if is_reserved_for(&claim, &attempt.pod.pod) {
        return Ok(());
    }
    let api = api(attempt.client, &claim);
    let name = claim.name_any();
    let params = PostParams::default();
    if chosen.is_some()
        && claim
            .finalizers()
            .iter()
            .all(|finalizer| finalizer != FINALIZER)
    {
        claim.finalizers_mut().push(FINALIZER.to_owned());
        claim = api.replace(&name, &params, &claim).await?;
    }
    let status = claim.status.get_or_insert_default();
    if let Some(chosen) = chosen {
        status.allocation = Some(AllocationResult {
            allocation_timestamp: Some(Time(Timestamp::now())),
            ..chosen.clone()
        });
    }
    status
        .reserved_for
        .get_or_insert_default()
        .push(consumer(&attempt.pod.pod));
    ledger
        .claims
        .record(api.replace_status(&name, &params, &claim).await?);
    Ok(())
}

/// Deallocates a claim, so that it can get other devices.
pub(super) async fn deallocate(
    ledger: &Ledger,
    client: &Client,
    claim: &ResourceClaim,
) -> Result<(), String> {
    let emptied = ResourceClaim {
        status: Some(Default::default()),
        ..claim.clone()
    };
    let written = api(client, claim)
        .replace_status(&claim.name_any(), &PostParams::default(), &emptied)
        .await;
    written
        .map(|written| ledger.claims.record(written))
        .map_err(|error| failure("deallocate", claim, error))
}

/// Whether the drivers have reported all binding conditions of the claim's devices.
///
/// # Errors
/// A driver reported a failure, or the timeout expired.
pub(super) fn readiness(claim: &ResourceClaim) -> Result<bool, String> {
    let Some(allocation) = allocation(claim) else {
        return Err(format!("{} got deallocated", named(claim)));
    };
    let mut is_ready = true;
    for result in results(allocation) {
        let statuses = claim
            .status
            .iter()
            .flat_map(|status| status.devices.iter().flatten());
        let own = statuses.filter(|own| {
            (&own.driver, &own.pool, &own.device) == (&result.driver, &result.pool, &result.device)
        });
        let holding: Vec<_> = own
            .flat_map(|own| own.conditions.iter().flatten())
            .filter(|one| one.status == "True")
            .collect();
        let find = |kind: &String| holding.iter().find(|condition| condition.type_ == *kind);
        if let Some(failed) = result
            .binding_failure_conditions
            .iter()
            .flatten()
            .find_map(find)
        {
            let name = claim.name_any();
            let reason = &failed.reason;
            let message = &failed.message;
            return Err(format!(
                "device binding failed: claim={name}, reason={reason}, message={message:?}"
            ));
        }
        is_ready &= result
            .binding_conditions
            .iter()
            .flatten()
            .all(|kind| find(kind).is_some());
    }
    let is_late = |since: &Time| Timestamp::now().duration_since(since.0) > READY_WITHIN;
    if !is_ready
        && allocation
            .allocation_timestamp
            .as_ref()
            .is_some_and(is_late)
    {
        return Err(format!(
            "device binding timeout: claim={}",
            claim.name_any()
        ));
    }
    Ok(is_ready)
}

pub(super) async fn wait_until_ready(ledger: &Ledger, claim: &ResourceClaim) -> Result<(), String> {
    let mut changes = ledger.changes.subscribe();
    loop {
        let latest = ledger
            .latest(claim)
            .ok_or_else(|| format!("{} got deleted in the meantime", named(claim)))?;
        if readiness(&latest)? {
            return Ok(());
        }
        let _either = tokio::time::timeout(TICK, changes.changed()).await;
    }
}
