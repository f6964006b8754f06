//! The pod resources API (KEP-606, `pkg/kubelet/apis/podresources`): monitoring agents ask at
//! `pod-resources/kubelet.sock` which devices and CPUs each container has.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::{fs, io};

use k8s_openapi::api::core::v1::{Container, Pod};
use skep_devices::pod_resources::pod_resources_lister_server::{
    PodResourcesLister, PodResourcesListerServer,
};
use skep_devices::pod_resources::{
    AllocatableResourcesRequest, AllocatableResourcesResponse, ContainerResources,
    GetPodResourcesRequest, GetPodResourcesResponse, ListPodResourcesRequest,
    ListPodResourcesResponse, PodResources,
};
use skep_devices::pod_resources_v1alpha1 as alpha;
use tokio::net::UnixListener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::Devices;
use crate::context::SharedContext;
use crate::pod::{PodKey, PodWorkers, terminal};

/// Serves the API until `stop`.
pub(crate) async fn serve(context: SharedContext, pods: PodWorkers, stop: CancellationToken) {
    let socket = context
        .sockets
        .path(&context.options.root_dir.join("pod-resources/kubelet.sock"));
    let serving = async {
        let incoming = skep_devices::incoming(listen(&socket)?);
        let lister = Lister {
            context: context.clone(),
            pods,
        };
        let server = Server::builder()
            .add_service(alpha::PodResourcesListerServer::new(lister.clone()))
            .add_service(PodResourcesListerServer::new(lister));
        anyhow::Ok(server.serve_with_incoming(incoming).await?)
    };
    if let Some(Err(error)) = stop.run_until_cancelled(serving).await {
        tracing::error!(
            error = crate::chain(error),
            ?socket,
            "failed to serve the pod resources API"
        );
    }
    stop.cancelled().await;
}

fn listen(socket: &Path) -> io::Result<UnixListener> {
    let _missing = fs::remove_file(socket);
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

#[derive(Clone)]
struct Lister {
    context: SharedContext,
    pods: PodWorkers,
}

#[tonic::async_trait]
impl PodResourcesLister for Lister {
    async fn list(
        &self,
        _: Request<ListPodResourcesRequest>,
    ) -> Result<Response<ListPodResourcesResponse>, Status> {
        let pods = self.pods.pods();
        let active = pods.iter().filter(|pod| !terminal(pod));
        let pod_resources = active
            .map(|pod| resources_of(&self.context.devices, pod))
            .collect();
        Ok(Response::new(ListPodResourcesResponse { pod_resources }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<AllocatableResourcesRequest>,
    ) -> Result<Response<AllocatableResourcesResponse>, Status> {
        let Devices { plugins, cpus, .. } = &self.context.devices;
        let cpu_ids = cpus.allocatable().into_iter().map(i64::from).collect();
        Ok(Response::new(AllocatableResourcesResponse {
            devices: plugins.allocatable_devices(),
            cpu_ids,
        }))
    }

    async fn get(
        &self,
        request: Request<GetPodResourcesRequest>,
    ) -> Result<Response<GetPodResourcesResponse>, Status> {
        let GetPodResourcesRequest {
            pod_name,
            pod_namespace,
        } = request.into_inner();
        // Clients compare this code and text with upstream's.
        let missing = || {
            Status::unknown(format!(
                "pod {pod_name} in namespace {pod_namespace} not found"
            ))
        };
        let pod = self
            .pods
            .find(&pod_namespace, &pod_name)
            .ok_or_else(missing)?;
        Ok(Response::new(GetPodResourcesResponse {
            pod_resources: Some(resources_of(&self.context.devices, &pod)),
        }))
    }
}

#[tonic::async_trait]
impl alpha::PodResourcesLister for Lister {
    async fn list(
        &self,
        request: Request<ListPodResourcesRequest>,
    ) -> Result<Response<ListPodResourcesResponse>, Status> {
        PodResourcesLister::list(self, request).await
    }
}

/// Covers sidecars and regular containers. Other init containers pass their devices on.
fn resources_of(devices: &Devices, pod: &Pod) -> PodResources {
    let PodKey {
        namespace,
        name,
        uid,
    } = PodKey::of(pod);
    let lasting = pod.spec.iter().flat_map(|spec| {
        let inits = spec.init_containers.iter().flatten();
        inits
            .filter(|init| init.restart_policy.as_deref() == Some("Always"))
            .chain(&spec.containers)
    });
    let resources = |container: &Container| ContainerResources {
        name: container.name.clone(),
        devices: devices.plugins.container_devices(&uid, &container.name),
        cpu_ids: devices
            .cpus
            .own(&uid, &container.name)
            .into_iter()
            .flatten()
            .map(i64::from)
            .collect(),
        dynamic_resources: devices.claims.dynamic_resources(pod, &uid, container),
    };
    PodResources {
        name,
        namespace,
        containers: lasting.map(resources).collect(),
    }
}
