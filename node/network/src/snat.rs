//! Publishes the node's SNAT addresses, so that the policies of all nodes know them (ADR 375).

use std::time::Duration;

use anyhow::Result;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::api::{Api, Patch, PatchParams};
use serde_json::json;
use skep_netmodel::{NodeSpec, SNAT_ADDRESSES, SnatSpec};

const PATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Removes those of the node's own published addresses that are not `free`. The Node may be older
/// than the daemon's flags, and others can write it.
pub(crate) fn retain_free(specs: &mut Vec<SnatSpec>, own: Option<&NodeSpec>, free: &[IpNet]) {
    let is_own = |spec: &SnatSpec| own.is_some_and(|own| own.addresses.contains(&spec.node));
    specs.retain(|spec| !is_own(spec) || free.iter().any(|it| it.contains(&spec.prefix)));
}

/// Writes the `free` prefixes to the Node, unless it has them.
pub(crate) async fn publish(api: &Api<Node>, own: Option<&NodeSpec>, free: &[IpNet]) -> Result<()> {
    let Some(own) = own.filter(|own| own.snat_prefixes != free) else {
        return Ok(());
    };

    let prefixes: Vec<_> = free.iter().map(ToString::to_string).collect();
    let text = (!free.is_empty()).then(|| prefixes.join(","));
    let patch = Patch::Merge(json!({"metadata": {"annotations": {SNAT_ADDRESSES: text}}}));
    let params = PatchParams::default();
    tokio::time::timeout(
        PATCH_TIMEOUT,
        api.patch_metadata(&own.name, &params, &patch),
    )
    .await??;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_node_uses_no_published_address_that_its_pods_may_have() {
        let spec = |prefix: &str, node: &str| SnatSpec {
            prefix: prefix.parse().unwrap(),
            node: node.parse().unwrap(),
        };
        let published = [
            spec("10.42.1.252/30", "192.0.2.1"),
            spec("10.42.2.252/30", "192.0.2.2"),
        ];
        let own = NodeSpec {
            addresses: vec![published[0].node],
            ..NodeSpec::default()
        };
        let retained = |free: &str| {
            let mut specs = published.to_vec();
            retain_free(&mut specs, Some(&own), &[free.parse().unwrap()]);
            specs
        };

        assert_eq!(retained("10.42.1.248/29"), published);
        assert_eq!(retained("10.42.1.254/31"), published[1..]);
    }
}
