//! What every command gets: the nodes to ask, the API client, the namespace and the printer.

use std::cell::{OnceCell, RefCell};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use futures::{Stream, StreamExt as _};
use kube::Client;

use super::object::Object;
use crate::name::is_name;
use crate::output::merge::{Merged, Merger, Row};
use crate::output::printer::{Format, Printer};
use crate::output::text::{Text, printable};
use crate::transport::chart::Chart;
use crate::transport::maps::OpenMaps;
use crate::transport::remote::RemoteNode;
use crate::transport::socket::{local_hint, only_socket};
use crate::transport::source::Source;
use crate::transport::timeout::timeout_or;
use crate::transport::{api, tenant};

/// Nodes that `skep net` asks at a time. The others wait.
#[doc(alias = "limit")]
const NODES_AT_ONCE_MAX: usize = 16;
const NODE_TIMEOUT: Duration = Duration::from_secs(30);
/// The exit code if the answer lacks some nodes.
pub(crate) const EXIT_PARTIAL: u8 = 3;

/// The flags that choose the nodes and the namespace.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Scope")]
pub(crate) struct Place {
    /// Ask all nodes through the API server, and merge equal answers. This is the default unless
    /// exactly one node runs on this machine.
    #[arg(long, global = true, conflicts_with_all = ["node", "name"])]
    cluster: bool,
    /// Ask this node through the API server.
    #[arg(long, global = true, value_name = "NAME", conflicts_with = "name")]
    node: Option<String>,
    /// Ask the node of this name that runs on this machine.
    #[arg(long, global = true)]
    name: Option<String>,
    /// Path to the node's socket [default: the local node's, /var/lib/skep/NAME/run/skep.sock].
    #[arg(long, env = "SKEP_SOCKET", global = true, value_name = "FILE")]
    socket: Option<PathBuf>,
    /// Read this archive of `skep net bugreport` instead of asking nodes. Needs neither root nor a
    /// cluster.
    #[arg(long, global = true, value_name = "FILE", conflicts_with = "name")]
    from: Option<PathBuf>,
    /// The kubeconfig of the cluster to ask [default: the one that kubectl uses].
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The kubeconfig context of the cluster to ask.
    #[arg(long, global = true, value_name = "NAME")]
    context: Option<String>,
    /// Show only this namespace, and look up names in it [default: the kubeconfig context's, unless
    /// it is `default` or the node is local].
    #[arg(short, long, global = true)]
    namespace: Option<String>,
    /// Show all namespaces.
    #[arg(short = 'A', long, global = true)]
    all_namespaces: bool,
    /// Label selector, e.g. app=web. It selects Services in their tables, nodes in tables without
    /// namespaces, and otherwise pods.
    #[arg(short = 'l', long, global = true)]
    selector: Option<String>,
    /// How long to wait for each answer of a node [default: 30s if all nodes are asked].
    #[arg(long, global = true, value_name = "DURATION",
        value_parser = skep_flags::duration)]
    pub(crate) request_timeout: Option<Duration>,
}

/// The state of one invocation. Connections are opened on first use.
pub(crate) struct Context {
    pub(crate) out: Printer,
    /// The argument of `get`, unless it became a part of the filter.
    pub(crate) target: Option<String>,
    /// Whether the label selector is for nodes.
    pub(crate) selects_nodes: bool,
    /// `None` in a binary that cannot read maps.
    pub(crate) open_maps: Option<OpenMaps>,
    /// The namespace in an argument such as `shop/web`.
    argument_namespace: OnceCell<String>,
    /// The nodes of `--from`.
    archive: Vec<(String, Source)>,
    chart: Chart,
    place: Place,
    client: OnceCell<Client>,
    chosen: tokio::sync::OnceCell<Source>,
    names_node: bool,
    /// The nodes that did not answer.
    missing: RefCell<BTreeSet<String>>,
}

impl Context {
    pub(crate) fn new(mut place: Place, out: Printer) -> Self {
        let names_node = !place.cluster
            && (place.node.is_some() || place.name.is_some() || place.socket.is_some());
        if !names_node && !place.cluster && place.from.is_none() {
            // The local node may belong to another cluster than the one that the user names.
            place.socket =
                only_socket().filter(|_| place.kubeconfig.is_none() && place.context.is_none());
            place.cluster = place.socket.is_none();
        }

        Self {
            out,
            target: None,
            selects_nodes: false,
            open_maps: None,
            chart: Chart::default(),
            archive: Vec::new(),
            argument_namespace: OnceCell::new(),
            place,
            client: OnceCell::new(),
            chosen: tokio::sync::OnceCell::new(),
            names_node,
            missing: RefCell::default(),
        }
    }

    /// For all nodes of the cluster with a context, whatever runs on this machine.
    pub(crate) fn of_cluster(kubeconfig: Option<&Path>, context: Option<&str>) -> Self {
        let place = Place {
            cluster: true,
            all_namespaces: true,
            kubeconfig: kubeconfig.map(Path::to_owned),
            context: context.map(str::to_owned),
            ..Place::default()
        };
        Self::new(place, Printer::new_plain(Format::Table))
    }

    /// Reads the index of `--from`, whose nodes then stand in for the cluster.
    pub(crate) fn open_archive(&mut self) -> Result<()> {
        let Some(path) = &self.place.from else {
            return Ok(());
        };
        self.archive = Source::open_archive(path)?;
        match self.archive.as_slice() {
            _ if self.place.cluster || self.place.node.is_some() => {}
            [(only, _)] => self.place.node = Some(only.clone()),
            _ => self.place.cluster = true,
        }
        Ok(())
    }

    /// Whether the nodes are those of an archive.
    pub(crate) fn is_archive(&self) -> bool {
        self.place.from.is_some()
    }

    /// # Errors
    /// There is no valid kubeconfig.
    pub(crate) fn client(&self) -> Result<Client> {
        ensure!(
            !self.is_archive(),
            "this needs API objects, which an archive does not have: omit --from"
        );
        if let Some(client) = self.client.get() {
            return Ok(client.clone());
        }
        let client = api::client(self.place.kubeconfig.as_deref(), self.place.context.clone())?;
        Ok(self.client.get_or_init(|| client).clone())
    }

    /// The namespace to show, or `None` for all.
    pub(crate) fn namespace(&self) -> Option<&str> {
        self.given_namespace()
            .filter(|_| !self.place.all_namespaces)
    }

    pub(crate) fn is_all_namespaces(&self) -> bool {
        self.place.all_namespaces
    }

    /// The namespace of names without one.
    pub(crate) fn default_namespace(&self) -> String {
        self.given_namespace().unwrap_or("default").to_owned()
    }

    /// As [`Context::default_namespace`], for commands that only ask the API server.
    pub(crate) fn api_namespace(&self) -> Result<String> {
        let client = self.client()?;
        Ok(self
            .place
            .namespace
            .as_deref()
            .unwrap_or(client.default_namespace())
            .to_owned())
    }

    fn given_namespace(&self) -> Option<&str> {
        if self.place.namespace.is_some() || !(self.place.cluster || self.place.node.is_some()) {
            return self.place.namespace.as_deref();
        }
        // Without a kubeconfig there is no default namespace, which is not an error here.
        self.client().ok()?;
        self.client
            .get()
            .map(Client::default_namespace)
            .filter(|name| *name != "default")
    }

    pub(crate) fn selector(&self) -> Option<&str> {
        self.place.selector.as_deref()
    }

    /// Adds the namespace to `NAME` and `NAME:PORT`.
    pub(crate) fn qualify(&self, text: &str) -> String {
        let first = text.split('/').next().unwrap_or(text);
        let is_address = first.parse::<IpAddr>().is_ok() || first.parse::<SocketAddr>().is_ok();
        let host = text.split(':').next().unwrap_or(text);
        if is_address || host == "node" || host.contains(['/', '[']) {
            return text.to_owned();
        }
        format!("{}/{text}", self.default_namespace())
    }

    /// Parses `svc/web`, `deploy/shop/web` and the like.
    pub(crate) fn object(&self, text: &str) -> Option<Object> {
        Object::parse(text, &self.default_namespace())
    }

    /// Remembers the namespace of the first argument that has one.
    pub(crate) fn note_namespace(&self, argument: &str) {
        let namespace = match self.object(argument) {
            Some(object) => Some(object.namespace),
            None => argument
                .split_once('/')
                .map(|(namespace, _)| namespace.to_owned()),
        };
        // An address with a prefix length has dots or colons.
        if let Some(namespace) = namespace.filter(|it| is_name(it) && !it.contains('.')) {
            self.argument_namespace.get_or_init(|| namespace);
        }
    }

    /// The namespace to ask about, or `None` if the user may read the whole node. An empty name
    /// stands for all nodes.
    pub(crate) async fn tenant(&self, node: &str) -> Result<Option<String>> {
        if tenant::can_read_node(&self.client()?, node).await? {
            return Ok(None);
        }
        ensure!(
            !self.is_all_namespaces(),
            "-A requires the permission to get nodes/proxy: pass -n NAMESPACE"
        );
        match self.argument_namespace.get() {
            Some(namespace) => Ok(Some(namespace.clone())),
            None => self.api_namespace().map(Some),
        }
    }

    /// The argument of `get`, with its namespace.
    pub(crate) fn target(&self) -> Option<String> {
        self.target.as_deref().map(|text| self.qualify(text))
    }

    /// Whether all nodes are asked.
    pub(crate) fn is_cluster(&self) -> bool {
        self.place.cluster
    }

    /// Whether nodes are reached through the API server.
    pub(crate) fn is_remote(&self) -> bool {
        !self.is_archive() && (self.place.cluster || self.place.node.is_some())
    }

    /// Whether the user chose a node.
    pub(crate) fn names_node(&self) -> bool {
        self.names_node
    }

    /// The node to ask, or `None` for the cluster.
    pub(crate) async fn chosen(&self) -> Result<Option<Source>> {
        if self.is_cluster() {
            return Ok(None);
        }
        let open = async {
            match &self.place.node {
                Some(name) => self.node(name).await,
                None => {
                    let Place { socket, name, .. } = &self.place;
                    Source::open(socket.as_deref(), name.as_deref(), self.open_maps).await
                }
            }
        };
        Ok(Some(self.chosen.get_or_try_init(|| open).await?.clone()))
    }

    /// The node of a command that needs exactly one.
    pub(crate) async fn source(&self) -> Result<Source> {
        self.chosen()
            .await?
            .with_context(|| format!("this command needs one node: {}", local_hint()))
    }

    /// A node that is reached through the API server.
    pub(crate) async fn node(&self, name: &str) -> Result<Source> {
        if self.is_archive() {
            let found = self
                .archive
                .iter()
                .find(|(node, _)| node == name)
                .map(|(_, source)| source.clone());
            return found.with_context(|| {
                format!("the archive has no node {name}: `skep net status` lists its nodes")
            });
        }

        // With the chart, the kubelets are not Skep's, and the daemons are reached through their
        // pods.
        let mut daemons = self.chart.nodes(&self.client()?).await?;
        if !daemons.is_empty() {
            return daemons
                .remove(name)
                .with_context(|| format!("node {name} has no pod of the DaemonSet skep-network"));
        }

        Ok(Source::Remote(RemoteNode::new(
            self.client()?,
            name,
            self.tenant(name).await?,
        )))
    }

    /// Whether the nodes are reached through the API server, and are daemons of the chart.
    pub(crate) async fn uses_chart(&self) -> Result<bool> {
        Ok(self.is_remote() && !self.chart.nodes(&self.client()?).await?.is_empty())
    }

    /// The nodes of the cluster, by name.
    pub(crate) async fn all_nodes(&self) -> Result<Vec<(String, Source)>> {
        if self.is_archive() && self.selector().is_none() {
            return Ok(self.archive.clone());
        }
        let client = self.client()?;
        let selector = self.selector().filter(|_| self.selects_nodes);
        let mut daemons = self.chart.nodes(&client).await?;
        if !daemons.is_empty() {
            if selector.is_some() {
                let selected = api::node_names(&client, selector).await?;
                daemons.retain(|name, _| selected.contains(name));
            }
            return Ok(daemons.into_iter().collect());
        }

        let tenant = self.tenant("").await?;
        let names = match (&tenant, selector) {
            // A tenant may not list nodes.
            (Some(namespace), None) => tenant::node_names(&client, namespace).await?,
            _ => api::node_names(&client, selector).await?,
        };

        Ok(names
            .into_iter()
            .map(|name| {
                (
                    name.clone(),
                    Source::Remote(RemoteNode::new(client.clone(), &name, tenant.clone())),
                )
            })
            .collect())
    }

    /// The chosen node, whose name may be empty, or else all nodes.
    pub(crate) async fn sources(&self) -> Result<Vec<(String, Source)>> {
        if let Some(source) = self.chosen().await? {
            return Ok(vec![(
                self.place
                    .node
                    .clone()
                    .or_else(|| self.place.name.clone())
                    .unwrap_or_default(),
                source,
            )]);
        }

        // If no client could be built, the user may have meant a local node.
        let nodes = self
            .all_nodes()
            .await
            .map_err(|error| match self.client.get() {
                Some(_) => error,
                None if self.is_archive() => error,
                None => anyhow!(
                    "{}; without a kubeconfig, {}",
                    crate::describe(&error),
                    local_hint()
                ),
            })?;
        ensure!(
            !nodes.is_empty(),
            "no nodes found: see `kubectl get nodes --show-labels`"
        );
        Ok(nodes)
    }

    /// Asks each of [`Context::sources`], and reports those that fail.
    ///
    /// # Errors
    /// No node answers.
    pub(crate) async fn each<T>(
        &self,
        read: impl AsyncFn(&Source) -> Result<T>,
    ) -> Result<Vec<(String, T)>> {
        let mut answers = Vec::new();
        self.for_each(read, |node, answer| {
            answers.push((node, answer));
            Ok(())
        })
        .await?;
        answers.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(answers)
    }

    /// As [`Context::each`], but hands over each answer when it arrives.
    async fn for_each<T>(
        &self,
        read: impl AsyncFn(&Source) -> Result<T>,
        mut take: impl FnMut(String, T) -> Result<()>,
    ) -> Result<()> {
        let sources = self.sources().await?;
        let timeout = timeout_or(NODE_TIMEOUT);
        // The error of a single chosen node is the command's error, not a missing answer.
        if let ([(node, source)], false) = (sources.as_slice(), self.is_cluster()) {
            return take(node.clone(), read(source).await?);
        }

        let timed = async |source: &Source| match tokio::time::timeout(timeout, read(source)).await
        {
            Ok(answer) => answer,
            Err(_) => Err(anyhow!(
                "timed out after {timeout:?}: see --request-timeout"
            )),
        };

        let mut answers = pin!(ask(&sources, &timed));
        let mut failed = Vec::new();
        while let Some((node, answer)) = answers.next().await {
            match answer {
                Ok(answer) => take(node, answer)?,
                Err(error) => failed.push((node, error)),
            }
        }

        failed.sort_by(|a, b| a.0.cmp(&b.0));
        if let Some((_, error)) = failed.first().filter(|_| failed.len() == sources.len()) {
            bail!("failed on every node: {}", crate::describe(error));
        }

        for (node, error) in &failed {
            self.report_missing(node, error);
        }
        Ok(())
    }

    /// Tells the user once that the output lacks a node.
    pub(crate) fn report_missing(&self, node: &str, error: &anyhow::Error) {
        if self.missing.borrow_mut().insert(node.to_owned()) {
            eprintln!(
                "skep: no answer from node {node}: {}",
                printable(&crate::describe(error))
            );
        }
    }

    /// The exit code of a command that returned `code`. Forgets the nodes that did not answer.
    pub(crate) fn exit_code(&self, code: ExitCode) -> ExitCode {
        if !self.missing.take().is_empty() && code == ExitCode::SUCCESS {
            ExitCode::from(EXIT_PARTIAL)
        } else {
            code
        }
    }

    /// Prints the rows of a noun.
    pub(crate) async fn list<T: Row>(
        &self,
        noun: &str,
        query: &[(&str, &str)],
        table: fn(&[T]) -> Text,
    ) -> Result<ExitCode> {
        self.rows(async |source| source.get(noun, query).await, table)
            .await
    }

    /// Prints the rows of the chosen node, or the merged rows of all nodes.
    pub(crate) async fn rows<T: Row>(
        &self,
        read: impl AsyncFn(&Source) -> Result<Vec<T>>,
        table: fn(&[T]) -> Text,
    ) -> Result<ExitCode> {
        self.show(&self.collect(read).await?, table)
    }

    /// Prints a noun that is one object. For the cluster, it is a list of the distinct answers.
    pub(crate) async fn one<T: Row>(
        &self,
        noun: &str,
        query: &[(&str, &str)],
        text: fn(&T) -> Text,
    ) -> Result<ExitCode> {
        if let Some(source) = self.chosen().await? {
            return self.out.one(&source.get(noun, query).await?, text);
        }
        let rows = self
            .collect(async |source| Ok(vec![source.get::<T>(noun, query).await?]))
            .await?;
        self.show(&rows, |rows| {
            Text::Plain(
                rows.iter()
                    .map(|row| text(row).render(self.out.is_wide()))
                    .collect(),
            )
        })
    }

    /// Reads, merges, filters and sorts rows.
    pub(crate) async fn collect<T: Row>(
        &self,
        read: impl AsyncFn(&Source) -> Result<Vec<T>>,
    ) -> Result<Rows<T>> {
        if let Some(source) = self.chosen().await? {
            return Ok(Rows {
                rows: self.out.choose(read(&source).await?)?,
                merged: None,
            });
        }

        let mut merger = Merger::default();
        self.for_each(read, |node, rows| merger.add(node, &rows))
            .await?;
        let mut merged = merger.finish::<T>(!self.missing.borrow().is_empty());
        merged.rows = self.out.choose(merged.rows)?;
        Ok(Rows {
            rows: merged.decode()?,
            merged: Some(merged),
        })
    }

    /// Prints the result of [`Context::collect`].
    pub(crate) fn show<T: Row>(
        &self,
        rows: &Rows<T>,
        table: impl Fn(&[T]) -> Text,
    ) -> Result<ExitCode> {
        match &rows.merged {
            Some(merged) => self.out.print(&merged.rows, || {
                merged.text(&rows.rows, table, self.out.is_wide())
            }),
            None => self.out.print(&rows.rows, || table(&rows.rows)),
        }
    }
}

/// Rows that are ready to be printed.
pub(crate) struct Rows<T> {
    pub(crate) rows: Vec<T>,
    /// The same rows with their nodes, if the cluster was asked.
    pub(crate) merged: Option<Merged>,
}

/// Asks several nodes at a time, and yields their answers as they arrive.
pub(crate) fn ask<T, F: AsyncFn(&Source) -> Result<T>>(
    sources: &[(String, Source)],
    read: &F,
) -> impl Stream<Item = (String, Result<T>)> {
    futures::stream::iter(sources)
        .map(move |(node, source)| async move { (node.clone(), read(source).await) })
        .buffer_unordered(NODES_AT_ONCE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::printer::Format;

    #[test]
    fn only_bare_names_get_the_namespace() {
        let place = Place {
            namespace: Some("shop".to_owned()),
            cluster: true,
            ..Place::default()
        };
        let cx = Context::new(place, Printer::new_plain(Format::Table));
        for bare in ["web", "web:http", "web:53/UDP"] {
            assert_eq!(cx.qualify(bare), format!("shop/{bare}"));
        }
        for other in [
            "a/web:80",
            "10.0.0.1",
            "10.0.0.1:53/UDP",
            "fd00::1",
            "[fd00::1]:80",
            "node:30080",
        ] {
            assert_eq!(cx.qualify(other), other);
        }
    }
}
