//! Responses with upstream's `Status`, reasons and messages.

use http::StatusCode;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    ListMeta, Status, StatusCause, StatusDetails,
};
use skep_registry::{FieldError, FieldErrorKind, Resource};

/// The error of a failed request.
#[derive(Clone, Debug)]
pub(crate) struct ApiError(Box<Status>);

impl From<Status> for ApiError {
    fn from(status: Status) -> Self {
        Self(Box::new(status))
    }
}

impl std::fmt::Display for ApiError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.0.message.as_deref().unwrap_or_default())
    }
}

/// `deployments.apps`, or `pods` for the core group.
pub(crate) fn qualified(resource: &Resource) -> String {
    dotted(&resource.plural, &resource.group)
}

fn dotted(name: &str, group: &str) -> String {
    if group.is_empty() {
        name.to_owned()
    } else {
        format!("{name}.{group}")
    }
}

fn cause(reason: &str, message: impl Into<String>, field: Option<String>) -> StatusCause {
    StatusCause {
        field,
        message: Some(message.into()),
        reason: Some(reason.to_owned()),
    }
}

fn some(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

impl ApiError {
    pub(crate) fn new(code: StatusCode, reason: &str, message: impl Into<String>) -> Self {
        Self(Box::new(Status {
            code: Some(code.as_u16().into()),
            details: None,
            message: Some(message.into()),
            metadata: ListMeta::default(),
            reason: some(reason),
            status: Some("Failure".to_owned()),
        }))
    }

    fn details(mut self, kind: &str, group: &str, name: &str) -> Self {
        let details = self.0.details.get_or_insert_default();
        details.kind = some(kind);
        details.group = some(group);
        details.name = some(name);
        self
    }

    fn causes(mut self, causes: Vec<StatusCause>) -> Self {
        self.0.details.get_or_insert_default().causes = Some(causes);
        self
    }

    /// The refusal of a validating policy, which can choose the reason.
    pub(crate) fn by_policy(mut self, refusal: skep_admission_policy::Refusal) -> Self {
        let code = match refusal.reason.as_str() {
            "Unauthorized" => StatusCode::UNAUTHORIZED,
            "Forbidden" => StatusCode::FORBIDDEN,
            "RequestEntityTooLarge" => StatusCode::PAYLOAD_TOO_LARGE,
            _ => StatusCode::UNPROCESSABLE_ENTITY,
        };
        self.0.code = Some(code.as_u16().into());
        self.0.reason = Some(refusal.reason);
        self.causes(vec![StatusCause {
            message: Some(refusal.message),
            ..StatusCause::default()
        }])
    }

    /// The refusal of a mutating policy. Upstream has another code and message there.
    pub(crate) fn by_mutating_policy(mut self, refusal: skep_admission_policy::Refusal) -> Self {
        self.0.message = Some(refusal.message.clone());
        self.0.reason = Some(refusal.reason);
        self.causes(vec![StatusCause {
            message: Some(refusal.message),
            ..StatusCause::default()
        }])
    }

    /// Adds a cause that clients recognise.
    pub(crate) fn because(self, reason: &str) -> Self {
        self.causes(vec![StatusCause {
            field: None,
            message: None,
            reason: Some(reason.to_owned()),
        }])
    }

    fn retry_after(mut self, seconds: i32) -> Self {
        self.0.details.get_or_insert_default().retry_after_seconds = Some(seconds);
        self
    }

    pub(crate) fn with_continue(mut self, token: String) -> Self {
        self.0.metadata.continue_ = Some(token);
        self
    }

    pub(crate) fn code(&self) -> StatusCode {
        self.0
            .code
            .and_then(|c| u16::try_from(c).ok())
            .and_then(|c| StatusCode::from_u16(c).ok())
            .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
    }

    pub(crate) fn is(&self, reason: &str) -> bool {
        self.0.reason.as_deref() == Some(reason)
    }

    /// Whether an object of the resource `plural` is missing, and not one that it refers to.
    pub(crate) fn is_not_found(&self, plural: &str) -> bool {
        let kind = self
            .0
            .details
            .as_ref()
            .and_then(|details| details.kind.as_deref());
        self.code() == StatusCode::NOT_FOUND && kind.is_none_or(|kind| kind == plural)
    }

    pub(crate) fn status(&self) -> &Status {
        &self.0
    }

    pub(crate) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "BadRequest", message)
    }

    pub(crate) fn unauthorized() -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "Unauthorized", "Unauthorized")
    }

    /// `why` follows `… is forbidden: `.
    pub(crate) fn forbidden(plural: &str, group: &str, name: &str, why: &str) -> Self {
        let subject = dotted(plural, group);
        let message = if name.is_empty() {
            format!("{subject} is forbidden: {why}")
        } else {
            format!("{subject} \"{name}\" is forbidden: {why}")
        };
        Self::new(StatusCode::FORBIDDEN, "Forbidden", message).details(plural, group, name)
    }

    pub(crate) fn forbidden_path(why: &str) -> Self {
        Self::new(
            StatusCode::FORBIDDEN,
            "Forbidden",
            format!("forbidden: {why}"),
        )
        .details("", "", "")
    }

    pub(crate) fn namespace_terminating(resource: &Resource, name: &str, namespace: &str) -> Self {
        let why = format!(
            "unable to create new content in namespace {namespace} because it is being terminated"
        );
        Self::forbidden(&resource.plural, &resource.group, name, &why).causes(vec![cause(
            "NamespaceTerminating",
            format!("namespace {namespace} is being terminated"),
            Some("metadata.namespace".to_owned()),
        )])
    }

    pub(crate) fn not_found(plural: &str, group: &str, name: &str) -> Self {
        let message = format!("{} \"{name}\" not found", dotted(plural, group));
        Self::new(StatusCode::NOT_FOUND, "NotFound", message).details(plural, group, name)
    }

    pub(crate) fn object_not_found(resource: &Resource, name: &str) -> Self {
        Self::not_found(&resource.plural, &resource.group, name)
    }

    pub(crate) fn no_such_path() -> Self {
        Self::new(
            StatusCode::NOT_FOUND,
            "NotFound",
            "the server could not find the requested resource",
        )
        .details("", "", "")
    }

    pub(crate) fn method_not_allowed() -> Self {
        let message = "the server does not allow this method on the requested resource";
        Self::new(StatusCode::METHOD_NOT_ALLOWED, "MethodNotAllowed", message).details("", "", "")
    }

    pub(crate) fn not_acceptable(accepted: &str) -> Self {
        let message = format!("only the following media types are accepted: {accepted}");
        Self::new(StatusCode::NOT_ACCEPTABLE, "NotAcceptable", message)
    }

    pub(crate) fn already_exists(resource: &Resource, name: &str) -> Self {
        let message = format!("{} \"{name}\" already exists", qualified(resource));
        Self::new(StatusCode::CONFLICT, "AlreadyExists", message).details(
            &resource.plural,
            &resource.group,
            name,
        )
    }

    /// An applied configuration changes fields that other managers own. Each conflict has a message
    /// and a field.
    pub(crate) fn apply_conflict(
        message: String,
        conflicts: impl Iterator<Item = (String, String)>,
    ) -> Self {
        let causes = conflicts
            .map(|(message, field)| cause("FieldManagerConflict", message, Some(field)))
            .collect();
        Self::new(StatusCode::CONFLICT, "Conflict", message).causes(causes)
    }

    /// `why` follows `Operation cannot be fulfilled on …: `.
    pub(crate) fn conflict(resource: &Resource, name: &str, why: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} \"{name}\": {why}",
            qualified(resource)
        );
        Self::new(StatusCode::CONFLICT, "Conflict", message).details(
            &resource.plural,
            &resource.group,
            name,
        )
    }

    /// The same, for an object by its names.
    pub(crate) fn conflict_of(plural: &str, group: &str, name: &str, why: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} \"{name}\": {why}",
            dotted(plural, group)
        );
        Self::new(StatusCode::CONFLICT, "Conflict", message).details(plural, group, name)
    }

    pub(crate) fn modified(resource: &Resource, name: &str) -> Self {
        let why = "the object has been modified; please apply your changes to the latest version and try again";
        Self::conflict(resource, name, why)
    }

    pub(crate) fn expired(message: impl Into<String>) -> Self {
        Self::new(StatusCode::GONE, "Expired", message)
    }

    pub(crate) fn too_large(limit: usize) -> Self {
        let message = format!("Request entity too large: limit is {limit}");
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "RequestEntityTooLarge",
            message,
        )
    }

    pub(crate) fn unsupported_media_type(accepted: &str) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {accepted}"
        );
        Self::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "UnsupportedMediaType",
            message,
        )
    }

    /// A 422 with a cause for each error.
    pub(crate) fn invalid(kind: &str, group: &str, name: &str, errors: &[FieldError]) -> Self {
        let mut messages: Vec<String> = errors
            .iter()
            .map(|e| format!("{}: {}", e.field, e.message))
            .collect();
        messages.dedup();
        let list = match messages.as_slice() {
            [one] => one.clone(),
            many => format!("[{}]", many.join(", ")),
        };
        let causes = errors
            .iter()
            .map(|e| cause(reason(e.kind), e.message.clone(), some(&e.field)))
            .collect();
        let message = format!("{} \"{name}\" is invalid: {list}", dotted(kind, group));
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
            .details(kind, group, name)
            .causes(causes)
    }

    /// The patch cannot be applied to the current object.
    pub(crate) fn unprocessable_patch() -> Self {
        let message = "the server rejected our request due to an error in our request";
        Self::new(StatusCode::UNPROCESSABLE_ENTITY, "Invalid", message)
    }

    pub(crate) fn too_many_requests() -> Self {
        let message = "Too many requests, please try again later.";
        Self::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message).retry_after(1)
    }

    /// The pod may not be evicted now. `seconds` says when to retry, if known.
    pub(crate) fn disruption(why: String, seconds: Option<i32>) -> Self {
        let message = "Cannot evict pod as it would violate the pod's disruption budget.";
        let refused = Self::new(StatusCode::TOO_MANY_REQUESTS, "TooManyRequests", message)
            .causes(vec![cause("DisruptionBudget", why, None)]);
        match seconds {
            Some(seconds) => refused.retry_after(seconds),
            None => refused,
        }
    }

    /// An eviction that fails because the status of its budget is invalid.
    pub(crate) fn broken_budget(budget: &str, why: &str) -> Self {
        let message =
            format!("The disruption budget {budget} does not allow evicting pods currently: {why}");
        Self::forbidden("poddisruptionbudget", "policy", budget, why).causes(vec![cause(
            "DisruptionBudget",
            message,
            None,
        )])
    }

    pub(crate) fn internal(error: &dyn std::fmt::Display) -> Self {
        let message = format!("Internal error occurred: {error}");
        let causes = vec![StatusCause {
            message: Some(error.to_string()),
            ..StatusCause::default()
        }];
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "InternalError", message).causes(causes)
    }

    /// An error without a reason.
    pub(crate) fn unnamed(message: &str) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "", message)
    }

    pub(crate) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "ServiceUnavailable",
            message,
        )
        .retry_after(1)
    }

    pub(crate) fn timeout(message: &str) -> Self {
        let message = format!("Timeout: {message}");
        Self::new(StatusCode::GATEWAY_TIMEOUT, "Timeout", message).details("", "", "")
    }

    pub(crate) fn version_too_large(requested: u64, current: u64) -> Self {
        Self::timeout(&format!(
            "Too large resource version: {requested}, current: {current}"
        ))
        .causes(vec![cause(
            "ResourceVersionTooLarge",
            "Too large resource version",
            None,
        )])
        .retry_after(1)
    }

    /// How many seconds the client should wait before it retries.
    pub(crate) fn retry_after_seconds(&self) -> Option<i32> {
        self.0.details.as_ref()?.retry_after_seconds
    }
}

impl From<skep_https::Refusal> for ApiError {
    fn from(refusal: skep_https::Refusal) -> Self {
        Self::new(
            StatusCode::TOO_MANY_REQUESTS,
            "TooManyRequests",
            refusal.to_string(),
        )
        .retry_after(1)
    }
}

/// The panic's message may quote objects of other users, so only the log has it.
impl From<skep_supervisor::Panic> for ApiError {
    fn from(_: skep_supervisor::Panic) -> Self {
        Self::internal(&"the request panicked; this is a bug in Skep, see the server's log")
    }
}

/// Returns an error if validation found any.
pub(crate) fn reject_invalid(
    resource: &Resource,
    name: &str,
    errors: &[FieldError],
) -> Result<(), ApiError> {
    if errors.is_empty() {
        Ok(())
    } else {
        Err(ApiError::invalid(
            &resource.kind,
            &resource.group,
            name,
            errors,
        ))
    }
}

/// The response to a deletion that removed the object.
pub(crate) fn success(resource: &Resource, name: &str, uid: Option<String>) -> Status {
    Status {
        details: Some(StatusDetails {
            group: some(&resource.group),
            kind: some(&resource.plural),
            name: some(name),
            uid,
            ..StatusDetails::default()
        }),
        status: Some("Success".to_owned()),
        ..Status::default()
    }
}

/// The response to a POST that stores no object: a binding or an eviction.
pub(crate) fn created() -> Status {
    Status {
        status: Some("Success".to_owned()),
        code: Some(201),
        ..Status::default()
    }
}

fn reason(kind: FieldErrorKind) -> &'static str {
    match kind {
        FieldErrorKind::Required => "FieldValueRequired",
        FieldErrorKind::Invalid => "FieldValueInvalid",
        FieldErrorKind::TypeInvalid => "FieldValueTypeInvalid",
        FieldErrorKind::Duplicate => "FieldValueDuplicate",
        FieldErrorKind::NotFound => "FieldValueNotFound",
        FieldErrorKind::NotSupported => "FieldValueNotSupported",
        FieldErrorKind::Forbidden => "FieldValueForbidden",
        FieldErrorKind::TooLong => "FieldValueTooLong",
        FieldErrorKind::TooMany => "FieldValueTooMany",
        FieldErrorKind::Internal => "InternalError",
    }
}
