//! Watches `plugins_registry` for the sockets of CSI drivers, DRA drivers and some device plugins.
//! Follows `pkg/kubelet/pluginmanager`.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use skep_csi::Registrar;
use tokio::net::UnixStream;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::context::SharedContext;
use crate::csi;
use crate::devices::{dra, plugin};

const SCAN: Duration = Duration::from_secs(1);

/// Distinguishes a socket from a later one at the same path.
type Identity = (u64, i64, i64);

/// A socket, and the outcome of the registration.
struct Known {
    identity: Identity,
    outcome: Result<Plugin, String>,
}

/// A registered plugin, with its name.
#[derive(Debug)]
enum Plugin {
    Csi(String),
    Dra(String),
    /// A device plugin. It is deregistered when its device stream ends.
    Device,
}

/// Registers plugins until `stop`. Registration does not wait for the API.
pub(crate) async fn run(context: SharedContext, stop: CancellationToken) {
    let scanned = Notify::new();
    let register = async {
        let mut known: BTreeMap<PathBuf, Known> = BTreeMap::new();
        loop {
            scan(&context, &mut known).await;
            scanned.notify_one();
            tokio::time::sleep(SCAN).await;
        }
    };
    tokio::select! {
        () = stop.cancelled() => {}
        () = register => {}
        () = publish(&context, &scanned) => {}
    }
}

/// Updates the CSINode and the ResourceSlices after each scan, once the Node is registered.
async fn publish(context: &SharedContext, scanned: &Notify) {
    let mut written = None;
    let mut slices = dra::Slices::default();
    // The sender lives as long as the kubelet.
    let _ended = context
        .node_uid
        .clone()
        .wait_for(|uid| !uid.is_empty())
        .await
        .is_err();
    loop {
        scanned.notified().await;
        let drivers = context.drivers.changes();
        let uid = context.node_uid.borrow().clone();
        if written != Some(drivers) {
            match csi::write_csi_node(context, &uid).await {
                Ok(()) => written = Some(drivers),
                Err(error) => tracing::warn!(%error, "failed to update the CSINode"),
            }
        }
        slices.withdraw(context).await;
    }
}

async fn scan(context: &SharedContext, known: &mut BTreeMap<PathBuf, Known>) {
    let sockets = sockets(&context.options.root_dir.join("plugins_registry"));
    for (socket, entry) in std::mem::take(known) {
        let is_there = sockets.get(&socket) == Some(&entry.identity);
        match &entry.outcome {
            Ok(Plugin::Csi(driver)) if !is_there => {
                tracing::info!(driver, "CSI driver deregistered");
                context.drivers.set(driver, None);
            }
            // A driver that was killed leaves its socket, but pods must not wait for its devices.
            Ok(Plugin::Dra(driver))
                if !is_there || is_dead(&context.sockets.path(&socket)).await =>
            {
                tracing::info!(driver, "DRA driver deregistered");
                context.devices.claims.deregister(&socket);
            }
            _ if is_there => drop(known.insert(socket, entry)),
            _ => {}
        }
    }
    for (socket, identity) in sockets {
        if known.get(&socket).is_some_and(|it| it.outcome.is_ok()) {
            continue;
        }
        let outcome = register(context, &socket).await;
        match (&outcome, known.get(&socket).map(|it| &it.outcome)) {
            (Ok(plugin), _) => tracing::info!(?plugin, "plugin registered"),
            (Err(error), Some(Err(before))) if error == before => {}
            (Err(error), _) => {
                tracing::warn!(socket = %socket.display(), error, "failed to register plugin");
            }
        }
        known.insert(socket, Known { identity, outcome });
    }
}

async fn is_dead(socket: &Path) -> bool {
    UnixStream::connect(socket)
        .await
        .is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)
}

fn sockets(dir: &Path) -> BTreeMap<PathBuf, Identity> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sockets = entries.filter_map(|entry| {
        let found = entry
            .metadata()
            .ok()
            .filter(|found| found.file_type().is_socket())?;
        Some((
            entry.path(),
            (found.ino(), found.ctime(), found.ctime_nsec()),
        ))
    });
    sockets.collect()
}

/// Registers the plugin behind a socket, and tells it the result.
async fn register(context: &SharedContext, socket: &Path) -> Result<Plugin, String> {
    let registrar = Registrar::new(&context.sockets.path(socket)).map_err(crate::chain)?;
    let info = registrar.info().await.map_err(crate::chain)?;
    let name = info.name;
    let versions = &info.supported_versions;
    let endpoint = if info.endpoint.is_empty() {
        socket
    } else {
        Path::new(&info.endpoint)
    };
    let on_node = context.sockets.path(endpoint);
    let notify = async |refusal: Option<&String>| {
        registrar
            .notify(refusal.cloned())
            .await
            .map_err(crate::chain)
    };
    match info.r#type.as_str() {
        "CSIPlugin" => {
            let driver = csi::connect(&context.sockets, endpoint, versions).await;
            let driver = driver.map_err(|error| format!("driver {name}: {error}"));
            notify(driver.as_ref().err()).await?;
            context.drivers.set(&name, Some(driver?));
            Ok(Plugin::Csi(name))
        }
        "DRAPlugin" => {
            let driver =
                dra::connect(&on_node, versions).map_err(|error| format!("driver {name}: {error}"));
            notify(driver.as_ref().err()).await?;
            context.devices.claims.register(socket, &name, driver?);
            Ok(Plugin::Dra(name))
        }
        "DevicePlugin" => {
            let registered = plugin::register(context, &name, &on_node, versions).await;
            notify(registered.as_ref().err()).await?;
            registered.map(|()| Plugin::Device)
        }
        other => {
            let refusal = format!("plugins of type {other} are not supported");
            notify(Some(&refusal)).await?;
            Err(refusal)
        }
    }
}
