//! Decides what one name's import, derived Service and EndpointSlices should be.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt as _;
use skep_balancing::{CLUSTERS, derived_name};
use skep_multicluster::{
    ClusterLink, IMPORT_NAME, ImportPort, ImportSpec, ImportType, Reserved, ServiceExport,
    ServiceImport,
};
use skep_netmodel::slice::{IMPORTER, SOURCE_CLUSTER, Slice};

use super::condition::Verdict;
use super::endpoints::{self, Gate, Target};
use super::export::{Export, Invalid, Merged, merge};
use crate::objects::ObjectKey;

/// The label of the imports and Services that this controller writes.
pub(super) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";

pub(super) struct Observed {
    pub(super) key: ObjectKey,
    pub(super) export: Option<Arc<ServiceExport>>,
    /// What this cluster exports. `None` without a ServiceExport.
    pub(super) local: Option<Result<Source, Invalid>>,
    pub(super) linked: Vec<(Arc<ClusterLink>, Linked)>,
    pub(super) import: Option<Arc<ServiceImport>>,
    pub(super) derived: Option<Arc<Service>>,
    pub(super) slices: Vec<Arc<EndpointSlice>>,
    pub(super) reserved: Arc<Reserved>,
    pub(super) now: Timestamp,
}

/// A valid export with its endpoints.
pub(super) struct Source {
    pub(super) export: Export,
    pub(super) slices: Vec<Arc<Slice>>,
}

/// What a linked cluster has under a name.
pub(super) enum Linked {
    /// Its objects have not been listed.
    Unknown,
    /// An export that is not imported, and why.
    Skipped(String),
    /// An export, with the number of endpoints that the quota allows.
    Exported(Box<Source>, usize),
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    /// `None` if no cluster exports the name.
    pub(super) merged: Option<Merged>,
    /// The clusters that export it.
    pub(super) clusters: BTreeSet<String>,
    /// Those that are only assumed to. Their slices stay as they are.
    pub(super) assumed: BTreeSet<String>,
    pub(super) slices: Vec<EndpointSlice>,
    /// What was left out, with the link.
    pub(super) skipped: Vec<(Arc<ClusterLink>, String)>,
}

pub(super) fn plan(observed: &Observed) -> Plan {
    let mut plan = Plan::default();
    let local = observed.local.iter().flatten();
    let mut exports = Vec::from_iter(local.clone().map(|it| it.export.clone()));
    for (link, linked) in &observed.linked {
        match linked {
            Linked::Exported(source, _) => exports.push(source.export.clone()),
            Linked::Skipped(cause) => plan.skipped.push((Arc::clone(link), cause.clone())),
            Linked::Unknown => {
                let assumed = assumed_export(observed, &link.name_any());
                plan.assumed
                    .extend(assumed.iter().map(|it| it.cluster.clone()));
                exports.extend(assumed);
            }
        }
    }
    plan.clusters = exports.iter().map(|it| it.cluster.clone()).collect();
    plan.merged = merge(exports.iter().collect());
    let Some(merged) = &plan.merged else {
        return plan;
    };

    let target = Target {
        key: &observed.key,
        spec: &merged.winner.spec,
    };
    for Source { export, slices } in local {
        let imported = endpoints::import(target, export, slices, None);
        plan.slices.extend(imported);
    }
    for (link, linked) in &observed.linked {
        if let Linked::Exported(source, granted) = linked {
            let Source { export, slices } = &**source;
            let mut gate = Gate::new(&link.spec, &observed.reserved, export, *granted);
            let imported = endpoints::import(target, export, slices, Some(&mut gate));
            plan.slices.extend(imported);
            let skipped = gate.into_problem().map(|it| (Arc::clone(link), it));
            plan.skipped.extend(skipped);
        }
    }
    plan
}

/// The import as it should be, apart from its status. Its addresses are those of `derived`.
pub(super) fn plan_import(
    key: &ObjectKey,
    merged: &Merged,
    current: Option<&ServiceImport>,
    derived: Option<&Service>,
) -> ServiceImport {
    let Export { spec, metadata, .. } = &merged.winner;
    let mut import = current.cloned().unwrap_or_default();
    import.metadata.namespace = Some(key.namespace.clone());
    import.metadata.name = Some(key.name.clone());
    import.metadata.labels = Some(metadata.exported_labels.clone());
    import
        .labels_mut()
        .insert(MANAGED_BY.to_owned(), IMPORTER.to_owned());
    let annotations = Some(metadata.exported_annotations.clone());
    import.metadata.annotations = annotations.filter(|it| !it.is_empty());

    import.spec = spec.clone();
    let allocated = derived.filter(|it| can_update(it, spec));
    if let Some(own) = allocated.and_then(|it| it.spec.as_ref())
        && spec.type_ == ImportType::ClusterSetIp
    {
        import.spec.ips = own.cluster_ips.clone().unwrap_or_default();
        import.spec.ip_families = own.ip_families.clone().unwrap_or_default();
    }
    import
}

/// Whether a derived Service can get a spec without being created again.
pub(super) fn can_update(derived: &Service, spec: &ImportSpec) -> bool {
    let Some(own) = &derived.spec else {
        return false;
    };
    let is_headless = own.cluster_ip.as_deref() == Some("None");
    let primary = own.ip_families.iter().flatten().next();
    match spec.type_ {
        ImportType::Headless => is_headless,
        ImportType::ClusterSetIp => {
            !is_headless && primary.is_some_and(|it| spec.ip_families.contains(it))
        }
    }
}

/// The derived Service as it should be. Tenants may annotate it, e.g. with weights for clusters.
pub(super) fn plan_derived(
    key: &ObjectKey,
    spec: &ImportSpec,
    current: Option<&Service>,
) -> Service {
    let mut service = current.cloned().unwrap_or_default();
    service.metadata.namespace = Some(key.namespace.clone());
    service.metadata.name = Some(derived_name(&key.name));
    let labels = [(MANAGED_BY, IMPORTER), (IMPORT_NAME, &key.name)];
    let labels = labels.map(|(key, value)| (key.to_owned(), value.to_owned()));
    service.labels_mut().extend(labels);
    if spec.type_ == ImportType::ClusterSetIp {
        let clusters = service.annotations_mut().entry(CLUSTERS.to_owned());
        clusters.or_insert_with(|| "all".to_owned());
    }

    let port = |port: &ImportPort| ServicePort {
        name: Some(port.name.clone()).filter(|it| !it.is_empty()),
        protocol: Some(port.protocol.clone()),
        app_protocol: port.app_protocol.clone(),
        port: port.port,
        target_port: Some(IntOrString::Int(port.port)),
        node_port: None,
    };
    let own = service.spec.get_or_insert_default();
    own.type_ = Some("ClusterIP".to_owned());
    own.selector = None;
    own.ports = (!spec.ports.is_empty()).then(|| spec.ports.iter().map(port).collect());
    own.session_affinity = spec.session_affinity.clone();
    own.session_affinity_config = spec.session_affinity_config.clone();
    own.internal_traffic_policy = spec.internal_traffic_policy.clone();

    match (spec.type_, &spec.ip_families[..]) {
        (ImportType::Headless, _) => own.cluster_ip = Some("None".to_owned()),
        (_, [_]) => {
            own.ip_family_policy = Some("SingleStack".to_owned());
            own.ip_families = Some(spec.ip_families.clone());
            own.cluster_ips.iter_mut().for_each(|it| it.truncate(1));
        }
        _ => own.ip_family_policy = Some("PreferDualStack".to_owned()),
    }
    service
}

/// The conditions of this cluster's ServiceExport. `failure` is why the import was not written.
pub(super) fn plan_export_conditions(
    local: &Result<Source, Invalid>,
    plan: &Plan,
    failure: Option<&str>,
) -> Vec<Verdict> {
    let no_conflict = Verdict::new("Conflict", false, "NoConflicts", "");
    if let Err(Invalid { reason, message }) = local {
        let valid = Verdict::new("Valid", false, reason, message);
        let ready = Verdict::new("Ready", false, "Failed", message);
        return vec![valid, ready, no_conflict];
    }

    let valid = Verdict::new("Valid", true, "Valid", "");
    let ready = match failure {
        Some(message) => Verdict::new("Ready", false, "Failed", message),
        None => Verdict::new("Ready", true, "Exported", ""),
    };
    let conflict = match &plan.merged {
        // The export of a cluster that cannot be read may or may not conflict.
        _ if !plan.assumed.is_empty() => return vec![valid, ready],
        Some(Merged { winner, conflicts }) if !conflicts.is_empty() => {
            let reason = Vec::from_iter(conflicts.iter().copied()).join(",");
            let message = format!(
                "the exports of {} clusters differ; the oldest is used, from the cluster {}",
                plan.clusters.len(),
                winner.cluster
            );
            Verdict::new("Conflict", true, &reason, &message)
        }
        _ => no_conflict,
    };
    vec![valid, ready, conflict]
}

/// The cluster from which a slice is imported.
pub(super) fn source_of(slice: &EndpointSlice) -> &str {
    slice
        .labels()
        .get(SOURCE_CLUSTER)
        .map_or("", String::as_str)
}

/// While a cluster cannot be read, it exports what it did before.
fn assumed_export(observed: &Observed, cluster: &str) -> Option<Export> {
    let import = observed.import.as_ref()?;
    let did_export = import
        .status
        .clusters
        .iter()
        .any(|it| it.cluster == cluster)
        || observed.slices.iter().any(|it| source_of(it) == cluster);
    did_export.then(|| Export::assumed(cluster, import))
}
