use std::collections::{BTreeMap, HashMap};

use k8s_openapi::api::core::v1::{Pod, PodSpec};
use skep_cri::v1;
use skep_resolvconf::ResolvConf;

use super::names::{LABEL, hostname};
use super::{pod_dns, resources, security};
use crate::Options;
use crate::budget::Budget;
use crate::pod::PodKey;

/// The labels, and separately the annotations, of a pod that the container runtime gets. The
/// runtime lists those of all pods in one message of at most 16 MiB. Beyond the limit, the largest
/// ones are left out, and the pod gets an Event. The downward API still has all of them.
#[doc(alias = "limit")]
const RUNTIME_METADATA_BYTES_MAX: usize = 24 << 10;
/// The per-entry overhead in a CRI message.
const ENTRY_BYTES: usize = 8;

/// The CRI configuration of a pod's sandbox.
pub(crate) fn sandbox_config(
    pod: &Pod,
    key: &PodKey,
    attempt: u32,
    cgroup_parent: String,
    options: &Options,
    host: &ResolvConf,
) -> v1::PodSandboxConfig {
    let none = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&none);
    let host_network = spec.host_network == Some(true);
    let mut labels = for_runtime(&pod.metadata.labels);
    labels.insert(LABEL.pod_name.to_owned(), key.name.clone());
    labels.insert(LABEL.pod_namespace.to_owned(), key.namespace.clone());
    labels.insert(LABEL.pod_uid.to_owned(), key.uid.clone());
    let context = spec.security_context.clone().unwrap_or_default();
    let privileged = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .any(|container| {
            container
                .security_context
                .as_ref()
                .is_some_and(|context| context.privileged == Some(true))
        });
    let sysctls = context.sysctls.iter().flatten();
    let sysctls = sysctls
        .map(|sysctl| (security::sysctl_name(&sysctl.name), sysctl.value.clone()))
        .collect();
    let dns = pod_dns(pod, options, host).config;
    let (short, full) = hostname(pod, &options.cluster_domain);
    let hostname = full
        .filter(|_| spec.set_hostname_as_fqdn == Some(true))
        .unwrap_or(short);
    v1::PodSandboxConfig {
        metadata: Some(v1::PodSandboxMetadata {
            name: key.name.clone(),
            uid: key.uid.clone(),
            namespace: key.namespace.clone(),
            attempt,
        }),
        hostname: if host_network {
            String::new()
        } else {
            hostname
        },
        log_directory: options
            .log_dir(&key.namespace, &key.name, &key.uid)
            .display()
            .to_string(),
        dns_config: Some(v1::DnsConfig {
            servers: dns.servers,
            searches: dns.searches,
            options: dns.options,
        }),
        port_mappings: if host_network {
            Vec::new()
        } else {
            port_mappings(pod)
        },
        labels,
        annotations: for_runtime(&pod.metadata.annotations),
        linux: Some(v1::LinuxPodSandboxConfig {
            cgroup_parent,
            security_context: Some(v1::LinuxSandboxSecurityContext {
                namespace_options: Some(security::namespaces(spec)),
                run_as_user: context.run_as_user.map(|value| v1::Int64Value { value }),
                run_as_group: context.run_as_group.map(|value| v1::Int64Value { value }),
                supplemental_groups: security::supplemental_groups(spec),
                privileged,
                seccomp: Some(security::sandbox_seccomp(spec, options)),
                selinux_options: context.se_linux_options.map(security::selinux),
                supplemental_groups_policy: security::groups_policy(spec).into(),
                ..v1::LinuxSandboxSecurityContext::default()
            }),
            sysctls,
            overhead: Some(resources::sandbox_overhead(spec)),
            resources: Some(resources::sandbox_resources(spec)),
        }),
    }
}

/// Event messages about the labels and annotations that are not passed to the runtime.
pub(crate) fn omitted_metadata(pod: &Pod) -> impl Iterator<Item = String> {
    let maps = [
        ("labels", &pod.metadata.labels),
        ("annotations", &pod.metadata.annotations),
    ];
    maps.into_iter()
        .filter(|(_, map)| for_runtime(map).len() < map.iter().flatten().count())
        .map(|(field, _)| {
            format!(
                "metadata.{field}: exceeds the limit of {RUNTIME_METADATA_BYTES_MAX} bytes for \
                 the container runtime, which does not get the largest ones"
            )
        })
}

/// The smallest entries that fit.
fn for_runtime(map: &Option<BTreeMap<String, String>>) -> HashMap<String, String> {
    let bytes = |(key, value): &(&String, &String)| key.len() + value.len() + ENTRY_BYTES;
    let mut entries: Vec<_> = map.iter().flatten().collect();
    entries.sort_by_key(bytes);
    let mut budget = Budget::new(RUNTIME_METADATA_BYTES_MAX, "the container runtime");
    let fitting = entries
        .into_iter()
        .take_while(|entry| budget.take(bytes(entry)).is_ok());
    fitting
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

fn port_mappings(pod: &Pod) -> Vec<v1::PortMapping> {
    let containers = pod.spec.iter().flat_map(|spec| {
        spec.containers
            .iter()
            .chain(spec.init_containers.iter().flatten())
    });
    let ports = containers.flat_map(|container| container.ports.iter().flatten());
    ports
        .map(|port| v1::PortMapping {
            protocol: match port.protocol.as_deref() {
                Some("UDP") => v1::Protocol::Udp as i32,
                Some("SCTP") => v1::Protocol::Sctp as i32,
                _ => v1::Protocol::Tcp as i32,
            },
            container_port: port.container_port,
            host_port: port.host_port.unwrap_or(0),
            host_ip: port.host_ip.clone().unwrap_or_default(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_runtime_does_not_get_the_largest_annotations() {
        let most = RUNTIME_METADATA_BYTES_MAX - 2 * (1 + ENTRY_BYTES);
        for (len, passed, events) in [(most, 2, 0), (most + 1, 1, 1)] {
            let mut pod = Pod::default();
            pod.metadata.annotations = Some(
                [
                    ("a".to_owned(), "x".repeat(len)),
                    ("b".to_owned(), String::new()),
                ]
                .into(),
            );
            let annotations = for_runtime(&pod.metadata.annotations);
            assert!(annotations.contains_key("b"));
            assert_eq!(
                (annotations.len(), omitted_metadata(&pod).count()),
                (passed, events)
            );
        }
    }
}
