//! The network of a full node as an add-on: under another kubelet, and fed by watches (ADR 350).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::LocalBoxFuture;
use k8s_openapi::api::core::v1::{EventSource, Node};
use kube::api::{ListParams, Patch, PatchParams};
use kube::runtime::watcher::Config;
use kube::{Api, Client};
use serde_json::json;
use skep_cni::{Install, Sysctls};
use skep_informer::{EventType, Recorder, SharedWatch};
use skep_netstream::Replica;
use skep_observe::preflight;
use skep_supervisor::Tasks;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::loops::start_loops;
use crate::node::NodeNetwork;
use crate::options::Options;
use crate::settings::StandaloneSettings;
use crate::watches::Watches;
use crate::{own_node, proxy_health};

/// The reason with which the add-on clears its Node's condition `NetworkUnavailable`.
pub const NETWORK_READY_REASON: &str = "SkepIsUp";
/// The parent of all pods with each cgroup driver, and the same in kind.
const PODS_CGROUPS: [&str; 4] = [
    "kubepods.slice",
    "kubepods",
    "kubelet.slice/kubelet-kubepods.slice",
    "kubelet/kubepods",
];
/// The file in the state directory that has the sysctls from before the first start.
const SYSCTLS: &str = "sysctls.json";
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

struct Addon {
    client: Client,
    recorder: Recorder,
    node: NodeNetwork,
}

/// Runs until `stop`, which leaves the network and the CNI plugin to the next daemon. `host` is the
/// result of checking the host. The labels and pod CIDRs in `options` are replaced by the Node's.
///
/// # Errors
/// A part does not start. The Node gets an Event.
#[inline(never)]
pub fn run_addon(
    options: Options,
    host: Result<()>,
    client: Client,
    stop: CancellationToken,
) -> LocalBoxFuture<'static, Result<()>> {
    // Boxed, so that it is compiled in this crate (ADR 361).
    Box::pin(run_addon_unboxed(options, host, client, stop))
}

async fn run_addon_unboxed(
    mut options: Options,
    host: Result<()>,
    client: Client,
    stop: CancellationToken,
) -> Result<()> {
    // A pod cannot tell an upgrade from an uninstall, so an exit removes nothing.
    options.teardown = false;
    let source = EventSource {
        component: Some("skep-network".to_owned()),
        host: Some(options.name.clone()),
    };
    let recorder = Recorder::spawn_as(client.clone(), source, stop.clone());
    let probe_address = options.standalone.probe_address;
    let node = NodeNetwork::new(options);

    let parts = stop.child_token();
    let probes = proxy_health::serve_probes(probe_address, Arc::clone(&node.health), parts.clone());
    let mut addon = Addon {
        client,
        recorder,
        node,
    };
    let mut tasks = Tasks::new(&parts);
    // Probes are answered while the network starts, which can take long.
    let ended = tokio::select! {
        ended = probes => ended,
        ended = async { host?; addon.serve(&mut tasks).await } => ended,
    };

    parts.cancel();
    tasks.stop().await;
    addon.node.release().await;
    if let Err(error) = &ended {
        addon.report_unfit(error);
        // Events are written in the background.
        stop.run_until_cancelled(sleep(RETRY_INTERVAL)).await;
    }
    ended
}

/// Removes the CNI plugin, the pods' interfaces and leases, the routes and the tunnel devices, and
/// restores the sysctls. No daemon may be running.
///
/// # Errors
/// The first thing that cannot be removed.
pub async fn remove_addon(state_dir: &Path, settings: &StandaloneSettings) -> Result<()> {
    let install = settings.cni(state_dir);
    install.uninstall().context("remove the CNI plugin")?;
    skep_cni::remove_pod_interfaces()
        .await
        .context("remove the pods' interfaces")?;
    skep_cni::remove_routes().await.context("remove routes")?;
    skep_bpf::remove_wait_device()?;
    skep_cni::remove_overlay(None)
        .await
        .context("remove the tunnel device")?;
    skep_cni::remove_wireguard()
        .await
        .context("remove the WireGuard devices")?;
    restore_sysctls(state_dir, &install).context("restore the sysctls")?;
    skep_cri::remove_tree(&state_dir.join("cni")).context("remove the pods' leases")
}

fn save_sysctls(state_dir: &Path) -> Result<()> {
    let file = state_dir.join(SYSCTLS);
    // Later starts would save Skep's own values.
    if !file.exists() {
        skep_durable::write(&file, &serde_json::to_vec(&Sysctls::observe())?, 0o600)?;
    }
    Ok(())
}

fn restore_sysctls(state_dir: &Path, install: &Install) -> Result<()> {
    let file = state_dir.join(SYSCTLS);
    if !file.exists() {
        return Ok(());
    }
    // A successor that is installed already relies on forwarding.
    if install.foreign_config().is_none() {
        serde_json::from_slice::<Sysctls>(&std::fs::read(&file)?)?.restore()?;
    }
    Ok(std::fs::remove_file(file)?)
}

impl Addon {
    fn cni(&self) -> Install {
        let options = &self.node.options;
        options.standalone.cni(&options.state_dir)
    }

    /// Returns only after an error.
    async fn serve(&mut self, tasks: &mut Tasks) -> Result<()> {
        self.node.options.validate()?;
        // An administrator can fix these errors while the pod waits.
        while let Err(error) = self.observe_node().await {
            self.report_unfit(&error);
            sleep(RETRY_INTERVAL).await;
        }

        let root = self.node.options.standalone.cgroup()?;
        // If no kubelet's cgroup is found, the whole hierarchy counts as the pods'.
        let pods = PODS_CGROUPS
            .iter()
            .map(|name| root.join(name))
            .find(|dir| dir.is_dir());
        save_sysctls(&self.node.options.state_dir).context("save the sysctls")?;
        self.node
            .open(&self.client, &root, pods.as_ref().unwrap_or(&root))
            .await?;
        self.cni()
            .install_plugins(Path::new("/proc/self/exe"))
            .context("install the CNI plugin")?;

        let name = &self.node.options.name;
        let mut watches = Watches {
            stream: None,
            replica: Replica::new(name),
            node: SharedWatch::default(),
        };
        let recorder = self.recorder.clone();
        start_loops(
            &self.node,
            &self.client,
            recorder,
            Some(&mut watches),
            tasks,
        )?;

        let own = skep_informer::watch(
            &self.client,
            Config::default().fields(&format!("metadata.name={name}")),
        );
        tokio::select! {
            _ = watches.node.run(own) => bail!("the watch of the Node ended"),
            failed = self.publish() => failed,
        }
    }

    /// Takes the labels and pod CIDRs from the Node, unless another plugin has its pods.
    async fn observe_node(&mut self) -> Result<()> {
        if let Some(file) = self.cni().foreign_config() {
            bail!(
                "another CNI plugin is configured in {}: remove it, or use the mode chained",
                file.display()
            );
        }

        let options = &mut self.node.options;
        let own = ListParams::default().fields(&format!("metadata.name={}", options.name));
        let listed = timeout(
            REQUEST_TIMEOUT,
            Api::<Node>::all(self.client.clone()).list(&own),
        )
        .await;
        let node = listed
            .context("read the Node")?
            .context("read the Node")?
            .items
            .pop()
            .context("the Node does not exist")?;
        let ranges = node
            .spec
            .and_then(|spec| spec.pod_cidrs)
            .unwrap_or_default();
        options.pod_cidrs = ranges
            .iter()
            .filter_map(|range| range.parse().ok())
            .collect();
        options.labels = node.metadata.labels.unwrap_or_default();
        ensure!(
            !options.pod_cidrs.is_empty(),
            "the Node has no pod CIDR: run kube-controller-manager with --allocate-node-cidrs and --cluster-cidr"
        );
        Ok(())
    }

    /// Lets the node start pods once all objects are listed. Returns only after an error.
    async fn publish(&self) -> Result<()> {
        self.node.health.first_sync().await;
        self.cni()
            .publish(true)
            .context("write the CNI configuration")?;
        tracing::info!(node = self.node.options.name, "network is up");

        let now = jiff::Timestamp::now().strftime("%FT%TZ").to_string();
        let condition = json!({
            "type": "NetworkUnavailable",
            "status": "False",
            "reason": NETWORK_READY_REASON,
            "message": "Skep runs the pod network",
            "lastHeartbeatTime": now,
            "lastTransitionTime": now,
        });
        let patch = Patch::Strategic(json!({"status": {"conditions": [condition]}}));
        let params = PatchParams::default();
        let nodes = Api::<Node>::all(self.client.clone());
        while let Err(error) = nodes
            .patch_status(&self.node.options.name, &params, &patch)
            .await
        {
            tracing::warn!(%error, "failed to clear the condition NetworkUnavailable; retrying");
            sleep(RETRY_INTERVAL).await;
        }
        loop {
            self.warn_of_conflicts().await;
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn warn_of_conflicts(&self) {
        if let Some(file) = self.cni().preceding_config() {
            let message = format!(
                "New pods use {}, and get no policies unless it delegates to Skep",
                file.display()
            );
            self.warn("OtherCNIConfig", message);
        }
        let Ok(datapath) = self.node.datapath() else {
            return;
        };
        match tokio::task::spawn_blocking(move || preflight::stray_node_port(&datapath)).await {
            Ok(Ok(Some(message))) => self.warn("NodePortRange", message),
            Ok(Err(error)) => tracing::warn!(%error, "failed to check the node ports"),
            Ok(Ok(None)) | Err(_) => {}
        }
    }

    fn report_unfit(&self, error: &anyhow::Error) {
        let message = format!(
            "Skep cannot run this node's network: {}",
            skep_informer::describe(error.as_ref())
        );
        tracing::error!("{message}");
        self.warn("Unfit", message);
    }

    fn warn(&self, reason: &'static str, message: String) {
        let node = own_node::reference(&self.node.options.name);
        self.recorder
            .event(EventType::Warning, node, reason, message);
    }
}
