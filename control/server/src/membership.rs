//! Adding servers to the cluster, and removing store members.
//!
//! A new server sends `POST /skep/join` to another one, with a token for servers. It gets the
//! cluster's keys, and the store admits it. `/skep/servers` lists the members of the store, and
//! `DELETE /skep/servers/ID` removes one.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use http::{Request, StatusCode, header};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec};
use kube::Client;
use kube::api::{Api, PostParams};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skep_raft::{NodeId, Store};

use crate::StoreOptions;
use crate::pki::{Ca, Pki, ROTATION_FILE, create_private_dir, write_private};
use crate::site::Refusal;
use crate::token::SERVERS_GROUP;

/// The file with this store member's ID. The server that bootstrapped the cluster has none.
const MEMBER_FILE: &str = "member-id";

const ENCRYPTION_FILE: &str = "encryption.yaml";
/// A joining server writes this file last.
const LAST_FILE: &str = "ca.key";
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// Settings that all servers of a cluster share, by their flags.
pub(crate) type Settings = BTreeMap<String, String>;

#[derive(Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    member: NodeId,
    /// This member's peer address, `HOST:PORT`. Ignored with an external store.
    address: Option<String>,
    settings: Settings,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct JoinAnswer {
    /// The contents of [`shared_files`].
    files: BTreeMap<String, String>,
}

/// A member of the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerEntry {
    /// The member ID.
    pub id: String,
    /// The peer address, `HOST:PORT`.
    pub address: String,
    /// `leader`, `voter`, or `learner` while it catches up.
    pub role: String,
    /// Whether the member is reachable.
    pub is_reachable: bool,
}

/// The ID of this member of the store, if the server has joined a cluster.
pub(crate) fn member_id(state_dir: &Path) -> Result<Option<NodeId>> {
    let path = state_dir.join(MEMBER_FILE);
    if !path.exists() {
        return Ok(None);
    }
    let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    text.trim()
        .parse()
        .map(Some)
        .with_context(|| format!("parse {}", path.display()))
}

/// Sets the member ID that the store uses from its first start.
pub(crate) fn set_member_id(state_dir: &Path, id: NodeId) -> Result<()> {
    write_private(&state_dir.join(MEMBER_FILE), &format!("{id}\n"))
}

/// Whether the server already has the keys of the cluster that it is to join.
///
/// # Errors
/// The directory belongs to a server that bootstrapped its own cluster.
pub fn has_joined(state_dir: &Path) -> Result<bool> {
    let has_keys = state_dir.join("pki").join(LAST_FILE).exists();
    ensure!(
        !has_keys || state_dir.join(MEMBER_FILE).exists(),
        "{} belongs to another cluster: remove it, or omit --join",
        state_dir.display()
    );
    Ok(has_keys)
}

/// Gets the cluster's keys from another server, which also makes this one a member of the store.
/// `client` must have verified that server, and authenticate with a token for servers.
///
/// # Errors
/// The other server is unreachable or rejects the request, or the files cannot be written.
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
    let body = JoinRequest {
        member,
        address,
        settings: settings(options),
    };
    let request = Request::post("/skep/join").header(header::CONTENT_TYPE, "application/json");
    let request = request.body(serde_json::to_vec(&body)?)?;
    let answer = tokio::time::timeout(JOIN_TIMEOUT, client.request::<JoinAnswer>(request)).await;
    let answer = answer
        .context("the server does not respond to the join request")?
        .context("send join request")?;
    let last = answer
        .files
        .get(LAST_FILE)
        .with_context(|| format!("join response lacks {LAST_FILE}"))?;
    for name in shared_files().filter(|name| name != LAST_FILE) {
        answer
            .files
            .get(&name)
            .map_or(Ok(()), |text| write_private(&pki.join(&name), text))?;
    }
    write_private(&pki.join(LAST_FILE), last)
}

/// The files in `pki/` that all servers share. A cluster need not have all of them.
fn shared_files() -> impl Iterator<Item = String> {
    Ca::ALL
        .into_iter()
        .flat_map(Ca::files)
        .chain([ENCRYPTION_FILE, "sa.key", ROTATION_FILE].map(str::to_owned))
}

/// The settings that must match on all servers.
pub(crate) fn settings(options: &crate::Options) -> Settings {
    let list = |all: Vec<String>| all.join(",");
    let services = options
        .service_cidrs
        .iter()
        .map(ToString::to_string)
        .collect();
    let pods = options.pod_ranges.iter().map(ToString::to_string).collect();
    let mut overrides: Vec<String> = options
        .overrides
        .iter()
        .flat_map(|it| it.resources.clone())
        .collect();
    overrides.sort();
    [
        ("resources in --store-overrides", list(overrides)),
        ("--service-cidr", list(services)),
        ("--cluster-cidr", list(pods)),
        ("port in --advertise", options.advertise.port().to_string()),
        (
            "kind of --store",
            if matches!(options.store, StoreOptions::Etcd { .. }) {
                "etcd"
            } else {
                "none"
            }
            .to_owned(),
        ),
    ]
    .map(|(flag, value)| (flag.to_owned(), value))
    .into()
}

/// The members of the store. `client` is an administrator's.
///
/// # Errors
/// The request fails or is forbidden.
pub async fn list_servers(client: &Client) -> Result<Vec<ServerEntry>> {
    client
        .request(Request::get("/skep/servers").body(Vec::new())?)
        .await
        .context("list the servers")
}

/// Permanently removes a store member.
///
/// # Errors
/// The ID is unknown or that of the last member, or the request fails.
pub async fn remove_server(client: &Client, id: &str) -> Result<()> {
    let request = Request::delete(format!("/skep/servers/{id}")).body(Vec::new())?;
    client
        .request::<Value>(request)
        .await
        .with_context(|| format!("remove the server {id}"))
        .map(drop)
}

/// Handles join requests from other servers.
pub(crate) struct Membership {
    /// `None` with an external store.
    pub(crate) store: Option<Store>,
    /// Reviews tokens.
    pub(crate) client: Client,
    pub(crate) pki: Arc<Pki>,
    pub(crate) encryption_config: PathBuf,
    pub(crate) settings: Settings,
}

impl Membership {
    /// Refuses tokens that were not made for servers.
    pub(crate) async fn check_token(&self, token: &str) -> Result<(), Refusal> {
        let spec = TokenReviewSpec {
            token: token.to_owned(),
            ..TokenReviewSpec::default()
        };
        let review = TokenReview {
            spec,
            ..TokenReview::default()
        };
        let reviewed = Api::<TokenReview>::all(self.client.clone())
            .create(&PostParams::default(), &review)
            .await;
        let status = reviewed
            .context("review the token")?
            .status
            .unwrap_or_default();
        if status.authenticated != Some(true) {
            let why = "token is unknown or expired: create one with `skep token create --server`";
            return Err(Refusal(StatusCode::UNAUTHORIZED, why.to_owned()));
        }
        let groups = status.user.and_then(|user| user.groups).unwrap_or_default();
        if groups.iter().any(|group| group == SERVERS_GROUP) {
            return Ok(());
        }
        let why = "not a server token: create one with `skep token create --server`";
        Err(Refusal(StatusCode::FORBIDDEN, why.to_owned()))
    }

    pub(crate) async fn admit(&self, request: JoinRequest) -> Result<JoinAnswer, Refusal> {
        for (flag, own) in &self.settings {
            let given = request
                .settings
                .get(flag)
                .map(String::as_str)
                .unwrap_or_default();
            if given != own {
                let why = format!(
                    "all servers need the same {flag}: the cluster has {own}, and the new server {given}"
                );
                return Err(Refusal(StatusCode::BAD_REQUEST, why));
            }
        }
        if let Some(store) = &self.store {
            let why = "the new server has no peer address: set --peer-port";
            let address = request.address.as_deref();
            let address =
                address.ok_or_else(|| Refusal(StatusCode::BAD_REQUEST, why.to_owned()))?;
            store
                .add_member(request.member, address)
                .await
                .context("add a member to the store")?;
        }
        // After the member was added, so that no phase of a rotation ends without it.
        let mut files = self.pki.read(shared_files())?;
        let encryption = fs::read_to_string(&self.encryption_config);
        let encryption =
            encryption.with_context(|| format!("read {}", self.encryption_config.display()))?;
        files.insert(ENCRYPTION_FILE.to_owned(), encryption);
        tracing::info!(
            member = request.member,
            address = request.address,
            "server is joining the cluster"
        );
        Ok(JoinAnswer { files })
    }

    fn store(&self) -> Result<&Store, Refusal> {
        let why = "the store is external and manages its own members: see `skep store members --endpoints …`";
        self.store
            .as_ref()
            .ok_or_else(|| Refusal(StatusCode::NOT_FOUND, why.to_owned()))
    }

    pub(crate) async fn list(&self) -> Result<Vec<ServerEntry>, Refusal> {
        let members = self
            .store()?
            .members()
            .await
            .context("list the members of the store")?;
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
        Ok(entries.collect())
    }

    pub(crate) async fn remove(&self, id: &str) -> Result<(), Refusal> {
        let store = self.store()?;
        let members = store
            .members()
            .await
            .context("list the members of the store")?;
        // `skep store members` and etcdctl print it in hexadecimal.
        let is_named = |member: &&skep_raft::Member| {
            member.id.to_string() == id || format!("{:x}", member.id) == id
        };
        let member = members.iter().find(is_named).ok_or_else(|| {
            let why = "no server has this ID: see `skep server list`".to_owned();
            Refusal(StatusCode::NOT_FOUND, why)
        })?;
        if members.len() == 1 {
            let why = "the last server cannot be removed".to_owned();
            return Err(Refusal(StatusCode::BAD_REQUEST, why));
        }
        store
            .remove_member(member.id)
            .await
            .context("remove a member of the store")?;
        tracing::info!(
            member = id,
            address = member.address,
            "removed a server from the cluster"
        );
        Ok(())
    }
}
