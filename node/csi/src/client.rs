//! Clients for the sockets of a driver.

use std::path::Path;
use std::time::Duration;

use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::registration::registration_client::RegistrationClient;
use crate::registration::{InfoRequest, PluginInfo, RegistrationStatus};
use crate::v1;
use crate::v1::controller_client::ControllerClient;
use crate::v1::node_client::NodeClient;
use crate::v1::node_service_capability::rpc::Type as Capability;
use crate::v1::node_service_capability::{Rpc, Type};

/// The timeout of a call, as upstream.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path is not valid for a unix socket.
    #[error("socket {path:?} is not usable")]
    Socket {
        /// The path as given.
        path: std::path::PathBuf,
        /// Why it is not valid.
        source: tonic::transport::Error,
    },
    /// The driver or the connection returned an error. It is printed as Go's gRPC clients print it.
    #[error("rpc error: code = {:?} desc = {}", .0.code(), .0.message())]
    Call(Box<Status>),
}

impl Error {
    /// Whether the driver has rejected the call. After other errors, the operation may still be in
    /// progress, or may have succeeded.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        let Self::Call(status) = self else {
            return true;
        };
        let may_go_on = [
            Code::Cancelled,
            Code::DeadlineExceeded,
            Code::Unavailable,
            Code::ResourceExhausted,
            Code::Aborted,
        ];
        // tonic reports a broken connection as `Unknown` or `Internal`, but with a source.
        !may_go_on.contains(&status.code()) && std::error::Error::source(status).is_none()
    }

    /// Whether a retry can never succeed.
    #[must_use]
    pub fn is_infeasible(&self) -> bool {
        let Self::Call(status) = self else {
            return false;
        };
        matches!(
            status.code(),
            Code::InvalidArgument | Code::OutOfRange | Code::NotFound
        )
    }

    /// Whether the driver has no room for the volume.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        matches!(self, Self::Call(status) if status.code() == Code::ResourceExhausted)
    }
}

/// A channel that connects at the first call. Must be called inside a tokio runtime.
///
/// # Errors
/// The path is not valid for a socket.
pub fn channel(socket: &Path) -> Result<Channel, Error> {
    let endpoint = Endpoint::from_shared(format!("unix:{}", socket.display()));
    let endpoint = endpoint.map_err(|source| Error::Socket {
        path: socket.to_owned(),
        source,
    })?;
    Ok(endpoint
        .connect_timeout(CONNECT_TIMEOUT)
        .timeout(CALL_TIMEOUT)
        .connect_lazy())
}

/// Extracts the message from a response.
///
/// # Errors
/// The call failed.
pub fn answer<T>(result: Result<tonic::Response<T>, Status>) -> Result<T, Error> {
    result
        .map(tonic::Response::into_inner)
        .map_err(|status| Error::Call(Box::new(status)))
}

/// The socket by which a driver registers itself.
#[derive(Clone, Debug)]
pub struct Registrar(RegistrationClient<Channel>);

impl Registrar {
    /// A client for the socket.
    ///
    /// # Errors
    /// The path is not valid for a socket.
    pub fn new(socket: &Path) -> Result<Self, Error> {
        Ok(Self(RegistrationClient::new(channel(socket)?)))
    }

    /// The plugin's registration information.
    ///
    /// # Errors
    /// The call failed.
    pub async fn info(&self) -> Result<PluginInfo, Error> {
        answer(self.0.clone().get_info(Request::new(InfoRequest {})).await)
    }

    /// Tells the driver whether it was registered, or why not.
    ///
    /// # Errors
    /// The call failed.
    pub async fn notify(&self, refusal: Option<String>) -> Result<(), Error> {
        let status = RegistrationStatus {
            plugin_registered: refusal.is_none(),
            error: refusal.unwrap_or_default(),
        };
        answer(
            self.0
                .clone()
                .notify_registration_status(Request::new(status))
                .await,
        )
        .map(drop)
    }
}

/// A driver on this node, with its node service and its controller service.
#[derive(Clone, Debug)]
pub struct Driver {
    node: NodeClient<Channel>,
    controller: ControllerClient<Channel>,
}

impl Driver {
    /// A client for the driver's socket.
    ///
    /// # Errors
    /// The path is not valid for a socket.
    pub fn new(socket: &Path) -> Result<Self, Error> {
        let channel = channel(socket)?;
        Ok(Self {
            node: NodeClient::new(channel.clone()),
            controller: ControllerClient::new(channel),
        })
    }

    /// The driver's node ID, volume limit and topology.
    ///
    /// # Errors
    /// The call failed.
    pub async fn info(&self) -> Result<v1::NodeGetInfoResponse, Error> {
        answer(
            self.node
                .clone()
                .node_get_info(v1::NodeGetInfoRequest {})
                .await,
        )
    }

    /// The capabilities of the node service.
    ///
    /// # Errors
    /// The call failed.
    pub async fn capabilities(&self) -> Result<Vec<Capability>, Error> {
        let capabilities = answer(
            self.node
                .clone()
                .node_get_capabilities(v1::NodeGetCapabilitiesRequest {})
                .await,
        )?;
        let types = capabilities
            .capabilities
            .into_iter()
            .filter_map(|capability| match capability.r#type {
                Some(Type::Rpc(Rpc { r#type })) => Capability::try_from(r#type).ok(),
                None => None,
            });
        Ok(types.collect())
    }

    /// Stages a volume: mounts it once per node.
    ///
    /// # Errors
    /// The call failed.
    pub async fn stage(&self, request: v1::NodeStageVolumeRequest) -> Result<(), Error> {
        answer(self.node.clone().node_stage_volume(request).await).map(drop)
    }

    /// Undoes [`Driver::stage`].
    ///
    /// # Errors
    /// The call failed.
    pub async fn unstage(&self, request: v1::NodeUnstageVolumeRequest) -> Result<(), Error> {
        answer(self.node.clone().node_unstage_volume(request).await).map(drop)
    }

    /// Mounts a volume for a pod.
    ///
    /// # Errors
    /// The call failed.
    pub async fn publish(&self, request: v1::NodePublishVolumeRequest) -> Result<(), Error> {
        answer(self.node.clone().node_publish_volume(request).await).map(drop)
    }

    /// Undoes [`Driver::publish`].
    ///
    /// # Errors
    /// The call failed.
    pub async fn unpublish(&self, request: v1::NodeUnpublishVolumeRequest) -> Result<(), Error> {
        answer(self.node.clone().node_unpublish_volume(request).await).map(drop)
    }

    /// The usage of a mounted volume.
    ///
    /// # Errors
    /// The call failed.
    pub async fn usage(
        &self,
        request: v1::NodeGetVolumeStatsRequest,
    ) -> Result<Vec<v1::VolumeUsage>, Error> {
        answer(self.node.clone().node_get_volume_stats(request).await).map(|stats| stats.usage)
    }

    /// Expands the file system of a mounted volume that has grown.
    ///
    /// # Errors
    /// The call failed.
    pub async fn expand(&self, request: v1::NodeExpandVolumeRequest) -> Result<(), Error> {
        answer(self.node.clone().node_expand_volume(request).await).map(drop)
    }

    /// Creates a volume. If there is one with this name, returns it.
    ///
    /// # Errors
    /// The call failed.
    pub async fn create(&self, request: v1::CreateVolumeRequest) -> Result<v1::Volume, Error> {
        let created = answer(self.controller.clone().create_volume(request).await)?;
        Ok(created.volume.unwrap_or_default())
    }

    /// Grows a volume, with the driver's controller service.
    ///
    /// # Errors
    /// The call failed.
    pub async fn grow(&self, volume_id: String, required_bytes: i64) -> Result<(), Error> {
        let capacity_range = Some(v1::CapacityRange {
            required_bytes,
            limit_bytes: 0,
        });
        let request = v1::ControllerExpandVolumeRequest {
            volume_id,
            capacity_range,
        };
        answer(
            self.controller
                .clone()
                .controller_expand_volume(request)
                .await,
        )
        .map(drop)
    }

    /// Deletes a volume with its data. A missing volume is not an error.
    ///
    /// # Errors
    /// The call failed.
    pub async fn delete(&self, volume_id: String) -> Result<(), Error> {
        let request = v1::DeleteVolumeRequest { volume_id };
        answer(self.controller.clone().delete_volume(request).await).map(drop)
    }
}
