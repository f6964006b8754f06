//! Addresses owned by one node at a time: L2 announcements and egress IPs.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::time::Duration;

use nix::sys::socket::{self, AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType};
use skep_abi::{
    ANNOUNCED, Announced, AnnouncedKey, CONFIG, ConfigFlags, EGRESS, Egress, IPCACHE, Ip, PrefixKey,
};
use skep_logic::{REPLY_MAX, Reply, Solicitation};

use crate::datapath::Datapath;
use crate::error::{Context as _, Error};
use crate::kernel::clock::now_s;

/// How a pod's packets leave the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gateway {
    /// From this node, with this source address.
    Here(IpAddr),
    /// Through the node that has this address in its pod CIDR.
    Via(IpAddr),
    /// No node has the egress IP, so packets are dropped.
    Missing,
}

/// Multicast group memberships, so that interfaces receive IPv6 neighbor solicitations.
#[derive(Debug, Default)]
pub struct Memberships(BTreeMap<(u32, Ipv6Addr), UdpSocket>);

impl Datapath {
    /// Answers ARP and neighbor discovery for exactly `addresses` on all interfaces, until `valid`
    /// has elapsed. Sends unsolicited announcements for the `fresh` ones. Call it in the node's
    /// network namespace.
    ///
    /// # Errors
    /// The map cannot be written, or an interface refuses a packet. The call can be repeated.
    pub fn announce(
        &self,
        addresses: &BTreeSet<IpAddr>,
        fresh: &BTreeSet<IpAddr>,
        valid: Duration,
        memberships: &mut Memberships,
    ) -> Result<(), Error> {
        let served: Vec<usize> = self
            .state()
            .interfaces
            .iter()
            .map(|interface| interface.ifindex as usize)
            .collect();
        let all = nix::ifaddrs::getifaddrs()
            .map_err(io::Error::from)
            .context(|| "list interfaces".to_owned())?;
        let interfaces = all.filter_map(|interface| interface.address?.as_link_addr().copied());
        let interfaces: Vec<LinkAddr> = interfaces
            .filter(|interface| served.contains(&interface.ifindex()))
            .collect();
        let until_ns = Duration::from_secs(now_s().into())
            .saturating_add(valid)
            .as_nanos() as u64;
        let mut wanted = BTreeMap::new();

        for interface in &interfaces {
            let ifindex = interface.ifindex() as u32;
            let mac = interface.addr().unwrap_or_default();
            let announced = Announced {
                until_ns,
                mac,
                pad: [0; 2],
            };
            for &address in addresses {
                wanted.insert(
                    AnnouncedKey {
                        addr: address.into(),
                        ifindex,
                    },
                    announced,
                );
            }
        }

        let inspector = self.inspect();
        let table = &inspector.maps[ANNOUNCED];
        table.retain(|key| wanted.contains_key(key))?;
        table.put_all(&Vec::from_iter(wanted.clone()))?;

        // An interface that is down must not block announcements on the others.
        let sent = interfaces
            .iter()
            .map(|interface| send_gratuitous(interface, fresh))
            .fold(Ok(()), Result::and);
        memberships
            .sync(wanted.keys())
            .and(sent)
            .context(|| "announce addresses".to_owned())
    }

    /// Whether a node has this address, for itself or for its pods.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn belongs_to_node(&self, address: IpAddr) -> Result<bool, Error> {
        let current = self.inspect().maps[IPCACHE].get(&PrefixKey {
            bits: 128,
            addr: address.into(),
        })?;
        Ok(current.is_some_and(|remote| !remote.node.is_none()))
    }

    /// Sets or removes the gateways of pods. With `is_all`, all other entries are removed. An
    /// egress address of this node needs an entry too, for replies.
    ///
    /// # Errors
    /// The map is full, or cannot be written.
    pub fn set_gateways(
        &self,
        changes: &BTreeMap<IpAddr, Option<Gateway>>,
        is_all: bool,
    ) -> Result<(), Error> {
        let mut state = self.state();
        let inspector = self.inspect();
        let table = &inspector.maps[EGRESS];

        if is_all {
            table.retain(|key| changes.contains_key(&(*key).into()))?;
        }
        for (&pod, gateway) in changes {
            let (addr, via) = match *gateway {
                Some(Gateway::Here(addr)) => (addr.into(), Ip::NONE),
                Some(Gateway::Via(via)) => (Ip::NONE, via.into()),
                // An empty entry drops the pod's packets. Without one, they would be masqueraded.
                Some(Gateway::Missing) => (Ip::NONE, Ip::NONE),
                None => {
                    table.delete(&pod.into())?;
                    continue;
                }
            };
            table.put(&pod.into(), &Egress { addr, via })?;
        }

        // Programs skip the lookup without the flag. Only a full update shows that none is left.
        if changes.values().any(Option::is_some) {
            state.config.flags |= ConfigFlags::EGRESS;
        } else if is_all {
            state.config.flags.remove(ConfigFlags::EGRESS);
        }
        inspector.maps[CONFIG].put(&0, &state.config)
    }
}

impl Memberships {
    /// Joins the solicited-node groups of these addresses (RFC 4291, 2.7.1), and leaves all others.
    fn sync<'a>(&mut self, keys: impl Iterator<Item = &'a AnnouncedKey>) -> io::Result<()> {
        let group = |addr: Ip| {
            Ipv6Addr::from(0xff02 << 112 | 0x1_ff00_0000 | u128::from_be_bytes(addr.0) & 0xff_ffff)
        };
        let wanted: BTreeSet<_> = keys
            .filter(|key| !key.addr.is_v4())
            .map(|key| (key.ifindex, group(key.addr)))
            .collect();
        self.0.retain(|it, _| wanted.contains(it));

        for (ifindex, group) in wanted {
            if let std::collections::btree_map::Entry::Vacant(place) =
                self.0.entry((ifindex, group))
            {
                // The socket is not bound, so it takes no port.
                let socket = socket::socket(
                    AddressFamily::Inet6,
                    SockType::Datagram,
                    SockFlag::SOCK_CLOEXEC,
                    None,
                )?;
                let socket = UdpSocket::from(socket);
                socket.join_multicast_v6(&group, ifindex)?;
                place.insert(socket);
            }
        }
        Ok(())
    }
}

fn send_gratuitous(interface: &LinkAddr, addresses: &BTreeSet<IpAddr>) -> io::Result<()> {
    if addresses.is_empty() {
        return Ok(());
    }

    let raw = socket::socket(
        AddressFamily::Packet,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC,
        None,
    )?;
    let mut reply = Reply {
        bytes: [0; REPLY_MAX],
        len: 0,
    };

    for &address in addresses {
        Solicitation::gratuitous(address.into())
            .answer(&interface.addr().unwrap_or_default(), &mut reply);
        socket::sendto(
            raw.as_raw_fd(),
            &reply.bytes[..reply.len as usize],
            interface,
            MsgFlags::MSG_DONTWAIT,
        )?;
    }
    Ok(())
}
