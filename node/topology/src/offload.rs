//! Turns an interface's offloads on or off, as `ethtool -K` does.

use std::os::fd::AsRawFd as _;

use skep_guard::Netns;

const SIOCETHTOOL: u64 = 0x8946;
const ETH_FLAG_TXVLAN: u32 = 1 << 7;
const ETH_FLAG_RXVLAN: u32 = 1 << 8;

/// An offload. The value is the ethtool command that sets it.
#[derive(Clone, Copy, Debug)]
#[repr(u32)]
pub enum Offload {
    /// Checksums and segmentation are left to the device: `ETHTOOL_STXCSUM`.
    Checksums = 0x17,
    /// Generic receive offload: `ETHTOOL_SGRO`.
    Gro = 0x2c,
    /// The device adds and strips VLAN tags: `ETHTOOL_SFLAGS`. This also turns LRO and receive
    /// hashing off, which a veth does not have.
    Vlan = 0x26,
}

/// `struct ifreq`, with `ifr_data` pointing to a `struct ethtool_value`.
#[repr(C)]
struct Request {
    name: [u8; 16],
    data: *const [u32; 2],
    unused: [u64; 2],
}

/// Switches an offload on or off.
///
/// # Panics
/// There is no such interface, or its driver refuses.
pub fn set_offload(netns: &Netns, interface: &str, offload: Offload, on: bool) {
    let set = || {
        let bits = match offload {
            Offload::Vlan => ETH_FLAG_TXVLAN | ETH_FLAG_RXVLAN,
            Offload::Checksums | Offload::Gro => 1,
        };
        let value = [offload as u32, if on { bits } else { 0 }];
        let mut request = Request {
            name: [0; 16],
            data: &raw const value,
            unused: [0; 2],
        };
        request.name[..interface.len()].copy_from_slice(interface.as_bytes());
        let socket =
            std::net::UdpSocket::bind((std::net::Ipv4Addr::UNSPECIFIED, 0)).expect("a socket");
        // SAFETY: the request is an `ifreq`, and its pointer is valid during the call.
        let ret = unsafe { libc::ioctl(socket.as_raw_fd(), SIOCETHTOOL as _, &raw const request) };
        assert_eq!(
            ret,
            0,
            "{offload:?} of {interface}: {}",
            std::io::Error::last_os_error()
        );
    };
    netns.enter(set).expect("enter the namespace");
}
