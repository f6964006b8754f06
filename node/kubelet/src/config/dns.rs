//! A pod's resolver settings and hosts file. Follows `pkg/kubelet/network/dns`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Pod, PodDNSConfig, PodSpec};
use skep_cri::v1;

use crate::Options;

/// The number of DNS servers that resolvers use.
const SERVERS_MAX: usize = 3;
/// The longest search list, in domains and in characters.
const SEARCHES_MAX: usize = 32;
const SEARCH_LINE_LEN_MAX: usize = 2_048;

/// The node's own resolver settings.
#[derive(Debug, Clone, Default)]
pub(crate) struct HostDns {
    pub(crate) servers: Vec<String>,
    pub(crate) searches: Vec<String>,
    pub(crate) options: Vec<String>,
}

impl HostDns {
    /// Parses a `resolv.conf`.
    pub(crate) fn parse(text: &str) -> Self {
        let mut dns = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            let (key, rest) = (words.next().unwrap_or_default(), words.map(str::to_owned).collect::<Vec<_>>());
            match key {
                "nameserver" => dns.servers.extend(rest.into_iter().take(1)),
                "search" => {
                    // systemd-resolved writes `search .` for an empty list.
                    let domains = rest.iter().map(|domain| domain.trim_end_matches('.'));
                    dns.searches = domains.filter(|domain| !domain.is_empty()).map(str::to_owned).collect();
                }
                "options" => dns.options.extend(rest),
                _ => {}
            }
        }
        dns
    }
}

/// A pod's resolver settings, and warning events as reason and message.
pub(crate) struct PodDns {
    pub(crate) config: v1::DnsConfig,
    pub(crate) warnings: Vec<(&'static str, String)>,
}

/// The resolver settings for a pod by its `dnsPolicy` and `dnsConfig`.
pub(crate) fn pod_dns(pod: &Pod, options: &Options, host: &HostDns) -> PodDns {
    let none = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&none);
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut warnings = Vec::new();
    let mut config =
        v1::DnsConfig { servers: host.servers.clone(), searches: host.searches.clone(), options: host.options.clone() };
    let asks_cluster = match spec.dns_policy.as_deref() {
        Some("None") => {
            config = v1::DnsConfig::default();
            false
        }
        Some("Default") => false,
        Some("ClusterFirstWithHostNet") => true,
        _ => spec.host_network != Some(true),
    };
    if asks_cluster && options.cluster_dns.is_empty() {
        let (name, uid) = (pod.metadata.name.as_deref(), pod.metadata.uid.as_deref());
        let message = format!(
            "pod: \"{}_{namespace}({})\". kubelet does not have ClusterDNS IP configured and cannot create Pod using \
             \"ClusterFirst\" policy. Falling back to \"Default\" policy.",
            name.unwrap_or_default(),
            uid.unwrap_or_default()
        );
        warnings.push(("MissingClusterDNS", message));
    } else if asks_cluster {
        let domain = &options.cluster_domain;
        config.servers = options.cluster_dns.iter().map(ToString::to_string).collect();
        config.searches.splice(0..0, [format!("{namespace}.svc.{domain}"), format!("svc.{domain}"), domain.clone()]);
        config.options = vec!["ndots:5".to_owned()];
    }
    if let Some(own) = &spec.dns_config {
        add_dns_config(&mut config, own);
    }
    for list in [&mut config.servers, &mut config.searches] {
        let mut seen = BTreeSet::new();
        list.retain(|entry| seen.insert(entry.clone()));
    }
    warnings.extend(limit(&mut config).map(|message| ("DNSConfigForming", message)));
    PodDns { config, warnings }
}

fn add_dns_config(config: &mut v1::DnsConfig, own: &PodDNSConfig) {
    config.servers.extend(own.nameservers.iter().flatten().cloned());
    config.searches.extend(own.searches.iter().flatten().cloned());
    for option in own.options.iter().flatten() {
        let name = option.name.as_deref().unwrap_or_default();
        config.options.push(match option.value.as_deref() {
            Some(value) if !value.is_empty() => format!("{name}:{value}"),
            _ => name.to_owned(),
        });
    }
    // The last option of each name wins.
    let mut seen = BTreeSet::new();
    config.options.reverse();
    config.options.retain(|option| seen.insert(option.split(':').next().unwrap_or_default().to_owned()));
    config.options.reverse();
}

/// Drops entries beyond the resolver's limits, with a warning.
fn limit(config: &mut v1::DnsConfig) -> impl Iterator<Item = String> + use<> {
    let mut messages = Vec::new();
    if config.servers.len() > SERVERS_MAX {
        config.servers.truncate(SERVERS_MAX);
        messages.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is: {}",
            config.servers.join(" ")
        ));
    }
    let listed = config.searches.len();
    config.searches.truncate(SEARCHES_MAX);
    while config.searches.join(" ").len() > SEARCH_LINE_LEN_MAX {
        config.searches.pop();
    }
    if config.searches.len() < listed {
        messages.push(format!(
            "Search Line limits were exceeded, some search paths have been omitted, the applied search line is: {}",
            config.searches.join(" ")
        ));
    }
    messages.into_iter()
}

/// The text of the managed `/etc/hosts`. `base` is the node's own file, for host-network pods.
pub(crate) fn hosts_file(pod: &Pod, ips: &[IpAddr], host: &str, full: Option<&str>, base: Option<&str>) -> String {
    let mut text = match base {
        Some(base) => format!("# Kubernetes-managed hosts file (host network).\n{base}"),
        None => "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
                 fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n"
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
    let aliases = pod.spec.as_ref().and_then(|spec| spec.host_aliases.as_deref()).unwrap_or_default();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in aliases {
        let names = alias.hostnames.as_deref().unwrap_or_default();
        text.push_str(&format!("{}\t{}\n", alias.ip, names.join("\t")));
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn settings(spec: &Value, cluster_dns: &[&str]) -> PodDns {
        let mut options = Options::new("n", [192, 0, 2, 1].into(), "/".into(), "/s".into());
        options.cluster_dns = cluster_dns.iter().map(|ip| ip.parse().unwrap()).collect();
        let host = HostDns::parse("nameserver 192.0.2.53\nsearch corp.example. .\noptions rotate\noptions timeout:1\n");
        let mut pod = json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": spec});
        pod["spec"]["containers"] = json!([]);
        pod_dns(&skep_codec::from_value(pod).unwrap(), &options, &host)
    }

    /// The settings as lines of a `resolv.conf`.
    fn lines(spec: &Value) -> [String; 3] {
        let PodDns { config, warnings } = settings(spec, &["10.96.0.10"]);
        assert!(warnings.is_empty(), "{warnings:?}");
        [config.servers, config.searches, config.options].map(|words| words.join(" "))
    }

    #[test]
    fn policies_choose_between_the_cluster_and_the_node() {
        let cluster = ["10.96.0.10", "ns.svc.cluster.local svc.cluster.local cluster.local corp.example", "ndots:5"];
        let node = ["192.0.2.53", "corp.example", "rotate timeout:1"];
        for (spec, expected) in [
            (json!({"dnsPolicy": "ClusterFirst"}), cluster),
            (json!({"dnsPolicy": "ClusterFirst", "hostNetwork": true}), node),
            (json!({"dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": true}), cluster),
            (json!({"dnsPolicy": "Default"}), node),
            (json!({"dnsPolicy": "None"}), ["", "", ""]),
        ] {
            assert_eq!(lines(&spec), expected, "{spec}");
        }
    }

    #[test]
    fn own_settings_are_added_and_options_replaced() {
        let own = json!({
            "nameservers": ["192.0.2.7", "10.96.0.10"], "searches": ["corp.example", "a.example"],
            "options": [{"name": "ndots", "value": "2"}, {"name": "edns0"}],
        });
        let searches = "ns.svc.cluster.local svc.cluster.local cluster.local corp.example a.example";
        assert_eq!(lines(&json!({"dnsConfig": own})), ["10.96.0.10 192.0.2.7", searches, "ndots:2 edns0"]);
        let alone = ["192.0.2.7 10.96.0.10", "corp.example a.example", "ndots:2 edns0"];
        assert_eq!(lines(&json!({"dnsPolicy": "None", "dnsConfig": own})), alone);
    }

    #[test]
    fn entries_beyond_the_limits_are_omitted_with_a_warning() {
        let searches: Vec<String> = (0..40).map(|number| format!("d{number}.example")).collect();
        let own = json!({"nameservers": ["192.0.2.1", "192.0.2.2", "192.0.2.3"], "searches": searches});
        let PodDns { config, warnings } = settings(&json!({"dnsConfig": own}), &["10.96.0.10"]);
        assert_eq!((config.servers.len(), config.searches.len()), (3, 32));
        assert!(warnings[0].1.ends_with("the applied nameserver line is: 10.96.0.10 192.0.2.1 192.0.2.2"));
        assert!(warnings[1].1.ends_with(" d27.example"), "{}", warnings[1].1);
        let long: Vec<String> = (0..12).map(|number| format!("{number}{}", ".abcdefghi".repeat(20))).collect();
        let PodDns { config, .. } = settings(&json!({"dnsConfig": {"searches": long}}), &["10.96.0.10"]);
        let len = config.searches.join(" ").len();
        assert!((1_800..=2_048).contains(&len), "{len}");
    }

    #[test]
    fn without_cluster_dns_the_nodes_own_servers_are_used() {
        let PodDns { config, warnings } = settings(&json!({}), &[]);
        assert_eq!(config.servers, ["192.0.2.53"]);
        assert_eq!(warnings[0].0, "MissingClusterDNS");
        assert!(warnings[0].1.starts_with("pod: \"p_ns(u)\". kubelet does not have"), "{}", warnings[0].1);
    }
}
