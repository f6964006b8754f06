//! The chosen devices as the status of a claim.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult,
    DeviceRequestAllocationResult, ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;
use sha2::{Digest as _, Sha256};
use skep_kubernetes::Quantity;

use crate::allocator::spec;
use crate::pool::Reach;
use crate::search::Choice;

pub(crate) fn allocation(
    claim: &ResourceClaim,
    node: &Node,
    choices: &[&Choice<'_>],
) -> AllocationResult {
    let results = choices.iter().map(|choice| result(claim, choice)).collect();
    AllocationResult {
        devices: Some(DeviceAllocationResult {
            results: filled(results),
            config: filled(config(claim, choices)),
        }),
        node_selector: node_selector(node, choices),
        allocation_timestamp: None,
    }
}

fn filled<T>(list: Vec<T>) -> Option<Vec<T>> {
    Some(list).filter(|list| !list.is_empty())
}

fn result(claim: &ResourceClaim, choice: &Choice<'_>) -> DeviceRequestAllocationResult {
    let offer = &choice.offer;
    let alternative = choice.alternative;
    let mut result = DeviceRequestAllocationResult {
        request: alternative.name.clone(),
        driver: offer.slice.driver.clone(),
        pool: offer.slice.pool.name.clone(),
        device: offer.device.name.clone(),
        admin_access: alternative.is_admin.then_some(true),
        tolerations: filled(alternative.tolerations.clone()),
        binding_conditions: offer.device.binding_conditions.clone(),
        binding_failure_conditions: offer.device.binding_failure_conditions.clone(),
        ..DeviceRequestAllocationResult::default()
    };
    if offer.is_shared() {
        result.share_id = Some(share_id(claim, &result));
        let consumed = choice
            .consumed
            .iter()
            .map(|(name, taken)| ((*name).to_owned(), shortest(*taken)));
        result.consumed_capacity = (!choice.consumed.is_empty()).then(|| consumed.collect());
    }
    result
}

/// Formats as `4Gi` rather than `4294967296`.
fn shortest(amount: Quantity) -> ApiQuantity {
    let decimal = amount.to_string();
    let binary = amount.in_binary();
    ApiQuantity(if amount.is_whole() && binary.len() < decimal.len() {
        binary
    } else {
        decimal
    })
}

/// A unique UUID for a share (RFC 9562, version 8).
fn share_id(claim: &ResourceClaim, result: &DeviceRequestAllocationResult) -> String {
    let DeviceRequestAllocationResult {
        request,
        driver,
        pool,
        device,
        ..
    } = result;
    let uid = claim.metadata.uid.as_deref().unwrap_or_default();
    let digest = Sha256::digest(format!("{uid} {request} {driver} {pool} {device}"));
    let hex = String::from_iter(digest.iter().map(|byte| format!("{byte:02x}")));
    format!(
        "{}-{}-8{}-8{}-{}",
        &hex[..8],
        &hex[8..12],
        &hex[12..15],
        &hex[15..18],
        &hex[18..30]
    )
}

/// The configuration of the classes, then that of the claim, which takes precedence in drivers.
fn config(claim: &ResourceClaim, choices: &[&Choice<'_>]) -> Vec<DeviceAllocationConfiguration> {
    let mut config = Vec::new();
    let mut seen = BTreeSet::new();
    for class in choices
        .iter()
        .map(|choice| &choice.alternative.class)
        .filter(|class| seen.insert(&class.metadata.name))
    {
        let of_class = choices
            .iter()
            .filter(|choice| choice.alternative.class.metadata.name == class.metadata.name);
        let mut requests: Vec<String> = of_class
            .map(|choice| choice.alternative.name.clone())
            .collect();
        requests.dedup();
        config.extend(
            class
                .spec
                .iter()
                .flat_map(|spec| spec.config.iter().flatten())
                .map(|own| DeviceAllocationConfiguration {
                    source: "FromClass".to_owned(),
                    requests: Some(requests.clone()),
                    opaque: own.opaque.clone(),
                }),
        );
    }
    let of_claim = spec(claim)
        .into_iter()
        .flat_map(|spec| spec.config.iter().flatten());
    let applying = of_claim.filter(|own| {
        choices
            .iter()
            .any(|choice| choice.alternative.is_in(own.requests.as_ref()))
    });
    config.extend(applying.map(|own| DeviceAllocationConfiguration {
        source: "FromClaim".to_owned(),
        requests: own.requests.clone(),
        opaque: own.opaque.clone(),
    }));
    config
}

/// The nodes that can use all the devices. `None` if all nodes can.
fn node_selector(node: &Node, choices: &[&Choice<'_>]) -> Option<NodeSelector> {
    let mut expressions = Vec::new();
    let mut fields = Vec::new();
    for offer in choices.iter().map(|choice| &choice.offer) {
        let reach = Reach::of(offer.slice, offer.device);
        if matches!(reach, Reach::Node(_)) || offer.device.binds_to_node == Some(true) {
            let key = "metadata.name".to_owned();
            let operator = "In".to_owned();
            let values = Vec::from_iter(node.metadata.name.clone());
            (expressions, fields) = (
                Vec::new(),
                vec![NodeSelectorRequirement {
                    key,
                    operator,
                    values: Some(values),
                }],
            );
            break;
        }
        let Reach::Selected(selector) = reach else {
            continue;
        };
        // The API allows one term.
        for term in &selector.node_selector_terms {
            for (all, own) in [
                (&mut expressions, &term.match_expressions),
                (&mut fields, &term.match_fields),
            ] {
                let new: Vec<_> = own
                    .iter()
                    .flatten()
                    .filter(|one| !all.contains(*one))
                    .cloned()
                    .collect();
                all.extend(new);
            }
        }
    }
    let term = NodeSelectorTerm {
        match_expressions: filled(expressions),
        match_fields: filled(fields),
    };
    (term != NodeSelectorTerm::default()).then(|| NodeSelector {
        node_selector_terms: vec![term],
    })
}
