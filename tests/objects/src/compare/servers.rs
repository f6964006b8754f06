//! Skep and kube-apiserver, both without controllers, and the requests that go to both.

use std::cell::Cell;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use http::header::{ACCEPT, CONTENT_TYPE, USER_AGENT, WARNING};
use http::{HeaderName, HeaderValue, Method};
use serde_json::{Map, Value, json};
use skep_testkit::{Etcd, Netns, Process, free_ports};
use tempfile::TempDir;

use super::Options;
use crate::api::{Api, JSON, eventually};

const GRACE: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(30);
/// Skep's name, then upstream's.
const NAMES: [&str; 2] = ["skep", "upstream"];
/// The API server's feature gates that are off in 1.34, and on in the version that Skep serves.
const GATES: [&str; 19] = [
    "ClearingNominatedNodeNameAfterBinding",
    "ContainerRestartRules",
    "DRAConsumableCapacity",
    "DRADeviceBindingConditions",
    "DRADeviceTaints",
    "DRAExtendedResource",
    "DRAPartitionableDevices",
    "DeploymentReplicaSetTerminatingReplicas",
    "EnvFiles",
    "HPAConfigurableTolerance",
    "HPAScaleToZero",
    "HostnameOverride",
    "ImageVolume",
    "MutableCSINodeAllocatableCount",
    "NominatedNodeNameForExpectation",
    "PodTopologyLabelsAdmission",
    "RelaxedServiceNameValidation",
    "ResourceHealthStatus",
    "StrictIPCIDRValidation",
];

/// Skep's value, then upstream's.
pub(super) type Pair = [Value; 2];

pub(super) struct Servers {
    apis: [Api; 2],
    /// The number of requests to each.
    pub(super) sent: Cell<usize>,
    _processes: [Process; 2],
    _guards: (Etcd, Netns),
    dir: TempDir,
}

#[derive(Clone, Default)]
pub(super) struct Request {
    pub(super) method: Method,
    pub(super) path: String,
    /// Lines of the form `NAME: VALUE`, which replace the defaults.
    pub(super) headers: Vec<String>,
    pub(super) body: String,
}

impl Request {
    pub(super) fn get(path: &str) -> Self {
        Self {
            path: path.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn post(path: &str, body: &Value) -> Self {
        Self {
            method: Method::POST,
            body: body.to_string(),
            ..Self::get(path)
        }
    }

    pub(super) fn patch(path: &str, media_type: &str, body: &Value) -> Self {
        Self {
            method: Method::PATCH,
            headers: vec![format!("Content-Type: {media_type}")],
            ..Self::post(path, body)
        }
    }
}

impl Servers {
    pub(super) async fn start(options: &Options) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        let etcd = Etcd::start(&options.etcd)?;
        let file = |name: &str| dir.path().join(name).display().to_string();
        let [port] = free_ports()?.map(|port: u16| port.to_string());
        // Skep also listens on the address that it advertises to nodes.
        let netns = Netns::create(&format!("skep-compare-{}", std::process::id()))?;
        netns.ip(&["address", "add", "192.0.2.1", "dev", "lo"])?;
        let mut skep = Command::new(&options.skep);
        skep.args([
            "server",
            "--listen=127.0.0.1:0",
            "--peer-port=0",
            "--ingress=false",
            "--log=warn",
        ]);
        skep.args([
            "--without=scheduler,controllers,dns",
            "--state-dir",
            &file("skep"),
        ]);
        skep.args([
            "--advertise=192.0.2.1:6443",
            "--kubeconfig",
            &file("skep.json"),
            "--netns",
        ])
        .arg(netns.path());

        // The key also signs tokens, with the same algorithm as Skep's.
        let signing_key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let cert = rcgen::CertificateParams::new(["localhost".to_owned()])?;
        let cert = cert.self_signed(&signing_key)?;
        fs::write(file("cert"), cert.pem())?;
        fs::write(file("key"), signing_key.serialize_pem())?;
        fs::write(file("tokens"), "token,kubernetes-admin,,system:masters\n")?;
        let kubeconfig = json!({
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
            "clusters": [{
                "name": "a",
                "cluster": {
                    "server": format!("https://localhost:{port}"),
                    "certificate-authority": file("cert"),
                },
            }],
            "users": [{"name": "a", "user": {"token": "token"}}],
        });
        fs::write(file("upstream.json"), kubeconfig.to_string())?;
        let mut upstream = Command::new(&options.apiserver);
        upstream.args([
            "--etcd-servers",
            &etcd.endpoint(),
            "--secure-port",
            &port,
            "--bind-address=127.0.0.1",
        ]);
        upstream.args([
            "--tls-cert-file",
            &file("cert"),
            "--tls-private-key-file",
            &file("key"),
        ]);
        upstream.args([
            "--token-auth-file",
            &file("tokens"),
            "--authorization-mode=Node,RBAC",
            "--allow-privileged",
        ]);
        upstream.args([
            "--service-cluster-ip-range=10.96.0.0/16",
            "--advertise-address=192.0.2.1",
        ]);
        upstream.args(["--service-account-issuer=https://kubernetes.default.svc.cluster.local"]);
        upstream.args(["--service-account-key-file", &file("cert")]);
        upstream.args(["--service-account-signing-key-file", &file("key")]);
        upstream.args(GATES.map(|gate| format!("--feature-gates={gate}=true")));
        // The cache lags behind, and Debian's etcd is too old to tell it when it has caught up.
        upstream.arg("--watch-cache=false");

        let ((skep, ours), (upstream, theirs)) = tokio::try_join!(
            serve(skep, dir.path(), NAMES[0]),
            serve(upstream, dir.path(), NAMES[1])
        )?;
        Ok(Self {
            apis: [ours, theirs],
            sent: Cell::new(0),
            _processes: [skep, upstream],
            _guards: (etcd, netns),
            dir,
        })
    }

    pub(super) fn upstream(&self) -> &Api {
        &self.apis[1]
    }

    /// Fails if a server has logged a panic. Both recover from one, so no response has to show it.
    pub(super) fn check_logs(&self) -> Result<()> {
        for name in NAMES {
            let log = fs::read(self.dir.path().join(format!("{name}.log")))?;
            // Upstream logs `panicked: false, … panic-reason` for a request that was canceled.
            for line in String::from_utf8_lossy(&log)
                .lines()
                .filter(|line| !line.contains("panicked: false"))
            {
                ensure!(!line.contains("panic"), "{name} logged: {line:.1000}");
            }
        }
        Ok(())
    }

    /// Sends the same request to both servers.
    pub(super) async fn send(&self, request: Request) -> Result<Pair> {
        self.send_each([request.clone(), request]).await
    }

    /// Returns each response as an object with `code`, `type`, `warnings` and `body`. Fails if a
    /// server does not respond.
    pub(super) async fn send_each(&self, [ours, theirs]: [Request; 2]) -> Result<Pair> {
        ensure!(!skep_testkit::stopping(), "interrupted");
        self.sent.set(self.sent.get() + 1);
        let (ours, theirs) = tokio::try_join!(
            exchange(&self.apis[0], ours),
            exchange(&self.apis[1], theirs)
        )?;
        Ok([ours, theirs])
    }

    /// Creates an object that a comparison needs, and returns it.
    pub(super) async fn create(&self, path: &str, object: &Value) -> Result<Pair> {
        let responses = self.send(Request::post(path, object)).await?;
        ensure!(
            responses.iter().all(|response| response["code"] == 201),
            "create {object}: {}",
            json!(responses)
        );
        Ok(responses.map(|mut response| response["body"].take()))
    }
}

/// Starts a server whose kubeconfig is `NAME.json`, and waits until it is ready.
async fn serve(mut command: Command, dir: &Path, name: &str) -> Result<(Process, Api)> {
    let log = dir.join(format!("{name}.log"));
    let kubeconfig = dir.join(format!("{name}.json"));
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(fs::File::create(&log)?);
    let mut process = Process::spawn(&mut command, GRACE)?;
    let is_ready = async || {
        ensure!(process.try_wait()?.is_none(), "{name} has exited");
        let Ok(api) = Api::open(&kubeconfig).await else {
            return Ok(false);
        };
        Ok(exchange(&api, Request::get("/readyz"))
            .await
            .is_ok_and(|response| response["code"] == 200))
    };
    eventually(name, is_ready)
        .await
        .with_context(|| fs::read_to_string(&log).unwrap_or_default())?;
    Ok((process, Api::open(&kubeconfig).await?))
}

async fn exchange(api: &Api, request: Request) -> Result<Value> {
    let title = format!("{} {} {:.400}", request.method, request.path, request.body);
    let builder = http::Request::builder()
        .method(request.method)
        .uri(&request.path);
    let builder = builder
        .header(USER_AGENT, "compare/1")
        .header(ACCEPT, JSON)
        .header(CONTENT_TYPE, JSON);
    let mut built = builder
        .body(kube::client::Body::from(request.body.into_bytes()))
        .context(request.path)?;
    for (name, value) in request
        .headers
        .iter()
        .filter_map(|header| header.split_once(':'))
    {
        built.headers_mut().insert(
            HeaderName::try_from(name)?,
            HeaderValue::try_from(value.trim())?,
        );
    }
    let response = async {
        let (head, body) = api.client().send(built).await?.into_parts();
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let warnings: Map<_, _> = head
            .headers
            .get_all(WARNING)
            .iter()
            .map(|one| (text(one), true.into()))
            .collect();
        let media_type = head.headers.get(CONTENT_TYPE).map(text).unwrap_or_default();
        let body = decode(&media_type, &body.collect_bytes().await?);
        anyhow::Ok(json!({
            "code": head.status.as_u16(),
            "type": media_type,
            "warnings": warnings,
            "body": body,
        }))
    };
    tokio::time::timeout(TIMEOUT, response)
        .await
        .context("no response in time")
        .flatten()
        .context(title)
}

/// A document, or a list of a watch's events. Null for other media types.
fn decode(media_type: &str, body: &[u8]) -> Value {
    if media_type.contains("yaml") {
        return serde_saphyr::from_str(&String::from_utf8_lossy(body)).unwrap_or_default();
    }
    if !media_type.contains("json") {
        return Value::Null;
    }
    let mut values: Vec<Value> = serde_json::Deserializer::from_slice(body)
        .into_iter()
        .map_while(Result::ok)
        .collect();
    if values.len() == 1 && values[0].get("object").is_none() {
        return values.remove(0);
    }
    // Periodic bookmarks depend on timing.
    values.retain(|event| {
        event["type"] != "BOOKMARK" || event["object"]["metadata"]["annotations"].is_object()
    });
    values.into()
}
