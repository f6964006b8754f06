//! The annotations that order a Service's backends in tiers.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::sleep::IDLE;
use crate::{ALGORITHM, Algorithm, Invalid};

/// Annotation of a Service: `zone` or `node`.
pub const PREFER: &str = "service.skep.io/prefer";
/// Annotation of a Service: the name of another Service in its namespace.
pub const BACKUP: &str = "service.skep.io/backup";

pub(crate) const NAME_LEN_MAX: usize = 63;

/// The first tier of a Service that prefers near backends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Prefer {
    /// The client's node, and then its zone.
    Node,
    /// The client's zone.
    Zone,
}

/// The value of [`BACKUP`].
///
/// # Errors
/// The value is not a Service's name, or the Service scales to zero.
pub fn parse_backup(annotations: &BTreeMap<String, String>) -> Result<Option<&str>, Invalid> {
    let Some(name) = annotations.get(BACKUP) else {
        return Ok(None);
    };
    match is_label(name) {
        true if annotations.contains_key(IDLE) => Err(Invalid::new(
            BACKUP,
            name,
            format!("must not be set with {IDLE}"),
        )),
        true => Ok(Some(name)),
        false => Err(Invalid::new(
            BACKUP,
            name,
            "must be the name of a Service in the same namespace",
        )),
    }
}

/// Whether a text is a DNS label (RFC 1123).
pub(crate) fn is_label(name: &str) -> bool {
    (1..=NAME_LEN_MAX).contains(&name.len())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
        && name.trim_matches('-') == name
}

/// The annotations that contradict the Service's name or its `spec.trafficDistribution`.
pub(crate) fn tier_conflicts(
    annotations: &BTreeMap<String, String>,
    name: &str,
    has_distribution: bool,
) -> Vec<Invalid> {
    let backup = annotations.get(BACKUP).filter(|backup| *backup == name);
    let backup =
        backup.map(|value| Invalid::new(BACKUP, value, "must be the name of another Service"));
    let prefer = annotations.get(PREFER).filter(|_| has_distribution);
    let prefer = prefer.map(|value| {
        Invalid::new(
            PREFER,
            value,
            "must not be set with spec.trafficDistribution",
        )
    });
    backup.into_iter().chain(prefer).collect()
}

/// A hash needs the same table on all nodes, and least connections would choose idle remote
/// backends whatever their weights.
pub(crate) fn parse_prefer(value: &str, algorithm: Algorithm) -> Result<Prefer, Invalid> {
    let detail = match (value, algorithm) {
        ("node", Algorithm::Random | Algorithm::RoundRobin) => return Ok(Prefer::Node),
        ("zone", Algorithm::Random | Algorithm::RoundRobin) => return Ok(Prefer::Zone),
        ("node" | "zone", _) => {
            format!(
                "must not be set with {}; {ALGORITHM} must be random or round-robin",
                algorithm.name()
            )
        }
        _ => "must be one of zone, node".to_owned(),
    };
    Err(Invalid::new(PREFER, value, detail))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{FORWARDING_MODE, Options};

    #[test]
    fn invalid_tiers_are_ignored_and_named() {
        for (annotations, detail) in [
            (&[(PREFER, "rack")][..], "must be one of zone, node"),
            (
                &[(PREFER, "zone"), (ALGORITHM, "least-connections")],
                "must not be set with least-connections",
            ),
            (
                &[(PREFER, "node"), (FORWARDING_MODE, "dsr")],
                "must not be set with maglev",
            ),
            (
                &[(BACKUP, "other/web")],
                "must be the name of a Service in the same namespace",
            ),
            (
                &[(BACKUP, "web"), (IDLE, "60")],
                "must not be set with service.skep.io/idle-seconds",
            ),
            (
                &[(BACKUP, "")],
                "must be the name of a Service in the same namespace",
            ),
        ] {
            let all = annotations
                .iter()
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect();
            let (options, invalid) = Options::parse(&all);
            assert!(
                !options.has_tiers() && invalid[0].detail.starts_with(detail),
                "{invalid:?}"
            );
        }
    }
}
