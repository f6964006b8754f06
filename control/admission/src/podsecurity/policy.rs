//! Levels, versions, and the labels of namespaces.

use std::collections::BTreeMap;
use std::fmt;

use skep_registry::{Errors, FieldError, Path};

const PREFIX: &str = "pod-security.kubernetes.io/";

/// The levels, from the least to the most restrictive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// No restrictions.
    Privileged,
    /// Prevents known privilege escalations.
    Baseline,
    /// Follows the best practices for hardened pods.
    Restricted,
}

impl Level {
    fn parse(text: &str) -> Option<Self> {
        match text {
            "privileged" => Some(Self::Privileged),
            "baseline" => Some(Self::Baseline),
            "restricted" => Some(Self::Restricted),
            _ => None,
        }
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        })
    }
}

/// A version of the standards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Version {
    /// `v1.x`.
    Minor(u32),
    /// The newest version.
    Latest,
}

impl Version {
    fn parse(text: &str) -> Option<Self> {
        if text == "latest" {
            return Some(Self::Latest);
        }
        let minor = text.strip_prefix("v1.")?;
        let digits = minor.bytes().all(|byte| byte.is_ascii_digit()) && (minor == "0" || !minor.starts_with('0'));
        digits.then(|| minor.parse().ok()).flatten().map(Self::Minor)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Minor(minor) => write!(f, "v1.{minor}"),
            Self::Latest => f.write_str("latest"),
        }
    }
}

/// A level and its version, such as `restricted:latest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LevelVersion {
    /// The level.
    pub level: Level,
    /// The version.
    pub version: Version,
}

impl LevelVersion {
    const ANYTHING: Self = Self { level: Level::Privileged, version: Version::Latest };
}

impl fmt::Display for LevelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.level, self.version)
    }
}

/// The policy of a namespace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// Violating pods are rejected.
    pub enforce: LevelVersion,
    /// Violations are added to the audit log.
    pub audit: LevelVersion,
    /// Violations cause warnings.
    pub warn: LevelVersion,
}

impl Policy {
    /// Reads a namespace's labels. There is always a policy: if a label is malformed, the
    /// restricted level is enforced without warnings.
    #[must_use]
    pub fn of_labels(labels: &BTreeMap<String, String>) -> (Self, Vec<FieldError>) {
        let mut errors = Errors::new();
        let mut policy =
            Self { enforce: LevelVersion::ANYTHING, audit: LevelVersion::ANYTHING, warn: LevelVersion::ANYTHING };
        let enforced = read(labels, "enforce", Level::Restricted, &mut policy.enforce, &mut errors);
        read(labels, "audit", Level::Privileged, &mut policy.audit, &mut errors);
        read(labels, "warn", Level::Privileged, &mut policy.warn, &mut errors);
        let label = |name: &str| labels.contains_key(&format!("{PREFIX}{name}"));
        if !label("warn") && enforced && policy.enforce.level > policy.warn.level {
            policy.warn.level = policy.enforce.level;
            if !label("warn-version") {
                policy.warn.version = policy.enforce.version;
            }
        }
        (policy, errors.into_vec())
    }

    /// Whether all modes have the privileged level.
    #[must_use]
    pub fn is_privileged(&self) -> bool {
        [self.enforce, self.audit, self.warn].iter().all(|mode| mode.level == Level::Privileged)
    }
}

/// Reads the level and version of a mode. Returns whether the level is set and valid.
fn read(
    labels: &BTreeMap<String, String>,
    mode: &str,
    otherwise: Level,
    into: &mut LevelVersion,
    errors: &mut Errors,
) -> bool {
    let path = Path::root("metadata.labels");
    let mut known = false;
    let key = format!("{PREFIX}{mode}");
    if let Some(text) = labels.get(&key) {
        let level = Level::parse(text);
        if level.is_none() {
            errors.invalid(&path.key(&key), text.as_str(), "must be one of privileged, baseline, restricted");
        }
        known = level.is_some();
        into.level = level.unwrap_or(otherwise);
    }
    let key = format!("{PREFIX}{mode}-version");
    if let Some(text) = labels.get(&key) {
        let version = Version::parse(text);
        if version.is_none() {
            errors.invalid(&path.key(&key), text.as_str(), "must be \"latest\" or \"v1.x\"");
        }
        into.version = version.unwrap_or(Version::Latest);
    }
    known
}
