//! Handles one CNI call, from the request to the JSON that the plugin prints.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde_json::Value;
use skep_netmodel::ServiceTranslation;

use crate::bandwidth::Bandwidth;
use crate::cni::{AddResult, Address, Config, Error, Interface, Request, Route};
use crate::interface::host_prefix_len;
use crate::lease::{Attachment, AttachmentKey};
use crate::network::{Network, Pod};
use crate::pod_interface::gateway;

/// Handles `request` and returns the JSON of its result, which is empty for commands without a
/// result.
///
/// # Errors
/// An error with a code of the specification.
pub async fn handle(network: &Network, request: &Request) -> Result<String, Error> {
    let config = Config::decode(&request.config)?;
    let answer = dispatch(network, request, &config).await;
    answer.map_err(|error| Error {
        cni_version: config.cni_version.clone(),
        ..error
    })
}

async fn dispatch(network: &Network, request: &Request, config: &Config) -> Result<String, Error> {
    match request.command.as_str() {
        "STATUS" => {
            network.status().await?;
            Ok(String::new())
        }
        "GC" => {
            // Taking a missing list for an empty one would remove every pod.
            let Some(valid) = &config.valid_attachments else {
                let details = "cni.dev/valid-attachments is missing".to_owned();
                return Err(Error::new(
                    Error::INVALID_CONFIG,
                    "GC without a list of attachments",
                    details,
                ));
            };
            let valid: BTreeSet<AttachmentKey> = valid.iter().cloned().collect();
            network.garbage_collect(&valid).await?;
            Ok(String::new())
        }
        "ADD" => {
            request.validate()?;
            let attachment = network.add(pod(request, config)).await?;
            let result = add_result(&attachment).to_json(&config.cni_version);
            Ok(result.to_string())
        }
        "DEL" => {
            request.validate()?;
            network.delete(&key(request)).await?;
            Ok(String::new())
        }
        "CHECK" => {
            request.validate()?;
            let attachment = network.check(&key(request), &request.netns).await?;
            check_prev_result(config.prev_result.as_ref(), &attachment)?;
            Ok(String::new())
        }
        other => Err(Error::environment("CNI_COMMAND", other)),
    }
}

fn pod(request: &Request, config: &Config) -> Pod {
    let runtime = &config.runtime_config;
    // Runtimes also list container ports without a host port.
    let host_ports = runtime
        .port_mappings
        .iter()
        .filter(|mapping| mapping.host_port != 0);
    Pod {
        key: key(request),
        netns: request.netns.clone(),
        namespace: request.arg("K8S_POD_NAMESPACE").to_owned(),
        name: request.arg("K8S_POD_NAME").to_owned(),
        uid: request.arg("K8S_POD_UID").to_owned(),
        port_mappings: host_ports.cloned().collect(),
        search: runtime.dns.searches.clone(),
        translation: runtime
            .annotations
            .as_ref()
            .and_then(ServiceTranslation::of_pod),
        bandwidth: Bandwidth::chained(&config.conf_file, runtime.bandwidth.unwrap_or_default()),
    }
}

fn key(request: &Request) -> AttachmentKey {
    AttachmentKey {
        container_id: request.container_id.clone(),
        ifname: request.ifname.clone(),
    }
}

fn add_result(attachment: &Attachment) -> AddResult {
    let host = Interface {
        name: attachment.host_ifname.clone(),
        mac: attachment.host_mac.to_string(),
        mtu: attachment.mtu,
        sandbox: None,
    };
    let pod = Interface {
        name: attachment.ifname.clone(),
        mac: attachment.pod_mac.to_string(),
        mtu: attachment.mtu,
        sandbox: Some(attachment.netns.to_string_lossy().into_owned()),
    };

    let ip = |&address: &IpAddr| Address {
        address: format!("{address}/{}", host_prefix_len(address)),
        gateway: Some(gateway(address).to_string()),
        // The index of the pod's end in `interfaces`.
        interface: 1,
    };
    let route = |&address: &IpAddr| Route {
        dst: if address.is_ipv4() {
            "0.0.0.0/0"
        } else {
            "::/0"
        }
        .to_owned(),
        gw: gateway(address).to_string(),
    };

    AddResult {
        interfaces: vec![host, pod],
        ips: attachment.addresses.iter().map(ip).collect(),
        routes: attachment.addresses.iter().map(route).collect(),
    }
}

/// Compares the runtime's earlier result with our lease. A runtime that sends no earlier result has
/// nothing to compare.
fn check_prev_result(prev_result: Option<&Value>, attachment: &Attachment) -> Result<(), Error> {
    let Some(ips) = prev_result
        .and_then(|prev| prev.get("ips"))
        .and_then(Value::as_array)
    else {
        return Ok(());
    };

    for &address in &attachment.addresses {
        let ours = format!("{address}/{}", host_prefix_len(address));
        let known = |ip: &Value| ip.get("address").and_then(Value::as_str) == Some(ours.as_str());
        if !ips.iter().any(known) {
            let details = format!("prevResult does not contain {ours}");
            return Err(Error::new(
                Error::CHECK_FAILED,
                format!("attachment of {}", attachment.container_id),
                details,
            ));
        }
    }
    Ok(())
}
