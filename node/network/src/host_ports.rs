//! Host ports for the service tables, from the leases of the pod network and the node's addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use futures::stream::{self, BoxStream};
use futures::{Stream, StreamExt as _};
use skep_cni::{Attachment, PortMapping};
use skep_netmodel::{HostPort, HostPorts, ObjectName};
use tokio::sync::watch;

use crate::services::Input;

/// The pods with host ports, and the node addresses on which these ports are open. Both now and
/// after every change.
pub(crate) fn follow(
    attachments: watch::Receiver<Vec<Attachment>>,
    addresses: watch::Receiver<Vec<IpAddr>>,
) -> BoxStream<'static, Input> {
    let addresses = changes(addresses, |addresses| {
        Input::NodeAddresses(addresses.clone())
    });
    stream::select(
        addresses,
        changes(attachments, |pods| Input::HostPorts(by_pod(pods))),
    )
    .boxed()
}

/// A stream of a channel's current value and all later values.
fn changes<T: Send + Sync + 'static>(
    mut seen: watch::Receiver<T>,
    into: fn(&T) -> Input,
) -> impl Stream<Item = Input> + Send {
    seen.mark_changed();
    stream::unfold(seen, move |mut seen| async move {
        seen.changed().await.ok()?;
        let input = into(&seen.borrow_and_update());
        Some((input, seen))
    })
}

/// No pod has host ports, now or later.
pub(crate) fn none() -> BoxStream<'static, Input> {
    stream::iter([Input::HostPorts(BTreeMap::new())]).boxed()
}

/// If a pod has two sandboxes, the newer one counts, because the older one is being removed.
fn by_pod(attachments: &[Attachment]) -> BTreeMap<ObjectName, HostPorts> {
    let mut newest: BTreeMap<ObjectName, &Attachment> = BTreeMap::new();
    for attachment in attachments
        .iter()
        .filter(|attachment| !attachment.port_mappings.is_empty())
    {
        // A sandbox that another tool created has only its ID.
        let name = if attachment.pod_name.is_empty() {
            &attachment.container_id
        } else {
            &attachment.pod_name
        };
        let current = newest
            .entry(ObjectName::new(&attachment.pod_namespace, name))
            .or_insert(attachment);
        // The kernel assigns interface indexes in ascending order.
        if current.host_ifindex < attachment.host_ifindex {
            *current = attachment;
        }
    }

    let ports = |attachment: &Attachment| HostPorts {
        pod: attachment.addresses.clone(),
        ports: attachment.port_mappings.iter().map(port).collect(),
    };
    newest
        .into_iter()
        .map(|(pod, attachment)| (pod, ports(attachment)))
        .collect()
}

fn port(mapping: &PortMapping) -> HostPort {
    HostPort {
        host_ip: mapping.host_ip,
        host_port: mapping.host_port,
        container_port: mapping.container_port,
        protocol: mapping.protocol.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sandbox(id: &str, pod: &str, ifindex: u32, address: [u8; 4]) -> Attachment {
        let json = serde_json::json!({
            "containerId": id,
            "ifname": "eth0",
            "podNamespace": "shop",
            "podName": pod,
            "netns": "/run/netns/x",
            "addresses": [std::net::IpAddr::from(address)],
            "hostIfname": "skp1",
            "hostIfindex": ifindex,
            "hostMac": "0a:68:0a:2a:00:05",
            "podMac": "0a:70:0a:2a:00:05",
            "mtu": 1500,
            "portMappings": [{
                "hostPort": 8080,
                "containerPort": 80,
                "protocol": "udp",
                "hostIP": "127.0.0.1",
            }],
        });
        skep_codec::from_value(json).unwrap()
    }

    #[tokio::test]
    async fn the_last_sandbox_of_a_pod_has_its_ports() {
        let (sender, receiver) = watch::channel(vec![sandbox("a", "web", 7, [10, 42, 0, 5])]);
        let mut pods = Box::pin(changes(receiver, |pods| Input::HostPorts(by_pod(pods))));
        let mut next = async || match pods.next().await {
            Some(Input::HostPorts(pods)) => pods,
            _ => panic!("only host ports come this way"),
        };
        let web = ObjectName::new("shop", "web");
        let first = next().await;
        assert_eq!(first[&web].pod, [std::net::IpAddr::from([10, 42, 0, 5])]);
        assert_eq!(
            (
                first[&web].ports[0].host_port,
                first[&web].ports[0].container_port
            ),
            (8080, 80)
        );
        sender
            .send(vec![
                sandbox("b", "web", 9, [10, 42, 0, 6]),
                sandbox("a", "web", 7, [10, 42, 0, 5]),
            ])
            .unwrap();
        assert_eq!(
            next().await[&web].pod,
            [std::net::IpAddr::from([10, 42, 0, 6])]
        );
        sender.send(Vec::new()).unwrap();
        assert!(next().await.is_empty());
    }
}
