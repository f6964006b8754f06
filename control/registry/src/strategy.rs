//! The interface between the API server's request path and the kinds.

use std::any::Any;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use skep_schema::{Definitions, ObjectShape};

use crate::decode::{StrictErrors, decode_json};
use crate::metadata::MetadataField;

/// Whether objects are namespaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// `/api/v1/namespaces/{namespace}/{plural}/{name}`.
    Namespaced,
    /// `/api/v1/{plural}/{name}`.
    Cluster,
}

/// A subresource, served below the path of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subresource {
    /// Get, update and patch of `status` alone.
    Status,
    /// `autoscaling/v1` Scale.
    Scale,
    /// POST of a `v1` Binding (pods).
    Binding,
    /// The container's log, from the node (pods).
    Log,
    /// Runs a command in a container, through an upgraded connection to the node (pods).
    Exec,
    /// Attaches to the streams of a running container (pods).
    Attach,
    /// Forwards connections to the ports of a pod (pods).
    PortForward,
    /// Forwards HTTP requests to the object (pods, services, nodes).
    Proxy,
    /// PUT of `spec.finalizers` (namespaces).
    Finalize,
    /// POST of an `authentication.k8s.io/v1` TokenRequest (service accounts).
    Token,
    /// Get, update and patch of the approval (certificate signing requests).
    Approval,
    /// Get, update and patch of the ephemeral containers (pods).
    EphemeralContainers,
    /// Get, update and patch of the containers' requests and limits (pods).
    Resize,
    /// POST of a `policy/v1` Eviction (pods).
    Eviction,
}

impl Subresource {
    /// The name in paths.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Status => "status",
            Self::Scale => "scale",
            Self::Binding => "binding",
            Self::Log => "log",
            Self::Exec => "exec",
            Self::Attach => "attach",
            Self::PortForward => "portforward",
            Self::Proxy => "proxy",
            Self::Finalize => "finalize",
            Self::Approval => "approval",
            Self::Token => "token",
            Self::EphemeralContainers => "ephemeralcontainers",
            Self::Resize => "resize",
            Self::Eviction => "eviction",
        }
    }
}

/// The verbs of most resources.
pub const ALL_VERBS: &[&str] = &[
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "update",
    "watch",
];

/// A served resource: its names and its strategy.
pub struct Resource {
    /// API group; empty for the core group.
    pub group: Cow<'static, str>,
    /// API version, e.g. `v1`.
    pub version: Cow<'static, str>,
    /// CamelCase kind.
    pub kind: Cow<'static, str>,
    /// The kind of the resource's lists.
    pub list_kind: Cow<'static, str>,
    /// Lower-case plural, as in paths.
    pub plural: Cow<'static, str>,
    /// Lower-case singular.
    pub singular: Cow<'static, str>,
    /// Short names for `kubectl`.
    pub short_names: Vec<Cow<'static, str>>,
    /// Categories, e.g. `all`.
    pub categories: Vec<Cow<'static, str>>,
    /// Namespaced or not.
    pub scope: Scope,
    /// The subresources that are served.
    pub subresources: Cow<'static, [Subresource]>,
    /// The defining CustomResourceDefinition; `None` for built-in resources.
    pub definition: Option<Arc<str>>,
    /// A number that no other resource of this process has had. [`Registry`](crate::Registry) sets
    /// it.
    pub slot: usize,
    /// The supported verbs.
    pub verbs: &'static [&'static str],
    /// The kind-specific behaviour.
    pub strategy: Box<dyn Strategy>,
}

impl Resource {
    /// Whether objects are stored, rather than generated for each response.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        self.verbs.contains(&"watch")
    }

    /// The group under which objects are stored.
    #[must_use]
    pub fn stored_group(&self) -> &str {
        match self.strategy.stored_api_version() {
            Some(version) => version.split_once('/').map_or("", |(group, _)| group),
            None => &self.group,
        }
    }
}

/// A decoded API object of any kind.
pub trait Object: Any + Send + Sync {
    /// The object's metadata.
    fn meta(&self) -> &ObjectMeta;
    /// The object's metadata, mutable.
    fn meta_mut(&mut self) -> &mut ObjectMeta;
    /// The object as JSON, with `apiVersion`, `kind` and `metadata` first.
    fn to_value(&self) -> Value;
    /// The object as clients get it, with the nulls that Go writes. In the metadata, an empty
    /// `resourceVersion` comes first.
    fn to_json(&self) -> Vec<u8>;
    /// Like [`Object::to_json`], with only the fields that are set.
    fn to_plain_json(&self) -> Vec<u8> {
        self.to_json()
    }
    /// A copy.
    fn clone_object(&self) -> Box<dyn Object>;
}

/// A decoded object with the errors of strict decoding.
pub struct Decoded {
    /// The object.
    pub object: Box<dyn Object>,
    /// Unknown and duplicate fields.
    pub strict_errors: StrictErrors,
}

/// The input does not have the registered type.
#[derive(Debug, thiserror::Error)]
#[error("{path}: {message}")]
pub struct DecodeError {
    /// The path of the wrong field; empty for the whole object.
    pub path: String,
    /// The message, e.g. `invalid type: string "3", expected i32`.
    pub message: String,
}

/// Kubernetes' `field.ErrorType`. Its `reason` is in `status.details.causes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FieldErrorKind {
    /// `FieldValueRequired`
    Required,
    /// `FieldValueInvalid`
    Invalid,
    /// `FieldValueTypeInvalid`
    TypeInvalid,
    /// `FieldValueDuplicate`
    Duplicate,
    /// `FieldValueNotFound`
    NotFound,
    /// `FieldValueNotSupported`
    NotSupported,
    /// `FieldValueForbidden`
    Forbidden,
    /// `FieldValueTooLong`
    TooLong,
    /// `FieldValueTooMany`
    TooMany,
    /// `InternalError`
    Internal,
}

/// One reason why an object is invalid, and one cause of the response's status 422.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {message}")]
pub struct FieldError {
    /// The type of error.
    pub kind: FieldErrorKind,
    /// Path of the field, e.g. `spec.ports[0].port`.
    pub field: String,
    /// Upstream's message body, e.g.
    /// `Invalid value: 70000: must be between 1 and 65535, inclusive`.
    pub message: String,
}

/// The user who sends the request, for kinds that record it.
#[derive(Clone, Copy, Debug)]
pub struct Requester<'a> {
    /// The user's name.
    pub user: &'a str,
    /// The user's groups.
    pub groups: &'a [String],
    /// The user's UID, or an empty string.
    pub uid: &'a str,
    /// Other attributes of the user.
    pub extra: &'a BTreeMap<String, Vec<String>>,
}

/// A value that only one object can have, such as a cluster IP. Claims are written and removed in
/// the transaction of their object, so two servers cannot allocate the same value. The claim of a
/// cluster IP is the IPAddress of that name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Claim {
    /// [`CLUSTER_IPS`], `nodeports`, `podcidrs`.
    pub pool: &'static str,
    /// The value as it appears in the object, e.g. `10.96.0.10`, `30080`.
    pub value: String,
}

/// The pool of all cluster IPs.
pub const CLUSTER_IPS: &str = "clusterips";

/// Values in use, and the ranges for new ones.
pub trait Pools {
    /// Whether another object holds the claim.
    fn is_claimed(&self, claim: &Claim) -> bool;
    /// The IP families that Services can have, `IPv4` or `IPv6`. The first one is the default.
    fn ip_families(&self) -> Vec<&'static str>;
    /// The ranges for cluster IPs, such as `10.96.0.0/16`, in the order in which they are used.
    fn service_cidrs(&self) -> Vec<ipnet::IpNet>;
    /// The range of node ports, inclusive.
    fn node_ports(&self) -> std::ops::RangeInclusive<u16>;
    /// A seed for the start of the search, different on each call.
    fn seed(&self) -> u64;
}

/// The result of [`Strategy::allocate`].
pub type Allocated = Result<(), Vec<FieldError>>;

/// The type of a printer column, in OpenAPI's terms.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnType {
    /// `string`
    String,
    /// `integer`
    Integer,
    /// `date`
    Date,
    /// `boolean`
    Boolean,
    /// `number`
    Number,
}

/// A column of the table that `kubectl get` prints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Column {
    /// Heading, e.g. `Ready`.
    pub name: Cow<'static, str>,
    /// Type of its cells.
    pub kind: ColumnType,
    /// `name` for the name column, else empty.
    pub format: Cow<'static, str>,
    /// The description for users.
    pub description: Cow<'static, str>,
    /// Columns with priority 0 are always shown, others with `-o wide`.
    pub priority: i32,
}

/// A cell: a string or a number.
pub type Cell = Value;

/// The `autoscaling/v1` Scale of an object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scale {
    /// `spec.replicas`
    pub replicas: i32,
    /// `status.replicas`
    pub status_replicas: i32,
    /// `status.selector`, in the string form.
    pub selector: String,
}

/// Kind-specific behaviour. Given an object of another kind, each method does nothing.
///
/// The order on create is `decode`, `default`, `prepare_for_create`, `allocate`, `validate`. On
/// update it is `decode`, `default`, `prepare_for_update` or `prepare_for_status_update`,
/// `allocate`, `validate_update`, which includes `validate`. The request path itself handles what
/// all objects share. It sets and protects name, namespace, uid, timestamps and resource version,
/// increases the generation if [`Strategy::spec_changed`], and validates `metadata`.
pub trait Strategy: Send + Sync {
    /// Decodes JSON. Unknown fields are reported, not refused.
    ///
    /// # Errors
    /// [`DecodeError`] with the path of a value of the wrong type.
    fn decode(&self, value: Value) -> Result<Decoded, DecodeError>;
    /// Decodes JSON text.
    ///
    /// # Errors
    /// [`DecodeError`] if a value has the wrong type, or the text is not JSON.
    fn decode_json(&self, json: &[u8]) -> Result<Decoded, DecodeError> {
        let (value, StrictErrors { duplicates, .. }) = decode_json(json)?;
        let mut decoded = self.decode(value)?;
        decoded.strict_errors.duplicates = duplicates;
        Ok(decoded)
    }
    /// The object in its stored version. `None` if only `apiVersion` differs.
    fn encode_stored(&self, _object: &dyn Object) -> Option<Box<dyn Object>> {
        None
    }
    /// Decodes a stored object.
    ///
    /// # Errors
    /// [`DecodeError`] if the stored value is not an object of this resource.
    fn decode_stored(&self, stored: Value) -> Result<Box<dyn Object>, DecodeError> {
        Ok(self.decode(stored)?.object)
    }
    /// Sets upstream's defaults.
    fn default(&self, object: &mut dyn Object);
    /// Clears fields that clients may not set on creation, such as the status, and sets initial
    /// values.
    fn prepare_for_create(&self, object: &mut dyn Object);
    /// Records who creates the object, whatever the client sent (certificate signing requests).
    fn set_requester(&self, object: &mut dyn Object, requester: &Requester<'_>);
    /// Restores from `old` the fields that an update of the main resource may not change, such as
    /// the status.
    fn prepare_for_update(&self, new: &mut dyn Object, old: &dyn Object);
    /// Restores everything from `old` except the status and the metadata that clients may change
    /// with it.
    fn prepare_for_status_update(&self, new: &mut dyn Object, old: &dyn Object);
    /// Metadata that [`Strategy::prepare_for_status_update`] restores.
    fn status_resets(&self) -> &'static [MetadataField];
    /// Sets the timestamps that the server records in the status. Runs after the object is
    /// prepared; `old` is `None` on creation.
    fn record_times(&self, _new: &mut dyn Object, _old: Option<&dyn Object>, _now: Timestamp) {}
    /// Restores everything from `old` except what the subresource may change. This is for
    /// subresources other than `status`.
    fn prepare_for_part_update(&self, part: Subresource, new: &mut dyn Object, old: &dyn Object);
    /// Allocates addresses and ports, or checks those that the client chose.
    ///
    /// # Errors
    /// Field errors if a requested value is taken or out of range, or the pool is exhausted.
    fn allocate(
        &self,
        new: &mut dyn Object,
        old: Option<&dyn Object>,
        pools: &dyn Pools,
    ) -> Allocated;
    /// Whether [`Strategy::allocate`] changes objects of this kind.
    fn allocates(&self) -> bool {
        false
    }
    /// The allocated values that an object holds.
    fn claims(&self, object: &dyn Object) -> Vec<Claim>;
    /// Validates a new object except its metadata.
    fn validate(&self, object: &dyn Object) -> Vec<FieldError>;
    /// Validates an update except the metadata. Immutable fields are checked, too.
    fn validate_update(&self, new: &dyn Object, old: &dyn Object) -> Vec<FieldError>;
    /// Validates an update of the status.
    fn validate_status_update(&self, new: &dyn Object, old: &dyn Object) -> Vec<FieldError>;
    /// Validates an update of a subresource other than `status`.
    fn validate_part_update(
        &self,
        part: Subresource,
        new: &dyn Object,
        old: &dyn Object,
    ) -> Vec<FieldError>;
    /// Validates `metadata.name`, which is a path segment already. Most kinds need a DNS subdomain,
    /// Services a DNS label. `prefix` is set for `generateName`.
    fn validate_name(&self, name: &str, prefix: bool) -> Vec<String>;
    /// Whether `metadata.generation` must increase.
    fn spec_changed(&self, new: &dyn Object, old: &dyn Object) -> bool;
    /// Whether an update creates an object that does not exist.
    fn creates_on_update(&self) -> bool;
    /// Whether clients can only replace an object with its `resourceVersion`.
    fn needs_version(&self) -> bool;
    /// Set if a deletion without a propagation policy orphans the dependents: the warning for it,
    /// which may be empty.
    fn orphans_by_default(&self) -> Option<&'static str> {
        None
    }
    /// Whether the response to a deletion is the deleted object instead of a Status.
    fn returns_deleted(&self) -> bool {
        false
    }
    /// Warnings for the client that creates or updates the object.
    fn warnings(&self, _new: &dyn Object, _old: Option<&dyn Object>) -> Vec<String> {
        Vec::new()
    }
    /// A deprecation warning for all clients of this version of the resource.
    fn deprecation(&self) -> Option<&str> {
        None
    }
    /// Whether finalizers need no domain.
    fn takes_any_finalizer(&self) -> bool {
        false
    }
    /// Why no object can be created: the definition is being deleted.
    fn refuses_creation(&self) -> Option<&'static str> {
        None
    }
    /// `apiVersion` of the stored objects, if it can differ from the served one. Then objects are
    /// decoded and get their defaults again when they are read from the store.
    fn stored_api_version(&self) -> Option<&str> {
        None
    }
    /// Whether a webhook converts stored objects of other versions. Without one, the versions
    /// differ only in `apiVersion`.
    fn has_converter(&self) -> bool {
        false
    }
    /// The TTL of an object since its last write; `None` means that it never expires.
    fn time_to_live(&self) -> Option<Duration>;
    /// The grace period of a deletion in seconds. Only pods have one: the requested one or the
    /// spec's, and 0 without a node.
    fn grace_period_seconds(&self, object: &dyn Object, requested: Option<i64>) -> i64;
    /// The finalizers in the spec, which keep a namespace until they are removed.
    fn spec_finalizers(&self, object: &dyn Object) -> Vec<String>;
    /// Called once when a deletion begins and the object stays. Namespaces get the phase
    /// `Terminating`.
    fn begin_deletion(&self, object: &mut dyn Object);
    /// Binds a pod to a node: sets `spec.nodeName` and the condition `PodScheduled`.
    ///
    /// # Errors
    /// Upstream's message for the 409, if the pod is already bound or is being deleted.
    fn bind(&self, object: &mut dyn Object, node: &str, now: Timestamp) -> Result<(), String>;
    /// The `scale` subresource, for kinds that have it.
    fn scale(&self, object: &dyn Object) -> Option<Scale>;
    /// Sets the desired number of replicas.
    fn set_replicas(&self, object: &mut dyn Object, replicas: i32);
    /// The table's columns: `Name` first, and `Age` if upstream has it.
    fn columns(&self) -> &[Column];
    /// Cells for [`Strategy::columns`].
    fn row(&self, object: &dyn Object, now: Timestamp) -> Vec<Cell>;
    /// The values for field selectors, with those of the metadata.
    fn fields(&self, object: &dyn Object) -> Vec<(Cow<'static, str>, String)>;
    /// The supported field selectors. Others get a 400.
    fn field_names(&self) -> Vec<&str>;
    /// The shape of the objects, for patches and field ownership.
    fn shape(&self) -> ObjectShape;
    /// Adds the schemas of the objects and of their lists. Returns the name of the former.
    fn define(&self, definitions: &mut Definitions) -> String;
}
