//! Explains a refused connection by the sockets that the receiver has instead.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use skep_inspect::v1;

/// The cause and the remedy of an outcome `not_listening`. `None` if the node is too old to report
/// the receiver and its sockets.
pub(super) fn cause(failure: &v1::Outcome, protocol: &str, has_service: bool) -> Option<String> {
    let to: SocketAddr = failure.destination.parse().ok()?;
    let port = to.port();
    let receiver = match failure.receiver.as_str() {
        "" => return None,
        "node" => "the node".to_owned(),
        pod => format!("pod {pod}"),
    };

    let listeners = failure.listeners.iter();
    let listeners =
        listeners.filter_map(|it| Some((it.address.parse().ok()?, it.protocol.as_str())));
    let listeners: Vec<(SocketAddr, &str)> = listeners.collect();
    let at_port = || {
        listeners
            .iter()
            .filter(|(address, _)| address.port() == port)
    };

    if let Some((bound, _)) = at_port().find(|(_, own)| *own == protocol) {
        return Some(other_address(&receiver, *bound, to));
    }
    if to.ip().is_loopback() {
        return Some(format!(
            "{} is {receiver} itself, where nothing listens on port {port}: to reach another pod, \
             connect to its Service",
            to.ip()
        ));
    }
    if let Some((_, other)) = at_port().next() {
        let remedy = if has_service {
            "set the Service's protocol to"
        } else {
            "use"
        };
        return Some(format!(
            "{receiver} has port {port} open only for {other}: {remedy} {other}"
        ));
    }

    let ports = usable_ports(&listeners, protocol);
    Some(match (ports.is_empty(), has_service) {
        (true, false) if failure.receiver == "node" => format!(
            "the node has no node port, host port or process at port {port}: use the Service's \
             nodePort, which kubectl get service shows after the colon"
        ),
        (true, _) if failure.receiver == "node" => format!(
            "the backend is in the node's network, where nothing listens on port {port}: correct \
             the Service's targetPort, or start the server"
        ),
        (true, _) => format!(
            "{receiver} has no open port for other pods: see its logs, and give it a readiness \
             probe if it starts slowly"
        ),
        (false, true) => format!(
            "{receiver} listens on {ports}, not on {port}: correct the Service's targetPort"
        ),
        (false, false) => format!(
            "{receiver} listens on {ports}, not on {port}: connect there, because only a Service \
             with a cluster IP translates ports"
        ),
    })
}

/// The ports that other pods reach. Those of another protocol count only if there are no better.
fn usable_ports(listeners: &[(SocketAddr, &str)], protocol: &str) -> String {
    let mut ports = BTreeSet::new();
    for (address, own) in listeners {
        ports.extend((!address.ip().is_loopback()).then_some((address.port(), *own)));
    }
    if ports.iter().any(|(_, own)| *own == protocol) {
        ports.retain(|(_, own)| *own == protocol);
    }
    Vec::from_iter(ports.iter().map(|(port, own)| format!("{port}/{own}"))).join(", ")
}

/// The port is open, but not at the destination's address.
fn other_address(receiver: &str, bound: SocketAddr, to: SocketAddr) -> String {
    let (any, family, other) = if to.is_ipv4() {
        ("0.0.0.0", "IPv4", "IPv6")
    } else {
        ("[::]", "IPv6", "IPv4")
    };

    let limit = if bound.ip().is_unspecified() {
        format!("which is only for {other}, and the connection uses {family}")
    } else if bound.ip().is_loopback() && !to.ip().is_loopback() {
        "which other pods and hosts cannot reach".to_owned()
    } else {
        format!("and the connection goes to {}", to.ip())
    };
    format!(
        "{receiver} listens only on {bound}, {limit}: make the server listen on {any}:{}",
        to.port()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_listener_decides() {
        for (listeners, expected) in [
            (
                "127.0.0.1:80/TCP [::]:9090/TCP",
                "only on 127.0.0.1:80, which other pods",
            ),
            ("10.0.0.9:80/TCP", "the connection goes to 10.42.0.2"),
            ("[::]:80/TCP", "only for IPv6, and the connection uses IPv4"),
            (
                "0.0.0.0:80/UDP 0.0.0.0:81/TCP",
                "set the Service's protocol to UDP",
            ),
            (
                "0.0.0.0:81/TCP 127.0.0.1:15000/TCP [::]:81/TCP [::]:53/UDP",
                "listens on 81/TCP, not on 80",
            ),
            ("127.0.0.1:15000/TCP", "no open port for other pods"),
        ] {
            let listener = |text: &str| {
                let (address, protocol) = text.split_once('/').unwrap();
                v1::Listener {
                    address: address.to_owned(),
                    protocol: protocol.to_owned(),
                }
            };
            let failure = v1::Outcome {
                destination: "10.42.0.2:80".to_owned(),
                receiver: "shop/web".to_owned(),
                listeners: listeners.split(' ').map(listener).collect(),
                ..v1::Outcome::default()
            };
            let cause = cause(&failure, "TCP", true).unwrap();
            assert!(cause.contains(expected), "{cause}");
        }
    }
}
