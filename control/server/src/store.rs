//! The cluster's store: embedded, or an external etcd. Also a standalone store.

use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, anyhow, bail, ensure};
use futures::future::BoxFuture;
use skep_apiserver::StoreOverride;
use skep_backup::Schedule;
use skep_etcd::etcdserverpb::MemberAddRequest;
use skep_etcd::etcdserverpb::cluster_client::ClusterClient;
use skep_etcd::{Client, ClientOptions, Credentials};
use skep_https::{ClientAuth, ServerTls};
use skep_raft::{Compactor, Retention, Store};
use skep_store::{Compare, CompareOp, CompareTarget, Op, Storage, Txn};
use tokio::net::UnixListener;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::pki::{self, Ca, Phase, Pki};
use crate::{FOUNDER, discovery, membership, startup};

/// Added to the revision of a restored store that is ahead of the clock. More than any cluster has
/// written since the snapshot.
const REVISIONS_SKIPPED: u64 = 1_000_000_000;

/// The key in an external etcd that holds the CA hash of the cluster that owns it.
const OWNER_KEY: &str = "/skep/authority";
/// A marker in the state directory of a server that has used an external etcd.
const OUTSIDE_FILE: &str = "store-is-outside";

/// The disk space that a server holds for Leases, revocations and wakes. It is released when
/// something else has filled the disk.
#[doc(alias = "limit")]
const BALLAST_BYTES: u64 = 64 << 20;

/// The location of a cluster's state.
#[derive(Debug)]
pub enum StoreOptions {
    /// In the state directory.
    Embedded(Embedded),
    /// In an external etcd.
    Etcd {
        /// Connection settings.
        client: ClientOptions,
        /// Whether this server compacts history. Otherwise etcd must.
        compact: bool,
    },
}

impl StoreOptions {
    /// The size of the store that namespaces and nodes share. An external etcd has its own quota,
    /// which is at most the default one if it follows etcd's advice.
    pub(crate) fn shared_bytes(&self) -> Option<u64> {
        match self {
            Self::Embedded(embedded) => Some(embedded.quota_bytes).filter(|bytes| *bytes > 0),
            Self::Etcd { .. } => Some(skep_shares::STORED_BY_NAMESPACE.total),
        }
    }
}

impl Default for StoreOptions {
    fn default() -> Self {
        StoreOptions::Embedded(Embedded::default())
    }
}

/// An external etcd for some resources.
#[derive(Debug)]
pub struct OverrideOptions {
    /// Each as `group/resource`.
    pub resources: Vec<String>,
    /// Connection settings.
    pub client: ClientOptions,
    /// Whether this server compacts history. Otherwise etcd must.
    pub compact: bool,
}

impl OverrideOptions {
    /// Waits until the etcd is reachable, and starts its compaction.
    pub(crate) async fn open(
        &self,
        tasks: &mut JoinSet<Result<()>>,
        stop: &CancellationToken,
    ) -> Result<StoreOverride> {
        let store = Client::new(&self.client)?;
        store.ready().await;
        if self.compact {
            tasks.spawn(compact(store.clone(), Retention::default(), stop.clone()));
        }
        Ok(StoreOverride {
            resources: self.resources.clone(),
            store: Arc::new(store),
        })
    }
}

/// Settings of the embedded store.
#[derive(Debug, Default)]
pub struct Embedded {
    /// The maximum data size, in bytes. 0 means no limit.
    pub quota_bytes: u64,
    /// The listener that serves etcd's API to other machines.
    pub listener: Option<TcpListener>,
    /// Further names and addresses of this machine, for the certificate of that listener.
    pub names: Vec<String>,
    /// Backups.
    pub backup: Option<Schedule>,
}

/// An open store.
pub(crate) enum ClusterStore {
    Embedded(Store),
    Etcd(Client),
}

impl ClusterStore {
    /// Opens the store, and starts the tasks that belong to it. `peer` is where other members reach
    /// the embedded one.
    pub(crate) async fn open(
        options: StoreOptions,
        peer: Option<SocketAddr>,
        (state_dir, pki): (&Path, &Pki),
        tasks: &mut JoinSet<Result<()>>,
        stop: &CancellationToken,
    ) -> Result<ClusterStore> {
        match options {
            StoreOptions::Embedded(options) => {
                let outside = state_dir.join(OUTSIDE_FILE);
                ensure!(
                    !outside.exists() || state_dir.join("store").exists(),
                    "this cluster uses an external etcd: pass --store at each start, or remove {} to start empty",
                    outside.display()
                );
                let store = open(&options, peer, state_dir, pki).await?;
                serve(&store, options, (state_dir, pki), tasks, stop).await?;
                tasks.spawn(compact(store.clone(), Retention::default(), stop.clone()));
                Ok(ClusterStore::Embedded(store))
            }
            StoreOptions::Etcd {
                client,
                compact: compacts,
            } => {
                let store = Client::new(&client)?;
                store.ready().await;
                claim(&store, state_dir, pki).await?;
                if compacts {
                    tasks.spawn(compact(store.clone(), Retention::default(), stop.clone()));
                }
                Ok(ClusterStore::Etcd(store))
            }
        }
    }

    pub(crate) fn storage(&self) -> Arc<dyn Storage> {
        match self {
            ClusterStore::Embedded(store) => Arc::new(store.clone()),
            ClusterStore::Etcd(client) => Arc::new(client.clone()),
        }
    }

    pub(crate) fn embedded(&self) -> Option<Store> {
        match self {
            ClusterStore::Embedded(store) => Some(store.clone()),
            ClusterStore::Etcd(_) => None,
        }
    }

    pub(crate) async fn shutdown(&self) -> Result<()> {
        match self {
            ClusterStore::Embedded(store) => store.shutdown().await.context("close the store"),
            ClusterStore::Etcd(_) => Ok(()),
        }
    }
}

/// Makes sure that only servers with the same keys use an etcd. Others could not read its Secrets.
async fn claim(store: &impl Storage, state_dir: &Path, pki: &Pki) -> Result<()> {
    let bundle = pki.authority(Ca::Cluster)?.bundle_pem();
    let when = |target, success| Txn {
        compare: vec![Compare {
            key: OWNER_KEY.into(),
            target,
            op: CompareOp::Equal,
        }],
        success,
        failure: Vec::new(),
    };
    let put = owner_update(discovery::ca_hash(&bundle)?);
    let hashes = discovery::ca_hashes(&bundle)?;
    let is_own = hashes
        .into_iter()
        .map(|own| when(CompareTarget::Value(own.into()), Vec::new()));
    // The final attempts cover a race with another server that has the same keys.
    for attempt in is_own
        .clone()
        .chain([when(CompareTarget::Version(0), vec![put])])
        .chain(is_own)
        .collect::<Vec<_>>()
    {
        if store
            .txn(attempt)
            .await
            .context("check which cluster owns the etcd")?
            .succeeded
        {
            return std::fs::write(state_dir.join(OUTSIDE_FILE), "")
                .context("record that the store is external");
        }
    }
    bail!(
        "the etcd belongs to a cluster with other keys: remove {} and use --join, or copy that cluster's pki/ there",
        state_dir.display()
    )
}

/// Assigns an external etcd to the cluster whose CA has this hash.
pub(crate) fn owner_update(hash: String) -> Op {
    Op::Put {
        key: OWNER_KEY.into(),
        value: hash.into(),
        lease: 0,
    }
}

/// Settings of a standalone store.
#[derive(Debug)]
pub struct StoreServerOptions {
    /// The directory of all state: `store/`, `pki/`.
    pub state_dir: PathBuf,
    /// The store.
    pub store: Embedded,
    /// How long history is kept. `None` leaves compaction to clients such as kube-apiserver.
    pub history: Option<Duration>,
    /// The peer address. `None` for a single-member store.
    pub peer: Option<SocketAddr>,
    /// A member that serves clients. A new store joins its cluster, and needs its `pki/`.
    pub join: Option<String>,
}

/// Runs a standalone store for remote API servers, until `stop`.
///
/// # Errors
/// The state cannot be read or written. The error names the directory.
#[inline(never)]
pub fn serve_store(
    options: StoreServerOptions,
    stop: CancellationToken,
) -> BoxFuture<'static, Result<()>> {
    // Boxed, so that it is compiled in this crate (ADR 361).
    Box::pin(serve_store_unboxed(options, stop))
}

async fn serve_store_unboxed(options: StoreServerOptions, stop: CancellationToken) -> Result<()> {
    let mut tasks = JoinSet::new();
    if let Some(member) = &options.join {
        join(member, options.peer, &options.state_dir)
            .await
            .context("join the store's cluster")?;
    }
    let pki = Pki::open(options.state_dir.join("pki"))?;
    let store = open(&options.store, options.peer, &options.state_dir, &pki).await?;
    serve(
        &store,
        options.store,
        (&options.state_dir, &pki),
        &mut tasks,
        &stop,
    )
    .await?;
    if let Some(age_max) = options.history {
        let retention = Retention {
            age_max,
            revisions_max: u64::MAX,
        };
        tasks.spawn(compact(store.clone(), retention, stop.clone()));
    }
    let mut outcome = Ok(());
    while let Some(task) = tasks.join_next().await {
        outcome = outcome.and(task.context("a store task panicked").flatten());
        // Tasks end early only if they fail.
        stop.cancel();
    }
    store.shutdown().await.context("close the store")?;
    outcome
}

/// Joins another store's cluster, unless this store is already a member.
async fn join(member: &str, peer: Option<SocketAddr>, state_dir: &Path) -> Result<()> {
    if membership::member_id(state_dir)?.is_some() {
        return Ok(());
    }
    let store = state_dir.join("store");
    ensure!(
        !store.exists(),
        "{} belongs to another cluster: remove it, or omit --join",
        store.display()
    );
    let peer = peer.context("this member has no peer address: set --peer-listen")?;
    let file = |name| state_dir.join("pki").join(name);
    let identity = Some((file("etcd-client.crt"), file("etcd-client.key")));
    let channel = skep_etcd::connect(
        member,
        &Credentials {
            ca: Some(file("etcd-ca.crt")),
            identity,
        },
    )?;
    let request = MemberAddRequest {
        peer_urls: vec![format!("https://{peer}")],
        is_learner: true,
    };
    let added = ClusterClient::new(channel).member_add(request).await;
    let added = added
        .map_err(|status| anyhow!("{}", status.message()))
        .with_context(|| format!("send join request to {member}"))?;
    let id = added
        .into_inner()
        .member
        .context("join response contains no member")?
        .id;
    membership::set_member_id(state_dir, id)
}

/// Opens the store, and waits for a quorum.
async fn open(
    options: &Embedded,
    peer: Option<SocketAddr>,
    state_dir: &Path,
    pki: &Pki,
) -> Result<Store> {
    let joined = membership::member_id(state_dir)?;
    let mut raft = skep_raft::Options::new(state_dir.join("store"), joined.unwrap_or(FOUNDER));
    raft.quota_bytes = options.quota_bytes;
    raft.ballast_bytes = BALLAST_BYTES;
    if let Some(address) = peer {
        // Servers that join get it, too, whether or not this one has clients.
        pki.authority(Ca::Etcd)?;
        let authority = pki.authority(Ca::Store)?;
        let name = skep_raft::SERVER_NAME;
        let server = authority.server_tls(&authority, ClientAuth::Required, move |ca| {
            ca.issue_server(name, &[], &[name], &[])
        })?;
        let client = authority.client_tls(&authority, move |ca| ca.issue_client(name, &[]))?;
        let listener = TcpListener::bind(address).with_context(|| {
            format!("listen on {address} for other members of the store: see --peer-port")
        })?;
        let transport = skep_raft::Tls::new(listener, server, client)
            .context("listen for other members of the store")?;
        let advertise = address.to_string();
        let join = joined.is_some();
        raft.peers = Some(skep_raft::Peers {
            advertise,
            join,
            transport: Arc::new(transport),
        });
    }
    let store = Store::open(raft).await.context("open the store")?;
    store.ready().await.context("wait for the store")?;
    Ok(store)
}

/// Makes the store of a new cluster from a snapshot, in a state directory without one. With
/// `keep_revision`, it continues with the snapshot's revisions: then no client may know later ones.
/// Blocks the thread.
///
/// # Errors
/// The snapshot is damaged, or there is a store already.
pub fn restore_store(snapshot: &Path, state_dir: &Path, keep_revision: bool) -> Result<()> {
    // Checked first, so that a corrupt file is not reported as a disk error.
    skep_etcd::snapshot::status(snapshot)
        .with_context(|| format!("read {}", snapshot.display()))?;
    let options = skep_raft::Options::new(state_dir.join("store"), FOUNDER);
    let restored = skep_raft::import(&options, |put| {
        let mut header = skep_etcd::snapshot::records(snapshot, put)?;
        if !keep_revision {
            // Clients that know later revisions are told to relist.
            header.revision = unused_revision(header.revision, SystemTime::now());
            header.compact_revision = header.revision;
        }
        Ok(header)
    });
    restored.with_context(|| format!("restore {}", snapshot.display()))
}

/// A revision that no client has seen, even after an earlier restore of the same snapshot: the Unix
/// time in microseconds, which grows faster than any store's revision and fits into an `f64`.
fn unused_revision(last: u64, now: SystemTime) -> u64 {
    let micros = now
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_micros();
    u64::try_from(micros)
        .ok()
        .filter(|micros| *micros > last)
        .unwrap_or(last.saturating_add(REVISIONS_SKIPPED))
}

/// The socket on which the embedded store serves etcd's API to this machine's administrator.
#[must_use]
pub fn store_socket(state_dir: &Path) -> PathBuf {
    state_dir.join("store.sock")
}

async fn serve(
    store: &Store,
    options: Embedded,
    (state_dir, pki): (&Path, &Pki),
    tasks: &mut JoinSet<Result<()>>,
    stop: &CancellationToken,
) -> Result<()> {
    let socket = store_socket(state_dir);
    let address = options
        .listener
        .as_ref()
        .map(TcpListener::local_addr)
        .transpose()?;
    let url = address.map_or_else(
        || format!("unix://{}", socket.display()),
        |address| format!("https://{address}"),
    );
    let url_ref = &url;
    let start = || async move {
        anyhow::Ok(
            skep_etcd::Server::new(Arc::new(store.clone()), url_ref, state_dir.join("store"))
                .await?,
        )
    };
    let server = startup::retry(start).await?;
    tasks.spawn(fail_with(store.clone(), stop.clone()));
    match bind(&socket) {
        Ok(listener) => {
            let server = server.clone();
            let stop = stop.clone();
            tasks.spawn(async move {
                server
                    .serve_socket(listener, stop)
                    .await
                    .context("serve the store's socket")
            });
        }
        Err(error) => {
            tracing::warn!(
                socket = %socket.display(),
                %error,
                "failed to bind the store's socket; `skep store` needs --endpoints"
            );
        }
    }
    if let (Some(listener), Some(address)) = (options.listener, address) {
        let tls = tls(pki, address, &options.names)?;
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let stop = stop.clone();
        tracing::info!(url, "serving the etcd API");
        tasks.spawn(async move {
            server.serve(listener, tls, stop).await;
            Ok(())
        });
    }
    if let Some(schedule) = options.backup {
        let member =
            skep_etcd::connect(&format!("unix://{}", socket.display()), &Default::default())?;
        let stop = stop.clone();
        tasks.spawn(async move {
            let run = || skep_backup::run(member.clone(), schedule.clone(), stop.clone());
            skep_supervisor::supervise("backup", &stop, run).await;
            Ok(())
        });
    }
    Ok(())
}

/// Only this user can connect.
fn bind(socket: &Path) -> std::io::Result<UnixListener> {
    use std::os::unix::fs::PermissionsExt;

    // A killed server leaves its socket. The store's lock has shown that there is no other one.
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(socket)?;
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

/// TLS for etcd's API. Clients need a certificate of `etcd-ca`, a CA of its own, because they may
/// do everything. There is one in `etcd-client.crt` and `etcd-client.key`.
fn tls(pki: &Pki, address: SocketAddr, names: &[String]) -> Result<ServerTls> {
    write_client_files(pki)?;
    let mut addresses = vec![IpAddr::from([127, 0, 0, 1])];
    let mut hosts = vec!["localhost"];
    addresses.extend(Some(address.ip()).filter(|ip| !ip.is_unspecified() && !ip.is_loopback()));
    for name in names {
        match name.parse() {
            Ok(address) => addresses.push(address),
            Err(_) => hosts.push(name),
        }
    }
    let hosts: Vec<String> = hosts.into_iter().map(str::to_owned).collect();
    let authority = pki.authority(Ca::Etcd)?;
    authority.server_tls(&authority, ClientAuth::Required, move |ca| {
        let hosts: Vec<&str> = hosts.iter().map(String::as_str).collect();
        ca.issue_server("skep-etcd", &[], &hosts, &addresses)
    })
}

fn write_client_files(pki: &Pki) -> Result<()> {
    let client = pki
        .authority(Ca::Etcd)?
        .issue_client("skep-etcd-client", &[])?;
    pki::write_private(&pki.dir().join("etcd-client.crt"), &client.certificate_pem)?;
    pki::write_private(&pki.dir().join("etcd-client.key"), &client.key_pem)
}

/// Replaces the certificate for etcd's clients, if there is one, while new keys are being issued.
pub(crate) fn renew_client_files(pki: &Pki) -> Result<()> {
    let is_due = pki
        .version()
        .is_some_and(|version| version.phase == Phase::Issue);
    if is_due && pki.dir().join("etcd-client.crt").exists() {
        write_client_files(pki)
    } else {
        Ok(())
    }
}

/// Exits the process when the store fails, because only a restart can reopen it.
async fn fail_with(store: Store, stop: CancellationToken) -> Result<()> {
    stop.run_until_cancelled(store.failed())
        .await
        .map_or(Ok(()), |error| Err(error.into()))
}

/// Compacts history that no watch needs any more.
async fn compact(store: impl Storage, retention: Retention, stop: CancellationToken) -> Result<()> {
    let mut compactor = Compactor::new(retention);
    let mut every = tokio::time::interval(compactor.interval());
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            _ = every.tick() => {}
        }
        if let Err(error) = compactor.compact(&store).await {
            tracing::warn!(%error, "compaction failed");
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_backup::Place;
    use skep_store::Range;

    use super::*;

    /// A standalone store, a client on its socket, and its stop token.
    async fn serve(state_dir: &Path, backup: Option<Schedule>) -> (Client, impl AsyncFnOnce()) {
        let store = Embedded {
            backup,
            ..Embedded::default()
        };
        run(StoreServerOptions {
            state_dir: state_dir.to_owned(),
            store,
            history: None,
            peer: None,
            join: None,
        })
        .await
    }

    async fn run(options: StoreServerOptions) -> (Client, impl AsyncFnOnce()) {
        let stop = CancellationToken::new();
        let socket = store_socket(&options.state_dir);
        let mut serving = tokio::spawn(serve_store(options, stop.clone()));
        let endpoints = vec![format!("unix://{}", socket.display())];
        let client = Client::new(&ClientOptions {
            endpoints,
            ..ClientOptions::default()
        })
        .unwrap();
        tokio::select! {
            () = client.ready() => {}
            ended = &mut serving => panic!("the store did not start: {ended:?}"),
        }
        (client, async move || {
            stop.cancel();
            serving.await.unwrap().unwrap();
        })
    }

    fn put(key: &'static str) -> Txn {
        Txn {
            success: vec![Op::Put {
                key: key.into(),
                value: "v".into(),
                lease: 0,
            }],
            ..Txn::default()
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_etcd_and_its_servers_stay_together() {
        let [etcd, first, stranger] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let (client, stop) = serve(etcd.path(), None).await;
        let [own, other] =
            [&first, &stranger].map(|dir| Pki::open(dir.path().join("pki")).unwrap());
        claim(&client, first.path(), &own).await.unwrap();
        assert!(
            claim(&client, stranger.path(), &other)
                .await
                .unwrap_err()
                .to_string()
                .contains("--join")
        );
        own.begin(1, own.successors(1).unwrap()).unwrap();
        own.advance(Phase::Issue).unwrap();
        claim(&client, first.path(), &own).await.unwrap();
        let mut tasks = JoinSet::new();
        let never = CancellationToken::new();
        let empty = ClusterStore::open(
            StoreOptions::default(),
            None,
            (first.path(), &own),
            &mut tasks,
            &never,
        )
        .await;
        assert!(empty.is_err_and(|error| error.to_string().contains("--store")));
        stop().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backup_becomes_a_new_cluster() {
        let old = tempfile::tempdir().unwrap();
        let new = tempfile::tempdir().unwrap();
        let backups = tempfile::tempdir().unwrap();
        let (client, stop) = serve(old.path(), None).await;
        let revision = client.txn(put("a")).await.unwrap().revision;
        stop().await;

        let place = Place::Directory(backups.path().to_owned());
        let schedule = Schedule {
            place,
            interval: Duration::from_secs(3600),
            keep: 1,
            scratch: old.path().to_owned(),
        };
        let (client, stop) = serve(old.path(), Some(schedule)).await;
        let backup = loop {
            let mut files = std::fs::read_dir(backups.path())
                .unwrap()
                .map(|file| file.unwrap().path());
            if let Some(file) =
                files.find(|file| file.extension().is_some_and(|kind| kind == "snapshot"))
            {
                break file;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        client.txn(put("later")).await.unwrap();
        stop().await;

        restore_store(&backup, new.path(), false).unwrap();
        let error = format!(
            "{:#}",
            restore_store(&backup, new.path(), false).unwrap_err()
        );
        assert!(error.contains("already contains a store"), "{error}");
        let (client, stop) = serve(new.path(), None).await;
        let found = client
            .range(Range {
                end: Some("\0".into()),
                ..Range::default()
            })
            .await
            .unwrap();
        assert_eq!(
            found
                .kvs
                .iter()
                .map(|kv| (&kv.key[..], kv.mod_revision))
                .collect::<Vec<_>>(),
            [(&b"a"[..], revision)]
        );
        // A client that has seen the later key must relist.
        let mut watch = client.watch("a".into(), None, revision + 2);
        let ended = futures::StreamExt::next(&mut watch).await.unwrap();
        assert!(
            matches!(ended, Err(skep_store::StoreError::Compacted { .. })),
            "{ended:?}"
        );
        assert!(client.txn(put("b")).await.unwrap().revision > revision + REVISIONS_SKIPPED);
        stop().await;
    }

    #[test]
    fn a_second_restore_of_a_snapshot_repeats_no_revision() {
        let at = |seconds| {
            SystemTime::UNIX_EPOCH
                .checked_add(Duration::from_secs(seconds))
                .unwrap()
        };
        let first = unused_revision(7, at(1_800_000_000));
        assert_eq!(unused_revision(7, at(1_800_000_001)), first + 1_000_000);
        assert_eq!(
            unused_revision(first, at(0)),
            first + REVISIONS_SKIPPED,
            "the clock was reset"
        );
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_standalone_store_gets_a_second_member() {
        let first = tempfile::tempdir().unwrap();
        let second = tempfile::tempdir().unwrap();
        let peer = || {
            skep_guard::free_ports()
                .map(|[port]| Some(([127, 0, 0, 1], port).into()))
                .unwrap()
        };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let store = Embedded {
            listener: Some(listener),
            ..Embedded::default()
        };
        let state_dir = first.path().to_owned();
        let founder = run(StoreServerOptions {
            state_dir,
            store,
            history: None,
            peer: peer(),
            join: None,
        })
        .await;
        founder.0.txn(put("a")).await.unwrap();

        std::fs::create_dir(second.path().join("pki")).unwrap();
        for file in std::fs::read_dir(first.path().join("pki")).unwrap() {
            let file = file.unwrap();
            std::fs::copy(
                file.path(),
                second.path().join("pki").join(file.file_name()),
            )
            .unwrap();
        }
        let state_dir = second.path().to_owned();
        let store = Embedded::default();
        let options = StoreServerOptions {
            state_dir,
            store,
            history: None,
            peer: peer(),
            join: Some(url),
        };
        let joined = run(options).await;
        let all = Range {
            end: Some("\0".into()),
            ..Range::default()
        };
        assert_eq!(joined.0.range(all.clone()).await.unwrap().count, 1);
        joined.0.txn(put("b")).await.unwrap();
        assert_eq!(founder.0.range(all).await.unwrap().count, 2);
        joined.1().await;
        founder.1().await;
    }
}
