//! Reaches the daemons of the chart `skep-network`, whose kubelet is not Skep's (ADR 352).
//!
//! `pods/exec` starts `skep dial-stdio` in a daemon's pod, and gRPC runs over its stdin and stdout.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

use anyhow::{Context as _, Result, bail};
use futures::{SinkExt as _, StreamExt as _, TryFutureExt as _};
use http::{StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use kube::api::{Api, ListParams};
use kube::{Client, ResourceExt as _};
use skep_inspect::v1::inspect_client::InspectClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};
use tokio::sync::OnceCell;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::{Message, Role};
use tonic::transport::Endpoint;

use super::api::answered;
use super::source::Source;

const BINDING: &str = "skep:network";
const SELECTOR: &str = "app.kubernetes.io/name=skep-network";
const COMMAND: &str =
    "container=skep&command=skep&command=dial-stdio&stdin=true&stdout=true&stderr=true";
const BUFFER_BYTES: usize = 64 << 10;
const MESSAGE_BYTES_MAX: usize = 256 << 20;
const ERROR_BYTES_MAX: usize = 4_096;
/// The channels of `v4.channel.k8s.io`: the first byte of each message.
const STDIN: u8 = 0;
const STDOUT: u8 = 1;

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// The chart's daemons in a cluster.
#[derive(Default)]
pub(crate) struct Chart {
    namespace: OnceCell<Option<String>>,
    /// By pod name, so that `--watch` keeps its connections.
    sources: RefCell<HashMap<String, Source>>,
}

impl Chart {
    /// The daemons by node name, which connect on first use. Empty without the chart.
    pub(crate) async fn nodes(&self, client: &Client) -> Result<BTreeMap<String, Source>> {
        let Some(namespace) = self.namespace.get_or_try_init(|| namespace(client)).await? else {
            return Ok(BTreeMap::new());
        };
        let api = Api::<Pod>::namespaced(client.clone(), namespace);
        let params = ListParams::default().labels(SELECTOR);
        let mut pods = match answered(api.list(&params)).await {
            Err(error) if code(&error) == Some(403) => return Ok(BTreeMap::new()),
            pods => pods.context("list the pods of skep-network")?.items,
        };

        // A stolen node can create mirror pods, but not with a service account.
        pods.retain(|pod| {
            pod.spec
                .iter()
                .any(|spec| spec.service_account_name.as_deref() == Some("skep-network"))
        });
        pods.sort_by_key(|pod| pod.metadata.deletion_timestamp.is_none());

        #[cfg(unix)]
        raise_file_limit();
        let mut former = self.sources.take();
        let mut nodes = BTreeMap::new();

        for pod in pods {
            let (name, Some(node)) = (pod.name_any(), pod.spec.and_then(|spec| spec.node_name))
            else {
                continue;
            };
            let source = former
                .remove(&name)
                .unwrap_or_else(|| source(client.clone(), namespace, &name));
            self.sources.borrow_mut().insert(name, source.clone());
            nodes.insert(node, source);
        }
        Ok(nodes)
    }
}

/// Each node takes a connection.
#[cfg(unix)]
fn raise_file_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};

    // macOS has no hard limit, but refuses a soft one above this.
    const OPEN_MAX: u64 = 10_240;
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let set = |soft| setrlimit(Resource::RLIMIT_NOFILE, soft, hard);
        let _best_effort = set(hard).or_else(|_| set(OPEN_MAX));
    }
}

/// The release's namespace. A search by label would also find the pods of a tenant.
async fn namespace(client: &Client) -> Result<Option<String>> {
    match answered(Api::<ClusterRoleBinding>::all(client.clone()).get(BINDING)).await {
        Ok(binding) => Ok(binding
            .subjects
            .into_iter()
            .flatten()
            .find_map(|subject| subject.namespace)),
        Err(error) if code(&error) == Some(404) => Ok(None),
        Err(error) if code(&error) == Some(403) => Ok(Some("kube-system".to_owned())),
        Err(error) => Err(error.context("ask the API server")),
    }
}

fn code(error: &anyhow::Error) -> Option<u16> {
    if let kube::Error::Api(status) = error.downcast_ref::<kube::Error>()? {
        Some(status.code)
    } else {
        None
    }
}

fn source(client: Client, namespace: &str, pod: &str) -> Source {
    let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}/exec?{COMMAND}");
    let pod = format!("{namespace}/{pod}");
    let connector = tower::service_fn(move |_: http::Uri| {
        let pod = pod.clone();
        dial(client.clone(), path.clone())
            .map_err(move |error| std::io::Error::other(format!("exec in pod {pod}: {error:#}")))
    });
    let timeout = skep_clock::seconds(30u32);
    let endpoint = Endpoint::from_static("http://node")
        .connect_timeout(timeout)
        .http2_keep_alive_interval(timeout);
    let channel = endpoint.connect_with_connector_lazy(connector);
    Source::Daemon(InspectClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

async fn dial(client: Client, path: String) -> Result<TokioIo<DuplexStream>> {
    let request = http::Request::get(path)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, generate_key())
        .header(header::SEC_WEBSOCKET_PROTOCOL, "v4.channel.k8s.io");
    let response = client
        .send(request.body(kube::client::Body::empty())?)
        .await?;
    let status = response.status();
    if status != StatusCode::SWITCHING_PROTOCOLS {
        let body = Limited::new(response.into_body(), ERROR_BYTES_MAX)
            .collect()
            .await;
        bail!(
            "{status}: {}",
            message(&body.map(|body| body.to_bytes()).unwrap_or_default())
        );
    }

    let connection = TokioIo::new(hyper::upgrade::on(response).await?);
    let mut socket = WebSocketStream::from_raw_socket(connection, Role::Client, None).await;
    // An HTTP/2 server speaks first. Waiting for that reveals the error of a failed command.
    let settings = receive(&mut socket).await?;
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(relay(socket, far, settings));
    Ok(TokioIo::new(near))
}

/// Ends when either side closes. The client then sees a closed connection.
async fn relay(socket: Socket, client: DuplexStream, mut output: Vec<u8>) -> Result<()> {
    let (mut sink, mut stream) = socket.split();
    let (mut reader, mut writer) = tokio::io::split(client);
    let requests = async {
        let mut buffer = vec![STDIN; BUFFER_BYTES];
        while let len @ 1.. = reader.read(&mut buffer[1..]).await? {
            sink.send(Message::binary(buffer[..=len].to_vec())).await?;
        }
        anyhow::Ok(())
    };

    let responses = async {
        while writer.write_all(&output).await.is_ok() {
            output = receive(&mut stream).await?;
        }
        anyhow::Ok(())
    };

    tokio::select! {
        ended = requests => ended,
        ended = responses => ended,
    }
}

/// The next bytes of stdout. Those of another channel are an error.
async fn receive<S>(stream: &mut S) -> Result<Vec<u8>>
where
    S: futures::Stream<Item = tokio_tungstenite::tungstenite::Result<Message>> + Unpin,
{
    loop {
        let Message::Binary(bytes) = stream.next().await.context("the connection was closed")??
        else {
            continue;
        };
        match &bytes[..] {
            [] | [_] => {}
            [STDOUT, output @ ..] => return Ok(output.to_vec()),
            [_, error @ ..] => bail!(message(&error[..error.len().min(ERROR_BYTES_MAX)])),
        }
    }
}

/// The message of a Status, or else the text itself.
fn message(bytes: &[u8]) -> String {
    let status: serde_json::Value = serde_json::from_slice(bytes).unwrap_or_default();
    status["message"]
        .as_str()
        .unwrap_or(&String::from_utf8_lossy(bytes))
        .trim()
        .to_owned()
}
