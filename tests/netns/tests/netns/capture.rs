//! Packet capture.

use std::net::{SocketAddr, SocketAddrV4};

use etherparse::{LaxPacketHeaders, NetHeaders};
use skep_bpf::{Error, PacketCapture};
use skep_netmodel::Protocol;
use skep_netns::{CLIENT, NODE, World, ask_udp, node_port, service, udp_socket};

const AT: SocketAddrV4 = SocketAddrV4::new(NODE, 30_080);

/// Each packet as `SOURCE > DESTINATION COMMENT`.
fn captured(capture: &mut PacketCapture) -> Vec<String> {
    let line = |packet: skep_bpf::CapturedPacket| {
        let Some(NetHeaders::Ipv4(ip, _)) =
            LaxPacketHeaders::from_ethernet(&packet.frame).unwrap().net
        else {
            panic!()
        };
        let [from, to] = [ip.source, ip.destination].map(std::net::Ipv4Addr::from);
        assert_eq!(packet.frame.len(), packet.len.min(64) as usize);
        format!("{from} > {to} {}", packet.comment)
    };
    std::iter::from_fn(|| capture.next_packet())
        .map(line)
        .collect()
}

#[test]
fn packets_are_captured_before_and_after_translation_with_their_verdict() {
    let world = World::new(2);
    let pod = world.pods[0].address;
    let kernel = world.datapath().inspect();
    let serve = |backends| {
        world.datapath().apply_services(&[service(
            "udp",
            Protocol::Udp,
            &[node_port(30_080)],
            backends,
        )])
    };
    let backends = world.backends();
    serve(&backends[..1]).unwrap();
    let mut capture = kernel.capture(64, None).unwrap();
    assert!(matches!(kernel.capture(64, None), Err(Error::CaptureBusy)));
    world.outside(|| {
        let socket = udp_socket(&world.client);
        // The request only matches after its translation, and the reply only before.
        capture.renew(&[SocketAddr::from((pod, 0))]).unwrap();
        let expected = [
            format!(
                "{CLIENT} > {NODE} host_ingress, before translation: redirected \
                 (node_port_forward)"
            ),
            format!(
                "{CLIENT} > {pod} host_ingress, after translation: redirected (node_port_forward)"
            ),
            format!(
                "{pod} > {CLIENT} pod_egress, before translation: redirected (node_port_reverse)"
            ),
            format!(
                "{NODE} > {CLIENT} pod_egress, after translation: redirected (node_port_reverse)"
            ),
        ];
        for _ in 0..4 {
            ask_udp(&socket, AT).unwrap();
            assert_eq!(captured(&mut capture), expected);
        }
        capture
            .renew(&[
                SocketAddr::from((pod, 81)),
                SocketAddr::from((world.pods[1].address, 0)),
            ])
            .unwrap();
        ask_udp(&socket, AT).unwrap();
        assert_eq!(captured(&mut capture), [""; 0]);

        capture.renew(&[AT.into()]).unwrap();
        serve(&[]).unwrap();
        socket.connect(AT).unwrap();
        ask_udp(&socket, AT).unwrap_err();
        let refusal = captured(&mut capture);
        assert_eq!(
            refusal[0],
            format!(
                "{CLIENT} > {NODE} host_ingress, before translation: rejected (no_backend, \
                 rejected)"
            )
        );
        drop(capture);

        let mut other_port = kernel.capture(64, Some(81)).unwrap();
        other_port.renew(&[AT.into()]).unwrap();
        ask_udp(&socket, AT).unwrap_err();
        assert_eq!((captured(&mut other_port).len(), other_port.lost()), (0, 0));
    });
}
