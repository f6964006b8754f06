//! Admission plugins, with the names and order of upstream's `pkg/kubeapiserver/options`.
//!
//! There are two phases. Mutating plugins change an object after it was defaulted and before it is
//! prepared and validated. Validating plugins run after validation and may refuse it. Each plugin
//! is a plain function over [`Attributes`] and reads other objects from the watch cache. Policies
//! follow the plugins of their phase, and then webhooks are called. Quotas are charged last.

mod address_lease;
mod addresses;
mod certificates;
mod config;
mod devices;
mod dry_run;
mod field_limits;
mod grants;
mod holders;
mod ingress;
mod lifecycle;
mod limits;
mod node;
mod node_restriction;
mod pod_certificates;
mod podsecurity;
mod policy;
mod priority;
mod quota;
mod request;
mod resize;
mod review;
mod runtime;
mod scale_target;
mod service_account;
mod storage;
mod tolerations;
mod topology;
mod untyped;
mod webhook;

use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use ipnet::IpNet;
use skep_admission_policy::Reinvocation;
use skep_registry::{Object, Registry};
use skep_store::Revision;

pub use self::dry_run::DryRunAdvisor;
pub(crate) use self::holders::Holders;
pub(crate) use self::policy::Policies;
pub(crate) use self::quota::Charges;
pub(crate) use self::request::{Options, Request};
pub(crate) use self::untyped::Untyped;
pub(crate) use self::webhook::Webhooks;

use crate::authz::Authorizers;
use crate::extension::ExtensionClients;
use crate::object::Served;
use crate::response::status::ApiError;
use crate::storage::{Storage, Target};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Create,
    Update,
    Delete,
    /// `exec`, `attach`, `portforward` and `proxy`. The new object has the options.
    Connect,
}

impl Operation {
    /// The operation's name in webhook rules.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Create => "CREATE",
            Self::Update => "UPDATE",
            Self::Delete => "DELETE",
            Self::Connect => "CONNECT",
        }
    }
}

/// The attributes of a request under admission.
#[derive(Clone, Copy)]
pub(crate) struct Attributes<'a> {
    pub request: &'a Request,
    pub operation: Operation,
    pub target: &'a Target,
    /// The stored object, if there is one.
    pub old: Option<&'a dyn Object>,
    /// The `generateName` of the object. Only set in the mutating phase.
    pub prefix: Option<&'a str>,
}

impl Attributes<'_> {
    /// Whether this writes objects of a resource, and not a subresource.
    pub(crate) fn is_for(&self, group: &str, plural: &str) -> bool {
        let served = &self.target.served;
        self.request.subresource.is_empty() && served.group == group && served.plural == plural
    }

    /// Whether this is a review of a token or of access. No webhook or policy sees these, since a
    /// broken one would lock everybody out.
    fn is_review(&self) -> bool {
        let group = &self.target.served.group;
        *group == "authentication.k8s.io" || *group == "authorization.k8s.io"
    }

    /// The object's name in errors. As upstream, the mutating phase gives only the prefix of a
    /// generated name, so that events for repeated rejections are aggregated.
    fn name(&self) -> &str {
        self.prefix.unwrap_or(&self.target.name)
    }

    /// A plugin's refusal. `why` follows `… is forbidden: `.
    pub(crate) fn forbidden(&self, why: &str) -> ApiError {
        ApiError::forbidden(
            &self.target.served.plural,
            &self.target.served.group,
            self.name(),
            why,
        )
    }
}

/// Maximum passes of the mutating phase. It reruns if a policy or webhook changed the object.
const MUTATIONS_MAX: usize = 2;

/// Sets defaults on the object, or rejects it.
type Mutate = fn(&Admission, &Attributes<'_>, &mut dyn Object) -> Result<(), ApiError>;
/// May refuse the write. A deletion has no new object.
type Validate = fn(&Admission, &Attributes<'_>, Option<&dyn Object>) -> Result<(), ApiError>;

/// Mutating plugins by upstream's names. They run only on create and update.
const MUTATING: &[(&str, Mutate)] = &[
    ("NamespaceLifecycle", lifecycle::admit),
    ("LimitRanger", limits::fill),
    ("ServiceAccount", service_account::admit),
    ("NodeRestriction", node_restriction::admit),
    ("TaintNodesByCondition", node::taint),
    ("Priority", priority::fill),
    ("DefaultTolerationSeconds", tolerations::fill),
    ("DefaultStorageClass", storage::fill_class),
    ("DroppedDataSource", storage::warn_of_data_source),
    ("StorageObjectInUseProtection", storage::protect),
    ("RuntimeClass", runtime::fill),
    ("DefaultIngressClass", ingress::fill_class),
    (topology::NAME, topology::fill),
];

/// Validating plugins by upstream's names.
const VALIDATING: &[(&str, Validate)] = &[
    ("NamespaceLifecycle", lifecycle::check_delete),
    ("LimitRanger", limits::check),
    ("NodeRestriction", node_restriction::check_delete),
    ("PodSecurity", podsecurity::check),
    ("Priority", priority::check),
    ("PersistentVolumeClaimResize", storage::check_growth),
    ("RuntimeClass", runtime::check),
    ("CertificateApproval", certificates::check_approval),
    ("CertificateSigning", certificates::check_signing),
    ("ClusterTrustBundleAttest", certificates::check_attest),
    ("CertificateSubjectRestriction", certificates::check_subject),
    ("PodResizeValidator", resize::check),
    (field_limits::NAME, field_limits::check),
    (addresses::DENY_EXTERNAL_IPS, addresses::deny_external_ips),
    (addresses::NAME, addresses::check),
    (grants::NAME, grants::check),
    (scale_target::NAME, scale_target::check),
    (pod_certificates::NAME, pod_certificates::check_signing),
    (devices::NAME, devices::check),
    (policy::expressions::NAME, policy::expressions::check),
];

/// The resources that plugins look up. One that is not served counts as empty.
pub(crate) struct Admission {
    storage: Arc<Storage>,
    authorizers: Arc<Authorizers>,
    policies: Policies,
    webhooks: Webhooks,
    extensions: Arc<ExtensionClients>,
    ingress_classes: Option<Served>,
    limit_ranges: Option<Served>,
    namespaces: Option<Served>,
    nodes: Option<Served>,
    pods: Option<Served>,
    priority_classes: Option<Served>,
    resource_quotas: Option<Served>,
    runtime_classes: Option<Served>,
    service_accounts: Option<Served>,
    storage_classes: Option<Served>,
    holders: Holders,
    pod_security: config::PodSecurity,
    pod_ranges: Vec<(IpNet, u8)>,
    external_ip_cidrs: Vec<IpNet>,
    allocates_pod_cidrs: bool,
    quota_locks: quota::QuotaLocks,
    /// Names of the plugins that are turned off.
    disabled: Vec<String>,
    pub advisor: OnceLock<Weak<dyn DryRunAdvisor>>,
}

impl Admission {
    pub(crate) fn new(
        storage: Arc<Storage>,
        (authorizers, holders): (Arc<Authorizers>, Holders),
        (policies, webhooks, extensions): (Policies, Webhooks, Arc<ExtensionClients>),
        registry: &Registry,
        options: &crate::Options,
    ) -> Result<Self, crate::options::Error> {
        let pod_security = options
            .access
            .admission_config
            .as_deref()
            .map(config::PodSecurity::read)
            .transpose()?;
        let mut disabled = options.disabled_admission.clone();
        disabled
            .extend((!options.deny_external_ips).then(|| addresses::DENY_EXTERNAL_IPS.to_owned()));
        let find = |group, plural| Served::find(registry, group, "v1", plural);
        Ok(Self {
            storage,
            authorizers,
            policies,
            webhooks,
            extensions,
            ingress_classes: find("networking.k8s.io", "ingressclasses"),
            limit_ranges: find("", "limitranges"),
            namespaces: find("", "namespaces"),
            nodes: find("", "nodes"),
            pods: find("", "pods"),
            priority_classes: find("scheduling.k8s.io", "priorityclasses"),
            resource_quotas: find("", "resourcequotas"),
            runtime_classes: find("node.k8s.io", "runtimeclasses"),
            service_accounts: find("", "serviceaccounts"),
            storage_classes: find("storage.k8s.io", "storageclasses"),
            quota_locks: quota::QuotaLocks::default(),
            holders,
            allocates_pod_cidrs: options.allocates_pod_cidrs,
            pod_ranges: options.pod_ranges.clone(),
            external_ip_cidrs: options.external_ip_cidrs.clone(),
            disabled,
            pod_security: pod_security.unwrap_or_default(),
            advisor: OnceLock::new(),
        })
    }

    /// The precondition of a create transaction: the namespace's key and revision.
    pub(crate) fn namespace(
        &self,
        attributes: &Attributes<'_>,
    ) -> Result<Option<(Bytes, Revision)>, ApiError> {
        if self.is_enabled("NamespaceLifecycle") {
            lifecycle::condition(self, attributes)
        } else {
            Ok(None)
        }
    }

    pub(crate) fn authorizers(&self) -> &Authorizers {
        &self.authorizers
    }

    fn is_enabled(&self, plugin: &str) -> bool {
        self.disabled.iter().all(|disabled| disabled != plugin)
    }

    /// The mutating phase: plugins, policies, then webhooks. If a policy or a webhook changes the
    /// object, all run again. Deletions have no new object, and pass only the webhooks.
    pub(crate) async fn mutate(
        &self,
        attributes: &Attributes<'_>,
        object: Option<&mut Box<dyn Object>>,
    ) -> Result<(), ApiError> {
        self.mutate_with(attributes, object, true).await
    }

    /// `plugins` says whether the plugins have rules for the object.
    async fn mutate_with(
        &self,
        attributes: &Attributes<'_>,
        mut object: Option<&mut Box<dyn Object>>,
        plugins: bool,
    ) -> Result<(), ApiError> {
        let mut webhooks = self.webhooks.mutation();
        let mut policies = Reinvocation::default();
        for round in 0..MUTATIONS_MAX {
            policies.is_second = round > 0;
            if let Some(object) = object.as_deref_mut() {
                if plugins {
                    self.fill(attributes, &mut **object).await?;
                }
                self.policies
                    .mutate(self, attributes, object, &mut policies)?;
            }
            if !webhooks
                .run(self, attributes, object.as_deref_mut())
                .await?
                && !policies.is_needed
            {
                break;
            }
        }
        Ok(())
    }

    /// Runs the mutating plugins.
    async fn fill(
        &self,
        attributes: &Attributes<'_>,
        object: &mut dyn Object,
    ) -> Result<(), ApiError> {
        if self.is_enabled("ServiceAccount") {
            service_account::wait(self, attributes, object).await;
        }
        for (plugin, mutate) in MUTATING
            .iter()
            .filter(|(plugin, _)| self.is_enabled(plugin))
        {
            ensure_awaited()?;
            mutate(self, attributes, object)
                .inspect_err(|error| refused(attributes, plugin, error))?;
        }
        Ok(())
    }

    /// The validating phase: plugins, policies, then webhooks. Deletions have no new object.
    pub(crate) async fn validate(
        &self,
        attributes: &Attributes<'_>,
        object: Option<&dyn Object>,
    ) -> Result<(), ApiError> {
        for (plugin, validate) in VALIDATING
            .iter()
            .filter(|(plugin, _)| self.is_enabled(plugin))
        {
            ensure_awaited()?;
            validate(self, attributes, object)
                .inspect_err(|error| refused(attributes, plugin, error))?;
        }
        self.review(attributes, object).await
    }

    /// Runs the validating policies and webhooks.
    async fn review(
        &self,
        attributes: &Attributes<'_>,
        object: Option<&dyn Object>,
    ) -> Result<(), ApiError> {
        self.policies.validate(self, attributes, object)?;
        self.webhooks.validate(self, attributes, object).await
    }

    /// Whether policies or webhooks have rules for the request's resource.
    pub(crate) fn has_reviews(&self, attributes: &Attributes<'_>) -> bool {
        self.policies.concern(attributes) || self.webhooks.concern(attributes)
    }

    /// Both phases for an object that is not stored, such as the options of a connection. The
    /// plugins have no rules for these. Returns the object as policies and webhooks have changed
    /// it.
    pub(crate) async fn admit(
        &self,
        attributes: &Attributes<'_>,
        mut object: Box<dyn Object>,
    ) -> Result<Box<dyn Object>, ApiError> {
        self.mutate_with(attributes, Some(&mut object), false)
            .await?;
        self.review(attributes, Some(&*object)).await?;
        Ok(object)
    }
}

/// Ends the admission of a request whose client has gone.
fn ensure_awaited() -> Result<(), ApiError> {
    if crate::limits::is_abandoned() {
        return Err(ApiError::timeout("the client has gone"));
    }
    Ok(())
}

fn refused(attributes: &Attributes<'_>, plugin: &str, error: &ApiError) {
    let user = &attributes.request.user.name;
    tracing::debug!(
        plugin,
        user,
        key = attributes.target.key(),
        %error,
        "admission plugin rejected a request"
    );
}
