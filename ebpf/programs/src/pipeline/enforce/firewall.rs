//! The host firewall: checks the node's own packets, and those to its Services' frontends, against
//! the NodeNetworkPolicies.
//!
//! The node's packets are checked as its stack sees them: after all translation on the way in, and
//! before any on the way out.

use skep_abi::{Be16, ConfigFlags, EndpointFlags, PROTO_ICMPV6, PROTO_TCP, PROTO_UDP, ZONE_NODE};
use skep_global::global;
use skep_logic::{End, Part, Transport, copy};

use crate::context::Context;
use crate::kernel::fib::ANY_LEN;
use crate::kernel::packet::AnyPacket;
use crate::kernel::socket::NODE_NETNS;
use crate::maps::config;
use crate::pipeline::enforce::verdict::{evaluate_policy, is_allowed};
use crate::pipeline::{classify, track};
use crate::step::Step;
use crate::table::address::{is_node, is_secondary};
use crate::table::policy::peer;
use crate::table::service::is_frontend;

const DNS_PORT: Be16 = Be16::new(53);

/// The node's part in a packet.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The packet is left to the host stack.
    Receiver,
    /// The host has made it, and does not just forward it.
    Sender,
    /// It comes from another host, and may be for a Service. It is not translated yet.
    Frontend,
}

/// The other end of the node's packet.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Counterpart {
    LocalPod,
    OtherHost,
}

/// Applies the node's policies, if it has any.
#[inline(always)]
pub fn check(packet: impl AnyPacket, cx: &mut Context, role: Role, other: Counterpart) -> Step {
    if !cx.is_on(ConfigFlags::NODE_POLICY) || !enter_node_zone(packet, cx, role, other) {
        return Ok(());
    }
    track::track_packet(cx);
    let verdict = if is_allowed(cx) {
        Ok(())
    } else {
        evaluate_policy(packet, cx)
    };

    cx.flow.tuple.zone = 0;
    copy(&mut cx.conn, &cx.outer_conn);
    verdict
}

/// Whether the policies apply to the packet. If so, sets its ends and its zone.
#[global]
fn enter_node_zone(
    packet: impl AnyPacket,
    cx: &mut Context,
    role: Role,
    other: Counterpart,
) -> bool {
    // The node always reaches its pods.
    let directions = if other == Counterpart::LocalPod || role == Role::Frontend {
        EndpointFlags::INGRESS_POLICY
    } else {
        EndpointFlags::POLICY
    };
    let flags = config().map_or(EndpointFlags::empty(), |config| config.node_policy()) & directions;
    let applies = !flags.is_empty()
        && !is_secondary(packet.ifindex())
        && match role {
            Role::Receiver => !is_exempt(packet, cx, role, other) && is_local(packet, cx),
            // The node is also a router, whose errors are about flows that it does not track.
            Role::Sender => {
                cx.flow.transport != Transport::Error && !is_exempt(packet, cx, role, other)
            }
            Role::Frontend => {
                cx.flow.transport == Transport::Ports
                    && !cx.conn.is_reply()
                    && is_frontend(&cx.flow.tuple, &mut cx.other_query)
            }
        };
    if applies {
        let node = End {
            ifindex: 0,
            flags: flags | EndpointFlags::FRONTEND.when(role == Role::Frontend),
            netns: NODE_NETNS,
        };
        (cx.search.src, cx.search.dst) = if role == Role::Sender {
            (node, End::default())
        } else {
            (End::default(), node)
        };
        cx.search.is_from_stack = false;

        // The node's verdict has a connection of its own, beside that of a translation.
        cx.flow.tuple.zone = ZONE_NODE;
        copy(&mut cx.outer_conn, &cx.conn);
    }
    applies
}

/// Whether no rule applies to a packet: it is for a VLAN interface, of neighbor or multicast
/// discovery, of the tunnel, or between a pod and the node's DNS server.
#[global]
fn is_exempt(packet: impl AnyPacket, cx: &Context, role: Role, other: Counterpart) -> bool {
    let ip = &cx.ip;
    let tuple = &cx.flow.tuple;
    if other == Counterpart::LocalPod {
        // Policies know the DNS server as a pod.
        let (own, port) = if role == Role::Sender {
            (&ip.src, tuple.src_port)
        } else {
            (&ip.dst, tuple.dst_port)
        };
        return matches!(ip.proto, PROTO_UDP | PROTO_TCP)
            && port == DNS_PORT
            && peer(own, u64::MAX).identity != 0;
    }
    // RFC 4861 and RFC 3810.
    let is_discovery =
        || ip.proto == PROTO_ICMPV6 && matches!(packet.load(ip.l4), Some([130..=137 | 143]));
    packet.is_vlan_tagged()
        || (ip.part == Part::Whole && (classify::has_tunnel_port(cx) || is_discovery()))
}

/// Whether the stack does not forward a packet. The host also accepts multicast, and the addresses
/// of all its other interfaces.
#[inline(always)]
fn is_local(packet: impl AnyPacket, cx: &mut Context) -> bool {
    is_node(&cx.ip.dst)
        || cx.ip.dst.is_multicast()
        || (!cx
            .route
            .prepare_lookup(packet.ifindex(), &cx.ip.src, &cx.ip.dst, ANY_LEN)
            .find(packet, &cx.ip.dst, 0)
            && cx.route.is_local())
}
