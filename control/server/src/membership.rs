//! How further servers join the cluster, and how members of the store are removed.
//!
//! A new server sends `POST /skep/join` to another one, with a token for servers. It gets the
//! cluster's keys, and the store admits it. `/skep/servers` lists the members of the store, and
//! `DELETE /skep/servers/ID` removes one.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use kube::Client;
use kube::api::{Api, PostParams};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use skep_apiserver::{Body, Caller, Site};
use skep_raft::{NodeId, Store};

use crate::StoreOptions;
use crate::pki::{create_private_dir, write_private};
use crate::token::SERVERS_GROUP;

/// The file with the ID of this member of the store. A server that founded its cluster has none.
const MEMBER_FILE: &str = "member-id";

/// The cluster's keys and certificates. A joining server writes the last one when it has all
/// others.
const SHARED_FILES: [&str; 10] = [
    "encryption.yaml",
    "sa.key",
    "front-proxy-ca.crt",
    "front-proxy-ca.key",
    "store-ca.crt",
    "store-ca.key",
    "etcd-ca.crt",
    "etcd-ca.key",
    "ca.crt",
    "ca.key",
];

const REQUEST_LEN_MAX: usize = 64 << 10;

/// Settings that all servers of a cluster share, by their flags.
pub(crate) type Settings = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
struct JoinRequest {
    member: NodeId,
    /// `HOST:PORT` at which other members reach this one. Without meaning for a store outside.
    address: Option<String>,
    settings: Settings,
}

#[derive(Serialize, Deserialize)]
struct JoinAnswer {
    /// The contents of [`SHARED_FILES`].
    files: BTreeMap<String, String>,
}

/// A member of the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerEntry {
    /// Its ID.
    pub id: String,
    /// `HOST:PORT` for other members.
    pub address: String,
    /// `leader`, `voter`, or `learner` while it catches up.
    pub role: String,
    /// Whether it answers.
    pub is_reachable: bool,
}

/// The ID of this member of the store, if the server has joined a cluster.
pub(crate) fn member_id(state_dir: &Path) -> Result<Option<NodeId>> {
    let path = state_dir.join(MEMBER_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    text.trim().parse().map(Some).with_context(|| format!("parse {}", path.display()))
}

/// Makes this the member `id` of the store from its first start on.
pub(crate) fn set_member_id(state_dir: &Path, id: NodeId) -> Result<()> {
    write_private(&state_dir.join(MEMBER_FILE), &format!("{id}\n"))
}

/// Whether the server already has the keys of the cluster that it shall join.
///
/// # Errors
/// The directory belongs to a server that founded its own cluster.
pub fn has_joined(state_dir: &Path) -> Result<bool> {
    let has_keys = SHARED_FILES.last().is_some_and(|last| state_dir.join("pki").join(last).exists());
    ensure!(
        !has_keys || state_dir.join(MEMBER_FILE).exists(),
        "{} belongs to a cluster of its own: remove it, or leave out --join",
        state_dir.display()
    );
    Ok(has_keys)
}

/// Gets the cluster's keys from another server, which also makes this one a member of the store.
/// `client` must have verified that server, and authenticate with a token for servers.
///
/// # Errors
/// The other server refuses, and says why.
pub async fn join(client: &Client, options: &crate::Options) -> Result<()> {
    let pki = options.state_dir.join("pki");
    create_private_dir(&pki)?;
    // Further attempts use the same ID.
    let member = match member_id(&options.state_dir)? {
        Some(id) => id,
        None => {
            let id = rand::random::<u32>().max(2).into();
            set_member_id(&options.state_dir, id)?;
            id
        }
    };
    let address = options.peer.map(|peer| peer.to_string());
    let body = JoinRequest { member, address, settings: settings(options) };
    let request = Request::post("/skep/join").header(header::CONTENT_TYPE, "application/json");
    let request = request.body(serde_json::to_vec(&body)?)?;
    let answer: JoinAnswer = client.request(request).await.context("ask a server of the cluster")?;
    for name in SHARED_FILES {
        match answer.files.get(name) {
            Some(text) => write_private(&pki.join(name), text)?,
            None => ensure!(is_of_store(name), "the server's answer lacks {name}"),
        }
    }
    Ok(())
}

/// Whether only servers with a member of the store have a file.
fn is_of_store(file: &str) -> bool {
    file.starts_with("store-") || file.starts_with("etcd-")
}

/// What must be the same on all servers.
pub(crate) fn settings(options: &crate::Options) -> Settings {
    let list = |all: Vec<String>| all.join(",");
    let services = options.service_cidrs.iter().map(ToString::to_string).collect();
    let pods = options.pod_ranges.iter().map(ToString::to_string).collect();
    [
        ("--service-cidr", list(services)),
        ("--cluster-cidr", list(pods)),
        ("port in --advertise", options.advertise.port().to_string()),
        (
            "kind of --store",
            if matches!(options.store, StoreOptions::Etcd { .. }) { "etcd" } else { "none" }.to_owned(),
        ),
    ]
    .map(|(flag, value)| (flag.to_owned(), value))
    .into()
}

/// The members of the store. `client` is an administrator's.
///
/// # Errors
/// Errors of the API.
pub async fn list_servers(client: &Client) -> Result<Vec<ServerEntry>> {
    client.request(Request::get("/skep/servers").body(Vec::new())?).await.context("list the servers")
}

/// Removes a member of the store for good.
///
/// # Errors
/// Errors of the API, for example if the ID is unknown.
pub async fn remove_server(client: &Client, id: &str) -> Result<()> {
    let request = Request::delete(format!("/skep/servers/{id}")).body(Vec::new())?;
    client.request::<Value>(request).await.with_context(|| format!("remove the server {id}")).map(drop)
}

/// Answers requests below `/skep`.
#[derive(Clone)]
pub(crate) struct Membership(Arc<Inner>);

struct Inner {
    /// `None` if the store is outside.
    store: Option<Store>,
    /// Reviews tokens.
    client: Client,
    pki: PathBuf,
    encryption_config: PathBuf,
    settings: Settings,
}

/// A refusal, with the message for the client.
struct Refusal(StatusCode, String);

impl From<anyhow::Error> for Refusal {
    fn from(error: anyhow::Error) -> Self {
        tracing::warn!(error = &*error, "cannot answer a request about servers");
        Self(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}"))
    }
}

impl Site for Membership {
    fn prefix(&self) -> &str {
        "skep"
    }

    fn answer(&self, request: Request<Body>, caller: Caller) -> Pin<Box<dyn Future<Output = Response<Body>> + Send>> {
        let inner = Arc::clone(&self.0);
        Box::pin(async move {
            let (code, value) = match inner.answer(request, caller).await {
                Ok(value) => (StatusCode::OK, value),
                Err(Refusal(code, message)) => {
                    let status = json!({
                        "kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "", "code": code.as_u16(),
                        "message": message,
                    });
                    (code, status)
                }
            };
            let body = Full::from(value.to_string()).map_err(|never| match never {}).boxed_unsync();
            let mut response = Response::new(body);
            *response.status_mut() = code;
            let json = header::HeaderValue::from_static("application/json");
            response.headers_mut().insert(header::CONTENT_TYPE, json);
            response
        })
    }
}

impl Membership {
    pub(crate) fn new(
        store: Option<Store>,
        client: Client,
        pki: PathBuf,
        encryption_config: PathBuf,
        settings: Settings,
    ) -> Self {
        Self(Arc::new(Inner { store, client, pki, encryption_config, settings }))
    }
}

impl Inner {
    async fn answer(&self, request: Request<Body>, caller: Caller) -> Result<Value, Refusal> {
        let (parts, body) = request.into_parts();
        let segments: Vec<&str> = parts.uri.path().split('/').skip(2).collect();
        let token = bearer(&parts.headers);
        match (&parts.method, segments.as_slice()) {
            (&Method::POST, ["join"]) => {
                self.check_token(token.unwrap_or_default()).await?;
                let asked = serde_json::from_slice(&read(body).await?);
                self.admit(asked.map_err(|error| Refusal(StatusCode::BAD_REQUEST, error.to_string()))?).await
            }
            (method @ (&Method::GET | &Method::DELETE), ["servers", rest @ ..]) => {
                let caller = match token {
                    Some(token) => caller.with_token(token).ok_or_else(not_found)?,
                    None => caller,
                };
                check_access(&caller, parts.uri.path(), method).await?;
                match rest {
                    [] if method == Method::GET => self.list().await,
                    [id] if method == Method::DELETE => self.remove(id).await,
                    _ => Err(not_found()),
                }
            }
            _ => Err(not_found()),
        }
    }

    /// Refuses tokens that were not made for servers.
    async fn check_token(&self, token: &str) -> Result<(), Refusal> {
        let spec = TokenReviewSpec { token: token.to_owned(), ..TokenReviewSpec::default() };
        let review = TokenReview { spec, ..TokenReview::default() };
        let reviewed = Api::<TokenReview>::all(self.client.clone()).create(&PostParams::default(), &review).await;
        let status = reviewed.context("review the token")?.status.unwrap_or_default();
        if status.authenticated != Some(true) {
            let why = "the token is unknown or has expired: make another with `skep token create --server`";
            return Err(Refusal(StatusCode::UNAUTHORIZED, why.to_owned()));
        }
        let groups = status.user.and_then(|user| user.groups).unwrap_or_default();
        if groups.iter().any(|group| group == SERVERS_GROUP) {
            return Ok(());
        }
        let why = "the token is not for servers: make one with `skep token create --server`";
        Err(Refusal(StatusCode::FORBIDDEN, why.to_owned()))
    }

    async fn admit(&self, request: JoinRequest) -> Result<Value, Refusal> {
        for (flag, own) in &self.settings {
            let given = request.settings.get(flag).map(String::as_str).unwrap_or_default();
            if given != own {
                let why =
                    format!("all servers need the same {flag}: the cluster has {own}, and the new server {given}");
                return Err(Refusal(StatusCode::BAD_REQUEST, why));
            }
        }
        let read = |name: &str| {
            let own = if name == SHARED_FILES[0] { self.encryption_config.clone() } else { self.pki.join(name) };
            fs::read_to_string(&own).with_context(|| format!("read {}", own.display()))
        };
        let names = SHARED_FILES.iter().filter(|name| self.store.is_some() || !is_of_store(name));
        let files = names.map(|name| Ok(((*name).to_owned(), read(name)?))).collect::<Result<_>>()?;
        if let Some(store) = &self.store {
            let why = "other members need an address to reach the new server: give it a --peer-port";
            let address = request.address.as_deref();
            let address = address.ok_or_else(|| Refusal(StatusCode::BAD_REQUEST, why.to_owned()))?;
            store.add_member(request.member, address).await.context("add a member to the store")?;
        }
        tracing::info!(member = request.member, address = request.address, "a server joins the cluster");
        Ok(serde_json::to_value(JoinAnswer { files }).context("encode the answer")?)
    }

    fn store(&self) -> Result<&Store, Refusal> {
        let why = "the store is outside, and has members of its own: see `skep store members --endpoints …`";
        self.store.as_ref().ok_or_else(|| Refusal(StatusCode::NOT_FOUND, why.to_owned()))
    }

    async fn list(&self) -> Result<Value, Refusal> {
        let members = self.store()?.members().await.context("list the members of the store")?;
        let entries = members.into_iter().map(|member| ServerEntry {
            id: member.id.to_string(),
            address: member.address,
            role: match (member.is_leader, member.is_voter) {
                (true, _) => "leader",
                (false, true) => "voter",
                (false, false) => "learner",
            }
            .to_owned(),
            is_reachable: member.applied.is_some(),
        });
        Ok(serde_json::to_value(entries.collect::<Vec<_>>()).context("encode the servers")?)
    }

    async fn remove(&self, id: &str) -> Result<Value, Refusal> {
        let store = self.store()?;
        let members = store.members().await.context("list the members of the store")?;
        // `skep store members` and etcdctl print it in hexadecimal.
        let is_named = |member: &&skep_raft::Member| member.id.to_string() == id || format!("{:x}", member.id) == id;
        let member = members.iter().find(is_named).ok_or_else(|| {
            let why = "there is none with this ID: `skep server list` shows them".to_owned();
            Refusal(StatusCode::NOT_FOUND, why)
        })?;
        if members.len() == 1 {
            let why = "the last server cannot be removed".to_owned();
            return Err(Refusal(StatusCode::BAD_REQUEST, why));
        }
        store.remove_member(member.id).await.context("remove a member of the store")?;
        tracing::info!(member = id, address = member.address, "removed a server from the cluster");
        Ok(json!({}))
    }
}

async fn read(mut body: Body) -> Result<Vec<u8>, Refusal> {
    let refused = |why: String| Refusal(StatusCode::BAD_REQUEST, why);
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| refused(error.to_string()))?;
        bytes.extend_from_slice(frame.data_ref().map(AsRef::as_ref).unwrap_or_default());
        if bytes.len() > REQUEST_LEN_MAX {
            return Err(refused("the request is too large".to_owned()));
        }
    }
    Ok(bytes)
}

fn not_found() -> Refusal {
    Refusal(StatusCode::NOT_FOUND, "there is no such path".to_owned())
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// Refuses callers to whom no role grants the path.
async fn check_access(caller: &Caller, path: &str, method: &Method) -> Result<(), Refusal> {
    let verb = method.as_str().to_lowercase();
    let review = json!({"spec": {"nonResourceAttributes": {"path": path, "verb": verb}}});
    let request = Request::post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews")
        .header(header::CONTENT_TYPE, "application/json")
        .body(Full::from(review.to_string()).map_err(|never| match never {}).boxed_unsync());
    let answer = caller.send(request.context("ask for access")?).await.into_body().collect().await;
    let answer = answer.map_err(|error| anyhow::anyhow!("ask for access: {error}"))?.to_bytes();
    let answer: Value = serde_json::from_slice(&answer).unwrap_or_default();
    if answer.pointer("/status/allowed") == Some(&Value::Bool(true)) {
        return Ok(());
    }
    if answer["code"].as_u64().is_some_and(|code| code >= 500) {
        let why = format!("your rights cannot be checked: {}", answer["message"].as_str().unwrap_or_default());
        return Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, why));
    }
    Err(Refusal(StatusCode::FORBIDDEN, format!("you may not {verb} {path}")))
}
