//! Levels, versions, and the labels of namespaces.

use std::collections::BTreeMap;
use std::fmt;

use skep_registry::{Errors, FieldError, Path};

const PREFIX: &str = "pod-security.kubernetes.io/";
const INVALID_LEVEL: &str = "must be one of privileged, baseline, restricted";
const INVALID_VERSION: &str = "must be \"latest\" or \"v1.x\"";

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
        let digits = minor.bytes().all(|byte| byte.is_ascii_digit())
            && (minor == "0" || !minor.starts_with('0'));
        digits
            .then(|| minor.parse().ok())
            .flatten()
            .map(Self::Minor)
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
    const ANYTHING: Self = Self {
        level: Level::Privileged,
        version: Version::Latest,
    };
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

impl Default for Policy {
    fn default() -> Self {
        Self {
            enforce: LevelVersion::ANYTHING,
            audit: LevelVersion::ANYTHING,
            warn: LevelVersion::ANYTHING,
        }
    }
}

impl Policy {
    /// Reads the `defaults` of a PodSecurityConfiguration.
    ///
    /// # Errors
    /// A field is unknown, or has an invalid value.
    pub fn of_defaults(fields: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut policy = Self::default();
        for (field, text) in fields.iter().filter(|(_, text)| !text.is_empty()) {
            let invalid = |why: &str| format!("defaults.{field}: {why}");
            let versioned = field.strip_suffix("-version");
            let mode = match versioned.unwrap_or(field) {
                "enforce" => &mut policy.enforce,
                "audit" => &mut policy.audit,
                "warn" => &mut policy.warn,
                _ => {
                    return Err(invalid(
                        "unknown field: expected enforce, audit or warn, optionally with -version",
                    ));
                }
            };
            if versioned.is_some() {
                mode.version = Version::parse(text).ok_or_else(|| invalid(INVALID_VERSION))?;
            } else {
                mode.level = Level::parse(text).ok_or_else(|| invalid(INVALID_LEVEL))?;
            }
        }
        Ok(policy)
    }

    /// The modes that `labels` set and that restrict pods, such as `enforce=baseline:latest`.
    #[must_use]
    pub fn labeled_modes(&self, labels: &BTreeMap<String, String>) -> Vec<String> {
        let is_set = |name: &str| {
            ["", "-version"]
                .iter()
                .any(|end| labels.contains_key(&format!("{PREFIX}{name}{end}")))
        };
        let modes = [
            ("enforce", self.enforce),
            ("audit", self.audit),
            ("warn", self.warn),
        ]
        .into_iter();
        let modes = modes.filter(|(name, mode)| mode.level != Level::Privileged && is_set(name));
        modes.map(|(name, mode)| format!("{name}={mode}")).collect()
    }

    /// Overrides these defaults with a namespace's labels. There is always a policy: if a label is
    /// malformed, the restricted level is enforced without warnings.
    #[must_use]
    pub fn with_labels(self, labels: &BTreeMap<String, String>) -> (Self, Vec<FieldError>) {
        let mut policy = self;
        let mut errors = Errors::new();
        let enforced = read(
            labels,
            "enforce",
            Level::Restricted,
            &mut policy.enforce,
            &mut errors,
        );
        read(
            labels,
            "audit",
            Level::Privileged,
            &mut policy.audit,
            &mut errors,
        );
        read(
            labels,
            "warn",
            Level::Privileged,
            &mut policy.warn,
            &mut errors,
        );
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
        [self.enforce, self.audit, self.warn]
            .iter()
            .all(|mode| mode.level == Level::Privileged)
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
            errors.invalid(&path.key(&key), text.as_str(), INVALID_LEVEL);
        }
        known = level.is_some();
        into.level = level.unwrap_or(otherwise);
    }
    let key = format!("{PREFIX}{mode}-version");
    if let Some(text) = labels.get(&key) {
        let version = Version::parse(text);
        if version.is_none() {
            errors.invalid(&path.key(&key), text.as_str(), INVALID_VERSION);
        }
        into.version = version.unwrap_or(Version::Latest);
    }
    known
}
