//! The addresses at which a service proxy opens node ports: those that kube-proxy did (ADR 393).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use skep_bpf::{Datapath, Phase};
use skep_observe::preflight;
use tokio::sync::watch;

use crate::options::Options;
use crate::settings::NodePortAddresses;

/// The interval at which kube-proxy's setting is read while it serves the node.
const INTERVAL: Duration = Duration::from_secs(2);
/// The file in the state directory that has the setting. After a reboot, kube-proxy does not start
/// on a node that Skep serves.
pub const NODE_PORT_ADDRESSES_FILE: &str = "node-port-addresses";

/// Follows `--node-port-addresses`, or else kube-proxy's `nodePortAddresses`.
pub(crate) struct NodePorts {
    /// `None` if there is no flag, and no kube-proxy has ever answered.
    selector: watch::Sender<Option<NodePortAddresses>>,
    /// `None` with the flag.
    file: Option<PathBuf>,
}

impl NodePorts {
    /// Reads kube-proxy's setting, or the one that an earlier daemon has stored.
    pub(crate) async fn open(datapath: &Datapath, options: &Options) -> Self {
        if let Some(flag) = &options.standalone.node_port_addresses {
            return Self {
                selector: watch::Sender::new(Some(flag.clone())),
                file: None,
            };
        }

        let file = options.state_dir.join(NODE_PORT_ADDRESSES_FILE);
        let stored = std::fs::read_to_string(&file).ok();
        let stored = stored.and_then(|text| text.parse().ok());
        let must_ask = stored.is_none() || datapath.phase() != Phase::Serving;
        let node_ports = Self {
            selector: watch::Sender::new(stored),
            file: Some(file),
        };
        if must_ask && let Err(error) = node_ports.inherit().await {
            warn(&error);
        }
        node_ports
    }

    /// The setting, now and after every change.
    pub(crate) fn selector(&self) -> watch::Receiver<Option<NodePortAddresses>> {
        self.selector.subscribe()
    }

    /// Follows kube-proxy's setting. Never returns.
    pub(crate) async fn run(&self, datapath: &Datapath) {
        let mut has_failed = false;
        loop {
            tokio::time::sleep(INTERVAL).await;
            // Once kube-proxy has left, any process of the host could answer at its port.
            if datapath.phase() == Phase::Serving {
                continue;
            }

            let error = self.inherit().await.err();
            if let Some(error) = error.as_ref().filter(|_| !has_failed) {
                warn(error);
            }
            has_failed = error.is_some();
        }
    }

    /// Adopts the setting of kube-proxy, if it answers.
    pub(crate) async fn inherit(&self) -> Result<()> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        let asked = tokio::task::spawn_blocking(preflight::node_port_addresses).await?;
        let Some(text) = asked.map(|ranges| ranges.join(",")) else {
            return Ok(());
        };

        let selector = Some(text.parse().with_context(|| format!("parse {text:?}"))?);
        self.selector
            .send_if_modified(|it| std::mem::replace(it, selector) != *it);
        if std::fs::read_to_string(file).is_ok_and(|stored| stored == text) {
            return Ok(());
        }
        skep_durable::write(file, text.as_bytes(), 0o600)
            .with_context(|| format!("write {}", file.display()))
    }
}

fn warn(error: &anyhow::Error) {
    tracing::warn!(
        error = format!("{error:#}"),
        "failed to inherit kube-proxy's nodePortAddresses; set --node-port-addresses"
    );
}
