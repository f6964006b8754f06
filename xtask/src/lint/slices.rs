//! Keeps the API's EndpointSlice type out of code that only reads backends (ADR 369).

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::shell::read;

/// The files and directories that may name the type.
const ALLOWED: &[&str] = &[
    // The decoder, and the network stream's encoding.
    "lib/netmodel/src/slice.rs",
    "lib/netstream/src/object/slice.rs",
    // These validate, store or write slices.
    "control/apiserver/src/admission/field_limits.rs",
    "control/apiserver/src/controller/peers.rs",
    "control/controllers/src/endpointslice/",
    "control/controllers/src/gateway/caches.rs",
    "control/controllers/src/gateway/exposure.rs",
    "control/controllers/src/gateway/write.rs",
    "control/controllers/src/multicluster/",
    "control/registry/",
    "control/schema/src/facts.rs",
    "lib/codec/src/kinds.rs",
    "lib/kubernetes/src/decoders.rs",
    "cli/lab/",
    // These get slices from a cache or a watch, and pass them on to one of the first two.
    "control/apiserver/src/admission/addresses.rs",
    "control/apiserver/src/extension/endpoint.rs",
    "control/controllers/src/scaletozero/member.rs",
    "control/controllers/src/scaletozero/run.rs",
    "control/netserver/src/history.rs",
    "control/netserver/src/record.rs",
    "lib/netstream/src/fallback.rs",
];

/// Fails if other product code imports from `discovery.k8s.io`.
pub(crate) fn check(checkout: &Path) -> Result<()> {
    let mut grep = Command::new("git");
    grep.current_dir(checkout);
    grep.args([
        "grep",
        "--untracked",
        "-lE",
        // The brackets keep this line from matching.
        "discovery::[v]1|api::[d]iscovery",
        "--",
        "*.rs",
    ]);

    let files = read(&mut grep)?;
    let readers = Vec::from_iter(files.lines().filter(|file| !is_allowed(file)));
    ensure!(
        readers.is_empty(),
        "read skep_netmodel::slice::Slice instead of EndpointSlice in {}",
        readers.join(", ")
    );
    Ok(())
}

fn is_allowed(file: &str) -> bool {
    let is_test = file.split(['/', '.']).any(|part| part == "tests");
    is_test || ALLOWED.iter().any(|allowed| file.starts_with(allowed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_other_code_reads_the_api_type() {
        assert!(!is_allowed("node/ingress/src/endpoints.rs"));
        check(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap();
    }
}
