//! A pod's resolver settings and hosts file.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod;
use skep_resolvconf::{NodeDns, PodDns, ResolvConf};

use crate::Options;

/// The resolver settings for a pod by its `dnsPolicy` and `dnsConfig`.
pub(crate) fn pod_dns(pod: &Pod, options: &Options, host: &ResolvConf) -> PodDns {
    let cluster_dns = options.cluster_dns.clone();
    let cluster_domain = options.cluster_domain.clone();
    NodeDns {
        cluster_dns,
        cluster_domain,
        host: host.clone(),
    }
    .for_pod(pod)
}

/// The text of the managed `/etc/hosts`. `base` is the node's own file, for host-network pods.
pub(crate) fn hosts_file(
    pod: &Pod,
    ips: &[IpAddr],
    host: &str,
    full: Option<&str>,
    base: Option<&str>,
) -> String {
    let mut text = match base {
        Some(base) => format!("# Kubernetes-managed hosts file (host network).\n{base}"),
        None => "# Kubernetes-managed hosts file.\n\
                 127.0.0.1\tlocalhost\n\
                 ::1\tlocalhost ip6-localhost ip6-loopback\n\
                 fe00::0\tip6-localnet\n\
                 fe00::0\tip6-mcastprefix\n\
                 fe00::1\tip6-allnodes\n\
                 fe00::2\tip6-allrouters\n"
            .to_owned(),
    };
    if base.is_none() {
        for ip in ips {
            match full {
                Some(full) => text.push_str(&format!("{ip}\t{full}\t{host}\n")),
                None => text.push_str(&format!("{ip}\t{host}\n")),
            }
        }
    }
    let aliases = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.host_aliases.as_deref())
        .unwrap_or_default();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in aliases {
        let names = alias.hostnames.as_deref().unwrap_or_default();
        text.push_str(&format!("{}\t{}\n", alias.ip, names.join("\t")));
    }
    text
}
