//! The server: its components, startup, and in-process clients.

mod chain;
mod fairness;
mod listen;
mod non_resource;
mod site;

use std::convert::Infallible;
use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::time::Instant;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use http::{Request, Response};
use skep_encryption::{Encryption, Store};
use skep_registry::Registry;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::fairness::Fairness;
pub use self::site::{Caller, Site};
use crate::admission::{Admission, Holders, Policies, Webhooks};
use crate::aggregation::{self, Aggregator, Remotes};
use crate::audit::AuditLog;
use crate::authn::{Configured, ObjectRef, ServiceAccountTokens, TokenAuthenticator, TokenWebhook};
use crate::authz::{Authorizers, Order};
use crate::cache::{Cache, ChangeFeed, EventHandler, FeedSource, Layout, reflector};
use crate::controller::peers::Peers;
use crate::controller::{address, bootstrap, definitions, expiry};
use crate::discovery::openapi::Documents;
use crate::extension::{ExtensionClients, WebhookServer};
use crate::limits::Limits;
use crate::object::Served;
use crate::options::config_file::{self, ConfigFile};
use crate::options::{Error, Options};
use crate::request::UserInfo;
use crate::resource::KubeletClient;
use crate::resource::resource_metrics::Sampler;
use crate::response::{self, Body};
use crate::storage::pools::Ranges;
use crate::storage::{Converter, Storage};
use crate::write::Writer;
use crate::{component, task};

/// The Kubernetes API. Clones share one server.
#[derive(Clone)]
pub struct ApiServer {
    pub(crate) inner: Arc<Inner>,
    /// Sites served alongside the API.
    pub(crate) sites: Vec<Arc<dyn Site>>,
    pub(crate) revoked: Option<skep_https::Revoked>,
    pub(crate) on_certificate: Option<Arc<dyn Fn(&skep_https::Credential) + Send + Sync>>,
}

/// The state that the handler chain uses.
pub(crate) struct Inner {
    pub documents: Arc<Documents>,
    pub writer: Arc<Writer>,
    pub authorizers: Arc<Authorizers>,
    pub aggregator: Arc<Aggregator>,
    pub kubelet: Option<KubeletClient>,
    pub sampler: Option<Arc<Sampler>>,
    pub nodes: Option<Served>,
    pub pods: Option<Served>,
    pub endpoints: Option<Served>,
    pub bindings: Option<Served>,
    pub tokens: TokenAuthenticator,
    pub advertise: Option<std::net::SocketAddr>,
    pub peers: Option<Arc<Peers>>,
    pub fairness: Arc<Fairness>,
    pub audit: Option<AuditLog>,
    pub limits: Arc<Limits>,
    /// This value, for requests that move to another thread.
    pub shared: Weak<Inner>,
    stop: CancellationToken,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

impl ApiServer {
    /// Loads the watch cache, and creates the default objects, such as the system namespaces and
    /// the Service `kubernetes`.
    ///
    /// # Errors
    /// The store cannot be read or written.
    pub async fn start(
        options: Options,
        registry: Arc<Registry>,
        store: impl skep_store::Storage,
    ) -> Result<Self, Error> {
        Self::start_boxed(options, registry, Arc::new(store)).await
    }

    #[inline(never)]
    fn start_boxed(
        options: Options,
        registry: Arc<Registry>,
        store: Arc<dyn skep_store::Storage>,
    ) -> BoxFuture<'static, Result<Self, Error>> {
        // Boxed, so that it is compiled in this crate (ADR 361).
        Box::pin(Self::start_unboxed(options, registry, store))
    }

    async fn start_unboxed(
        options: Options,
        registry: Arc<Registry>,
        store: Arc<dyn skep_store::Storage>,
    ) -> Result<Self, Error> {
        let stop = CancellationToken::new();
        // A failed start leaves no tasks behind, so the caller can try again.
        let stop_on_error = stop.clone().drop_guard();
        let store = open_encrypted(store, options.encryption_config.as_deref(), &stop).await?;
        let registry = Arc::new(Registry::clone(&registry).with(vec![skep_crd::definitions()]));
        let authorizers = Arc::new(Authorizers::default());
        let policies = Policies::default();
        let webhooks = Webhooks::default();
        let remotes = Arc::new(Remotes::default());
        let fairness = Arc::new(Fairness::new(options.requests_max));
        let holders = Holders::default();
        let handlers = [
            holders.event_handlers(&registry),
            authorizers.event_handlers(&registry),
            policies.event_handlers(&registry),
            webhooks.event_handlers(&registry),
            fairness::event_handlers(&fairness, &registry),
            aggregation::event_handlers(&remotes, &registry),
        ];
        let (cache, overrides) =
            load_cache(&options, &registry, handlers.concat(), &store, &stop).await?;
        let key = options.service_account_key.as_deref();
        let accounts = ServiceAccountTokens::new(&registry, key, &options.access.service_accounts)?;
        let ranges = Ranges {
            service_cidrs: options.service_cidrs.clone(),
            node_ports: options.node_ports.clone(),
        };
        let audit = options
            .audit
            .as_ref()
            .map(|audit| AuditLog::start(audit, &cache, &stop))
            .transpose()?;
        let tokens = token_authenticator(&options, &registry, &cache, accounts, &stop)?;
        if let Some(path) = &options.access.authorization_config {
            let cache = Arc::clone(&cache);
            authorizers.set_order(config_file::live(path, &stop, move |text| {
                Order::parse(text, &cache)
            })?);
        }
        let extensions = Arc::new(ExtensionClients::new(&cache, None));
        let converter = Converter::new(&cache, Arc::clone(&extensions));
        let aggregator = ExtensionClients::new(&cache, options.proxy_identity.clone());
        let aggregator = Arc::new(Aggregator::new(remotes, aggregator));
        let storage = Arc::new(Storage {
            store,
            overrides,
            cache,
            ranges,
            converter,
            quota_bytes: options.store_quota_bytes,
        });
        let indexes = (Arc::clone(&authorizers), holders);
        let reviewers = (policies, webhooks, extensions);
        let admission = Admission::new(
            Arc::clone(&storage),
            indexes,
            reviewers,
            &registry,
            &options,
        )?;
        let writer = Arc::new(Writer {
            storage,
            admission,
            pacing: Default::default(),
            precedence: Default::default(),
        });
        let restored = address::restore_all(&writer, &registry).await;
        restored.map_err(|error| Error::Bootstrap {
            kind: "ipaddresses",
            name: String::new(),
            reason: error.to_string(),
        })?;
        bootstrap::ensure(&writer, &registry, &options).await?;
        bootstrap::ensure_api_services_at_start(&writer).await?;
        bootstrap::ensure_policy(&writer, &registry).await?;
        let peers = Peers::new(&writer, &registry, &options).map(Arc::new);
        if let Some(peers) = &peers {
            let joined = peers.join().await;
            joined.map_err(|error| Error::Bootstrap {
                kind: "endpoints",
                name: "kubernetes".to_owned(),
                reason: error.to_string(),
            })?;
            let peers = Arc::clone(peers);
            task::spawn("peers", &stop, move || Arc::clone(&peers).run());
        }
        bootstrap::start(&writer, &registry, &options, &stop);
        expiry::start(&writer, Served::all(&registry), &stop);
        definitions::start(&writer, &registry, &stop);
        address::start(&writer, &registry, &stop);
        aggregation::start(&aggregator, &writer, &registry, &stop);
        let nodes = Served::find(&registry, "", "v1", "nodes");
        let kubelet = options.kubelet_client.clone().map(KubeletClient::new);
        let sampler = kubelet.clone().zip(nodes.clone());
        let sampler = sampler
            .map(|(kubelet, nodes)| Sampler::new(kubelet, &writer.storage.cache, nodes, &stop));
        let server = Self {
            sites: Vec::new(),
            revoked: None,
            on_certificate: None,
            inner: Arc::new_cyclic(|shared| Inner {
                nodes,
                pods: Served::find(&registry, "", "v1", "pods"),
                endpoints: Served::find(&registry, "", "v1", "endpoints"),
                bindings: Served::find(&registry, "", "v1", "bindings"),
                tokens,
                writer,
                authorizers,
                aggregator,
                kubelet,
                sampler: sampler.map(Arc::new),
                advertise: options.advertise,
                peers,
                fairness,
                audit,
                limits: Limits::start(&stop),
                shared: Weak::clone(shared),
                stop: stop_on_error.disarm(),
                documents: Arc::default(),
            }),
        };
        Ok(server)
    }

    /// A client in this process. Its requests take the same path as others, but need no socket.
    #[must_use]
    pub fn client(&self, user: &str, groups: &[&str]) -> kube::Client {
        kube::Client::new(self.service(user, groups), "default")
    }

    /// The service behind [`ApiServer::client`], for callers that add a layer.
    #[must_use]
    pub fn service(
        &self,
        user: &str,
        groups: &[&str],
    ) -> impl tower::Service<
        Request<kube::client::Body>,
        Response = Response<Body>,
        Error = Infallible,
        Future: Send + 'static,
    > + Clone
    + Send
    + use<> {
        InProcess {
            server: self.clone(),
            user: Arc::new(UserInfo::authenticated(user, groups)),
        }
    }

    /// Asks an advisor about dry runs, for as long as it exists. Only the first call has an effect.
    pub fn set_advisor(&self, advisor: Weak<dyn crate::admission::DryRunAdvisor>) {
        self.inner.writer.admission.advisor.get_or_init(|| advisor);
    }

    /// The changes of these resources as one sequence. No authorization applies.
    #[must_use]
    pub fn feed(&self, sources: &[FeedSource]) -> ChangeFeed {
        ChangeFeed::new(Arc::clone(&self.inner.writer.storage.cache), sources)
    }

    /// Issues a service account token for a Secret in the account's namespace. The token is valid
    /// as long as the Secret contains it.
    ///
    /// # Errors
    /// Signing failed.
    pub fn secret_token(
        &self,
        namespace: &str,
        (name, uid): (&str, &str),
        secret: &str,
    ) -> Result<String, String> {
        let account = ObjectRef {
            name: name.to_owned(),
            uid: uid.to_owned(),
        };
        let token = self
            .inner
            .tokens
            .accounts
            .issue_legacy(namespace, &account, secret);
        token.map_err(|error| error.to_string())
    }

    /// Replaces the keys of service account tokens, PKCS#8 in PEM. The first one signs, and its
    /// `kid` is returned. Tokens of keys that are not in the text are refused from now on.
    ///
    /// # Errors
    /// The text has no key, or one that is not ECDSA P-256.
    pub fn replace_token_keys(&self, pem: &str) -> Result<String, Error> {
        Ok(self.inner.tokens.accounts.replace_keys(pem)?)
    }

    /// Sends clients of the Service `kubernetes` to the cluster's other API servers, before this
    /// one stops. Returns whether there are others.
    pub async fn withdraw(&self) -> bool {
        match &self.inner.peers {
            Some(peers) => peers.withdraw().await,
            None => false,
        }
    }

    /// Ends all watches and the task that follows the store. The cache then serves no more
    /// requests.
    pub fn shutdown(&self) {
        self.inner.stop.cancel();
    }

    /// Handles one request. `user` comes from the connection, and `stop` ends streams.
    pub(crate) async fn answer(
        &self,
        request: Request<Body>,
        user: Arc<UserInfo>,
        stop: CancellationToken,
    ) -> Response<Body> {
        chain::answer(&self.inner, request, user, stop).await
    }

    /// A token that is cancelled with the server, and can be cancelled on its own.
    pub(crate) fn stop_token(&self) -> CancellationToken {
        self.inner.stop.child_token()
    }
}

/// Loads the watch cache from all stores. Also returns the stores beside the main one.
async fn load_cache(
    options: &Options,
    registry: &Arc<Registry>,
    handlers: Vec<(Served, Arc<dyn EventHandler>)>,
    main: &Store,
    stop: &CancellationToken,
) -> Result<(Arc<Cache>, Vec<Store>), Error> {
    let layout = Layout::new(&options.overrides, registry)
        .map_err(|(resource, reason)| Error::Override { resource, reason })?;
    let cache = Arc::new(Cache::new(Arc::clone(registry), handlers, layout));
    let mut overrides = Vec::new();
    for other in &options.overrides {
        overrides.push(
            open_encrypted(
                Arc::clone(&other.store),
                options.encryption_config.as_deref(),
                stop,
            )
            .await?,
        );
    }
    for store in [main].into_iter().chain(&overrides).cloned().enumerate() {
        reflector::start(Arc::clone(&cache), store, stop.clone())
            .await
            .map_err(Error::Load)?;
    }
    Ok((cache, overrides))
}

/// Opens the store with the encryption configuration, which is reloaded on change.
async fn open_encrypted(
    store: impl skep_store::Storage,
    file: Option<&Path>,
    stop: &CancellationToken,
) -> Result<Store, Error> {
    let Some(path) = file else {
        return Ok(Store::new(store, Encryption::default()).await);
    };
    let (file, encryption) = ConfigFile::read(path, Encryption::parse)?;
    let store = Store::new(store, encryption).await;
    let keys = store.clone();
    file.follow(stop, Encryption::parse, move |encryption| {
        let keys = keys.clone();
        async move { keys.replace(encryption).await }
    });
    Ok(store)
}

/// Builds the token authenticator, including anonymous access, from the configured files.
fn token_authenticator(
    options: &Options,
    registry: &Registry,
    cache: &Arc<Cache>,
    accounts: ServiceAccountTokens,
    stop: &CancellationToken,
) -> Result<TokenAuthenticator, Error> {
    let anonymous = options.anonymous_auth;
    let configured = match &options.access.authentication_config {
        None => Arc::new(ArcSwap::from_pointee(Configured::new(anonymous))),
        Some(path) => {
            let issuers = options.access.service_accounts.issuers.clone();
            let cache = Arc::clone(cache);
            config_file::live(path, stop, move |text| {
                Configured::parse(text, &issuers, anonymous, &cache)
            })?
        }
    };
    let webhook = options.access.token_webhook.clone().map(|path| {
        let cache = Arc::clone(cache);
        let ttl = options.access.token_webhook_ttl;
        let file = path.clone();
        config_file::live(&path, stop, move |text| {
            WebhookServer::parse(text, &file, &cache).map(|server| TokenWebhook::new(server, ttl))
        })
    });
    Ok(TokenAuthenticator::new(
        registry,
        accounts,
        configured,
        webhook.transpose()?,
    ))
}

impl Inner {
    /// The served resources.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.writer.storage.cache.registry()
    }
}

/// The server as a tower service, for clients in this process.
#[derive(Clone)]
struct InProcess {
    server: ApiServer,
    user: Arc<UserInfo>,
}

impl tower::Service<Request<kube::client::Body>> for InProcess {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<kube::client::Body>) -> Self::Future {
        // The user name goes into `User-Agent`, and from there into managed fields.
        let program = self
            .user
            .name
            .rsplit(':')
            .next()
            .and_then(|name| http::HeaderValue::from_str(name).ok());
        if let (http::header::Entry::Vacant(agent), Some(program)) = (
            request.headers_mut().entry(http::header::USER_AGENT),
            program,
        ) {
            agent.insert(program);
        }
        skep_telemetry::send_span(&tracing::Span::current(), request.headers_mut());
        let server = self.server.clone();
        let user = Arc::clone(&self.user);
        let began = Instant::now();
        // A separate task, so that one caller's requests can use all CPUs.
        let answer = AbortOnDropHandle::new(tokio::spawn(async move {
            let stop = server.stop_token();
            let method = request.method().clone();
            let client = component::of_user(&user.name);
            let response = server
                .answer(request.map(response::boxed), user, stop)
                .await;
            client.observe_request(
                &method,
                "in-process",
                Some(response.status()),
                began.elapsed(),
            );
            response
        }));
        Box::pin(async move {
            match answer.await {
                Ok(response) => Ok(response),
                // Panics are caught in the task, so this is a runtime shutdown, which also drops
                // the caller.
                Err(_) => std::future::pending().await,
            }
        })
    }
}
