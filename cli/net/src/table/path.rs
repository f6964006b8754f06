//! Loss, latency and MTU between nodes.

use std::cmp::Reverse;

use skep_inspect::v1;

use crate::output::cell::count;
use crate::output::text::table;

/// The paths between nodes that the table of `skep net status` shows, the worst first. `-o json`
/// has all.
#[doc(alias = "limit")]
const PATH_ROWS_MAX: usize = 32;
/// Fewer lost probes are no fault. A node that restarts loses a few.
const LOST_MIN: u32 = 3;

/// The table of these nodes' paths, after an empty line. Empty if there are none.
pub(super) fn paths(nodes: &[v1::Status]) -> String {
    let all = nodes
        .iter()
        .flat_map(|node| node.paths.iter().map(|path| (node.node.as_str(), path)));
    let mut all = Vec::from_iter(all);
    if all.is_empty() {
        return String::new();
    }
    all.sort_by_key(|(_, path)| Reverse((path.is_black_hole, path.lost)));

    let row = |&(node, path): &(&str, &v1::Path)| {
        vec![
            node.to_owned(),
            path.peer.clone(),
            format!("{}/{}", path.lost, path.probes),
            count(path.rtt_ms.map(|ms| format!("{ms:.2} ms"))),
            count(path.mtu),
            state(path).to_owned(),
        ]
    };
    let rows = all.iter().take(PATH_ROWS_MAX).map(row);
    let shown = table(&["FROM", "TO", "LOST", "RTT", "MTU", "STATE"], rows).render(false);
    match all.len().saturating_sub(PATH_ROWS_MAX) {
        0 => format!("\n{shown}\n"),
        more => format!("\n{shown}\n{more} more paths: see -o json\n"),
    }
}

fn state(path: &v1::Path) -> &'static str {
    match path {
        _ if path.lost == path.probes => "no answer: down, or ICMP is filtered",
        _ if path.is_black_hole => "MTU black hole",
        _ if path.lost >= LOST_MIN => "loss",
        _ if path.mtu.is_none() => "measuring the MTU",
        _ => "ok",
    }
}

/// Why connections from `node` over a path may hang or be slow, with a remedy.
pub(crate) fn fault(node: &str, path: &v1::Path) -> Option<String> {
    let v1::Path {
        peer,
        address,
        probes,
        lost,
        full_size,
        ..
    } = path;
    // A firewall may drop nothing but pings.
    if lost == probes {
        return None;
    }

    if let Some(mtu) = path.mtu.filter(|_| path.is_black_hole) {
        return Some(format!(
            "MTU black hole between {node} and {peer}: packets of more than {mtu} bytes are lost, \
             while pods need {full_size}, so connections open and then hang: fix the network, \
             or restart Skep on all nodes with --mtu {mtu}"
        ));
    }
    (*lost >= LOST_MIN).then(|| {
        format!(
            "packet loss between {node} and {peer}: {lost} of the last {probes} probes got no \
             answer: on {node}, see ip -s link and mtr {address}"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_and_a_reported_mtu_are_no_faults() {
        for (lost, is_black_hole, expected) in [
            (2, false, None),
            (3, false, Some("packet loss")),
            (60, false, None),
            (0, true, Some("MTU black hole")),
        ] {
            let path = v1::Path {
                probes: 60,
                lost,
                mtu: Some(1_400),
                full_size: 1_500,
                is_black_hole,
                ..v1::Path::default()
            };
            let fault = fault("a", &path);
            let kind = fault.as_deref().and_then(|it| it.split(" between").next());
            assert_eq!(kind, expected);
        }
    }
}
