//! Whether a service proxy can take its node over from kube-proxy, and what would change there.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::Value;
use skep_abi::ConfigFlags;
use skep_bpf::{Datapath, Error, IpvsScheduler, has_kube_proxy_rules, skipped_chains};
use skep_inspect::{KubeProxy, Preflight};

use crate::read::interface_name;

/// The default port of kube-proxy's `/configz` and `/metrics`.
const KUBE_PROXY_PORT: u16 = 10_249;
const KUBE_PROXY_TIMEOUT: Duration = Duration::from_secs(2);
/// A response of kube-proxy that `skep net preflight` reads. The rest is ignored.
#[doc(alias = "limit")]
const KUBE_PROXY_BYTES_MAX: usize = 1 << 20;

/// The chains that a message names. Those at the hooks come first, and they rarely change.
const CHAINS_NAMED: usize = 5;
/// The chains that a report lists for a bypass.
const CHAINS_LISTED: usize = 20;

/// Examines the node. Blocks. `None` if the datapath is not that of a service proxy.
///
/// # Errors
/// The maps, the programs or netfilter's rules cannot be read.
pub fn observe(datapath: &Datapath) -> Result<Option<Preflight>, Error> {
    let config = datapath.inspect().config()?;
    let frontends = datapath.inspect().services_briefly()?;
    if !config.flags.contains(ConfigFlags::FOREIGN) {
        return Ok(None);
    }

    let kernel = read("/proc/sys/kernel/osrelease").trim().to_owned();
    let kube_proxy =
        ask("/configz").and_then(|it| decode(&it, &ask("/metrics").unwrap_or_default()));
    let mut report = Preflight {
        kernel,
        frontends: frontends.len(),
        kube_proxy,
        ..Preflight::default()
    };

    check_kube_proxy(
        &mut report,
        has_kube_proxy_rules(true)? || has_kube_proxy_rules(false)?,
    );
    check_ipvs(&mut report, datapath)?;

    if let Some(message) = skipped_firewall(datapath)? {
        report.errors.push(finding("HostFirewall", &message));
    }
    if let Some(message) = stray_node_port(datapath)? {
        report.errors.push(finding("NodePortRange", &message));
    }
    let interfaces = datapath.inspect().keys(skep_abi::INTERFACES.name)?;
    if interfaces.is_empty() {
        report.errors.push(finding(
            "NoInterface",
            "node ports would be closed: name an interface with --interface",
        ));
    }
    let ifindex = |key: Vec<u8>| key.try_into().ok().map(u32::from_ne_bytes);
    let ifindexes = interfaces.into_iter().filter_map(ifindex);
    check_reverse_path_filter(&mut report, ifindexes.filter_map(interface_name));

    let chains = skipped_chains(&[])?.into_iter().take(CHAINS_LISTED);
    report.chains = chains.map(|chain| chain.to_string()).collect();
    report.warn_of_bypass(datapath.bypass());
    if report.errors.is_empty() && !report.chains.is_empty() {
        let message = "packets for local backends still pass the ignored chains at the hook \
                       forward, without DNAT status or kube-proxy's mark: accept packets to \
                       the pods' addresses there";
        report.warnings.push(finding("IgnoredChains", message));
    }

    for program in datapath.other_programs()? {
        let message = format!(
            "eBPF program {program} shares a hook with Skep; it must not translate Services"
        );
        report.warnings.push(finding("OtherProgram", &message));
    }
    Ok(Some(report))
}

/// Describes the host's rules that would no longer apply to Services (ADR 394). Blocks.
///
/// # Errors
/// The rules cannot be read.
pub fn skipped_firewall(datapath: &Datapath) -> Result<Option<String>, Error> {
    if let Some(bridge) = datapath.filtered_bridges().first() {
        return Ok(Some(format!(
            "br_netfilter would drop the replies of local backends to clients behind {bridge}: \
             turn off the sysctls net.bridge.bridge-nf-call-*, and set nf_call_iptables only \
             on the pods' bridge"
        )));
    }
    let chains = skipped_chains(datapath.ignored_chains())?;
    let named = chains.iter().take(CHAINS_NAMED).map(ToString::to_string);
    let named = named.collect::<Vec<_>>().join(", ");
    let more = if chains.len() > CHAINS_NAMED {
        " and more"
    } else {
        ""
    };
    Ok((!chains.is_empty()).then(|| {
        format!(
            "node ports and load balancers would bypass the host's rules in {named}{more}: \
             remove them, or list the chains in ignoreChains"
        )
    }))
}

/// Describes a node port that is outside the datapath's range. Blocks.
///
/// # Errors
/// The maps cannot be read.
pub fn stray_node_port(datapath: &Datapath) -> Result<Option<String>, Error> {
    let config = datapath.inspect().config()?;
    let frontends = datapath.inspect().services_briefly()?;
    let first = config.node_port_min;
    let last = config.node_port_max;
    let stray = frontends
        .iter()
        .find(|it| it.address.is_unspecified() && !(first..=last).contains(&it.port));
    Ok(stray.map(|it| {
        format!(
            "{} has node port {}, outside {first}-{last}: set nodePortRange",
            it.name, it.port
        )
    }))
}

/// The messages of the errors, or of the failure to look for them. Blocks.
pub fn error_messages(datapath: &Datapath) -> Vec<String> {
    match observe(datapath) {
        Ok(report) => report
            .into_iter()
            .flat_map(|it| it.errors)
            .map(|(_, message)| message)
            .collect(),
        Err(error) => vec![error.to_string()],
    }
}

/// The higher of an interface's `rp_filter` and that of `all` applies, and 1 is strict.
fn check_reverse_path_filter(report: &mut Preflight, interfaces: impl Iterator<Item = String>) {
    let mode = |name: &str| read(&format!("/proc/sys/net/ipv4/conf/{name}/rp_filter"));
    let strict: Vec<_> = interfaces
        .filter(|name| mode(name).max(mode("all")).trim() == "1")
        .collect();
    if !strict.is_empty() {
        let message = format!(
            "strict rp_filter at {} does not apply to packets that Skep forwards to other \
             nodes: filter forged source addresses at the router",
            strict.join(", ")
        );
        report.warnings.push(finding("ReversePathFilter", &message));
    }
}

fn check_ipvs(report: &mut Preflight, datapath: &Datapath) -> Result<(), Error> {
    if let Some(IpvsScheduler { name, algorithm }) = IpvsScheduler::observe()? {
        let message = match algorithm {
            Some(it) => format!("IPVS's scheduler {name} becomes {}", it.name()),
            None => format!("IPVS's scheduler {name} has no counterpart, and becomes random"),
        };
        let message = format!("{message}, unless the chart or a Service sets an algorithm");
        report.warnings.push(finding("IPVSScheduler", &message));
    }

    if let Some(address) = datapath.inspect().ipvs_arp_addresses()?.first() {
        let message = format!(
            "without strictARP, the node answers ARP for external addresses such as {address}; Skep keeps that up until a reboot, but not for new ones: announce them in another way"
        );
        report.warnings.push(finding("IPVSAnswersARP", &message));
    }
    Ok(())
}

/// `has_rules` is whether the kernel has kube-proxy's rules.
fn check_kube_proxy(report: &mut Preflight, has_rules: bool) {
    let Some(proxy) = &report.kube_proxy else {
        let message = "kube-proxy does not answer at 127.0.0.1:10249, so its settings are unknown: set nodePortAddresses if other interfaces than the Node's serve node ports";
        return report
            .warnings
            .extend(has_rules.then(|| finding("KubeProxyUnknown", message)));
    };

    if proxy.masquerade_all {
        let message = "kube-proxy has masqueradeAll; with Skep, backends and their policies see the client's address";
        report.warnings.push(finding("MasqueradeAll", message));
    }

    if proxy.restricts_node_ports {
        let message = "kube-proxy limits the addresses of node ports; Skep does too, but always serves them on localhost to the host's own processes";
        report.warnings.push(finding("NodePortAddresses", message));
    }
}

/// The effective `nodePortAddresses` of the node's kube-proxy, if it answers. Blocks.
pub fn node_port_addresses() -> Option<Vec<String>> {
    Some(decode(&ask("/configz")?, "")?.node_port_addresses)
}

/// Decodes `/configz` and `/metrics`. The case and the location of settings vary by version.
fn decode(configz: &str, metrics: &str) -> Option<KubeProxy> {
    let all: Value = serde_json::from_str(&configz.to_lowercase()).ok()?;
    let config = all.get("kubeproxy.config.k8s.io")?;
    let mode = config["mode"]
        .as_str()
        .filter(|mode| !mode.is_empty())
        .unwrap_or("iptables");
    let setting = |name: &str| {
        [config, &config["linux"], &config[mode]]
            .into_iter()
            .find_map(|it| it.get(name))
            .cloned()
            .unwrap_or_default()
    };

    let series = |suffix: &'static str| {
        let lines = metrics
            .lines()
            .filter_map(|it| it.strip_prefix("kubeproxy_sync_proxy_rules_duration_seconds_"));
        lines.filter_map(move |line| {
            line.strip_prefix(suffix)?
                .rsplit(' ')
                .next()?
                .parse::<f64>()
                .ok()
        })
    };

    let means = series("sum")
        .zip(series("count"))
        .map(|(sum, count)| 1e3 * sum / count);
    let mut addresses: Vec<String> =
        serde_json::from_value(setting("nodeportaddresses")).unwrap_or_default();

    // By default, the nftables mode serves node ports only on the node's primary addresses.
    if addresses.is_empty() && mode == "nftables" {
        addresses.push("primary".to_owned());
    }
    let is_limited = addresses.iter().any(|it| !it.ends_with("/0"));

    Some(KubeProxy {
        mode: mode.to_owned(),
        min_sync_period: setting("minsyncperiod")
            .as_str()
            .unwrap_or_default()
            .to_owned(),
        sync_mean_ms: means.filter(|mean| mean.is_finite()).reduce(f64::max),
        masquerade_all: setting("masqueradeall") == true,
        restricts_node_ports: is_limited
            || (mode == "iptables" && setting("localhostnodeports") == false),
        node_port_addresses: addresses,
    })
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn finding(reason: &str, message: &str) -> (String, String) {
    (reason.to_owned(), message.to_owned())
}

/// The body of kube-proxy's response.
fn ask(path: &str) -> Option<String> {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, KUBE_PROXY_PORT));
    let mut stream = TcpStream::connect_timeout(&address, KUBE_PROXY_TIMEOUT).ok()?;
    let began = Instant::now();
    stream.set_read_timeout(Some(KUBE_PROXY_TIMEOUT)).ok()?;

    // With HTTP/1.0, the body is not chunked, and ends with the connection.
    stream
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .ok()?;
    let mut response = Vec::new();
    let mut buffer = [0; 8_192];

    while response.len() < KUBE_PROXY_BYTES_MAX
        && began.elapsed() < KUBE_PROXY_TIMEOUT
        && let Ok(len @ 1..) = stream.read(&mut buffer)
    {
        response.extend_from_slice(&buffer[..len]);
    }

    let response = String::from_utf8_lossy(&response);
    let (_head, body) = response.split_once("\r\n\r\n")?;
    Some(body.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kube_proxys_settings_decide() {
        for (config, has_rules, expected) in [
            (r#"{"Mode": ""}"#, true, "/"),
            (r#"{"Mode": ""}"#, false, "/"),
            (
                r#"{"Mode": "ipvs", "Linux": {"MasqueradeAll": true}}"#,
                true,
                "/MasqueradeAll",
            ),
            (
                r#"{"mode": "iptables", "iptables": {"masqueradeAll": true}}"#,
                true,
                "/MasqueradeAll",
            ),
            (r#"{"Mode": "nftables"}"#, false, "/NodePortAddresses"),
            (
                r#"{"Mode": "nftables", "NodePortAddresses": ["0.0.0.0/0"]}"#,
                true,
                "/",
            ),
            ("not JSON", true, "/KubeProxyUnknown"),
        ] {
            let kube_proxy = decode(&format!(r#"{{"kubeproxy.config.k8s.io": {config}}}"#), "");
            let mut report = Preflight {
                kube_proxy,
                ..Preflight::default()
            };
            check_kube_proxy(&mut report, has_rules);
            let reasons = [report.errors, report.warnings]
                .map(|all| all.into_iter().map(|it| it.0).collect::<String>());
            assert_eq!(reasons.join("/"), expected, "{config}");
        }
    }
}
