//! Plugins register themselves at `device-plugins/kubelet.sock`, and then list their devices.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use skep_devices::plugin::device_plugin_client::DevicePluginClient;
use skep_devices::plugin::registration_server::{Registration, RegistrationServer};
use skep_devices::plugin::{Empty, RegisterRequest};
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::{Plugin, Resource};
use crate::context::SharedContext;

const VERSION: &str = "v1beta1";
/// Some plugins register themselves a moment before they listen.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_RETRY: Duration = Duration::from_millis(100);

/// Serves registrations until `stop`.
pub(crate) async fn serve(context: SharedContext, stop: CancellationToken) {
    let dir = context.options.root_dir.join("device-plugins");
    let serving = async {
        let incoming = skep_devices::incoming(listen(&dir)?);
        let service = RegistrationServer::new(Registrar {
            context: context.clone(),
            dir: dir.clone(),
        });
        anyhow::Ok(
            Server::builder()
                .serve_with_incoming(service, incoming)
                .await?,
        )
    };
    if let Some(Err(error)) = stop.run_until_cancelled(serving).await {
        tracing::error!(
            error = crate::chain(error),
            dir = %dir.display(),
            "failed to serve device plugin registration"
        );
    }
    stop.cancelled().await;
}

/// Removes all sockets first: that is how plugins learn that they must register again.
fn listen(dir: &Path) -> io::Result<UnixListener> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_socket() {
            // The plugin may remove it at the same moment.
            let _gone = fs::remove_file(entry.path());
        }
    }

    let socket = dir.join("kubelet.sock");
    let listener = UnixListener::bind(&socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

struct Registrar {
    context: SharedContext,
    dir: PathBuf,
}

#[tonic::async_trait]
impl Registration for Registrar {
    async fn register(&self, request: Request<RegisterRequest>) -> Result<Response<Empty>, Status> {
        let RegisterRequest {
            version,
            endpoint,
            resource_name,
        } = request.into_inner();
        let socket = self
            .context
            .sockets
            .path(&self.dir.join(endpoint.trim_start_matches('/')));
        let registered = register(&self.context, &resource_name, &socket, &[version]).await;
        registered.map(|()| Response::new(Empty {})).map_err(|why| {
            tracing::warn!(
                resource = resource_name,
                error = why,
                "failed to register device plugin"
            );
            Status::invalid_argument(why)
        })
    }
}

/// Connects to a plugin and watches its devices. Replaces an earlier plugin for the resource.
pub(crate) async fn register(
    context: &SharedContext,
    name: &str,
    socket: &Path,
    versions: &[String],
) -> Result<(), String> {
    if !versions.iter().any(|version| version == VERSION) {
        return Err(format!(
            "none of the versions {versions:?} is supported, only {VERSION}"
        ));
    }
    if !is_extended_resource(name) {
        return Err(format!(
            "the ResourceName {name:?} is invalid: it must be like example.com/device"
        ));
    }
    let mut client = DevicePluginClient::new(skep_csi::channel(socket).map_err(crate::chain)?);
    let began = Instant::now();
    let options = loop {
        match skep_csi::answer(client.get_device_plugin_options(Empty {}).await) {
            Ok(options) => break options,
            Err(error) if error.is_refusal() || began.elapsed() > CONNECT_TIMEOUT => {
                return Err(format!(
                    "GetDevicePluginOptions at {}: {error}",
                    socket.display()
                ));
            }
            Err(_) => tokio::time::sleep(CONNECT_RETRY).await,
        }
    };
    let replaced = context.devices.plugins.stop.child_token();
    let plugin = Plugin {
        client,
        options,
        replaced: replaced.clone(),
    };
    tokio::spawn(replaced.run_until_cancelled_owned(follow(
        context.clone(),
        name.to_owned(),
        plugin,
    )));
    Ok(())
}

/// The plugin counts only after its first device list, so that no pod is rejected before that.
async fn follow(context: SharedContext, name: String, plugin: Plugin) {
    let plugins = &context.devices.plugins;
    let mut is_current = false;
    let lists = async {
        let mut lists = plugin
            .client
            .clone()
            .list_and_watch(Empty {})
            .await?
            .into_inner();
        while let Some(list) = lists.message().await? {
            let topology: BTreeMap<_, _> = list
                .devices
                .iter()
                .filter_map(|one| Some((one.id.clone(), one.topology.clone()?)))
                .collect();
            let devices: BTreeMap<_, _> = list
                .devices
                .into_iter()
                .map(|one| (one.id, one.health == "Healthy"))
                .collect();
            let is_same = |it: &Resource| it.devices == devices && it.topology == topology;
            if is_current && plugins.resources.lock().get(&name).is_some_and(is_same) {
                continue;
            }
            tracing::info!(
                resource = name,
                devices = devices.len(),
                "a device plugin listed its devices"
            );
            plugins.change(|resources| {
                if plugin.replaced.is_cancelled() {
                    return;
                }
                let before = resources.insert(
                    name.clone(),
                    Resource {
                        devices,
                        topology,
                        plugin: Ok(plugin.clone()),
                    },
                );
                if let Some(Resource {
                    plugin: Ok(earlier),
                    ..
                }) = before.filter(|_| !is_current)
                {
                    earlier.replaced.cancel();
                }
            });
            is_current = true;
        }
        Ok::<(), Status>(())
    };
    let error = lists.await.err();
    tracing::warn!(
        resource = name,
        error = error.as_ref().map(Status::message),
        "device plugin disconnected"
    );
    plugins.change(|resources| {
        if let Some(resource) = resources
            .get_mut(&name)
            .filter(|_| is_current && !plugin.replaced.is_cancelled())
        {
            resource.plugin = Err(Instant::now());
        }
    });
}

/// Whether the name has a non-Kubernetes domain. Some other names would make the API server reject
/// the whole Node status.
fn is_extended_resource(name: &str) -> bool {
    let Some((domain, own)) = name.split_once('/') else {
        return false;
    };
    let is_word = |word: &str, others: &str| {
        let is_plain = |letter: char| letter.is_ascii_alphanumeric();
        word.starts_with(is_plain)
            && word.ends_with(is_plain)
            && word
                .chars()
                .all(|one| is_plain(one) || others.contains(one))
    };
    let is_domain =
        domain.split('.').all(|label| is_word(label, "-")) && domain == domain.to_lowercase();
    let is_reserved = domain.ends_with("kubernetes.io") || domain.starts_with("requests.");
    is_domain && domain.len() <= 244 && !is_reserved && is_word(own, "-_.") && own.len() <= 63
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_cannot_take_a_resource_of_the_node() {
        assert!(
            ["example.com/gpu", "a/mig-1g.5gb"]
                .into_iter()
                .all(is_extended_resource)
        );
        for name in [
            "cpu",
            "",
            "/a",
            "a/",
            "a/b/c",
            "a..b/c",
            "A/b",
            "a/b c",
            "x.kubernetes.io/a",
            "requests.a/b",
        ] {
            assert!(!is_extended_resource(name), "{name}");
        }
    }
}
