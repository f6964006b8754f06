//! Blocking netlink requests, with the messages and the socket of rtnetlink.
//!
//! rtnetlink's own connection needs a task, but these calls must run on the thread that has entered
//! a network namespace.

mod route;

use std::io;

use netlink_packet_core::{
    NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkBuffer, NetlinkDeserializable,
    NetlinkHeader, NetlinkMessage, NetlinkPayload, NetlinkSerializable,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{
    InfoBridge, InfoData, InfoKind, InfoPortKind, LinkAttribute, LinkInfo, LinkMessage,
};
use rtnetlink::sys::Socket;

pub(crate) use self::route::RouteNetlink;

const DATAGRAM_LEN_MAX: usize = 65_536;

/// A netlink socket. It acts in the network namespace that it was opened in, from any thread.
#[derive(Debug)]
pub(crate) struct Netlink(Socket);

impl Netlink {
    pub(crate) fn sock_diag() -> io::Result<Self> {
        Socket::new(libc::NETLINK_SOCK_DIAG).map(Self)
    }

    pub(crate) fn netfilter() -> io::Result<Self> {
        Socket::new(libc::NETLINK_NETFILTER).map(Self)
    }

    pub(crate) fn xfrm() -> io::Result<Self> {
        Socket::new(libc::NETLINK_XFRM).map(Self)
    }

    pub(crate) fn generic() -> io::Result<Self> {
        Socket::new(libc::NETLINK_GENERIC).map(Self)
    }

    /// Sends requests with their flags in one datagram. One of them must ask for an answer.
    pub(crate) fn batch<T>(
        &mut self,
        requests: impl IntoIterator<Item = (T, u16)>,
    ) -> io::Result<()>
    where
        T: NetlinkSerializable + NetlinkDeserializable,
    {
        self.exchange::<T>(requests, drop).map(drop)
    }

    /// The number of objects in a dump.
    pub(crate) fn count<T: NetlinkSerializable + NetlinkDeserializable>(
        &mut self,
        request: T,
    ) -> io::Result<usize> {
        let mut count = 0;
        self.exchange::<T>([(request, NLM_F_DUMP)], |_| count += 1)?;
        Ok(count)
    }

    /// Sends a request, and returns the reply if there is one before the acknowledgment.
    pub(crate) fn call<T>(&mut self, request: T, flags: u16) -> io::Result<Option<T>>
    where
        T: NetlinkSerializable + NetlinkDeserializable,
    {
        self.ask(request, flags)
    }

    /// As [`Netlink::call`], for a reply of another type.
    pub(crate) fn ask<T: NetlinkDeserializable>(
        &mut self,
        request: impl NetlinkSerializable,
        flags: u16,
    ) -> io::Result<Option<T>> {
        let mut found = None;
        self.exchange([(request, flags | NLM_F_ACK)], |reply| found = Some(reply))?;
        found.transpose()
    }

    /// Calls `visit` with each object. Skips those that cannot be decoded, as a dump also has other
    /// programs' objects, of any kind.
    pub(crate) fn dump<T: NetlinkDeserializable>(
        &mut self,
        request: impl NetlinkSerializable,
        visit: impl FnMut(T),
    ) -> io::Result<()> {
        self.dump_checked(request, visit).map(drop)
    }

    /// As [`Netlink::dump`]. Returns `false` if objects have changed meanwhile, so that others may
    /// be missing.
    pub(crate) fn dump_checked<T: NetlinkDeserializable>(
        &mut self,
        request: impl NetlinkSerializable,
        mut visit: impl FnMut(T),
    ) -> io::Result<bool> {
        self.exchange([(request, NLM_F_DUMP)], |reply| match reply {
            Ok(object) => visit(object),
            Err(error) => {
                tracing::debug!(%error, "failed to decode a netlink message; skipping it");
            }
        })
    }

    /// Returns `false` if the kernel has marked a reply as part of an interrupted dump.
    fn exchange<T: NetlinkDeserializable>(
        &mut self,
        requests: impl IntoIterator<Item = (impl NetlinkSerializable, u16)>,
        mut visit: impl FnMut(io::Result<T>),
    ) -> io::Result<bool> {
        let mut buffer = Vec::new();
        for (request, flags) in requests {
            let mut message = NetlinkMessage::new(
                NetlinkHeader::default(),
                NetlinkPayload::InnerMessage(request),
            );
            message.header.flags = NLM_F_REQUEST | flags;
            message.finalize();
            let start = buffer.len();
            buffer.resize(start + message.buffer_len(), 0);
            message.serialize(&mut buffer[start..]);
        }

        self.0.send(&buffer, 0)?;
        let mut is_consistent = true;
        let mut buffer = vec![0; DATAGRAM_LEN_MAX];
        loop {
            let received = self.0.recv(&mut buffer, 0)?;
            let mut rest = &buffer[..received];
            while !rest.is_empty() {
                let header = NetlinkBuffer::new_checked(rest).map_err(io::Error::other)?;
                let len = header.length() as usize;
                is_consistent &= header.flags() & NLM_F_DUMP_INTR == 0;
                match NetlinkMessage::deserialize(rest).map(|reply| reply.payload) {
                    Ok(NetlinkPayload::InnerMessage(reply)) => visit(Ok(reply)),
                    Ok(NetlinkPayload::Error(error)) if error.code.is_some() => {
                        return Err(error.to_io());
                    }
                    // An error message without a code is an acknowledgment.
                    Ok(NetlinkPayload::Error(_) | NetlinkPayload::Done(_)) => {
                        return Ok(is_consistent);
                    }
                    Ok(_) => {}
                    Err(error) => visit(Err(io::Error::other(error))),
                }
                rest = rest.get(len.next_multiple_of(4)..).unwrap_or_default();
            }
        }
    }
}

/// Id of the network namespace of a veth's other end, plus 1; 0 if it is the calling thread's own.
pub(crate) fn peer_netns(ifindex: u32) -> io::Result<u32> {
    let id = link_attributes(ifindex)?
        .into_iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::LinkNetNsId(id) => Some(id.cast_unsigned().wrapping_add(1)),
            _ => None,
        });
    Ok(id.unwrap_or(0))
}

/// The index of a veth's other end, if that is in another network namespace.
pub(crate) fn veth_peer(ifindex: u32) -> Option<u32> {
    let mut peer = None;
    let mut is_veth = false;
    let mut is_elsewhere = false;
    for attribute in link_attributes(ifindex).ok()? {
        match attribute {
            LinkAttribute::Link(index) => peer = Some(index),
            LinkAttribute::LinkInfo(info) => {
                is_veth = info.contains(&LinkInfo::Kind(InfoKind::Veth));
            }
            LinkAttribute::LinkNetNsId(_) => is_elsewhere = true,
            _ => {}
        }
    }
    peer.filter(|_| is_veth && is_elsewhere)
}

/// Whether an interface is a bridge whose frames pass netfilter's IP hooks before they reach it.
pub(crate) fn is_filtered_bridge(ifindex: u32) -> bool {
    let calls_netfilter = |option: &InfoBridge| {
        matches!(
            option,
            InfoBridge::NfCallIpTables(true) | InfoBridge::NfCallIp6Tables(true)
        )
    };
    let is_on_for_all = |tool| {
        let value = std::fs::read_to_string(format!("/proc/sys/net/bridge/bridge-nf-call-{tool}"));
        value.is_ok_and(|it| it.trim() != "0")
    };
    let is_filtered = |info: &LinkInfo| match info {
        LinkInfo::Data(InfoData::Bridge(options)) => {
            options.iter().any(calls_netfilter)
                || ["iptables", "ip6tables"].into_iter().any(is_on_for_all)
        }
        _ => false,
    };
    let mut attributes = link_attributes(ifindex).unwrap_or_default().into_iter();
    attributes.any(|it| matches!(it, LinkAttribute::LinkInfo(all) if all.iter().any(is_filtered)))
}

/// The bridge that an interface is a port of.
pub(crate) fn bridge_of(ifindex: u32) -> Option<u32> {
    let mut controller = None;
    let mut is_bridge_port = false;
    for attribute in link_attributes(ifindex).ok()? {
        match attribute {
            LinkAttribute::Controller(index) => controller = Some(index),
            LinkAttribute::LinkInfo(info) => {
                is_bridge_port = info.contains(&LinkInfo::PortKind(InfoPortKind::Bridge));
            }
            _ => {}
        }
    }
    controller.filter(|_| is_bridge_port)
}

fn link_attributes(ifindex: u32) -> io::Result<Vec<LinkAttribute>> {
    let mut request = LinkMessage::default();
    request.header.index = ifindex;
    let reply = RouteNetlink::open()?.call(RouteNetlinkMessage::GetLink(request), 0)?;
    let Some(RouteNetlinkMessage::NewLink(link)) = reply else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    Ok(link.attributes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernels_replies_and_errors_are_returned() {
        assert_eq!(peer_netns(1).unwrap(), 0);
        assert_eq!(
            peer_netns(0x7fff_ffff).unwrap_err().raw_os_error(),
            Some(libc::ENODEV)
        );
    }
}
