//! What a device's driver says about itself, through ethtool and the netlink family `netdev`.

use std::ffi::CStr;
use std::io;
use std::os::fd::AsRawFd as _;
use std::os::unix::net::UnixDatagram;

use rtnetlink::packet_core::{
    DecodeError, DefaultNla, Emitable as _, NetlinkDeserializable, NetlinkHeader,
    NetlinkSerializable, NlasIterator, parse_u16, parse_u64,
};

use crate::kernel::device::Device;
use crate::kernel::netlink::Netlink;

// From `linux/sockios.h` and `linux/ethtool.h`.
const SIOCETHTOOL: u64 = 0x8946;
const ETHTOOL_GDRVINFO: u32 = 0x03;
const ETHTOOL_GFLAGS: u32 = 0x25;
const ETH_FLAG_RXVLAN: u32 = 1 << 8;
/// The size of `struct ethtool_drvinfo`, which is the larger reply.
const DRVINFO_LEN: usize = 196;

// From `linux/genetlink.h` and `linux/netdev.h`.
const GENL_HEADER_LEN: usize = 4;
const GENL_ID_CTRL: u16 = 0x10;
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;
const NETDEV_CMD_DEV_GET: u8 = 1;
const NETDEV_A_DEV_IFINDEX: u16 = 1;
const NETDEV_A_DEV_XDP_FEATURES: u16 = 3;
const NETDEV_XDP_ACT_RX_SG: u64 = 1 << 5;

/// A device's driver.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Driver {
    /// The name, as `ethtool -i` shows it; empty if the driver has none.
    pub(crate) name: String,
    /// Whether `rx-vlan-offload` is on, so that XDP programs see tagged frames without their tag.
    pub(crate) strips_tags: bool,
    /// Whether XDP programs get frames that span several buffers. No driver says so before
    /// Linux 6.3.
    pub(crate) has_multi_buffer: bool,
}

/// A request of generic netlink, with one attribute.
struct Request {
    family: u16,
    command: u8,
    attribute: DefaultNla,
}

/// The attributes of a reply of generic netlink.
struct Reply(Vec<u8>);

impl Driver {
    /// Asks a device's driver. A question without an answer gets the value that is safe for XDP.
    pub(crate) fn observe(device: &Device) -> Self {
        let name = ethtool(&device.name, ETHTOOL_GDRVINFO)
            .ok()
            .and_then(|info| {
                let name = CStr::from_bytes_until_nul(&info).ok()?;
                Some(name.to_string_lossy().into_owned())
            });
        let flags = ethtool(&device.name, ETHTOOL_GFLAGS).ok();
        let flags = flags.and_then(|reply| reply.first_chunk().copied().map(u32::from_ne_bytes));

        Self {
            name: name.unwrap_or_default(),
            strips_tags: flags.is_none_or(|flags| flags & ETH_FLAG_RXVLAN != 0),
            has_multi_buffer: xdp_features(device.ifindex)
                .is_ok_and(|features| features & NETDEV_XDP_ACT_RX_SG != 0),
        }
    }
}

/// Runs an ethtool command that has no arguments. Returns what follows the command's number.
fn ethtool(device: &str, command: u32) -> io::Result<Vec<u8>> {
    let mut buffer = [0; DRVINFO_LEN];
    buffer[..size_of::<u32>()].copy_from_slice(&command.to_ne_bytes());
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_data: buffer.as_mut_ptr().cast(),
        },
    };
    let name = device.bytes().take(libc::IFNAMSIZ - 1);
    for (to, from) in request.ifr_name.iter_mut().zip(name) {
        *to = from as libc::c_char;
    }

    // The ioctl takes any socket of the device's namespace.
    let socket = UnixDatagram::unbound()?;
    // SAFETY: the request points to a buffer that outlives the call, and holds either reply.
    if unsafe { libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL as _, &raw mut request) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(buffer[size_of::<u32>()..].to_vec())
}

/// The device's `NETDEV_XDP_ACT_*` bits.
fn xdp_features(ifindex: u32) -> io::Result<u64> {
    let mut netlink = Netlink::generic()?;
    let family = Request {
        family: GENL_ID_CTRL,
        command: CTRL_CMD_GETFAMILY,
        attribute: DefaultNla::new(CTRL_ATTR_FAMILY_NAME, c"netdev".to_bytes_with_nul().into()),
    };
    let family = family.ask(&mut netlink, CTRL_ATTR_FAMILY_ID)?;

    let device = Request {
        family: parse_u16(&family).map_err(io::Error::other)?,
        command: NETDEV_CMD_DEV_GET,
        attribute: DefaultNla::new(NETDEV_A_DEV_IFINDEX, ifindex.to_ne_bytes().into()),
    };
    let features = device.ask(&mut netlink, NETDEV_A_DEV_XDP_FEATURES)?;
    parse_u64(&features).map_err(io::Error::other)
}

impl Request {
    /// Sends the request, and returns the value of one attribute of the reply.
    fn ask(self, netlink: &mut Netlink, kind: u16) -> io::Result<Vec<u8>> {
        let Reply(attributes) = netlink.ask(self, 0)?.ok_or(io::ErrorKind::InvalidData)?;
        let found = NlasIterator::new(&attributes)
            .map_while(Result::ok)
            .find(|attribute| attribute.kind() == kind);
        Ok(found.ok_or(io::ErrorKind::NotFound)?.value().to_vec())
    }
}

impl NetlinkSerializable for Request {
    fn message_type(&self) -> u16 {
        self.family
    }

    fn buffer_len(&self) -> usize {
        GENL_HEADER_LEN + self.attribute.buffer_len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        const VERSION: u8 = 1;
        buffer[..GENL_HEADER_LEN].copy_from_slice(&[self.command, VERSION, 0, 0]);
        self.attribute.emit(&mut buffer[GENL_HEADER_LEN..]);
    }
}

impl NetlinkDeserializable for Reply {
    type Error = DecodeError;

    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let attributes = payload.get(GENL_HEADER_LEN..);
        Ok(Self(attributes.ok_or("truncated header")?.to_vec()))
    }
}
