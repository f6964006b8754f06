//! A pod's resolver settings. Follows `pkg/kubelet/network/dns`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{Pod, PodDNSConfig, PodSpec};
use serde::{Deserialize, Serialize};

use crate::ResolvConf;

/// The number of DNS servers that resolvers use.
const SERVERS_MAX: usize = 3;
/// The longest search list, in domains and in characters.
const SEARCHES_MAX: usize = 32;
const SEARCH_LINE_LEN_MAX: usize = 2_048;

/// The settings from which a node derives those of its pods.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct NodeDns {
    /// The addresses of the cluster's DNS server.
    pub cluster_dns: Vec<IpAddr>,
    /// The cluster's domain.
    pub cluster_domain: String,
    /// The node's own settings.
    pub host: ResolvConf,
}

/// A pod's resolver settings.
#[derive(Debug)]
pub struct PodDns {
    /// The content of its `resolv.conf`.
    pub config: ResolvConf,
    /// Warning events, as reason and message.
    pub warnings: Vec<(&'static str, String)>,
}

impl NodeDns {
    /// The resolver settings for a pod by its `dnsPolicy` and `dnsConfig`.
    #[must_use]
    pub fn for_pod(&self, pod: &Pod) -> PodDns {
        let none = PodSpec::default();
        let spec = pod.spec.as_ref().unwrap_or(&none);
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        let mut warnings = Vec::new();
        let mut config = self.host.clone();
        let asks_cluster = match spec.dns_policy.as_deref() {
            Some("None") => {
                config = ResolvConf::default();
                false
            }
            Some("Default") => false,
            Some("ClusterFirstWithHostNet") => true,
            _ => spec.host_network != Some(true),
        };
        if asks_cluster && self.cluster_dns.is_empty() {
            let name = pod.metadata.name.as_deref();
            let uid = pod.metadata.uid.as_deref();
            let message = format!(
                "pod: \"{}_{namespace}({})\". kubelet does not have ClusterDNS IP configured and cannot create Pod using \
             \"ClusterFirst\" policy. Falling back to \"Default\" policy.",
                name.unwrap_or_default(),
                uid.unwrap_or_default()
            );
            warnings.push(("MissingClusterDNS", message));
        } else if asks_cluster {
            let domain = &self.cluster_domain;
            config.servers = self.cluster_dns.iter().map(ToString::to_string).collect();
            config.searches.splice(
                0..0,
                [
                    format!("{namespace}.svc.{domain}"),
                    format!("svc.{domain}"),
                    domain.clone(),
                ],
            );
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
}

fn add_dns_config(config: &mut ResolvConf, own: &PodDNSConfig) {
    config
        .servers
        .extend(own.nameservers.iter().flatten().cloned());
    config
        .searches
        .extend(own.searches.iter().flatten().cloned());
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
    config
        .options
        .retain(|option| seen.insert(option.split(':').next().unwrap_or_default().to_owned()));
    config.options.reverse();
}

/// Drops entries beyond the resolver's limits, with a warning.
fn limit(config: &mut ResolvConf) -> impl Iterator<Item = String> + use<> {
    let mut messages = Vec::new();
    if config.servers.len() > SERVERS_MAX {
        config.servers.truncate(SERVERS_MAX);
        messages.push(format!(
            "Nameserver limits were exceeded, some nameservers have been omitted, the applied \
             nameserver line is: {}",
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
            "Search Line limits were exceeded, some search paths have been omitted, the applied \
             search line is: {}",
            config.searches.join(" ")
        ));
    }
    messages.into_iter()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn settings(spec: &Value, cluster_dns: &[&str]) -> PodDns {
        let cluster_dns = cluster_dns.iter().map(|ip| ip.parse().unwrap()).collect();
        let host = ResolvConf::parse(
            "nameserver 192.0.2.53\nsearch corp.example. .\noptions rotate\noptions timeout:1\n",
        );
        let mut pod =
            json!({"metadata": {"name": "p", "namespace": "ns", "uid": "u"}, "spec": spec});
        pod["spec"]["containers"] = json!([]);
        NodeDns {
            cluster_dns,
            cluster_domain: "cluster.local".to_owned(),
            host,
        }
        .for_pod(&skep_codec::from_value(pod).unwrap())
    }

    /// The settings as lines of a `resolv.conf`.
    fn lines(spec: &Value) -> [String; 3] {
        let PodDns { config, warnings } = settings(spec, &["10.96.0.10"]);
        assert!(warnings.is_empty(), "{warnings:?}");
        [config.servers, config.searches, config.options].map(|words| words.join(" "))
    }

    #[test]
    fn policies_choose_between_the_cluster_and_the_node() {
        let cluster = [
            "10.96.0.10",
            "ns.svc.cluster.local svc.cluster.local cluster.local corp.example",
            "ndots:5",
        ];
        let node = ["192.0.2.53", "corp.example", "rotate timeout:1"];
        for (spec, expected) in [
            (json!({"dnsPolicy": "ClusterFirst"}), cluster),
            (
                json!({"dnsPolicy": "ClusterFirst", "hostNetwork": true}),
                node,
            ),
            (
                json!({"dnsPolicy": "ClusterFirstWithHostNet", "hostNetwork": true}),
                cluster,
            ),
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
        let searches =
            "ns.svc.cluster.local svc.cluster.local cluster.local corp.example a.example";
        assert_eq!(
            lines(&json!({"dnsConfig": own})),
            ["10.96.0.10 192.0.2.7", searches, "ndots:2 edns0"]
        );
        let alone = [
            "192.0.2.7 10.96.0.10",
            "corp.example a.example",
            "ndots:2 edns0",
        ];
        assert_eq!(
            lines(&json!({"dnsPolicy": "None", "dnsConfig": own})),
            alone
        );
    }

    #[test]
    fn entries_beyond_the_limits_are_omitted_with_a_warning() {
        let searches: Vec<String> = (0..40).map(|number| format!("d{number}.example")).collect();
        let own =
            json!({"nameservers": ["192.0.2.1", "192.0.2.2", "192.0.2.3"], "searches": searches});
        let PodDns { config, warnings } = settings(&json!({"dnsConfig": own}), &["10.96.0.10"]);
        assert_eq!((config.servers.len(), config.searches.len()), (3, 32));
        assert!(
            warnings[0]
                .1
                .ends_with("the applied nameserver line is: 10.96.0.10 192.0.2.1 192.0.2.2")
        );
        assert!(warnings[1].1.ends_with(" d27.example"), "{}", warnings[1].1);
        let long: Vec<String> = (0..12)
            .map(|number| format!("{number}{}", ".abcdefghi".repeat(20)))
            .collect();
        let PodDns { config, .. } =
            settings(&json!({"dnsConfig": {"searches": long}}), &["10.96.0.10"]);
        let len = config.searches.join(" ").len();
        assert!((1_800..=2_048).contains(&len), "{len}");
    }

    #[test]
    fn without_cluster_dns_the_nodes_own_servers_are_used() {
        let PodDns { config, warnings } = settings(&json!({}), &[]);
        assert_eq!(config.servers, ["192.0.2.53"]);
        assert_eq!(warnings[0].0, "MissingClusterDNS");
        assert!(
            warnings[0]
                .1
                .starts_with("pod: \"p_ns(u)\". kubelet does not have"),
            "{}",
            warnings[0].1
        );
    }
}
