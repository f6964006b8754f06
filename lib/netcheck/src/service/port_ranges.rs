//! The checks of a Service's port ranges.

use skep_balancing::{
    ALGORITHM, FORWARDING_MODE, Invalid, PORT_RANGES, PortRange, RangedPort, parse_port_ranges,
};

use crate::Severity::{Error, Warning};
use crate::finding::Problem;
use crate::index::Index;
use crate::object::{Pod, Service};
use crate::policy::blocks_port;

/// The remedy for a load balancer that has no address because of a range.
pub(super) const CONFLICT_REMEDY: &str =
    "change the ports that overlap, or request another address";

/// Whether a range caused this refusal of a load balancer's address.
pub(super) fn caused(refusal: &str) -> bool {
    refusal.contains("port range")
}

/// Reports an invalid annotation, which only Skep's API server refuses.
pub(super) fn invalid(service: &Service) -> Option<Problem> {
    let invalid = parse(service)?.err()?;
    let cause = format!(
        "{} is ignored because of {:?}",
        invalid.annotation, invalid.value
    );
    let remedy = format!("it {}", invalid.detail);
    Some(Error.of("InvalidPortRanges", &cause, &remedy))
}

/// Reports a range whose first or last port no pod admits.
pub(super) fn blocked(index: &Index<'_>, service: &Service, pods: &[&Pod]) -> Option<Problem> {
    parse(service)?.ok()?.into_iter().find_map(|ranged| {
        let RangedPort {
            range, protocol, ..
        } = ranged;
        // With all ports, policies are meant to choose.
        if range == PortRange::ALL {
            return None;
        }

        let is_blocked = |number: &u16| {
            pods.iter()
                .all(|pod| blocks_port(index, pod, *number, protocol))
        };
        let number = [range.first, range.last].into_iter().find(is_blocked)?;
        let cause = format!(
            "the pods' policies do not admit port {number} of the range {range}/{protocol}"
        );
        let remedy = format!(
            "allow ingress with port {} and endPort {}",
            range.first, range.last
        );
        Some(Warning.of("BlockedByPolicy", &cause, &remedy))
    })
}

/// Reports a UDP range whose backends cannot send first to some clients of the load balancer.
pub(super) fn hides_clients(service: &Service) -> Option<Problem> {
    let spec = &service.spec;
    let uses_snat = spec.type_.as_deref() == Some("LoadBalancer")
        && spec.external_traffic_policy.as_deref() != Some("Local")
        && service.annotation(FORWARDING_MODE) != Some("dsr");
    let ranges = parse(service).filter(|_| uses_snat)?.ok()?;
    let range = ranges.iter().find(|it| it.protocol == "UDP")?.range;

    let cause = format!(
        "datagrams that a backend sends first from {range}/UDP are lost if the client came \
         through another node"
    );
    let remedy = format!("set externalTrafficPolicy to Local, or {FORWARDING_MODE} to dsr");
    Some(Warning.of("BackendCannotSendFirst", &cause, &remedy))
}

/// `None` without the annotation.
fn parse(service: &Service) -> Option<Result<Vec<RangedPort<'_>>, Invalid>> {
    let value = service.annotation(PORT_RANGES)?;
    Some(parse_port_ranges(
        value,
        service.annotation(ALGORITHM),
        &service.spec,
    ))
}
