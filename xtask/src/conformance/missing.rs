//! The table of features that Skep lacks, and the tests that need them.

use std::fs;

use anyhow::{Context, Result};

use crate::paths;

const TABLE: &str = "tests/conformance.txt";

/// Lines such as `admission webhooks: AdmissionWebhook`: a feature, and a substring of the names of
/// the tests that need it.
pub(super) struct Missing(String);

impl Missing {
    pub(super) fn read() -> Result<Self> {
        fs::read_to_string(paths::root().join(TABLE))
            .with_context(|| format!("read {TABLE}"))
            .map(Self)
    }

    /// Returns the missing feature that a test needs, if any.
    pub(super) fn part(&self, test: &str) -> Option<&str> {
        let rows = self
            .0
            .lines()
            .filter(|line| !line.starts_with('#'))
            .filter_map(|line| line.split_once(": "));
        rows.into_iter()
            .find(|(_, text)| test.contains(text))
            .map(|(part, _)| part)
    }
}

#[cfg(test)]
mod tests {
    use super::Missing;

    #[test]
    fn a_part_is_found_by_the_names_of_tests() {
        let missing = Missing(
            "# A comment: with a colon.\n\npreemption: preemption works\ncluster DNS: DNS should\n"
                .into(),
        );
        assert_eq!(
            missing.part("[sig-network] DNS should provide names"),
            Some("cluster DNS")
        );
        assert_eq!(missing.part("A comment: with a colon."), None);
    }
}
