//! `/version`

use serde_json::{Value, json};

/// The API version, in a form that upstream's tools can parse.
pub(crate) const GIT_VERSION: &str = concat!("v1.37.0+skep.", env!("CARGO_PKG_VERSION"));

/// The minor version of the API.
pub(crate) const MINOR: &str = "37";

pub(crate) fn info() -> Value {
    json!({
        "major": "1",
        "minor": MINOR,
        "emulationMajor": "1",
        "emulationMinor": MINOR,
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": "36",
        "gitVersion": GIT_VERSION,
        "gitCommit": "",
        "gitTreeState": "",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "",
        "compiler": "rustc",
        "platform": if cfg!(target_arch = "aarch64") { "linux/arm64" } else { "linux/amd64" },
    })
}
