//! Refuses a command whose table a node's mode lacks, because an empty one would mislead.

use std::time::Duration;

use anyhow::{Result, bail};
use futures::StreamExt as _;
use skep_inspect::v1;

use super::noun::Noun;
use crate::command::node::Node;
use crate::command::policy::Policy;
use crate::command::service::Service;
use crate::output::printer::warn;
use crate::query::context::{Context, ask};
use crate::transport::source::Source;

const MODE_TIMEOUT: Duration = Duration::from_secs(5);

/// What a command needs of a node, and what to tell the user without it.
struct Need {
    is_met: fn(&v1::Mode) -> bool,
    otherwise: &'static str,
}

/// Fails if no node has what the command shows, and warns if some lack it.
pub(super) async fn check(cx: &Context, noun: &Noun) -> Result<()> {
    let Some(need) = need(noun) else {
        return Ok(());
    };
    // The command itself reports the nodes that it cannot reach. Skep's own nodes lack nothing.
    if cx.is_remote() && !cx.uses_chart().await.unwrap_or(false) {
        return Ok(());
    }
    let sources = cx.sources().await.unwrap_or_default();
    let read = async |source: &Source| {
        let asked = source.get::<v1::Mode>("mode", &[]);
        tokio::time::timeout(MODE_TIMEOUT, asked).await?
    };
    let modes: Vec<_> = ask(&sources, &read).collect().await;

    let modes = modes.into_iter().filter_map(|(_, mode)| mode.ok());
    let lacking = modes.filter(|mode| !(need.is_met)(mode)).count();
    match lacking {
        0 => {}
        _ if lacking == sources.len() => bail!(need.otherwise),
        _ => warn(&format!(
            "on {lacking} of {} nodes, {}",
            sources.len(),
            need.otherwise
        )),
    }
    Ok(())
}

fn need(noun: &Noun) -> Option<Need> {
    Some(match noun {
        Noun::Endpoint(_)
        | Noun::Policy(Policy::Rules(_) | Policy::Identity(_) | Policy::Fqdn(_)) => Need {
            is_met: |mode| mode.has_policy,
            otherwise: "Skep has no endpoints or policies: they need the mode chained or network",
        },
        Noun::Node(Node::Ipcache(_) | Node::Route(_) | Node::Bgp(_) | Node::Encryption) => Need {
            is_met: |mode| mode.has_pod_network,
            otherwise: "another CNI plugin runs the pod network: this needs the mode network",
        },
        Noun::Service(Service::Affinity(_)) => Need {
            is_met: |mode| mode.has_services,
            otherwise: "kube-proxy serves Services, and keeps their affinity in its rules",
        },
        Noun::Ct(_) => Need {
            is_met: |mode| mode.has_services || mode.has_policy,
            otherwise: "kube-proxy serves Services: use conntrack, or skep net traffic --by connection",
        },
        Noun::Capture(_) => Need {
            is_met: |mode| mode.has_services || mode.has_policy,
            otherwise: "kube-proxy serves Services, and Skep has no program at interfaces: use tcpdump",
        },
        _ => return None,
    })
}
