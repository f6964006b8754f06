//! Handlers: dispatches requests for resources to reads and writes, whatever their kind.

use std::sync::Arc;

use http::{Response, StatusCode};
use skep_registry::{Errors, Object, Path as FieldPath, Scope, Subresource};

use self::encoder::{Include, ResponseEncoder};
use crate::admission::{Attributes, Operation, Request, Untyped};
use crate::authn::TokenAuthenticator;
use crate::authz::{Action, Authorizers};
use crate::object::{Cached, Served};
use crate::request::info::{RequestInfo, Verb};
use crate::request::{Call, Selection, UserInfo, input, query};
use crate::response::Body;
use crate::response::status::{ApiError, reject_invalid};
use crate::storage::Target;
use crate::write::{self, Part, WriteOptions, Writer};

mod apply;
pub(crate) mod component_status;
mod delete;
pub(crate) mod encoder;
mod eviction;
mod kubelet;
mod log;
mod merged_log;
mod patch;
mod pod_network;
mod proxy;
mod read;
pub(crate) mod resource_metrics;
pub(crate) mod review;
mod stream;
mod subresource;
mod token;

pub(crate) use kubelet::KubeletClient;
pub(crate) use merged_log::is_requested as is_merged_log;
pub(crate) use proxy::HOP_BY_HOP;
pub(crate) use stream::relay_upgrade;
pub(crate) use subresource::bind;

/// The server state that resource handlers need.
pub(crate) struct Context<'a> {
    pub writer: &'a Writer,
    pub kubelet: Option<&'a KubeletClient>,
    pub nodes: Option<&'a Served>,
    pub pods: Option<&'a Served>,
    pub endpoints: Option<&'a Served>,
    pub bindings: Option<&'a Served>,
    pub authorizers: &'a Authorizers,
    pub tokens: &'a TokenAuthenticator,
}

/// All handlers but that of gets are boxed. Otherwise each request would allocate and copy the
/// largest of their futures.
pub(crate) async fn handle(
    context: &Context<'_>,
    served: Served,
    path: &RequestInfo,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    if merged_log::is_requested(path) {
        return Box::pin(merged_log::stream(context, path, call)).await;
    }
    if path.is_pod_network() {
        return Box::pin(pod_network::get(context, path, call)).await;
    }
    check_scope(&served, path)?;
    let find = |name: &str| {
        served
            .subresources
            .iter()
            .copied()
            .find(|subresource| subresource.name() == name)
    };
    let subresource = match path.subresource.as_deref() {
        Some(name) => Some(find(name).ok_or_else(ApiError::no_such_path)?),
        None => None,
    };
    let target = path.name.clone().map(|name| Target {
        served: served.clone(),
        namespace: path.namespace.clone(),
        name,
    });
    // Proxied requests have their own parameters, and another server handles them.
    match subresource.zip(target.as_ref()) {
        Some((Subresource::Log, target)) if path.verb == Verb::Get => {
            return Box::pin(log::stream(context, target, call)).await;
        }
        Some((
            kind @ (Subresource::Exec | Subresource::Attach | Subresource::PortForward),
            target,
        )) => {
            Box::pin(admit_connection(
                context,
                target,
                connection(target, kind, path, &call),
            ))
            .await?;
            return Box::pin(stream::connect(context, target, kind, call)).await;
        }
        Some((Subresource::Proxy, target)) => {
            Box::pin(admit_connection(
                context,
                target,
                connection(target, Subresource::Proxy, path, &call),
            ))
            .await?;
            return Box::pin(proxy::forward(context, target, &path.tail, call)).await;
        }
        _ => call.check_manager(path.verb)?,
    }
    let encoder = ResponseEncoder {
        output: call.output(&served)?,
        include: Include::of(&call.query)?,
        served,
    };
    let Some(target) = target else {
        return Box::pin(collection(
            context,
            &encoder,
            path.namespace.as_deref(),
            path.verb,
            call,
        ))
        .await;
    };
    if let Some(subresource) = subresource {
        return Box::pin(subresource::handle(
            context,
            &encoder,
            &target,
            subresource,
            path.verb,
            call,
        ))
        .await;
    }
    let writer = context.writer;
    match path.verb {
        Verb::Watch => Box::pin(watch(context, encoder, &target, call)).await,
        Verb::Get if call.query.flag("export") => Err(ApiError::bad_request(
            "the export parameter, deprecated since v1.14, is no longer supported",
        )),
        Verb::Get => {
            let version = call
                .query
                .get("resourceVersion")
                .map(query::resource_version)
                .transpose()?;
            read::get(&writer.storage, &encoder, &target, version).await
        }
        Verb::Update => Box::pin(replace(context, &encoder, &target, Part::Main, call)).await,
        Verb::Patch => Box::pin(patch::patch(context, &encoder, &target, Part::Main, call)).await,
        Verb::Delete => Box::pin(delete::one(writer, &encoder, &target, call)).await,
        Verb::Create | Verb::List | Verb::DeleteCollection | Verb::Other => {
            Err(ApiError::method_not_allowed())
        }
    }
}

fn connection(
    target: &Target,
    subresource: Subresource,
    path: &RequestInfo,
    call: &Call,
) -> (Request, Untyped) {
    let options = Untyped::of_connection(target, subresource, &call.query, &path.tail);
    (
        call.write_options(subresource.name(), false).request,
        options,
    )
}

/// Passes the options of a connection through admission.
async fn admit_connection(
    context: &Context<'_>,
    target: &Target,
    (request, options): (Request, Untyped),
) -> Result<(), ApiError> {
    let attributes = Attributes {
        request: &request,
        operation: Operation::Connect,
        target,
        old: None,
        prefix: None,
    };
    context
        .writer
        .admission
        .admit(&attributes, Box::new(options))
        .await
        .map(drop)
}

async fn collection(
    context: &Context<'_>,
    encoder: &ResponseEncoder,
    namespace: Option<&str>,
    verb: Verb,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let writer = context.writer;
    match verb {
        Verb::List => {
            let options = call.query.list_options()?;
            let selection = Selection::new(&encoder.served, namespace, None, &options)?;
            Box::pin(read::list(&writer.storage, encoder, &selection, &options)).await
        }
        Verb::Watch => {
            let options = call.query.list_options()?;
            let selection = Selection::new(&encoder.served, namespace, None, &options)?;
            read::watch(
                &writer.storage,
                encoder.clone(),
                selection,
                options,
                call.stop,
            )
            .await
        }
        Verb::Create => create(writer, encoder, namespace, call).await,
        Verb::DeleteCollection => {
            Box::pin(delete::collection(writer, encoder, namespace, call)).await
        }
        Verb::Get | Verb::Update | Verb::Patch | Verb::Delete | Verb::Other => {
            Err(ApiError::method_not_allowed())
        }
    }
}

/// Watches a single object by its path below `/watch`.
async fn watch(
    context: &Context<'_>,
    encoder: ResponseEncoder,
    target: &Target,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let options = call.query.list_options()?;
    if !options.field_selector.is_empty()
        && call.query.selected_name().as_ref() != Some(&target.name)
    {
        return Err(ApiError::bad_request(
            "fieldSelector metadata.name doesn't match requested name",
        ));
    }
    let selection = Selection::new(
        &encoder.served,
        target.namespace.as_deref(),
        Some(&target.name),
        &options,
    )?;
    read::watch(
        &context.writer.storage,
        encoder,
        selection,
        options,
        call.stop,
    )
    .await
}

/// Namespaced objects need a namespace in the path, except for lists and watches.
pub(crate) fn check_scope(served: &Served, path: &RequestInfo) -> Result<(), ApiError> {
    match (served.scope, &path.namespace) {
        (Scope::Cluster, Some(_)) => Err(ApiError::no_such_path()),
        (Scope::Namespaced, None) if path.name.is_some() => Err(ApiError::no_such_path()),
        (Scope::Namespaced, None) if !path.verb.is_read() => Err(ApiError::method_not_allowed()),
        _ => Ok(()),
    }
}

async fn create(
    writer: &Writer,
    encoder: &ResponseEncoder,
    namespace: Option<&str>,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let dry_run = call.query.dry_run()?;
    let validation = call.query.field_validation()?;
    let options = call.write_options("", dry_run);
    let (mut object, warnings) =
        input::object(&encoder.served, &call.headers, call.body, validation).await?;
    options.request.warnings.extend(warnings);
    encoder
        .served
        .strategy
        .set_requester(&mut *object, &call.user.requester());
    let created = write::create(writer, &options, &encoder.served, namespace, object).await?;
    Ok(encoder.object(StatusCode::CREATED, &created))
}

/// PUT of an object or its status.
async fn replace(
    context: &Context<'_>,
    encoder: &ResponseEncoder,
    target: &Target,
    part: Part,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    let dry_run = call.query.dry_run()?;
    let validation = call.query.field_validation()?;
    let writer = context.writer;
    let options = call.write_options(part.subresource(), dry_run);
    let (object, warnings) =
        input::object(&encoder.served, &call.headers, call.body, validation).await?;
    options.request.warnings.extend(warnings);
    let mut change = |_: &_, _: &_| {
        require_version(target, &*object)?;
        Ok(object.clone_object())
    };
    let (code, written) = match write::update(writer, &options, target, part, &mut change).await {
        Err(error)
            if error.is_not_found(&target.served.plural) && creates_on_update(target, part) =>
        {
            authorize_creation(context, &call.user, target).await?;
            (
                StatusCode::CREATED,
                create_missing(writer, &options, target, object).await?,
            )
        }
        updated => (StatusCode::OK, updated?),
    };
    Ok(encoder.object(code, &written))
}

/// Objects of some kinds cannot be replaced by clients that have not read them.
fn require_version(target: &Target, object: &dyn Object) -> Result<(), ApiError> {
    let version = object
        .meta()
        .resource_version
        .as_deref()
        .unwrap_or_default();
    if !target.served.strategy.needs_version() || !matches!(version, "" | "0") {
        return Ok(());
    }
    let mut errors = Errors::new();
    errors.invalid(
        &FieldPath::root("metadata").child("resourceVersion"),
        0,
        "must be specified for an update",
    );
    reject_invalid(&target.served, &target.name, &errors.into_vec())
}

/// Whether an update of a missing object creates it.
fn creates_on_update(target: &Target, part: Part) -> bool {
    part == Part::Main && target.served.strategy.creates_on_update()
}

/// The permission to update is not enough for an update that creates the object.
async fn authorize_creation(
    context: &Context<'_>,
    user: &UserInfo,
    target: &Target,
) -> Result<(), ApiError> {
    let group = &*target.served.group;
    let resource = &*target.served.plural;
    let name = target.name.as_str();
    let namespace = target.namespace.as_deref();
    let action = Action::Resource {
        verb: "create",
        group,
        resource,
        subresource: "",
        namespace,
        name: Some(name),
    };
    context
        .authorizers
        .authorize(&context.writer.storage, user, &action)
        .await?
        .check(user, &action)
}

/// Creates an object that an update did not find. Drops the resource version, which belonged to a
/// deleted object.
async fn create_missing(
    writer: &Writer,
    options: &WriteOptions,
    target: &Target,
    mut object: Box<dyn Object>,
) -> Result<Arc<Cached>, ApiError> {
    let meta = object.meta_mut();
    meta.name = Some(target.name.clone());
    meta.resource_version = None;
    write::create(
        writer,
        options,
        &target.served,
        target.namespace.as_deref(),
        object,
    )
    .await
}
