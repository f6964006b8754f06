//! The settings for image pulls.

use std::time::Duration;

use super::reference::{repository, with_tag};

/// The settings for image pulls.
#[derive(Clone, Debug)]
pub struct PullOptions {
    /// Which images on the node need credentials.
    pub verification: PullVerification,
    /// How long a pull on containerd 1.6 may make no progress. Zero means forever.
    pub progress_timeout: Duration,
}

/// Which images on the node a pod may only use if it could pull them (KEP-2535).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PullVerification {
    /// None.
    Never,
    /// Those that the node has pulled.
    Pulled,
    /// All, except preloaded images of these repositories. `PREFIX/*` matches all below it.
    AllExcept(Vec<String>),
}

impl Default for PullOptions {
    fn default() -> Self {
        Self {
            verification: PullVerification::Pulled,
            progress_timeout: Duration::from_mins(5),
        }
    }
}

impl PullVerification {
    /// Parses an entry of [`PullVerification::AllExcept`].
    ///
    /// # Errors
    /// No repository could match it.
    pub fn parse_pattern(pattern: &str) -> Result<String, &'static str> {
        let example = pattern
            .strip_suffix("/*")
            .map_or_else(|| pattern.to_owned(), |prefix| format!("{prefix}/a/b"));
        let is_valid = with_tag(&example).is_some() && repository(&example) == example;
        is_valid
            .then(|| pattern.to_owned())
            .ok_or("must be REGISTRY/PATH without a tag or digest, and may end in /*")
    }

    pub(super) fn exempts(&self, repository: &str, is_preloaded: bool) -> bool {
        let matches = |pattern: &String| {
            pattern
                .strip_suffix('*')
                .map_or(pattern == repository, |prefix| {
                    repository.starts_with(prefix)
                })
        };
        match self {
            Self::Never => true,
            Self::Pulled => is_preloaded,
            Self::AllExcept(patterns) => is_preloaded && patterns.iter().any(matches),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowlist_exempts_only_preloaded_images() {
        let patterns = ["r.example/a", "r.example/b/*"]
            .map(|text| PullVerification::parse_pattern(text).unwrap());
        let policy = PullVerification::AllExcept(patterns.into());
        let exempts = |path| policy.exempts(&format!("r.example/{path}"), true);
        assert_eq!(
            ["a", "ab", "b/c", "bc"].map(exempts),
            [true, false, true, false]
        );
        assert!(
            !policy.exempts("r.example/a", false)
                && PullVerification::Never.exempts("r.example/a", false)
        );
        for pattern in ["a", "/*", "r.example/a*", "r.example/a:1"] {
            assert!(
                PullVerification::parse_pattern(pattern)
                    .unwrap_err()
                    .starts_with("must be REGISTRY/PATH")
            );
        }
    }
}
