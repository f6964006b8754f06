//! The client prefixes of `loadBalancerSourceRanges`.

use skep_abi::{SOURCES, Source, SourcePrefix, Svc, SvcFlags};
use skep_netmodel::{Frontend, FrontendAddress, ServiceSpec};

use super::{Order, ServiceMap};
use crate::ServiceRow;
use crate::prefix::{prefix_bits, prefix_text};
use crate::show::Show;

impl ServiceMap for SOURCES {
    const ORDER: Order = Order::BeforeFrontends;

    fn entries(spec: &ServiceSpec, service: u32) -> Vec<(SourcePrefix, u32)> {
        let keys = spec.sources.iter().map(|cidr| SourcePrefix {
            bits: Source::SERVICE_BITS + prefix_bits(cidr),
            key: Source {
                service,
                addr: cidr.network().into(),
            },
        });
        // The map is a set, so values have no meaning.
        keys.map(|key| (key, 0)).collect()
    }

    fn owner(prefix: &SourcePrefix, _: &u32) -> u32 {
        prefix.key.service
    }

    fn flags(spec: &ServiceSpec, frontend: &Frontend) -> SvcFlags {
        // Kubernetes applies source ranges only to the addresses of load balancers.
        let is_balancer = matches!(frontend.address, FrontendAddress::Balancer(_));
        SvcFlags::SOURCES.when(is_balancer && !spec.sources.is_empty())
    }

    fn describe(row: &mut ServiceRow, frontend: &Svc, entries: &[(SourcePrefix, u32)]) {
        if frontend.flags.contains(SvcFlags::SOURCES) {
            row.sources = entries.iter().map(|(prefix, _)| cidr(prefix)).collect();
            row.sources.sort_unstable();
        }
    }

    fn summarize(_: &u32, service: &str) -> String {
        format!("may call {service}")
    }
}

impl Show for SourcePrefix {
    fn show(&self) -> String {
        format!("service {} from {}", self.key.service, cidr(self))
    }
}

fn cidr(prefix: &SourcePrefix) -> String {
    prefix_text(
        prefix.key.addr,
        prefix.bits.saturating_sub(Source::SERVICE_BITS),
    )
}
