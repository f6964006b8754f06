//! The checks of Services.

mod backup;
mod linked;
mod port_ranges;
mod ports;
mod readiness;
mod sleep;
pub(crate) mod state;

use std::collections::HashMap;
use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use skep_netmodel::slice::Slice;

use crate::Severity::{Error, Note, Warning};
use crate::finding::{Problem, some_of};
use crate::index::Index;
use crate::object::{Meta, Pod, Service, protocol};
use crate::{Kind, Platform, nearest, policy};

/// The labels that controllers add to those of a template.
const GENERATED_LABELS: [&str; 4] = [
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "pod-template-hash",
    "controller-revision-hash",
];

/// The Services by the namespace and name of their first pod.
pub(crate) type Exposed<'a> = HashMap<(String, String), Vec<&'a Service>>;

/// The first Service with each external IP, port and protocol.
type Claims<'a> = HashMap<(&'a str, i32, &'a str), &'a Meta>;

pub(crate) fn check_all<'a>(index: &mut Index<'a>) -> Exposed<'a> {
    let mut exposed = Exposed::new();
    let mut claims = Claims::new();
    let relations = sleep::Relations::new(index);
    let mut services = Vec::from_iter(&index.cluster.services);
    services.sort_by_key(|&service| &service.metadata.creation_timestamp);
    for service in services {
        index.check(Kind::Service, &service.metadata, |index| {
            let mut problems = match service
                .spec
                .selector
                .clone()
                .filter(|labels| !labels.is_empty())
            {
                _ if service.spec.type_.as_deref() == Some("ExternalName") => {
                    Vec::from_iter(external_name(index, service))
                }
                None => manual_endpoints(index, service),
                match_labels => backends(
                    index,
                    service,
                    &LabelSelector {
                        match_labels,
                        match_expressions: None,
                    },
                    &mut exposed,
                ),
            };
            linked::check(index, service, &mut problems);
            problems.extend(port_ranges::invalid(service));
            problems.extend(port_ranges::hides_clients(service));
            problems.extend(backup::check(index, service));
            problems.extend(sleep::check(index, &relations, service));
            problems.extend(load_balancer(index, service));
            problems.extend(unrestricted_family(service));
            problems.extend(conflict(index, service, &mut claims));
            problems
        });
    }
    exposed
}

fn backends<'a>(
    index: &Index<'_>,
    service: &'a Service,
    selector: &LabelSelector,
    exposed: &mut Exposed<'a>,
) -> Vec<Problem> {
    let namespace = &service.metadata.namespace;
    if !index.cluster.knows(Kind::Pod, namespace) {
        return Vec::new();
    }
    let absence = sleep::absence(index, service);
    if !absence.is_empty() {
        return absence;
    }
    let selected = index
        .select(namespace, selector)
        .filter(|pod| !std::ptr::eq(*pod, &index.cluster.dns));
    let (pods, others): (Vec<&Pod>, Vec<&Pod>) = selected.partition(|pod| pod.is_active());
    let Some(first) = pods.first() else {
        return Vec::from_iter(
            (!service.is_dns()).then(|| no_pods(index, namespace, selector, &others)),
        );
    };
    exposed
        .entry((namespace.clone(), first.metadata.name.clone()))
        .or_default()
        .push(service);
    if !index.charge(service.ports().len() * pods.iter().map(|pod| pod.cost()).sum::<usize>()) {
        return Vec::new();
    }
    let mut problems = ports::check(service, &pods);
    problems.extend(readiness::check(index, service, &pods));
    problems.extend(family(service, &pods));
    if problems.iter().all(|problem| problem.severity == Note) {
        problems.extend(stale_endpoints(index, service, &pods));
        problems.extend(
            policy::blocks_service(index, service, &pods)
                .or_else(|| port_ranges::blocked(index, service, &pods)),
        );
    }
    problems
}

/// `inactive` has the templates, and the finished and terminating pods, that the selector matches.
fn no_pods(
    index: &Index<'_>,
    namespace: &str,
    selector: &LabelSelector,
    inactive: &[&Pod],
) -> Problem {
    let is_idle = |pod: &&Pod| {
        pod.template
            .as_ref()
            .is_some_and(|template| template.is_idle)
    };
    let is_terminating = inactive
        .iter()
        .any(|pod| pod.metadata.deletion_timestamp.is_some());
    if let Some(workload) = inactive
        .iter()
        .find(|pod| pod.template.is_some() && !is_idle(pod))
    {
        let remedy = format!("see kubectl describe -n {namespace} {workload}");
        let changes = workload
            .status
            .conditions
            .iter()
            .map(|it| &it.last_transition_time);
        let is_recent = changes
            .chain([&workload.metadata.creation_timestamp])
            .any(|time| index.is_recent(time));
        return match workload.condition("ReplicaFailure") {
            Some(failure) => Error.of(
                "NoPods",
                &format!("{workload} cannot create pods: {}", failure.message),
                &remedy,
            ),
            None => Error.unless(is_terminating || is_recent).of(
                "NoPods",
                &format!("{workload} has no pods"),
                &remedy,
            ),
        };
    }
    let mut written = selector.clone();
    let labels = written.match_labels.get_or_insert_default();
    let owner = labels
        .get(GENERATED_LABELS[0])
        .and_then(|pod| Some(pod.rsplit_once('-')?.0.to_owned()));
    labels.retain(|key, _| !GENERATED_LABELS.contains(&key.as_str()));
    let is_owner = |pod: &&Pod| {
        owner
            .as_ref()
            .is_none_or(|owner| *owner == pod.metadata.name)
    };
    if let Some(workload) = index
        .select(namespace, &written)
        .filter(is_idle)
        .find(is_owner)
    {
        let cause = format!("{workload} is scaled to zero or has nothing to run");
        return Note.of(
            "ScaledToZero",
            &cause,
            "start its pods if the Service should answer",
        );
    }
    if !inactive.is_empty() {
        let cause = format!(
            "all selected pods have finished or are terminating: {}",
            some_of(inactive.iter())
        );
        let is_expected =
            is_terminating || inactive.iter().any(|pod| pod.status.phase == "Succeeded");
        return Error.unless(is_expected).of(
            "NoPods",
            &cause,
            "start new pods, or delete the Service",
        );
    }
    let candidates = index
        .pods_in(namespace)
        .iter()
        .map(|pod| (pod, &pod.metadata.labels));
    let mut miss = nearest::explain(index, "pod", selector, candidates);
    if !miss.is_typo
        && let Some(pod) = index.find_anywhere(selector)
    {
        let other = &pod.metadata.namespace;
        miss.cause = format!(
            "in namespace {namespace}, {}; {pod} in namespace {other} matches, but a Service selects only in its own",
            miss.cause
        );
        miss.remedy = format!(
            "create the Service in namespace {other}, or {}",
            miss.remedy
        );
    }
    let severity = if index.cluster.knows(Kind::Deployment, namespace) {
        Error
    } else {
        Warning
    };
    severity.of("SelectorMatchesNothing", &miss.cause, &miss.remedy)
}

/// The slices with a ready endpoint. `None` if slices were not listed.
fn ready_slices<'a>(index: &Index<'a>, service: &'a Service) -> Option<Vec<&'a Slice>> {
    let Meta {
        namespace, name, ..
    } = &service.metadata;
    let slices = index
        .slices
        .get(&(namespace.as_str(), name.as_str()))
        .into_iter()
        .flatten()
        .copied();
    index
        .cluster
        .knows(Kind::EndpointSlice, namespace)
        .then(|| {
            slices
                .filter(|slice| slice.ready().next().is_some())
                .collect()
        })
}

fn manual_endpoints(index: &Index<'_>, service: &Service) -> Vec<Problem> {
    let Some(slices) = ready_slices(index, service).filter(|_| !service.is_dns()) else {
        return Vec::new();
    };
    let Meta {
        name,
        creation_timestamp,
        ..
    } = &service.metadata;
    if slices.is_empty() {
        let severity = Error.unless(service.is_headless() || index.is_recent(creation_timestamp));
        let remedy = format!(
            "add a selector, or an EndpointSlice with the label kubernetes.io/service-name={name}"
        );
        return vec![severity.of(
            "NoEndpoints",
            "the Service has no selector and no ready endpoint",
            &remedy,
        )];
    }
    let offered = slices.iter().flat_map(|slice| slice.ports());
    let offered = Vec::from_iter(offered.map(|it| (it.name.as_str(), it.protocol.name())));
    let ports = service
        .ports()
        .iter()
        .take_while(|_| !service.is_headless() && index.charge(offered.len()));
    let wanted = ports.map(|it| {
        (
            it.name.as_deref().unwrap_or_default(),
            protocol(&it.protocol),
        )
    });
    let problem = |(name, protocol): (&str, &str)| {
        let others = some_of(
            offered
                .iter()
                .map(|(name, protocol)| format!("{name:?} ({protocol})")),
        );
        let cause = format!(
            "no EndpointSlice with a ready endpoint has the port {name:?} ({protocol}); they have {others}"
        );
        Error.of(
            "EndpointPortMismatch",
            &cause,
            "give the port the same name and protocol in both",
        )
    };
    wanted
        .filter(|port| !offered.contains(port))
        .map(problem)
        .collect()
}

fn stale_endpoints(index: &Index<'_>, service: &Service, pods: &[&Pod]) -> Option<Problem> {
    ready_slices(index, service)
        .filter(|all| all.is_empty() && !index.is_recent(&service.metadata.creation_timestamp))?;
    let has_settled = |pod: &Pod| {
        pod.condition("Ready")
            .is_some_and(|it| !index.is_recent(&it.last_transition_time))
    };
    let pod = pods.iter().find(|pod| pod.is_ready() && has_settled(pod))?;
    let remedy = "see the Service's Events, and check that the EndpointSlice controller runs";
    Some(Error.of(
        "NoEndpoints",
        &format!("{pod} is ready, but no EndpointSlice has a ready endpoint"),
        remedy,
    ))
}

fn family(service: &Service, pods: &[&Pod]) -> Option<Problem> {
    let addresses = || pods.iter().flat_map(|pod| &pod.status.addresses);
    addresses().next()?;
    let mut families = service.spec.ip_families.iter().flatten();
    let missing =
        families.find(|family| addresses().all(|it| it.ip.contains(':') != (*family == "IPv6")))?;
    let cause =
        format!("the Service has the family {missing}, but none of its pods has such an address");
    Some(Error.of(
        "IPFamilyMismatch",
        &cause,
        "change spec.ipFamilies, or recreate the pods on dual-stack nodes",
    ))
}

fn external_name(index: &Index<'_>, service: &Service) -> Option<Problem> {
    let target = service.spec.external_name.as_deref()?.trim_end_matches('.');
    if target.parse::<IpAddr>().is_ok() {
        let cause = format!("externalName {target} is an address, but DNS returns it as a name");
        return Some(Error.of(
            "InvalidExternalName",
            &cause,
            "use a Service without a selector, and an EndpointSlice",
        ));
    }
    let mut labels = target.strip_suffix(".svc.cluster.local")?.rsplit('.');
    let namespace = labels.next()?;
    let name = labels.next()?;
    let is_missing = index.cluster.knows(Kind::Service, namespace)
        && !index.services.contains_key(&(namespace, name));
    let cause = format!("externalName refers to Service {namespace}/{name}, which does not exist");
    is_missing.then(|| {
        Error.of(
            "ServiceNotFound",
            &cause,
            "correct the name, or create the Service",
        )
    })
}

fn load_balancer(
    index: &Index<'_>,
    Service {
        metadata,
        spec,
        status,
    }: &Service,
) -> Option<Problem> {
    let assigned = status
        .load_balancer
        .as_ref()
        .and_then(|it| it.ingress.as_ref()?.first());
    let external = spec.external_ips.iter().flatten().next();
    if spec.type_.as_deref() != Some("LoadBalancer") || assigned.is_some() || external.is_some() {
        return None;
    }
    let refusal = status
        .conditions
        .iter()
        .flatten()
        .find(|it| it.status == "False" && it.type_ != "Asleep");
    let why = refusal
        .map(|condition| format!(": {}", condition.message))
        .unwrap_or_default();
    let remedy = match spec.load_balancer_class.as_deref() {
        _ if port_ranges::caused(&why) => port_ranges::CONFLICT_REMEDY.to_owned(),
        None if index.cluster.platform == Platform::Other => {
            "check that the cluster has a load balancer controller, and see the Service's Events"
                .to_owned()
        }
        None | Some("skep.io/load-balancer") if index.cluster.platform != Platform::Other => {
            "add a LoadBalancerIPPool with a free address for this Service".to_owned()
        }
        class => {
            let class = class.unwrap_or_default();
            format!("check that a controller for the class {class} runs")
        }
    };
    let severity = Error.unless(refusal.is_none() && index.is_recent(&metadata.creation_timestamp));
    Some(severity.of(
        "NoLoadBalancerAddress",
        &format!("the load balancer has no address{why}"),
        &remedy,
    ))
}

/// As with kube-proxy, source ranges restrict only the addresses of their own family.
fn unrestricted_family(Service { spec, status, .. }: &Service) -> Option<Problem> {
    let ranges = spec.load_balancer_source_ranges.as_ref()?;
    let has_range = |address: &IpAddr| {
        let is_of_family = |range: &String| range.contains(':') == address.is_ipv6();
        ranges.is_empty() || ranges.iter().any(is_of_family)
    };
    let ingress = status.load_balancer.as_ref()?.ingress.iter().flatten();
    let open = ingress
        .filter_map(|it| it.ip.as_ref()?.parse().ok())
        .find(|address| !has_range(address))?;

    let family = if open.is_ipv6() { "IPv6" } else { "IPv4" };
    Some(Warning.of(
        "AddressNotRestricted",
        &format!("loadBalancerSourceRanges has no {family} range, so any client can reach {open}"),
        &format!("add an {family} range, or remove {family} from ipFamilies"),
    ))
}

fn conflict<'a>(
    index: &Index<'_>,
    service: &'a Service,
    claims: &mut Claims<'a>,
) -> Option<Problem> {
    // A claim takes memory, so it costs more than a comparison.
    for address in service
        .spec
        .external_ips
        .iter()
        .flatten()
        .take_while(|_| index.charge(100 * service.ports().len()))
    {
        for (port, protocol) in service
            .ports()
            .iter()
            .map(|it| (it.port, protocol(&it.protocol)))
        {
            let first = *claims
                .entry((address, port, protocol))
                .or_insert(&service.metadata);
            if !std::ptr::eq(first, &service.metadata) {
                let Meta {
                    namespace, name, ..
                } = first;
                let cause = format!(
                    "Service {namespace}/{name} also has port {port}/{protocol} of {address}; only one is served"
                );
                return Some(Error.of(
                    "AddressConflict",
                    &cause,
                    "use another external IP or port",
                ));
            }
        }
    }
    None
}
