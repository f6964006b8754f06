//! Blocking requests of generic netlink, for families that no library describes.

use std::ffi::CStr;
use std::io;

use netlink_packet_core::{
    DecodeError, DefaultNla, Emitable as _, NetlinkDeserializable, NetlinkHeader,
    NetlinkSerializable, NlasIterator,
};

use crate::kernel::netlink::Netlink;

// From `linux/genetlink.h`.
const GENL_HEADER_LEN: usize = 4;
const GENL_ID_CTRL: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

/// A socket for one family, in the network namespace that it was opened in.
pub(crate) struct Family {
    netlink: Netlink,
    id: u16,
}

/// Encoded attributes: those of a message, or those nested in another attribute.
#[derive(Clone, Debug, Default)]
pub(crate) struct Attributes(Vec<u8>);

struct Request {
    family: u16,
    command: u8,
    attributes: Attributes,
}

impl Family {
    /// Fails with `NotFound` if the kernel has no such family.
    pub(crate) fn open(name: &CStr) -> io::Result<Self> {
        let mut family = Self {
            netlink: Netlink::generic()?,
            id: GENL_ID_CTRL,
        };
        let name = Attributes::default().with(CTRL_ATTR_FAMILY_NAME, name.to_bytes_with_nul());
        let reply = family.call(CTRL_CMD_GETFAMILY, name)?;
        family.id = u16::from_ne_bytes(reply.array(CTRL_ATTR_FAMILY_ID)?);
        Ok(family)
    }

    /// Runs a command. The reply is empty if the kernel only acknowledges it.
    pub(crate) fn call(&mut self, command: u8, attributes: Attributes) -> io::Result<Attributes> {
        let request = self.request(command, attributes);
        Ok(self.netlink.ask(request, 0)?.unwrap_or_default())
    }

    /// Lists objects.
    pub(crate) fn dump(
        &mut self,
        command: u8,
        attributes: Attributes,
    ) -> io::Result<Vec<Attributes>> {
        let mut objects = Vec::new();
        let request = self.request(command, attributes);
        self.netlink.dump(request, |object| objects.push(object))?;
        Ok(objects)
    }

    fn request(&self, command: u8, attributes: Attributes) -> Request {
        Request {
            family: self.id,
            command,
            attributes,
        }
    }
}

impl Attributes {
    /// Appends an attribute.
    pub(crate) fn with(mut self, kind: u16, value: &[u8]) -> Self {
        let attribute = DefaultNla::new(kind, value.to_vec());
        let start = self.0.len();
        self.0.resize(start + attribute.buffer_len(), 0);
        attribute.emit(&mut self.0[start..]);
        self
    }

    /// Appends an attribute that holds others.
    pub(crate) fn with_nested(self, kind: u16, nested: &Self) -> Self {
        self.with(kind, &nested.0)
    }

    /// As the value of an attribute, for a library's message.
    pub(crate) fn into_nla(self, kind: u16) -> DefaultNla {
        DefaultNla::new(kind, self.0)
    }

    /// The attributes of these kinds.
    pub(crate) fn only(&self, kinds: &[u16]) -> Self {
        kinds
            .iter()
            .fold(Self::default(), |all, &kind| match self.get(kind) {
                Ok(value) => all.with(kind, &value),
                Err(_) => all,
            })
    }

    pub(crate) fn get(&self, kind: u16) -> io::Result<Vec<u8>> {
        let found = NlasIterator::new(&self.0)
            .map_while(Result::ok)
            .find(|attribute| attribute.kind() == kind);
        Ok(found.ok_or(io::ErrorKind::InvalidData)?.value().to_vec())
    }

    pub(crate) fn nested(&self, kind: u16) -> io::Result<Self> {
        self.get(kind).map(Self)
    }

    /// The first `N` bytes of a value.
    pub(crate) fn array<const N: usize>(&self, kind: u16) -> io::Result<[u8; N]> {
        let value = self.get(kind)?;
        Ok(*value.first_chunk().ok_or(io::ErrorKind::InvalidData)?)
    }
}

impl NetlinkSerializable for Request {
    fn message_type(&self) -> u16 {
        self.family
    }

    fn buffer_len(&self) -> usize {
        GENL_HEADER_LEN + self.attributes.0.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        const VERSION: u8 = 1;
        buffer[..GENL_HEADER_LEN].copy_from_slice(&[self.command, VERSION, 0, 0]);
        buffer[GENL_HEADER_LEN..self.buffer_len()].copy_from_slice(&self.attributes.0);
    }
}

impl NetlinkDeserializable for Attributes {
    type Error = DecodeError;

    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let attributes = payload.get(GENL_HEADER_LEN..);
        Ok(Self(attributes.ok_or("truncated header")?.to_vec()))
    }
}
