//! Bandwidth limits, for nodes that chain the `bandwidth` plugin.
//!
//! That plugin puts its qdiscs on the node's end of the veth pair, which the datapath's redirects
//! bypass. So the same limits are also set inside the pod, where every packet passes. Earliest
//! departure times in the programs would need the `fq` qdisc on each uplink, and not cover incoming
//! packets.

use std::path::Path;
use std::{fs, io};

use serde::Deserialize;
use serde_json::Value;

use crate::interface::Interfaces;

const PLUGIN: &str = "bandwidth";
/// The device in the pod that queues its incoming packets.
const IFB: &str = "skep-ifb";
/// The bucket holds at least one GSO packet.
const BURST_BYTES_MIN: u64 = 64 << 10;
const BURST_BYTES_MAX: u64 = 1 << 30;
/// The bucket and the queue each hold the traffic of 25 ms.
const BURSTS_PER_SECOND: u64 = 40;

/// Rates in bits per second, with 0 for no limit. containerd capitalizes the names.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Bandwidth {
    #[serde(alias = "IngressRate")]
    ingress_rate: u64,
    #[serde(alias = "EgressRate")]
    egress_rate: u64,
}

impl Bandwidth {
    /// The limits that the plugin in the configuration list `conf_file` applies to a pod that asks
    /// for `requested`. None if the file has no such plugin.
    pub(crate) fn chained(conf_file: &Path, requested: Self) -> Self {
        let list = fs::read(conf_file)
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());
        Self::plan(&list.unwrap_or_default(), requested)
    }

    /// The plugin's own rates take precedence over the pod's.
    fn plan(list: &Value, requested: Self) -> Self {
        let mut plugins = list["plugins"].as_array().into_iter().flatten();
        let Some(plugin) = plugins.find(|plugin| plugin["type"] == PLUGIN) else {
            return Self::default();
        };

        let own = Self::deserialize(plugin).unwrap_or_default();
        if own == Self::default() && plugin["capabilities"][PLUGIN] == true {
            requested
        } else {
            own
        }
    }

    /// Limits the interface `index` in the pod's namespace.
    pub(crate) async fn apply(self, inside: &Interfaces, index: u32) -> io::Result<()> {
        if self.egress_rate != 0 {
            limit(inside, index, self.egress_rate).await?;
        }

        // Only outgoing packets can be queued, so incoming ones take a detour through an IFB
        // device.
        if self.ingress_rate != 0 {
            let ifb = inside.replace_ifb(IFB).await?;
            limit(inside, ifb, self.ingress_rate).await?;
            inside.redirect_ingress(index, ifb).await?;
        }
        Ok(())
    }
}

async fn limit(inside: &Interfaces, index: u32, bits_per_s: u64) -> io::Result<()> {
    let bytes_per_s = bits_per_s.div_ceil(8);
    let burst_bytes =
        (bytes_per_s / BURSTS_PER_SECOND).clamp(BURST_BYTES_MIN, BURST_BYTES_MAX) as u32;
    inside
        .add_token_bucket(index, bytes_per_s, burst_bytes)
        .await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_is_limited_only_as_the_chained_plugin_would_limit_it() {
        let requested: Bandwidth =
            serde_json::from_value(json!({"IngressRate": 1, "EgressRate": 2})).unwrap();
        let capabilities = json!({"bandwidth": true});
        for (plugin, (ingress_rate, egress_rate)) in [
            (
                json!({"type": "bandwidth", "capabilities": capabilities}),
                (1, 2),
            ),
            (
                json!({"type": "bandwidth", "capabilities": capabilities, "egressRate": 9}),
                (0, 9),
            ),
            (json!({"type": "bandwidth"}), (0, 0)),
            (
                json!({"type": "tuning", "capabilities": capabilities}),
                (0, 0),
            ),
        ] {
            let list = json!({"plugins": [{"type": "skep-cni"}, plugin]});
            assert_eq!(
                Bandwidth::plan(&list, requested),
                Bandwidth {
                    ingress_rate,
                    egress_rate
                },
                "{list}"
            );
        }
    }
}
