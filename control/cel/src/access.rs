//! `authorizer`: authorization checks for the requesting user or a service account.

use std::rc::Rc;

use serde_json::Value;

use crate::eval::{Evaluation, Result, error, no_overload};
use crate::value::Val;

/// The cost of a check, which may call a webhook.
const CHECK_COST: usize = 350_000;

/// Evaluates the authorization checks of expressions.
pub trait Authorizer {
    /// Whether the verb is allowed.
    fn decide(&self, access: &Access, verb: &str) -> Decision;
}

/// The subject and target of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// The namespace and the name of a service account. `None` for the user of the request.
    pub service_account: Option<(String, String)>,
    /// The target.
    pub target: AccessTarget,
}

/// The target of an authorization check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AccessTarget {
    /// The check has no target yet.
    #[default]
    Open,
    /// Resources of an API group.
    Group(String),
    /// A path such as `/healthz`.
    Path(String),
    /// A resource. Empty strings are unset.
    Resource {
        /// The API group.
        group: String,
        /// The plural name.
        resource: String,
        /// E.g. `status`.
        subresource: String,
        /// The namespace; empty for cluster scope.
        namespace: String,
        /// The object's name.
        name: String,
    },
}

/// The result of a check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the access is allowed.
    pub allowed: bool,
    /// The reason for the decision.
    pub reason: String,
}

impl Access {
    pub(super) fn type_name(&self) -> &'static str {
        match self.target {
            AccessTarget::Open => "kubernetes.authorization.Authorizer",
            AccessTarget::Group(_) => "kubernetes.authorization.GroupCheck",
            AccessTarget::Path(_) => "kubernetes.authorization.PathCheck",
            AccessTarget::Resource { .. } => "kubernetes.authorization.ResourceCheck",
        }
    }
}

/// `authorizer.requestResource`: the resource of the request.
pub(super) fn of_request<'a>(run: &Evaluation<'a>) -> Result<Val<'a>> {
    let request = run
        .names
        .iter()
        .find(|(name, _)| name == "request")
        .map(|(_, value)| value);
    let Some(Val::Json(request, _)) = request else {
        return error("no such attribute(s): authorizer.requestResource");
    };
    let text = |path: &str| {
        request
            .pointer(path)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let target = AccessTarget::Resource {
        group: text("/requestResource/group"),
        resource: text("/requestResource/resource"),
        subresource: text("/requestSubResource"),
        namespace: text("/namespace"),
        name: text("/name"),
    };
    Ok(Val::Access(Rc::new(Access {
        service_account: None,
        target,
    })))
}

/// Evaluates the methods that make a check, and `check` itself.
pub(super) fn method<'a>(
    run: &mut Evaluation<'a>,
    access: &Access,
    name: &str,
    args: &[Val<'a>],
) -> Result<Val<'a>> {
    let texts: Vec<&str> = args
        .iter()
        .filter_map(|arg| {
            if let Val::Text(text) = arg {
                Some(&**text)
            } else {
                None
            }
        })
        .collect();
    if texts.len() != args.len() {
        return no_overload();
    }
    let made = |target| {
        Ok(Val::Access(Rc::new(Access {
            target,
            ..access.clone()
        })))
    };
    match (&access.target, name, texts.as_slice()) {
        (AccessTarget::Open, "path", [path]) if path.trim().is_empty() => {
            error("path must not be empty")
        }
        (AccessTarget::Open, "path", [path]) => made(AccessTarget::Path((*path).to_owned())),
        (AccessTarget::Open, "group", [group]) => made(AccessTarget::Group((*group).to_owned())),
        (AccessTarget::Open, "serviceAccount", [namespace, account]) => {
            let errors = skep_registry::dns1123_subdomain(account);
            if !errors.is_empty() {
                return error("Invalid service account name");
            }
            if !skep_registry::dns1123_label(namespace).is_empty() {
                return error("Invalid service account namespace");
            }
            let service_account = Some(((*namespace).to_owned(), (*account).to_owned()));
            Ok(Val::Access(Rc::new(Access {
                service_account,
                target: AccessTarget::Open,
            })))
        }
        (AccessTarget::Group(_), "resource", [resource]) if resource.trim().is_empty() => {
            error("resource must not be empty")
        }
        (AccessTarget::Group(group), "resource", [resource]) => made(AccessTarget::Resource {
            group: group.clone(),
            resource: (*resource).to_owned(),
            subresource: String::new(),
            namespace: String::new(),
            name: String::new(),
        }),
        // No authorizer considers selectors.
        (AccessTarget::Resource { .. }, "fieldSelector" | "labelSelector", [_]) => {
            made(access.target.clone())
        }
        (AccessTarget::Resource { .. }, "subresource" | "namespace" | "name", [text]) => {
            let mut target = access.target.clone();
            if let AccessTarget::Resource {
                subresource,
                namespace,
                name: object,
                ..
            } = &mut target
            {
                let part = match name {
                    "subresource" => subresource,
                    "namespace" => namespace,
                    _ => object,
                };
                (*text).clone_into(part);
            }
            made(target)
        }
        (AccessTarget::Path(_) | AccessTarget::Resource { .. }, "check", [verb]) => {
            run.spend(CHECK_COST)?;
            match run.authorizer {
                Some(authorizer) => Ok(Val::Decision(Rc::new(authorizer.decide(access, verb)))),
                None => no_overload(),
            }
        }
        _ => no_overload(),
    }
}

/// Evaluates the methods of a decision. Authorizers never fail: they deny with a reason.
pub(super) fn of_decision<'a>(decision: &Decision, name: &str) -> Result<Val<'a>> {
    match name {
        "allowed" => Ok(Val::Bool(decision.allowed)),
        "reason" => Ok(Val::text(decision.reason.as_str())),
        "errored" => Ok(Val::Bool(false)),
        "error" => Ok(Val::text("")),
        _ => no_overload(),
    }
}
