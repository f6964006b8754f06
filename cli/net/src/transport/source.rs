//! One node, however it is reached: its daemon, the pinned maps of a dead daemon, the API server's
//! proxy, or an archive.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use serde::de::DeserializeOwned;
use skep_inspect::v1::inspect_client::InspectClient;
use skep_inspect::{connect, v1};
use tonic::transport::Channel;

use super::archive::{self, Archive};
use super::flows::Batches;
use super::maps::{Maps, OpenMaps};
use super::remote::RemoteNode;
use super::socket::{local_hint, node_of, socket_of};
use super::timeout::in_time;

#[derive(Clone)]
pub(crate) enum Source {
    Daemon(InspectClient<Channel>),
    /// Pinned maps. Interface names are unknown, because they belong to the node's namespace.
    Pins(Arc<dyn Maps>),
    /// Another node, reached through the API server.
    Remote(RemoteNode),
    /// A node in the archive of `skep net bugreport`.
    Archive(Arc<Archive>),
}

impl Source {
    /// Whether the node answers only for one namespace.
    pub(crate) fn is_tenant(&self) -> bool {
        matches!(self, Self::Remote(node) if node.tenant.is_some())
    }

    /// # Errors
    /// The node is not running and left no pinned maps.
    pub(crate) async fn open(
        socket: Option<&Path>,
        name: Option<&str>,
        open_maps: Option<OpenMaps>,
    ) -> Result<Self> {
        let socket = match (socket, name) {
            (Some(socket), _) => socket.to_owned(),
            (None, Some(name)) => socket_of(name),
            (None, None) => bail!("no node found: {}", local_hint()),
        };

        if let Ok(mut client) = connect(&socket).await
            && answers(&mut client).await
        {
            return Ok(Source::Daemon(client));
        }

        // The maps stay pinned while the daemon is down, and most tables can be read from them.
        let name = name.map(str::to_owned).or_else(|| node_of(&socket));
        if let Some(maps) = name
            .zip(open_maps)
            .and_then(|(name, open)| open(&name).ok())
        {
            eprintln!(
                "skep: cannot reach the daemon at {}; showing the pinned maps",
                socket.display()
            );
            return Ok(Source::Pins(maps));
        }

        bail!(
            "cannot reach a node at {}: start it with `skep up`, or pass its socket with --socket (requires root)",
            socket.display()
        )
    }

    /// The nodes of an archive, by name. There is at least one.
    ///
    /// # Errors
    /// The file is not an archive of `skep net bugreport`.
    pub(crate) fn open_archive(path: &Path) -> Result<Vec<(String, Self)>> {
        let nodes = archive::open(path)?.into_iter();
        Ok(nodes
            .map(|(name, node)| (name, Source::Archive(Arc::new(node))))
            .collect())
    }

    pub(crate) async fn status(&self) -> Result<v1::Status> {
        self.get("status", &[]).await
    }

    /// Returns the JSON for a noun.
    pub(crate) async fn json(&self, noun: &str, query: &[(&str, &str)]) -> Result<String> {
        let owned = || {
            query
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        };

        match self {
            Source::Daemon(client) => {
                let request = v1::GetRequest {
                    noun: noun.to_owned(),
                    query: owned().collect(),
                };
                Ok(in_time(client.clone().get(request))
                    .await?
                    .map_err(node_error)?
                    .into_inner()
                    .json)
            }
            Source::Pins(_) if noun == "route" => {
                bail!(
                    "cannot reach the daemon: run `ip route list proto 213` in the node's network namespace"
                )
            }
            Source::Pins(_) if noun == "verify" => {
                bail!(
                    "cannot reach the daemon, which has the desired state: start the node with `skep up`"
                )
            }
            Source::Pins(maps) => {
                let found = maps.get(noun, &owned().collect())?;
                found.with_context(|| {
                    format!("cannot reach the daemon, which `skep net {noun}` requires")
                })
            }
            Source::Archive(archive) => archive.json(noun, query),
            Source::Remote(node) => node.text(noun, query).await,
        }
    }

    /// Returns the rows for a noun.
    pub(crate) async fn get<T: DeserializeOwned>(
        &self,
        noun: &str,
        query: &[(&str, &str)],
    ) -> Result<T> {
        serde_json::from_str(&self.json(noun, query).await?)
            .with_context(|| format!("decode the response for {noun}"))
    }

    /// Returns the Services. `brief` omits their backends.
    pub(crate) async fn services(&self, brief: bool) -> Result<Vec<v1::Service>> {
        self.get("service", brief.then_some(("brief", "true")).as_slice())
            .await
    }

    /// Deletes the tracked connections of a target, or all, and returns them.
    pub(crate) async fn delete_connections(
        &self,
        target: Option<String>,
    ) -> Result<Vec<v1::Connection>> {
        match self {
            Source::Daemon(client) => {
                let reply = client
                    .clone()
                    .delete_connections(v1::DeleteConnectionsRequest { target })
                    .await;
                Ok(reply.map_err(node_error)?.into_inner().connections)
            }
            Source::Pins(maps) => maps.delete_connections(target.as_deref()),
            Source::Archive(_) => bail!("an archive cannot be changed: omit --from"),
            Source::Remote(_) => {
                bail!(
                    "connections cannot be deleted through the API server: run this command on the node"
                )
            }
        }
    }

    /// Empties DNS caches, and returns the number of their entries.
    pub(crate) async fn flush_dns(&self, query: &[(&str, &str)]) -> Result<u64> {
        let json = match self {
            Source::Daemon(client) => {
                let query = query
                    .iter()
                    .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                    .collect();
                let request = v1::GetRequest {
                    query,
                    ..v1::GetRequest::default()
                };
                in_time(client.clone().flush_dns(request))
                    .await?
                    .map_err(node_error)?
                    .into_inner()
                    .json
            }
            Source::Remote(node) => node.post("dns-flush", query).await?,
            Source::Pins(_) | Source::Archive(_) => {
                bail!("flushing the DNS cache requires a running daemon")
            }
        };
        serde_json::from_str(&json).context("decode the node's response")
    }

    /// Repairs the maps. Returns the remaining differences.
    ///
    /// # Errors
    /// The local daemon is unreachable.
    pub(crate) async fn repair(&self) -> Result<Vec<v1::Difference>> {
        let Source::Daemon(client) = self else {
            bail!("repair requires the local daemon: run this command on the node");
        };
        Ok(client
            .clone()
            .repair(v1::RepairRequest {})
            .await
            .map_err(node_error)?
            .into_inner()
            .differences)
    }

    /// Follows flows until the stream is dropped.
    ///
    /// # Errors
    /// The daemon is unreachable, or has no such pod or Service.
    pub(crate) async fn watch_flows(&self, wanted: v1::WatchFlowsRequest) -> Result<Batches> {
        match self {
            Source::Daemon(client) => {
                let batches = in_time(client.clone().watch_flows(wanted))
                    .await?
                    .map_err(node_error)?
                    .into_inner();
                Ok(batches
                    .map(|batch| Ok(batch.map_err(node_error)?.events))
                    .boxed())
            }
            Source::Pins(_) => bail!(
                "cannot reach the daemon, which reports the flows: start the node with `skep up`"
            ),
            Source::Archive(archive) => {
                Ok(futures::stream::iter([Ok(archive.flows(&wanted)?)]).boxed())
            }
            Source::Remote(node) => node.watch_flows(&wanted).await,
        }
    }

    /// Follows the programs' debug output until the stream is dropped.
    ///
    /// # Errors
    /// The local daemon is unreachable.
    pub(crate) async fn debug(&self) -> Result<BoxStream<'static, Result<v1::DebugLine>>> {
        let Source::Daemon(client) = self else {
            bail!("debug output requires the local daemon: start the node with `skep up`");
        };
        let lines = client.clone().debug(v1::DebugRequest {}).await;
        let lines = lines.map_err(node_error)?.into_inner();
        Ok(lines.map(|line| line.map_err(node_error)).boxed())
    }
}

/// The node's error message.
fn node_error(status: tonic::Status) -> anyhow::Error {
    // Only transport errors have a source.
    match std::iter::successors(std::error::Error::source(&status), |error| error.source()).last() {
        Some(cause) => anyhow::anyhow!("no connection to the node: {cause}"),
        None => anyhow::anyhow!("error from node: {}", status.message()),
    }
}

/// Whether the daemon responds, i.e. is neither stopped nor frozen.
async fn answers(client: &mut InspectClient<Channel>) -> bool {
    let asked = client
        .get(v1::GetRequest {
            noun: "config".to_owned(),
            ..v1::GetRequest::default()
        })
        .await;
    // An error with a source is a transport error.
    asked
        .err()
        .is_none_or(|status| std::error::Error::source(&status).is_none())
}
