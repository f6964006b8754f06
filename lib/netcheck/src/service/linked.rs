//! The checks of Services that have backends in linked clusters.

use std::collections::BTreeSet;

use skep_balancing::{CLUSTERS, Clusters, LOCAL_CLUSTER, derived_name, is_derived_name};
use skep_multicluster::IMPORT_NAME;
use skep_netmodel::slice::Slice;

use crate::Kind;
use crate::Severity::{Error, Note, Warning};
use crate::finding::{Problem, some_of};
use crate::index::Index;
use crate::object::{Service, protocol};

/// The findings that say that a Service has no backends of its own.
const NO_OWN_BACKENDS: [&str; 4] = [
    "NoEndpoints",
    "NoPods",
    "ScaledToZero",
    "SelectorMatchesNothing",
];

/// Corrects the `problems` of a Service's own backends, and adds those of the linked ones.
pub(super) fn check(index: &Index<'_>, service: &Service, problems: &mut Vec<Problem>) {
    if !index
        .cluster
        .knows(Kind::EndpointSlice, &service.metadata.namespace)
    {
        // Another cluster may have its backends.
        let is_linked = service.annotation(CLUSTERS).is_some();
        return problems.retain(|it| !(is_linked && NO_OWN_BACKENDS.contains(&it.reason)));
    }
    let import = service.metadata.labels.get(IMPORT_NAME);
    let import = import.filter(|_| is_derived_name(&service.metadata.name));
    if let Some(import) = import {
        // The controller writes its slices, so the usual remedies do not apply.
        let is_empty = problems.iter().any(|it| it.reason == "NoEndpoints");
        problems.clear();
        let cause = format!("no cluster that exports {import} has a ready endpoint");
        let remedy = format!("see kubectl describe serviceimport {import}, and those clusters");
        let is_recent = index.is_recent(&service.metadata.creation_timestamp);
        problems
            .extend(is_empty.then(|| Error.unless(is_recent).of("NoEndpoints", &cause, &remedy)));
    }

    let clusters = match Clusters::parse(&service.metadata.annotations) {
        Ok(Some(clusters)) => clusters,
        Ok(None) => return,
        Err(invalid) => {
            let cause = format!("{CLUSTERS} is ignored: it {}", invalid.detail);
            return problems.push(Warning.of("LinkedClusterUnused", &cause, "correct it"));
        }
    };
    let own = &service.metadata.name;
    let name = import.map_or_else(|| derived_name(own), |_| own.clone());
    let slices = index
        .slices
        .get(&(service.metadata.namespace.as_str(), name.as_str()));
    let slices = slices.into_iter().flatten().copied();
    let slices = slices.filter(|it| it.is_remote && !it.skips_proxy);
    let slices = Vec::from_iter(slices.filter(|it| it.ready().next().is_some()));
    let serving = BTreeSet::from_iter(slices.iter().filter_map(|it| it.linked_cluster()));

    if !serving.is_empty() && service.spec.internal_traffic_policy.as_deref() == Some("Local") {
        let cause = "internalTrafficPolicy is Local, so the cluster IP excludes linked clusters";
        let remedy = "set it to Cluster; an import has the value of its oldest export";
        problems.retain(|it| !NO_OWN_BACKENDS.contains(&it.reason));
        return problems.push(Warning.of("LinkedClusterUnused", cause, remedy));
    }
    if import.is_some() && clusters == Clusters::All {
        return;
    }
    let unused = unused(index, service, &clusters, &serving, &slices);
    if !serving.is_empty() && !service.is_headless() {
        problems.retain(|it| !NO_OWN_BACKENDS.contains(&it.reason));
        let cause = format!(
            "it has backends in the linked clusters {}",
            some_of(serving.iter())
        );
        problems.push(Note.of("LinkedBackends", &cause, "see skep net service get"));
    }
    problems.extend(unused);
}

/// Why a linked cluster gets less than the annotation says.
fn unused(
    index: &Index<'_>,
    service: &Service,
    clusters: &Clusters,
    serving: &BTreeSet<&str>,
    slices: &[&Slice],
) -> Option<Problem> {
    let name = &service.metadata.name;
    let warning =
        |cause: &str, remedy: &str| Some(Warning.of("LinkedClusterUnused", cause, remedy));
    let export = format!(
        "export {name} there, with a cluster IP and the same ports, and see skep cluster status"
    );
    if service.is_headless() {
        let remedy = "use its name in clusterset.local instead";
        return warning(
            &format!("{CLUSTERS} has no effect on a headless Service"),
            remedy,
        );
    }
    if let Clusters::Weighted(weights) = clusters {
        let is_missing = |it: &&String| *it != LOCAL_CLUSTER && !serving.contains(it.as_str());
        if let Some(cluster) = weights.keys().find(is_missing) {
            let cause =
                format!("no ready endpoint is imported from {cluster}, so others get its share");
            return warning(&cause, &format!("correct the name, or {export}"));
        }
    } else if serving.is_empty() {
        return warning(
            "no ready endpoint is imported from another cluster",
            &export,
        );
    }

    let offered = Vec::from_iter(slices.iter().flat_map(|it| it.ports()));
    let mut ports = service
        .ports()
        .iter()
        .take_while(|_| !offered.is_empty() && index.charge(offered.len()));
    let missing = ports.find(|port| {
        let wanted = (
            port.name.as_deref().unwrap_or_default(),
            protocol(&port.protocol),
        );
        offered
            .iter()
            .all(|it| (it.name.as_str(), it.protocol.name()) != wanted)
    })?;
    let port = missing.name.as_deref().unwrap_or_default();
    warning(
        &format!("no linked cluster has the port {port:?}"),
        "give the port the same name, number and protocol in all clusters",
    )
}
