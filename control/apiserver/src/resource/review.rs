//! Reviews and other resources that are not stored: a client creates an object, and the response is
//! the object with its status.
//!
//! This module does what they share: decoding, defaults, validation and the response. [`REVIEWS`]
//! has a function for each resource.

use std::future::Future;
use std::pin::Pin;

use http::{Response, StatusCode};
use k8s_openapi::api::authentication::v1::{
    self as authentication, SelfSubjectReview, SelfSubjectReviewStatus, TokenReview,
    TokenReviewStatus,
};
use k8s_openapi::api::authorization::v1::{
    LocalSubjectAccessReview, NonResourceAttributes, NonResourceRule, ResourceAttributes,
    ResourceRule, SelfSubjectAccessReview, SelfSubjectRulesReview, SubjectAccessReview,
    SubjectAccessReviewSpec, SubjectAccessReviewStatus, SubjectRulesReviewStatus,
};
use k8s_openapi::api::core::v1::Binding;
use serde_json::Value;
use skep_rbac::Action;
use skep_registry::{Object, typed_mut};

use super::encoder;
use crate::admission::{Attributes, Operation};
use crate::authn::ReviewError;
use crate::authz::{Decision, missing_text};
use crate::object::Served;
use crate::request::info::RequestInfo;
use crate::request::negotiate::Output;
use crate::request::{Call, UserInfo, input};
use crate::resource::{self, Context};
use crate::response::Body;
use crate::response::status::{ApiError, reject_invalid};
use crate::storage::Target;
use crate::write::{WriteOptions, ensure_namespace};

type ReviewFuture<'a> = Pin<Box<dyn Future<Output = Result<Option<Value>, ApiError>> + Send + 'a>>;

/// Fills in the status, or returns another response.
type ReviewFn =
    for<'a> fn(&'a Context<'a>, &'a WriteOptions, &'a mut dyn Object) -> ReviewFuture<'a>;

/// All such resources, by group and plural name.
const REVIEWS: &[(&str, &str, ReviewFn)] = &[
    ("", "bindings", |context, options, object| {
        Box::pin(bind(context, options, object))
    }),
    (
        "authentication.k8s.io",
        "selfsubjectreviews",
        |_, options, object| ready(self_subject(&options.request.user, object)),
    ),
    (
        "authentication.k8s.io",
        "tokenreviews",
        |context, _, object| Box::pin(token(context, object)),
    ),
    (
        "authorization.k8s.io",
        "subjectaccessreviews",
        |context, _, object| {
            Box::pin(async move {
                let Some(review) = typed_mut::<SubjectAccessReview>(object) else {
                    return Ok(None);
                };
                review.status = Some(subject_access(context, &review.spec).await?);
                Ok(None)
            })
        },
    ),
    (
        "authorization.k8s.io",
        "localsubjectaccessreviews",
        |context, _, object| {
            Box::pin(async move {
                let Some(review) = typed_mut::<LocalSubjectAccessReview>(object) else {
                    return Ok(None);
                };
                review.status = Some(subject_access(context, &review.spec).await?);
                Ok(None)
            })
        },
    ),
    (
        "authorization.k8s.io",
        "selfsubjectaccessreviews",
        |context, options, object| {
            Box::pin(async move {
                let Some(review) = typed_mut::<SelfSubjectAccessReview>(object) else {
                    return Ok(None);
                };
                let spec = &review.spec;
                let resource = spec.resource_attributes.as_ref();
                let path = spec.non_resource_attributes.as_ref();
                review.status = Some(access(context, &options.request.user, resource, path).await?);
                Ok(None)
            })
        },
    ),
    (
        "authorization.k8s.io",
        "selfsubjectrulesreviews",
        |context, options, object| Box::pin(rules(context, &options.request.user, object)),
    ),
];

fn ready<'a>(answered: Result<Option<Value>, ApiError>) -> ReviewFuture<'a> {
    Box::pin(std::future::ready(answered))
}

/// Handles the creation of such an object.
pub(crate) async fn handle(
    context: &Context<'_>,
    served: &Served,
    path: &RequestInfo,
    call: Call,
) -> Result<Response<Body>, ApiError> {
    resource::check_scope(served, path)?;
    let known = REVIEWS
        .iter()
        .find(|(group, plural, _)| served.group == *group && served.plural == *plural);
    let Some((_, _, answer)) = known else {
        return Err(ApiError::no_such_path());
    };
    if path.name.is_some() {
        return Err(ApiError::method_not_allowed());
    }
    let options = call.write_options("", call.query.dry_run()?);
    let output = Output::of_answer(&call.headers, &call.query)?;
    let validation = call.query.field_validation()?;
    let parsed = input::parse(&call.headers, &input::read(call.body).await?)?;
    let (mut object, warnings) = input::decode(served, parsed, validation)?;
    ensure_namespace(&mut *object, path.namespace.as_deref())?;
    served.strategy.default(&mut *object);
    served.strategy.prepare_for_create(&mut *object);
    let name = object.meta().name.clone().unwrap_or_default();
    reject_invalid(served, &name, &served.strategy.validate(&*object))?;
    let target = Target {
        served: served.clone(),
        namespace: path.namespace.clone(),
        name,
    };
    let attributes = Attributes {
        request: &options.request,
        operation: Operation::Create,
        target: &target,
        old: None,
        prefix: None,
    };
    let mut object = context.writer.admission.admit(&attributes, object).await?;
    let other = answer(context, &options, &mut *object).await?;
    call.warnings.extend(warnings);
    Ok(encoder::render_object(
        StatusCode::CREATED,
        other.unwrap_or_else(|| object.to_value()),
        output,
    ))
}

/// The older way to bind a pod. The binding's own name selects the pod.
async fn bind(
    context: &Context<'_>,
    options: &WriteOptions,
    object: &mut dyn Object,
) -> Result<Option<Value>, ApiError> {
    let Some((binding, served)) = typed_mut::<Binding>(object).zip(context.pods) else {
        return Ok(None);
    };
    let name = binding.metadata.name.clone().unwrap_or_default();
    let target = Target {
        served: served.clone(),
        namespace: binding.metadata.namespace.clone(),
        name,
    };
    resource::bind(context.writer, options, &target, binding)
        .await
        .map(Some)
}

fn user_info(user: &UserInfo) -> authentication::UserInfo {
    authentication::UserInfo {
        username: Some(user.name.clone()),
        uid: Some(user.uid.clone()).filter(|uid| !uid.is_empty()),
        groups: Some(user.groups.clone()),
        extra: Some(user.extra.clone()).filter(|extra| !extra.is_empty()),
    }
}

fn self_subject(user: &UserInfo, object: &mut dyn Object) -> Result<Option<Value>, ApiError> {
    if let Some(review) = typed_mut::<SelfSubjectReview>(object) {
        review.status = Some(SelfSubjectReviewStatus {
            user_info: Some(user_info(user)),
        });
    }
    Ok(None)
}

async fn token(context: &Context<'_>, object: &mut dyn Object) -> Result<Option<Value>, ApiError> {
    let Some(review) = typed_mut::<TokenReview>(object) else {
        return Ok(None);
    };
    let token = review.spec.token.clone();
    if token.is_empty() {
        return Err(ApiError::bad_request(
            "token is required for TokenReview in authentication",
        ));
    }
    let audiences = review.spec.audiences.clone().unwrap_or_default();
    review.status = Some(
        match context
            .tokens
            .review(&context.writer.storage, &token, &audiences, None)
            .await
        {
            Ok((user, audiences)) => TokenReviewStatus {
                authenticated: Some(true),
                audiences: Some(audiences).filter(|audiences| !audiences.is_empty()),
                user: Some(user_info(&user)),
                error: None,
            },
            Err(ReviewError::Unavailable(error)) => return Err(error),
            Err(ReviewError::Invalid(why)) => TokenReviewStatus {
                user: Some(authentication::UserInfo::default()),
                error: Some(why),
                ..TokenReviewStatus::default()
            },
        },
    );
    Ok(None)
}

async fn subject_access(
    context: &Context<'_>,
    spec: &SubjectAccessReviewSpec,
) -> Result<SubjectAccessReviewStatus, ApiError> {
    let user = UserInfo {
        name: spec.user.clone().unwrap_or_default(),
        groups: spec.groups.clone().unwrap_or_default(),
        uid: spec.uid.clone().unwrap_or_default(),
        extra: spec.extra.clone().unwrap_or_default(),
    };
    access(
        context,
        &user,
        spec.resource_attributes.as_ref(),
        spec.non_resource_attributes.as_ref(),
    )
    .await
}

async fn access(
    context: &Context<'_>,
    user: &UserInfo,
    resource: Option<&ResourceAttributes>,
    path: Option<&NonResourceAttributes>,
) -> Result<SubjectAccessReviewStatus, ApiError> {
    fn text(value: &Option<String>) -> &str {
        value.as_deref().unwrap_or_default()
    }
    let filled = |value: &'_ Option<String>| value.clone().filter(|value| !value.is_empty());
    context.writer.storage.catch_up().await?;
    let decision = match (resource, path) {
        (Some(attributes), _) => {
            let namespace = filled(&attributes.namespace);
            let name = filled(&attributes.name);
            let action = Action::Resource {
                verb: text(&attributes.verb),
                group: text(&attributes.group),
                resource: text(&attributes.resource),
                subresource: text(&attributes.subresource),
                namespace: namespace.as_deref(),
                name: name.as_deref(),
            };
            context
                .authorizers
                .authorize(&context.writer.storage, user, &action)
                .await?
        }
        (None, Some(attributes)) => {
            let action = Action::Path {
                verb: text(&attributes.verb),
                path: text(&attributes.path),
            };
            context
                .authorizers
                .authorize(&context.writer.storage, user, &action)
                .await?
        }
        (None, None) => Decision::NoOpinion(String::new()),
    };
    let (allowed, is_denied, reason, evaluation_error) = match decision {
        Decision::Allowed(reason) => (true, false, reason.to_string(), None),
        Decision::NoOpinion(why) => (false, false, why, None),
        Decision::Denied(why) => (false, true, why, None),
        Decision::Failed { error, is_denied } => (false, is_denied, String::new(), Some(error)),
    };
    let reason = Some(reason).filter(|reason| !reason.is_empty());
    Ok(SubjectAccessReviewStatus {
        allowed,
        denied: is_denied.then_some(true),
        reason,
        evaluation_error,
    })
}

async fn rules(
    context: &Context<'_>,
    user: &UserInfo,
    object: &mut dyn Object,
) -> Result<Option<Value>, ApiError> {
    let Some(review) = typed_mut::<SelfSubjectRulesReview>(object) else {
        return Ok(None);
    };
    // Upstream's response has an empty spec.
    let namespace = review.spec.namespace.take().unwrap_or_default();
    if namespace.is_empty() {
        return Err(ApiError::bad_request("no namespace on request"));
    }
    context.writer.storage.catch_up().await?;
    let (granted, missing) = context.authorizers.rules(user, Some(&namespace));
    let mut errors: Vec<String> = missing_text(&missing).into_iter().collect();
    if user.node().is_some() {
        errors.push("node authorizer does not support user rule resolution".to_owned());
    }
    let mut resource_rules = Vec::new();
    let mut non_resource_rules = Vec::new();
    for rule in granted {
        if rule.resources.iter().flatten().next().is_some() {
            resource_rules.push(ResourceRule {
                api_groups: rule.api_groups,
                resource_names: rule.resource_names,
                resources: rule.resources,
                verbs: rule.verbs,
            });
        } else if rule.non_resource_urls.iter().flatten().next().is_some() {
            non_resource_rules.push(NonResourceRule {
                non_resource_urls: rule.non_resource_urls,
                verbs: rule.verbs,
            });
        }
    }
    review.status = Some(SubjectRulesReviewStatus {
        evaluation_error: Some(errors.join(", ")).filter(|errors| !errors.is_empty()),
        incomplete: !errors.is_empty(),
        non_resource_rules,
        resource_rules,
    });
    Ok(None)
}
