//! `serviceaccounts/NAME/token`: issues a token for a service account, bound to an object if the
//! request names one.

use http::{Response, StatusCode};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::authentication::v1::{
    BoundObjectReference, TokenRequest, TokenRequestSpec, TokenRequestStatus,
};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::Deserialize;
use serde_json::Value;
use skep_registry::{FieldError, FieldErrorKind};

use super::subresource::admit_posted;
use super::{Context, encoder};
use crate::authn::{ObjectRef, PrivateClaims};
use crate::authz::Action;
use crate::cache::Cache;
use crate::object::Served;
use crate::object::pod_references::{account_of, references, token_audiences};
use crate::request::negotiate::Output;
use crate::request::{Call, UserInfo, input};
use crate::response::status::ApiError;
use crate::response::{self, Body};
use crate::storage::Target;

const EXPIRATION_S: i64 = 3_600;
const EXPIRATION_S_MIN: i64 = 600;
const EXPIRATION_S_MAX: i64 = 1 << 32;
/// The lifetime that the projected volume of every pod requests. Such tokens are valid for a year,
/// for clients that never read the file again. The kubelet renews them much earlier.
const PROJECTED_S: i64 = 3_607;
const EXTENDED: SignedDuration = SignedDuration::from_hours(365 * 24);

/// An object that a token may be bound to.
#[derive(Deserialize)]
struct MetadataOnly {
    metadata: ObjectMeta,
}

pub(super) async fn create(
    context: &Context<'_>,
    target: &Target,
    mut call: Call,
    output: Output,
) -> Result<Response<Body>, ApiError> {
    let dry_run = call.query.dry_run()?;
    let parsed = input::parse(
        &call.headers,
        &input::read(std::mem::replace(&mut call.body, response::full(""))).await?,
    )?;
    let (request, warnings) = input::typed::<TokenRequest>(parsed, call.query.field_validation()?)?;
    call.warnings.extend(warnings);
    let account = context.writer.storage.current(target).await?;
    let options = call.write_options("token", dry_run);
    let mut request = admit_posted(context.writer, &options, target, request).await?;
    let account: MetadataOnly =
        skep_codec::from_slice(account.bytes()).map_err(|error| ApiError::internal(&error))?;
    check_identity(&request, target)?;
    let stored = account.metadata.uid.as_deref().unwrap_or_default();
    if let Some(given) = request
        .metadata
        .uid
        .as_deref()
        .filter(|given| !given.is_empty() && *given != stored)
    {
        let why = format!(
            "the UID in the token request ({given}) does not match the UID of the service account ({stored})"
        );
        return Err(ApiError::conflict(&target.served, &target.name, &why));
    }
    let audiences = context.tokens.accounts.audiences();
    let spec = request.spec.get_or_insert_default();
    let requested = spec.expiration_seconds.unwrap_or(EXPIRATION_S);
    check_expiration(requested)?;
    spec.expiration_seconds = Some(requested);
    if spec.audiences.iter().flatten().next().is_none() {
        spec.audiences = Some(audiences.to_vec());
    }
    let bound = spec.bound_object_ref.clone();
    let namespace = target.namespace.clone().unwrap_or_default();
    let mut private = PrivateClaims {
        serviceaccount: ObjectRef {
            name: target.name.clone(),
            uid: account.metadata.uid.unwrap_or_default(),
        },
        namespace,
        node: None,
        pod: None,
        secret: None,
        warnafter: None,
    };
    if let Some(bound) = &bound {
        bind(context, target, bound, &mut private)?;
    }
    check_node(context, &call.user, target, spec)?;

    let now = Timestamp::now();
    let mut lifetime = SignedDuration::from_secs(requested);
    let of_server = spec.audiences.as_deref() == Some(audiences);
    if requested == PROJECTED_S && private.pod.is_some() && of_server {
        private.warnafter = Some(now.as_second().saturating_add(requested));
        lifetime = EXTENDED;
    }
    let late = |_| ApiError::bad_request("the expiration time is out of range");
    let expires = now.checked_add(lifetime).map_err(late)?;
    let shown = now
        .checked_add(SignedDuration::from_secs(requested))
        .map_err(late)?;
    let shown = Timestamp::from_second(shown.as_second()).map_err(late)?;
    let audiences = spec.audiences.clone().unwrap_or_default();
    let id = uuid::Uuid::new_v4().to_string();
    let token = context
        .tokens
        .accounts
        .issue(&id, private, &audiences, now, expires);
    let token = token.map_err(|error| ApiError::internal(&error))?;
    call.annotations.add(
        "authentication.kubernetes.io/issued-credential-id",
        format!("JTI={id}"),
    );
    request.metadata.name = Some(target.name.clone());
    request.metadata.namespace.clone_from(&target.namespace);
    request.status = Some(TokenRequestStatus {
        expiration_timestamp: Some(Time(shown)),
        token: Some(token),
    });
    let value = serde_json::to_value(&request).map_err(|error| ApiError::internal(&error))?;
    Ok(encoder::render_object(StatusCode::CREATED, value, output))
}

fn check_identity(request: &TokenRequest, target: &Target) -> Result<(), ApiError> {
    let given = |value: &Option<String>, wanted: &str| {
        value
            .as_deref()
            .is_none_or(|value| value.is_empty() || value == wanted)
    };
    if !given(&request.metadata.name, &target.name) {
        return Err(ApiError::bad_request(
            "name in URL does not match name in TokenRequest object",
        ));
    }
    if !given(
        &request.metadata.namespace,
        target.namespace.as_deref().unwrap_or_default(),
    ) {
        return Err(ApiError::bad_request(
            "the namespace of the provided object does not match the namespace sent on the request",
        ));
    }
    Ok(())
}

fn check_expiration(requested: i64) -> Result<(), ApiError> {
    let why = match requested {
        ..EXPIRATION_S_MIN => "may not specify a duration less than 10 minutes",
        EXPIRATION_S_MIN..=EXPIRATION_S_MAX => return Ok(()),
        _ => "may not specify a duration larger than 2^32 seconds",
    };
    let error = FieldError {
        kind: FieldErrorKind::Invalid,
        field: "spec.expirationSeconds".to_owned(),
        message: format!("Invalid value: {requested}: {why}"),
    };
    Err(ApiError::invalid(
        "TokenRequest",
        "authentication.k8s.io",
        "",
        &[error],
    ))
}

/// Adds the object to which the token is bound to its claims, after checking that it exists.
fn bind(
    context: &Context<'_>,
    target: &Target,
    bound: &BoundObjectReference,
    private: &mut PrivateClaims,
) -> Result<(), ApiError> {
    let kind = bound.kind.as_deref().unwrap_or_default();
    let version = bound.api_version.as_deref().unwrap_or_default();
    let plural = match (version, kind) {
        ("v1", "Pod") => "pods",
        ("v1", "Secret") => "secrets",
        ("v1", "Node") => "nodes",
        _ => {
            let (group, version) = version.split_once('/').unwrap_or(("", version));
            let text =
                format!("cannot bind token to object of type {group}/{version}, Kind={kind}");
            return Err(ApiError::bad_request(text));
        }
    };
    let name = bound.name.clone().unwrap_or_default();
    let namespace = if plural == "nodes" {
        ""
    } else {
        &private.namespace
    };
    let found =
        context
            .tokens
            .accounts
            .object(&context.writer.storage.cache, plural, namespace, &name);
    let found = found.ok_or_else(|| ApiError::not_found(plural, "", &name))?;
    let object: MetadataOnly =
        skep_codec::from_slice(found.bytes()).map_err(|error| ApiError::internal(&error))?;
    let uid = object.metadata.uid.unwrap_or_default();
    let requested = bound.uid.as_deref().unwrap_or_default();
    if !requested.is_empty() && requested != uid {
        let why = format!(
            "the UID in the bound object reference ({requested}) does not match the UID in record. The object might have been \
             deleted and then recreated"
        );
        return Err(ApiError::conflict_of(plural, "", &name, &why));
    }
    let named = ObjectRef { name, uid };
    match plural {
        "secrets" => private.secret = Some(named),
        "nodes" => private.node = Some(named),
        _ => {
            let pod: Pod = skep_codec::from_slice(found.bytes())
                .map_err(|error| ApiError::internal(&error))?;
            if account_of(&pod) != Some(&target.name) {
                return Err(ApiError::bad_request(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                    target.name
                )));
            }
            private.pod = Some(named);
            private.node = pod
                .spec
                .and_then(|spec| spec.node_name)
                .filter(|name| !name.is_empty())
                .map(|name| {
                    let found = context.tokens.accounts.object(
                        &context.writer.storage.cache,
                        "nodes",
                        "",
                        &name,
                    );
                    let node = found.and_then(|found| {
                        skep_codec::from_slice::<MetadataOnly>(found.bytes()).ok()
                    });
                    ObjectRef {
                        name,
                        uid: node.and_then(|node| node.metadata.uid).unwrap_or_default(),
                    }
                });
        }
    }
    Ok(())
}

/// Nodes may request tokens only for their own pods, and for the audiences that these use
/// (KEP-4412).
fn check_node(
    context: &Context<'_>,
    user: &UserInfo,
    target: &Target,
    spec: &TokenRequestSpec,
) -> Result<(), ApiError> {
    let Some(node) = user.node() else {
        return Ok(());
    };
    let refuse = |why: &str| {
        Err(ApiError::forbidden(
            "serviceaccounts",
            "",
            &target.name,
            why,
        ))
    };
    let Some(bound) = spec
        .bound_object_ref
        .as_ref()
        .filter(|bound| bound.kind.as_deref() == Some("Pod"))
    else {
        return refuse("node requested token not bound to a pod");
    };
    if bound.uid.as_deref().unwrap_or_default().is_empty() {
        return refuse("node requested token with a pod binding without a uid");
    }
    let name = bound.name.as_deref().unwrap_or_default();
    let namespace = target.namespace.as_deref().unwrap_or_default();
    let pod =
        context
            .tokens
            .accounts
            .object(&context.writer.storage.cache, "pods", namespace, name);
    let pod = pod.and_then(|found| skep_codec::from_slice::<Pod>(found.bytes()).ok());
    let Some(pod) = pod
        .filter(|pod| pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node))
    else {
        return refuse("node requested token bound to a pod scheduled on a different node");
    };
    let is_allowed = |audience: &str| {
        let is_default = context
            .tokens
            .accounts
            .audiences()
            .iter()
            .any(|own| own == audience);
        let is_same = |used: &str| used == audience || (used.is_empty() && is_default);
        let verb = "request-serviceaccounts-token-audience";
        let name = Some(target.name.as_str());
        let action = Action::Resource {
            verb,
            group: "",
            resource: audience,
            subresource: "",
            namespace: Some(namespace),
            name,
        };
        token_audiences(&pod).any(is_same)
            || driver_audiences(&context.writer.storage.cache, &pod)
                .iter()
                .any(|used| is_same(used))
            || context.writer.admission.authorizers().allows(user, &action)
    };
    match spec.audiences.as_deref().unwrap_or_default() {
        [audience] if is_allowed(audience) => Ok(()),
        // A request without audiences has got all of the server's.
        all @ [_, _, ..]
            if all == context.tokens.accounts.audiences()
                && all.iter().all(|audience| is_allowed(audience)) =>
        {
            Ok(())
        }
        [audience] => refuse(&format!(
            "audience {audience:?} not found in pod spec volume, system:node:{node} is not authorized to request tokens for this audience"
        )),
        _ => refuse("node may only request 0 or 1 audiences"),
    }
}

/// The audiences in `tokenRequests` of the CSI drivers of a pod's volumes.
fn driver_audiences(cache: &Cache, pod: &Pod) -> Vec<String> {
    let registry = cache.registry();
    let get = |group, plural, key: &str| {
        Some(
            cache
                .get(&Served::find(&registry, group, "v1", plural)?, key)?
                .value(),
        )
    };
    let text = |object: Value, pointer| Some(object.pointer(pointer)?.as_str()?.to_owned());
    let claims = references(pod)
        .into_iter()
        .filter(|(resource, _)| *resource == "persistentvolumeclaims");
    let claimed = claims.filter_map(|(resource, key)| {
        let volume = text(get("", resource, &key)?, "/spec/volumeName")?;
        text(get("", "persistentvolumes", &volume)?, "/spec/csi/driver")
    });
    let volumes = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    let inline = volumes
        .flat_map(|volume| &volume.csi)
        .map(|csi| csi.driver.clone());
    let drivers = inline
        .chain(claimed)
        .filter_map(|name| get("storage.k8s.io", "csidrivers", &name));
    let requests = drivers.flat_map(|driver| {
        driver["spec"]["tokenRequests"]
            .as_array()
            .cloned()
            .unwrap_or_default()
    });
    requests
        .map(|request| text(request, "/audience").unwrap_or_default())
        .collect()
}
