//! The family `NETLINK_ROUTE`.
//!
//! Its messages implement the traits of a newer `netlink-packet-core` than those of the other
//! families, so they pass through [`Netlink`] as bytes.

use std::io;

use netlink_packet_core::{NetlinkDeserializable, NetlinkHeader, NetlinkSerializable};
use rtnetlink::packet_core::{self, DecodeError, Emitable as _, NetlinkDeserializable as _};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::Socket;

use super::Netlink;

/// A [`Netlink`] socket for links, addresses, routes and traffic control.
#[derive(Debug)]
pub(crate) struct RouteNetlink(Netlink);

struct Request {
    message_type: u16,
    payload: Vec<u8>,
}

struct Reply(RouteNetlinkMessage);

impl RouteNetlink {
    pub(crate) fn open() -> io::Result<Self> {
        Socket::new(libc::NETLINK_ROUTE).map(Netlink).map(Self)
    }

    /// See [`Netlink::call`].
    pub(crate) fn call(
        &mut self,
        request: RouteNetlinkMessage,
        flags: u16,
    ) -> io::Result<Option<RouteNetlinkMessage>> {
        let reply = self.0.ask(Request::new(&request)?, flags)?;
        Ok(reply.map(|Reply(message)| message))
    }

    /// See [`Netlink::dump`].
    pub(crate) fn dump(
        &mut self,
        request: RouteNetlinkMessage,
        visit: impl FnMut(RouteNetlinkMessage),
    ) -> io::Result<()> {
        self.dump_checked(request, visit).map(drop)
    }

    /// See [`Netlink::dump_checked`].
    pub(crate) fn dump_checked(
        &mut self,
        request: RouteNetlinkMessage,
        mut visit: impl FnMut(RouteNetlinkMessage),
    ) -> io::Result<bool> {
        let request = Request::new(&request)?;
        self.0
            .dump_checked(request, |Reply(message)| visit(message))
    }
}

impl Request {
    fn new(message: &RouteNetlinkMessage) -> io::Result<Self> {
        let mut payload = Vec::new();
        message.emit(&mut payload).map_err(io::Error::other)?;
        Ok(Self {
            message_type: message.message_type(),
            payload,
        })
    }
}

impl NetlinkSerializable for Request {
    fn message_type(&self) -> u16 {
        self.message_type
    }

    fn buffer_len(&self) -> usize {
        self.payload.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer[..self.payload.len()].copy_from_slice(&self.payload);
    }
}

impl NetlinkDeserializable for Reply {
    type Error = DecodeError;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let header = packet_core::NetlinkHeader::from_wire(
            header.length,
            header.message_type,
            header.flags,
            header.sequence_number,
            header.port_number,
        );
        RouteNetlinkMessage::deserialize(&header, payload).map(Self)
    }
}
