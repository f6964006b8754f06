//! The annotation that adds the backends of linked clusters to a Service (ADR 425).

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use crate::sleep::IDLE;
use crate::tiers::{NAME_LEN_MAX, is_label};
use crate::{ALGORITHM, Algorithm, BACKUP, FORWARDING_MODE, Invalid, PREFER, WEIGHT_MAX};

/// Annotation of a Service: `backup`, `all`, or weights as `CLUSTER=WEIGHT,...`.
pub const CLUSTERS: &str = "service.skep.io/clusters";
/// The name of the Service's own cluster in [`CLUSTERS`]. No cluster can have it.
pub const LOCAL_CLUSTER: &str = "local";

/// The network stream cuts longer annotations.
const VALUE_LEN_MAX: usize = 256;
const DERIVED_SUFFIX: &str = "-clusterset";

/// How a Service uses the backends that linked clusters export under its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Clusters {
    /// Only while it has no healthy backend of its own.
    Backup,
    /// Like its own.
    All,
    /// Each cluster gets connections by its weight, however many backends it has. Those without a
    /// weight are backups. At least one has a weight, and none has 0.
    Weighted(BTreeMap<String, u16>),
}

impl Clusters {
    /// The value of [`CLUSTERS`].
    ///
    /// # Errors
    /// The value is invalid, or another annotation contradicts it.
    pub fn parse(annotations: &BTreeMap<String, String>) -> Result<Option<Self>, Invalid> {
        let Some(value) = annotations.get(CLUSTERS) else {
            return Ok(None);
        };
        let invalid = |detail: String| Invalid::new(CLUSTERS, value, detail);
        let has = |key, value| annotations.get(key).is_some_and(|it| it == value);

        let others = [BACKUP, PREFER, IDLE];
        if let Some(other) = others.iter().find(|key| annotations.contains_key(**key)) {
            return Err(invalid(format!("must not be set with {other}")));
        }
        if has(FORWARDING_MODE, "dsr") {
            return Err(invalid(format!(
                "must not be set if {FORWARDING_MODE} is dsr"
            )));
        }

        match value.as_str() {
            "backup" => Ok(Some(Self::Backup)),
            "all" => Ok(Some(Self::All)),
            // It would choose idle backends whatever their weights.
            _ if has(ALGORITHM, Algorithm::LeastConnections.name()) => Err(invalid(
                "must be backup or all with the algorithm least-connections".to_owned(),
            )),
            weights => parse_weights(weights).map(Some).ok_or_else(|| {
                invalid(format!(
                    "must be backup, all, or weights such as {LOCAL_CLUSTER}=90,old=10: each \
                     cluster once, weights from 0 to {WEIGHT_MAX} and not all 0, at most \
                     {VALUE_LEN_MAX} characters"
                ))
            }),
        }
    }
}

/// The name of the Service that has the clusterset IP and the EndpointSlices of a ServiceImport.
pub fn derived_name(import: &str) -> String {
    let room = NAME_LEN_MAX - DERIVED_SUFFIX.len();
    if import.len() <= room {
        return format!("{import}{DERIVED_SUFFIX}");
    }

    let digest = Sha256::digest(import);
    let hash = u32::from_be_bytes(digest.first_chunk().copied().unwrap_or_default());
    let hash = format!("-{hash:08x}");
    let start = &import[..import.floor_char_boundary(room - hash.len())];
    format!("{start}{hash}{DERIVED_SUFFIX}")
}

/// Whether a name could be a [`derived_name`].
pub fn is_derived_name(service: &str) -> bool {
    service.ends_with(DERIVED_SUFFIX)
}

fn parse_weights(value: &str) -> Option<Clusters> {
    let mut weights = BTreeMap::new();
    for item in value.split(',') {
        let (cluster, weight) = item.trim().split_once('=')?;
        let weight = weight.parse().ok().filter(|it| *it <= WEIGHT_MAX)?;
        if !is_label(cluster) || weights.insert(cluster.to_owned(), weight).is_some() {
            return None;
        }
    }

    weights.retain(|_, weight| *weight > 0);
    (!weights.is_empty() && value.len() <= VALUE_LEN_MAX).then_some(Clusters::Weighted(weights))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(annotations: &[(&str, &str)]) -> Result<Option<Clusters>, String> {
        let all = annotations.iter();
        let all = all.map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        Clusters::parse(&all.collect()).map_err(|invalid| invalid.detail)
    }

    #[test]
    fn a_weight_of_zero_is_no_weight() {
        let only_old = Clusters::Weighted([("old".to_owned(), 5)].into());
        assert_eq!(parse(&[(CLUSTERS, "local=0, old=5")]), Ok(Some(only_old)));
    }

    #[test]
    fn invalid_values_and_conflicts_are_named() {
        let long = Vec::from_iter((0..50).map(|number| format!("c{number}=10"))).join(",");
        for value in ["", "old", "a=0", "a=1001", "a=1,a=2", "A=1", "a=1,", &long] {
            let detail = parse(&[(CLUSTERS, value)]).unwrap_err();
            assert!(detail.starts_with("must be backup, all, or"), "{value}");
        }

        for other in [
            (BACKUP, "spare"),
            (PREFER, "zone"),
            (IDLE, "60"),
            (FORWARDING_MODE, "dsr"),
            (ALGORITHM, "least-connections"),
        ] {
            let detail = parse(&[(CLUSTERS, "old=1"), other]).unwrap_err();
            assert!(detail.contains(other.0) || detail.contains(other.1));
        }
    }

    #[test]
    fn derived_names_are_labels_and_differ() {
        assert_eq!(derived_name("web"), "web-clusterset");
        let [a, b] = ["a", "b"].map(|last| derived_name(&("x".repeat(62) + last)));
        assert!(is_label(&a) && is_derived_name(&a) && a != b, "{a}");
    }
}
