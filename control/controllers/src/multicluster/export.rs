//! Checks one cluster's export, and merges those of all clusters by the rules of KEP-1645.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec};
use skep_balancing::is_derived_name;
use skep_multicluster::{
    ExportSpec, ImportPort, ImportSpec, ImportType, ServiceExport, ServiceImport,
};
use skep_netmodel::Protocol;
use skep_registry::{dns1123_label, qualified_name};

use crate::objects::name;

/// The ports of a ServiceImport. An export with more is invalid, and the ports that younger exports
/// would add are left out.
#[doc(alias = "limit")]
const IMPORT_PORTS_MAX: usize = 100;
/// The bytes of the labels and annotations that a ServiceExport exports. With more it is invalid.
#[doc(alias = "limit")]
const EXPORTED_METADATA_BYTES_MAX: usize = 16 << 10;
const AFFINITY_TIMEOUT_MAX_S: i32 = 86_400;
const FAMILIES: [&str; 2] = ["IPv4", "IPv6"];

/// A valid export.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Export {
    pub(super) cluster: String,
    created: Timestamp,
    /// The import that it would lead to alone, without addresses. Its families are sorted.
    pub(super) spec: ImportSpec,
    pub(super) metadata: ExportSpec,
}

/// Why an export is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Invalid {
    pub(super) reason: &'static str,
    pub(super) message: String,
}

/// The exports of all clusters.
#[derive(Debug, PartialEq)]
pub(super) struct Merged {
    /// The oldest export, with the ports and families of all.
    pub(super) winner: Export,
    /// The reasons of the condition `Conflict`.
    pub(super) conflicts: BTreeSet<&'static str>,
}

impl Export {
    pub(super) fn new(
        cluster: &str,
        export: &ServiceExport,
        service: Option<&Service>,
    ) -> Result<Self, Invalid> {
        let invalid = |reason, message: &str| Invalid {
            reason,
            message: message.to_owned(),
        };
        let Some(spec) = service.and_then(|it| it.spec.as_ref()) else {
            return Err(invalid("NoService", "there is no Service with this name"));
        };
        if spec.type_.as_deref() == Some("ExternalName") {
            let message = "a Service of the type ExternalName cannot be exported";
            return Err(invalid("InvalidServiceType", message));
        }
        if is_derived_name(name(export)) || !dns1123_label(name(export)).is_empty() {
            let message = "the name must be a DNS label that does not end with -clusterset";
            return Err(invalid("InvalidServiceType", message));
        }

        let spec = import_spec(spec);
        check_spec(&spec).map_err(|message| invalid("InvalidService", &message))?;
        check_metadata(&export.spec).map_err(|message| invalid("InvalidMetadata", &message))?;
        let created = export.metadata.creation_timestamp.as_ref();
        Ok(Self {
            cluster: cluster.to_owned(),
            created: created.map_or(Timestamp::MAX, |it| it.0),
            spec,
            metadata: export.spec.clone(),
        })
    }

    /// Stands in for the export of a cluster that cannot be read, and keeps the import as it is.
    pub(super) fn assumed(cluster: &str, import: &ServiceImport) -> Self {
        Self {
            cluster: cluster.to_owned(),
            created: Timestamp::MIN,
            spec: ImportSpec {
                ips: Vec::new(),
                ..import.spec.clone()
            },
            metadata: ExportSpec {
                exported_labels: import.metadata.labels.clone().unwrap_or_default(),
                exported_annotations: import.metadata.annotations.clone().unwrap_or_default(),
            },
        }
    }

    /// The reasons for which it conflicts with another export.
    fn conflicts(&self, other: &Self) -> impl Iterator<Item = &'static str> + use<> {
        let [a, b] = [&self.spec, &other.spec];
        let [a_meta, b_meta] = [&self.metadata, &other.metadata];
        let differences = [
            (
                "PortConflict",
                BTreeSet::from_iter(&a.ports) != BTreeSet::from_iter(&b.ports),
            ),
            ("TypeConflict", a.type_ != b.type_),
            (
                "SessionAffinityConflict",
                a.session_affinity != b.session_affinity,
            ),
            (
                "SessionAffinityConfigConflict",
                a.session_affinity_config != b.session_affinity_config,
            ),
            (
                "LabelsConflict",
                a_meta.exported_labels != b_meta.exported_labels,
            ),
            (
                "AnnotationsConflict",
                a_meta.exported_annotations != b_meta.exported_annotations,
            ),
            (
                "InternalTrafficPolicyConflict",
                a.internal_traffic_policy != b.internal_traffic_policy,
            ),
            (
                "TrafficDistributionConflict",
                a.traffic_distribution != b.traffic_distribution,
            ),
            ("IPFamilyConflict", a.ip_families != b.ip_families),
        ];
        let differences = differences.into_iter();
        differences.filter_map(|(reason, differs)| differs.then_some(reason))
    }
}

/// `None` without an export.
pub(super) fn merge(mut exports: Vec<&Export>) -> Option<Merged> {
    exports.sort_by_key(|&it| (it.created, &it.cluster));
    let (&oldest, younger) = exports.split_first()?;
    let mut winner = oldest.clone();

    let ImportSpec {
        ports, ip_families, ..
    } = &mut winner.spec;
    for port in younger.iter().flat_map(|it| &it.spec.ports) {
        // A port without a name can have no other beside it.
        let collides = |own: &ImportPort| {
            own.name == port.name
                || is_same_number(own, port)
                || own.name.is_empty()
                || port.name.is_empty()
        };
        if ports.len() < IMPORT_PORTS_MAX && !ports.iter().any(collides) {
            ports.push(port.clone());
        }
    }
    let families = BTreeSet::from_iter(exports.iter().flat_map(|it| &it.spec.ip_families));
    *ip_families = families.into_iter().cloned().collect();

    let conflicts = younger.iter().flat_map(|it| it.conflicts(oldest)).collect();
    Some(Merged { winner, conflicts })
}

pub(super) fn is_same_number(a: &ImportPort, b: &ImportPort) -> bool {
    a.port == b.port && a.protocol == b.protocol
}

fn import_spec(spec: &ServiceSpec) -> ImportSpec {
    let port = |port: &ServicePort| ImportPort {
        name: port.name.clone().unwrap_or_default(),
        protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
        port: port.port,
        app_protocol: port.app_protocol.clone(),
    };
    let listed = spec.ip_families.as_deref().unwrap_or_default();
    let families = FAMILIES.map(str::to_owned).into_iter();
    let is_headless = spec.cluster_ip.as_deref() == Some("None");

    ImportSpec {
        type_: if is_headless {
            ImportType::Headless
        } else {
            ImportType::ClusterSetIp
        },
        ports: spec.ports.iter().flatten().map(port).collect(),
        ips: Vec::new(),
        ip_families: families.filter(|it| listed.contains(it)).collect(),
        session_affinity: spec.session_affinity.clone(),
        session_affinity_config: spec.session_affinity_config.clone(),
        internal_traffic_policy: spec.internal_traffic_policy.clone(),
        traffic_distribution: spec.traffic_distribution.clone(),
    }
}

/// An API server has checked most of this, but that of a linked cluster is not trusted.
fn check_spec(spec: &ImportSpec) -> Result<(), String> {
    let ports = &spec.ports;
    let ports_min = usize::from(spec.type_ == ImportType::ClusterSetIp);
    if !(ports_min..=IMPORT_PORTS_MAX).contains(&ports.len()) {
        return Err(format!(
            "spec.ports: must have {ports_min} to {IMPORT_PORTS_MAX} ports"
        ));
    }
    for (index, port) in ports.iter().enumerate() {
        let is_taken = |it: &ImportPort| it.name == port.name || is_same_number(it, port);
        let has_name = dns1123_label(&port.name).is_empty();
        let is_valid = (has_name || (port.name.is_empty() && ports.len() == 1))
            && (1..=i32::from(u16::MAX)).contains(&port.port)
            && Protocol::decode(Some(&port.protocol)).is_some()
            && port.app_protocol.as_deref().is_none_or(is_qualified)
            && !ports[..index].iter().any(is_taken);
        if !is_valid {
            return Err(format!(
                "spec.ports[{index}]: must have a valid and unique name, number and protocol"
            ));
        }
    }

    let is_one_of = |value: &Option<String>, all: [&str; 2]| {
        value.as_deref().is_none_or(|it| all.contains(&it))
    };
    let affinity = spec.session_affinity_config.as_ref();
    let timeout_s = affinity.and_then(|it| it.client_ip.as_ref()?.timeout_seconds);
    let fields = [
        ("ipFamilies", !spec.ip_families.is_empty()),
        (
            "sessionAffinity",
            is_one_of(&spec.session_affinity, ["None", "ClientIP"]),
        ),
        (
            "sessionAffinityConfig",
            timeout_s.is_none_or(|it| (1..=AFFINITY_TIMEOUT_MAX_S).contains(&it)),
        ),
        (
            "internalTrafficPolicy",
            is_one_of(&spec.internal_traffic_policy, ["Cluster", "Local"]),
        ),
        (
            "trafficDistribution",
            spec.traffic_distribution
                .as_deref()
                .is_none_or(is_qualified),
        ),
    ];
    match fields.into_iter().find(|(_, is_valid)| !is_valid) {
        Some((field, _)) => Err(format!("spec.{field}: must be valid for a Service")),
        None => Ok(()),
    }
}

fn check_metadata(spec: &ExportSpec) -> Result<(), String> {
    let size = |all: &BTreeMap<String, String>| -> usize {
        all.iter().map(|(key, value)| key.len() + value.len()).sum()
    };
    if size(&spec.exported_labels) + size(&spec.exported_annotations) > EXPORTED_METADATA_BYTES_MAX
    {
        return Err(format!(
            "spec: labels and annotations must have at most {EXPORTED_METADATA_BYTES_MAX} bytes"
        ));
    }

    let is_value = |text: &str| text.is_empty() || (is_qualified(text) && !text.contains('/'));
    let mut labels = spec.exported_labels.iter();
    if let Some((key, _)) = labels.find(|(key, value)| !is_qualified(key) || !is_value(value)) {
        return Err(format!("spec.exportedLabels[{key}]: must be a valid label"));
    }
    match spec
        .exported_annotations
        .keys()
        .find(|it| !is_qualified(it))
    {
        Some(key) => Err(format!(
            "spec.exportedAnnotations[{key}]: must have a valid key"
        )),
        None => Ok(()),
    }
}

fn is_qualified(name: &str) -> bool {
    qualified_name(name).is_empty()
}
