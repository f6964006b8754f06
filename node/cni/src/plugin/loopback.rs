//! containerd calls a plugin named `loopback` for each pod, before any other plugin.

use std::net::Ipv4Addr;

use crate::cni::{AddResult, Address, Config, Error, Interface, Request};
use crate::interface::Interfaces;
use crate::netns::Netns;

pub(super) async fn answer(request: &Request, config: &Config) -> Result<String, Error> {
    match request.command.as_str() {
        "ADD" | "CHECK" => {
            request.validate()?;
            set_up(request)
                .await
                .map_err(|error| Error::io("loopback", &error))?;
            Ok(if request.command == "ADD" {
                add_result(request).to_json(&config.cni_version).to_string()
            } else {
                String::new()
            })
        }
        // Loopback disappears with its namespace.
        "DEL" | "GC" | "STATUS" => Ok(String::new()),
        other => Err(Error::environment("CNI_COMMAND", other)),
    }
}

async fn set_up(request: &Request) -> std::io::Result<()> {
    let netns = Netns::open(&request.netns)?;
    let interfaces = Interfaces::connect(&netns).await?;
    let interface = interfaces.require(&request.ifname).await?;
    interfaces.set_up(interface.index).await
}

fn add_result(request: &Request) -> AddResult {
    let sandbox = Some(request.netns.to_string_lossy().into_owned());
    let mac = "00:00:00:00:00:00".to_owned();
    let address = format!("{}/8", Ipv4Addr::LOCALHOST);
    AddResult {
        interfaces: vec![Interface {
            name: request.ifname.clone(),
            mac,
            mtu: 65536,
            sandbox,
        }],
        ips: vec![Address {
            address,
            gateway: None,
            interface: 0,
        }],
        routes: Vec::new(),
    }
}
