//! A driver whose devices are files. It speaks both protocols: as a device plugin it offers the
//! files `a`, `b` and `c`, and as a DRA driver it writes a file for each allocated device.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Result;
use futures::StreamExt as _;
use futures::stream::BoxStream;
use k8s_openapi::api::resource::v1::ResourceClaim;
use kube::Api;
use parking_lot::Mutex;
use serde_json::json;
use skep_csi::registration::{
    self, InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
};
use skep_devices::dra::dra_plugin_server::{DraPlugin, DraPluginServer};
use skep_devices::plugin::device_plugin_server::{DevicePlugin, DevicePluginServer};
use skep_devices::plugin::registration_client::RegistrationClient;
use skep_devices::plugin::{self, DeviceIds, Empty};
use skep_devices::pod_resources::{NumaNode, TopologyInfo};
use skep_devices::{dra, incoming};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio_stream::wrappers::WatchStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

pub(super) const NAME: &str = "files.skep.io";
const RESOURCE: &str = "files.skep.io/file";

type Answer<T> = Result<Response<T>, Status>;

#[derive(Clone)]
pub(crate) struct Driver {
    /// The node's directory.
    root: PathBuf,
    /// The kubeconfig has another port after a restart of the cluster.
    kubeconfig: PathBuf,
    /// The files of the device plugin that are not healthy.
    pub(super) broken: watch::Sender<&'static str>,
    /// The names of the claims that are prepared.
    pub(super) prepared: Arc<Mutex<BTreeSet<String>>>,
    pub(crate) is_registered: watch::Sender<bool>,
}

impl Driver {
    /// Registers the DRA driver.
    pub(crate) async fn start(root: &Path, kubeconfig: PathBuf) -> Result<Self> {
        let broken = watch::Sender::new("");
        let is_registered = watch::Sender::new(false);
        let driver = Self {
            root: root.to_owned(),
            kubeconfig,
            broken,
            prepared: Arc::default(),
            is_registered,
        };
        for dir in ["cdi", "files"] {
            fs::create_dir_all(root.join(dir))?;
        }
        let listener = UnixListener::bind(root.join("plugins_registry/files.sock"))?;
        let server = Server::builder()
            .add_service(registration::registration_server::RegistrationServer::new(
                driver.clone(),
            ))
            .add_service(DraPluginServer::new(driver.clone()));
        tokio::spawn(server.serve_with_incoming(incoming(listener)));
        Ok(driver)
    }

    /// Registers the device plugin, if the node has removed its socket or never seen it.
    pub(crate) async fn register_plugin(&self) -> Result<()> {
        let dir = self.root.join("device-plugins");
        let listener = UnixListener::bind(dir.join("files.sock"))?;
        tokio::spawn(
            Server::builder()
                .serve_with_incoming(DevicePluginServer::new(self.clone()), incoming(listener)),
        );
        let [version, endpoint, resource_name] =
            ["v1beta1", "files.sock", RESOURCE].map(str::to_owned);
        let mut node = RegistrationClient::new(skep_csi::channel(&dir.join("kubelet.sock"))?);
        node.register(plugin::RegisterRequest {
            version,
            endpoint,
            resource_name,
        })
        .await?;
        Ok(())
    }

    fn file(&self, name: &str) -> PathBuf {
        self.root.join("files").join(name)
    }

    /// Each device is a file with the claim's configuration, a device file, and a hook.
    async fn prepare(&self, claim: &dra::Claim) -> Result<Vec<dra::Device>> {
        let client = crate::client(&self.kubeconfig).await?;
        let current = Api::<ResourceClaim>::namespaced(client, &claim.namespace)
            .get(&claim.name)
            .await?;
        let allocated = current.status.unwrap().allocation.unwrap().devices.unwrap();
        let mut text = allocated
            .config
            .into_iter()
            .flatten()
            .map(|config| config.opaque.unwrap().parameters.0["text"].clone());
        let text = text
            .next_back()
            .and_then(|text| text.as_str().map(str::to_owned))
            .unwrap_or_default();
        let mut described = Vec::new();
        let mut devices = Vec::new();
        for result in allocated.results.unwrap() {
            let name = &result.device;
            let file = self.file(&result.device);
            fs::write(&file, format!("{name} {text}"))?;
            let hook = format!("echo ' hooked' >> {}", file.display());
            described.push(json!({
                "name": name,
                "containerEdits": {
                    "env": [format!("FILE_{name}=/files/{name}")],
                    "mounts": [{
                        "hostPath": file,
                        "containerPath": format!("/files/{name}"),
                        "options": ["bind", "ro"],
                    }],
                    "deviceNodes": [{
                        "path": format!("/dev/{name}"),
                        "hostPath": "/dev/loop-control",
                    }],
                    "hooks": [{
                        "hookName": "createRuntime",
                        "path": "/bin/sh",
                        "args": ["sh", "-c", hook],
                    }],
                },
            }));
            let cdi_device_ids = vec![format!("{RESOURCE}={name}")];
            let pool_name = result.pool;
            let device_name = result.device;
            devices.push(dra::Device {
                request_names: vec![result.request],
                pool_name,
                device_name,
                cdi_device_ids,
                share_id: None,
            });
        }
        let spec = json!({"cdiVersion": "0.6.0", "kind": RESOURCE, "devices": described});
        // The node may read the file for another pod meanwhile.
        let fresh = self.file(&claim.uid);
        fs::write(&fresh, spec.to_string())?;
        fs::rename(fresh, self.root.join(format!("cdi/{}.json", claim.uid)))?;
        self.prepared.lock().insert(claim.name.clone());
        Ok(devices)
    }
}

#[tonic::async_trait]
impl registration::registration_server::Registration for Driver {
    async fn get_info(&self, _: Request<InfoRequest>) -> Answer<PluginInfo> {
        let [r#type, name, version] = ["DRAPlugin", NAME, "v1.DRAPlugin"].map(str::to_owned);
        Ok(Response::new(PluginInfo {
            r#type,
            name,
            endpoint: String::new(),
            supported_versions: vec![version],
        }))
    }

    async fn notify_registration_status(
        &self,
        status: Request<RegistrationStatus>,
    ) -> Answer<RegistrationStatusResponse> {
        self.is_registered
            .send_replace(status.get_ref().plugin_registered);
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}

#[tonic::async_trait]
impl DraPlugin for Driver {
    async fn node_prepare_resources(
        &self,
        request: Request<dra::Claims>,
    ) -> Answer<dra::PrepareResponse> {
        let mut claims = HashMap::new();
        for claim in request.into_inner().claims {
            let devices = self
                .prepare(&claim)
                .await
                .map_err(|error| Status::internal(error.to_string()))?;
            claims.insert(
                claim.uid,
                dra::Prepared {
                    devices,
                    error: String::new(),
                },
            );
        }
        Ok(Response::new(dra::PrepareResponse { claims }))
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<dra::Claims>,
    ) -> Answer<dra::UnprepareResponse> {
        let unprepare = |claim: dra::Claim| {
            let _gone = fs::remove_file(self.root.join(format!("cdi/{}.json", claim.uid)));
            self.prepared.lock().remove(&claim.name);
            (claim.uid, dra::Unprepared::default())
        };
        Ok(Response::new(dra::UnprepareResponse {
            claims: request
                .into_inner()
                .claims
                .into_iter()
                .map(unprepare)
                .collect(),
        }))
    }
}

#[tonic::async_trait]
impl DevicePlugin for Driver {
    type ListAndWatchStream = BoxStream<'static, Result<plugin::ListAndWatchResponse, Status>>;

    async fn get_device_plugin_options(
        &self,
        _: Request<Empty>,
    ) -> Answer<plugin::DevicePluginOptions> {
        Ok(Response::new(plugin::DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }))
    }

    async fn list_and_watch(&self, _: Request<Empty>) -> Answer<Self::ListAndWatchStream> {
        let list = |broken: &str| {
            let health = |id| {
                if broken.contains(id) {
                    "Unhealthy"
                } else {
                    "Healthy"
                }
            };
            let topology = |id| {
                (id == "b").then(|| TopologyInfo {
                    nodes: vec![NumaNode { id: 1 }],
                })
            };
            let devices = ["a", "b", "c"].map(|id| plugin::Device {
                id: id.to_owned(),
                health: health(id).to_owned(),
                topology: topology(id),
            });
            plugin::ListAndWatchResponse {
                devices: devices.to_vec(),
            }
        };
        Ok(Response::new(
            WatchStream::new(self.broken.subscribe())
                .map(list)
                .map(Ok)
                .boxed(),
        ))
    }

    /// Prefers the last files.
    async fn get_preferred_allocation(
        &self,
        request: Request<plugin::PreferredAllocationRequest>,
    ) -> Answer<plugin::PreferredAllocationResponse> {
        let containers = request.into_inner().container_requests.into_iter();
        let container_responses = containers
            .map(|one| DeviceIds {
                ids: one.available_ids.into_iter().rev().collect(),
            })
            .collect();
        Ok(Response::new(plugin::PreferredAllocationResponse {
            container_responses,
        }))
    }

    async fn allocate(
        &self,
        request: Request<plugin::AllocateRequest>,
    ) -> Answer<plugin::AllocateResponse> {
        let mount = |id: &String| plugin::Mount {
            container_path: format!("/files/{id}"),
            // As a plugin in a pod knows it.
            host_path: format!("/var/lib/kubelet/files/{id}"),
            read_only: true,
        };
        let [container_path, host_path, permissions] =
            ["/dev/files", "/dev/loop-control", "r"].map(str::to_owned);
        let device = plugin::DeviceSpec {
            container_path,
            host_path,
            permissions,
        };
        let answer = |DeviceIds { ids }| plugin::ContainerAllocateResponse {
            envs: [("FILES".to_owned(), ids.concat())].into(),
            mounts: ids.iter().map(mount).collect(),
            devices: vec![device.clone()],
            ..plugin::ContainerAllocateResponse::default()
        };
        let container_responses = request
            .into_inner()
            .container_requests
            .into_iter()
            .map(answer)
            .collect();
        Ok(Response::new(plugin::AllocateResponse {
            container_responses,
        }))
    }

    async fn pre_start_container(
        &self,
        request: Request<plugin::PreStartContainerRequest>,
    ) -> Answer<Empty> {
        for id in &request.get_ref().ids {
            fs::write(self.file(id), id.to_uppercase())?;
        }
        Ok(Response::new(Empty {}))
    }
}
