//! Port ranges, whose ports share the frontend of a listed port (ADR 356).

use std::net::{IpAddr, SocketAddr};

use skep_abi::{
    Backend, Be16, PORT_RANGES, PortKey, PortPrefix, RangeTarget, Svc, SvcFlags, SvcKey,
};
use skep_netmodel::{Frontend, PortRange, ServiceSpec};

use super::{Order, ServiceMap};
use crate::ServiceRow;
use crate::decode::protocol;
use crate::show::Show;
use crate::tables::{ServiceEntry, proto_of};

impl ServiceMap for PORT_RANGES {
    const ORDER: Order = Order::AfterFrontends;

    fn entries(spec: &ServiceSpec, service: u32) -> Vec<(PortPrefix, RangeTarget)> {
        let mut entries = Vec::new();
        for (frontend, ip, range) in spec.ranges() {
            let target = RangeTarget {
                service,
                port: Be16::new(frontend.port),
                pad: [0; 2],
            };

            // A trie only matches prefixes, so a range is split into aligned blocks.
            for (first, free_bits) in range.blocks() {
                let key = PortKey {
                    addr: ip.into(),
                    proto: proto_of(spec.protocol),
                    pad: 0,
                    port: Be16::new(first),
                };
                let bits = PortPrefix::BITS - free_bits;
                entries.push((PortPrefix { bits, key }, target));
            }
        }
        entries
    }

    fn owner(_: &PortPrefix, target: &RangeTarget) -> u32 {
        target.service
    }

    fn flags(spec: &ServiceSpec, _: &Frontend) -> SvcFlags {
        SvcFlags::PORT_RANGE.when(spec.options.port_range.is_some())
    }

    fn describe(row: &mut ServiceRow, _: &Svc, entries: &[(PortPrefix, RangeTarget)]) {
        let blocks = entries.iter().filter(|(block, target)| {
            IpAddr::from(block.key.addr) == row.address && target.port.get() == row.port
        });
        let range = blocks
            .map(|(block, _)| block.ports())
            .reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
            .map(|(first, last)| PortRange { first, last });

        row.forwarded_ports
            .extend(range.map(|range| range.first..=range.last));
        let text = range.map(|range| range.to_string()).unwrap_or_default();
        row.properties.insert("port_range", text);
    }

    fn summarize(target: &RangeTarget, service: &str) -> String {
        format!("{service} to port {}", target.port)
    }

    fn key_of(destination: &SvcKey) -> Option<PortPrefix> {
        Some(PortPrefix::of(destination))
    }
}

impl ServiceEntry {
    /// A row for [`crate::Plan::removed_backends`]. With a range, its port is 0, for all ports.
    pub(crate) fn as_removed(&self, row: &Backend) -> Backend {
        let has_range = self
            .frontends
            .first()
            .is_some_and(|(_, frontend)| frontend.flags.contains(SvcFlags::PORT_RANGE));
        Backend {
            port: if has_range { Be16::new(0) } else { row.port },
            ..*row
        }
    }
}

impl Show for PortPrefix {
    fn show(&self) -> String {
        let (first, last) = self.ports();
        format!(
            "{}-{last}/{}",
            SocketAddr::new(self.key.addr.into(), first),
            protocol(self.key.proto)
        )
    }
}

impl Show for RangeTarget {
    fn show(&self) -> String {
        format!("as port {} of service {}", self.port, self.service)
    }
}
