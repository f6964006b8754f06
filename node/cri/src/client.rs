//! A client for RuntimeService and ImageService: one method per call, with the kubelet's deadlines.

use std::path::Path;
use std::time::{Duration, Instant};

use tonic::transport::{Channel, Endpoint};
use tracing::{Instrument as _, trace_span};

use crate::containers::containers_client::ContainersClient;
use crate::content::content_client::ContentClient;
use crate::events::events_client::EventsClient;
use crate::leases::leases_client::LeasesClient;
use crate::snapshots::snapshots_client::SnapshotsClient;
use crate::tasks::tasks_client::TasksClient;
use crate::v1::image_service_client::ImageServiceClient;
use crate::v1::runtime_service_client::RuntimeServiceClient;
use crate::{metrics, v1};

/// The kubelet's `--runtime-request-timeout`.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The lists of a full node are larger than gRPC's default limit of 4 MiB.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Why a call to the runtime failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The path is not valid for a unix socket.
    #[error("container runtime socket {path:?} is not usable: {reason}")]
    Socket {
        /// The path as given.
        path: std::path::PathBuf,
        /// Why it is not valid.
        reason: String,
    },
    /// The runtime or the connection returned an error. It is printed as Go's gRPC clients print
    /// it, because it appears in the status of pods.
    #[error("rpc error: code = {} desc = {}", code_name(.0.code()), .0.message())]
    Call(#[from] Box<tonic::Status>),
}

impl Error {
    /// The gRPC code, if the call was made.
    #[must_use]
    pub fn code(&self) -> Option<tonic::Code> {
        match self {
            Error::Socket { .. } => None,
            Error::Call(status) => Some(status.code()),
        }
    }

    /// Whether the object that the call names does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.code() == Some(tonic::Code::NotFound)
    }

    /// Whether the call timed out, here or in the runtime.
    #[must_use]
    pub fn is_timeout(&self) -> bool {
        match self {
            Error::Socket { .. } => false,
            Error::Call(status) => {
                status.code() == tonic::Code::DeadlineExceeded
                    || (status.code() == tonic::Code::Cancelled
                        && status.message().contains("Timeout"))
            }
        }
    }

    /// The runtime's message, without the code.
    #[must_use]
    pub fn message(&self) -> String {
        match self {
            Error::Socket { .. } => self.to_string(),
            Error::Call(status) => status.message().to_owned(),
        }
    }
}

/// The names of gRPC codes as Go prints them.
fn code_name(code: tonic::Code) -> String {
    match code {
        tonic::Code::Cancelled => "Canceled".to_owned(),
        tonic::Code::Ok => "OK".to_owned(),
        other => format!("{other:?}"),
    }
}

/// A connection to a container runtime. It is cheap to clone, and reconnects when the runtime
/// restarts.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) runtime: RuntimeServiceClient<Channel>,
    pub(crate) image: ImageServiceClient<Channel>,
    pub(crate) content: ContentClient<Channel>,
    pub(crate) leases: LeasesClient<Channel>,
    pub(crate) containers: ContainersClient<Channel>,
    pub(crate) events: EventsClient<Channel>,
    pub(crate) snapshots: SnapshotsClient<Channel>,
    pub(crate) tasks: TasksClient<Channel>,
}

impl Client {
    /// A client for the runtime that listens on `socket`, with or without `unix://`. The first call
    /// connects. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// The path is not UTF-8, or too long for a unix socket.
    pub fn connect(socket: &Path) -> Result<Self, Error> {
        let refuse = |reason: &str| Error::Socket {
            path: socket.to_owned(),
            reason: reason.to_owned(),
        };
        let text = socket.to_str().ok_or_else(|| refuse("not UTF-8"))?;
        let path = text.strip_prefix("unix://").unwrap_or(text);
        if path.len() > crate::SOCKET_PATH_LEN_MAX {
            return Err(refuse(
                "longer than 107 bytes, the limit for the path of a unix socket",
            ));
        }
        let endpoint = Endpoint::from_shared(format!("unix:{path}"))
            .map_err(|error| refuse(&error.to_string()))?
            .connect_timeout(CONNECT_TIMEOUT);
        let channel = endpoint.connect_lazy();
        Ok(Client {
            runtime: RuntimeServiceClient::new(channel.clone())
                .max_decoding_message_size(MESSAGE_BYTES_MAX),
            containers: ContainersClient::new(channel.clone()),
            content: ContentClient::new(channel.clone()),
            leases: LeasesClient::new(channel.clone()),
            events: EventsClient::new(channel.clone()),
            snapshots: SnapshotsClient::new(channel.clone()),
            tasks: TasksClient::new(channel.clone()),
            image: ImageServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX),
        })
    }
}

/// `name(argument: Request) -> Response: deadline;` for each call of a service. The deadline may
/// depend on `|request|`; `None` means no deadline.
macro_rules! calls {
    ($service:ident: $($name:ident($request:ident) -> $response:ident: $timeout:expr;)*) => {
        impl Client {
            $(
                #[doc = concat!("CRI `", stringify!($request), "`.")]
                ///
                /// # Errors
                /// The runtime or the connection to it returned an error.
                pub async fn $name(&self, mut request: v1::$request) -> Result<v1::$response, Error> {
                    let timeout: fn(&mut v1::$request) -> Option<Duration> = $timeout;
                    let timeout = timeout(&mut request);
                    let mut call = tonic::Request::new(request);
                    if let Some(timeout) = timeout {
                        call.set_timeout(timeout);
                    }
                    let method = stringify!($request).trim_end_matches("Request");
                    observed(stringify!($name), method, self.$service.clone().$name(call)).await
                }
            )*
        }
    };
}

/// Makes a call with its span and metrics.
pub(crate) async fn observed<T>(
    name: &str,
    method: &str,
    call: impl Future<Output = tonic::Result<tonic::Response<T>>>,
) -> Result<T, Error> {
    let span = trace_span!(
        "runtime",
        otel.kind = "client",
        otel.name = method,
        rpc.system = "grpc"
    );
    let began = Instant::now();
    let answer = call.instrument(span).await;
    metrics::observe(name, began.elapsed(), answer.is_ok());
    Ok(answer.map_err(Box::new)?.into_inner())
}

/// The timeout in the request, plus the usual deadline. The timeout comes from a pod, so it is
/// clamped to what gRPC and the runtime can represent.
fn with_wait(seconds: &mut i64) -> Option<Duration> {
    let wait = skep_clock::seconds(*seconds);
    *seconds = wait.as_secs().cast_signed();
    Some(CALL_TIMEOUT.saturating_add(wait))
}

calls! { runtime:
    version(VersionRequest) -> VersionResponse: |_| Some(CALL_TIMEOUT);
    status(StatusRequest) -> StatusResponse: |_| Some(CALL_TIMEOUT);
    runtime_config(RuntimeConfigRequest) -> RuntimeConfigResponse: |_| Some(CALL_TIMEOUT);
    update_runtime_config(UpdateRuntimeConfigRequest) -> UpdateRuntimeConfigResponse: |_| Some(CALL_TIMEOUT);
    // Twice the usual deadline: the runtime may have to pull the sandbox image first.
    run_pod_sandbox(RunPodSandboxRequest) -> RunPodSandboxResponse: |_| Some(CALL_TIMEOUT.saturating_mul(2));
    stop_pod_sandbox(StopPodSandboxRequest) -> StopPodSandboxResponse: |_| Some(CALL_TIMEOUT);
    remove_pod_sandbox(RemovePodSandboxRequest) -> RemovePodSandboxResponse: |_| Some(CALL_TIMEOUT);
    pod_sandbox_status(PodSandboxStatusRequest) -> PodSandboxStatusResponse: |_| Some(CALL_TIMEOUT);
    list_pod_sandbox(ListPodSandboxRequest) -> ListPodSandboxResponse: |_| Some(CALL_TIMEOUT);
    create_container(CreateContainerRequest) -> CreateContainerResponse: |_| Some(CALL_TIMEOUT);
    start_container(StartContainerRequest) -> StartContainerResponse: |_| Some(CALL_TIMEOUT);
    stop_container(StopContainerRequest) -> StopContainerResponse: |request| with_wait(&mut request.timeout);
    remove_container(RemoveContainerRequest) -> RemoveContainerResponse: |_| Some(CALL_TIMEOUT);
    list_containers(ListContainersRequest) -> ListContainersResponse: |_| Some(CALL_TIMEOUT);
    container_status(ContainerStatusRequest) -> ContainerStatusResponse: |_| Some(CALL_TIMEOUT);
    update_container_resources(UpdateContainerResourcesRequest) -> UpdateContainerResourcesResponse: |_| Some(CALL_TIMEOUT);
    reopen_container_log(ReopenContainerLogRequest) -> ReopenContainerLogResponse: |_| Some(CALL_TIMEOUT);
    // A timeout of 0 means that the command may run forever.
    exec_sync(ExecSyncRequest) -> ExecSyncResponse: |request| (request.timeout > 0).then(|| with_wait(&mut request.timeout)).flatten();
    exec(ExecRequest) -> ExecResponse: |_| Some(CALL_TIMEOUT);
    attach(AttachRequest) -> AttachResponse: |_| Some(CALL_TIMEOUT);
    port_forward(PortForwardRequest) -> PortForwardResponse: |_| Some(CALL_TIMEOUT);
    container_stats(ContainerStatsRequest) -> ContainerStatsResponse: |_| Some(CALL_TIMEOUT);
    list_container_stats(ListContainerStatsRequest) -> ListContainerStatsResponse: |_| Some(CALL_TIMEOUT);
    pod_sandbox_stats(PodSandboxStatsRequest) -> PodSandboxStatsResponse: |_| Some(CALL_TIMEOUT);
}

calls! { image:
    list_images(ListImagesRequest) -> ListImagesResponse: |_| Some(CALL_TIMEOUT);
    image_status(ImageStatusRequest) -> ImageStatusResponse: |_| Some(CALL_TIMEOUT);
    remove_image(RemoveImageRequest) -> RemoveImageResponse: |_| Some(CALL_TIMEOUT);
    image_fs_info(ImageFsInfoRequest) -> ImageFsInfoResponse: |_| Some(CALL_TIMEOUT);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_of_pods_are_clamped() {
        let most = skep_clock::DURATION_MAX.as_secs().cast_signed();
        for (mut seconds, clamped) in [(-1, 0), (30, 30), (most, most), (most + 1, most)] {
            let deadline = with_wait(&mut seconds).map(|deadline| deadline.as_secs().cast_signed());
            assert_eq!((seconds, deadline), (clamped, Some(clamped + 120)));
        }
    }
}
