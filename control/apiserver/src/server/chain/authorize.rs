//! Authorizes a request.

use skep_registry::FieldSelector;

use super::{Answer, Next};
use crate::authz::{Action, Decision};
use crate::cache::NODE_NAME;
use crate::request::info::{Path, RequestInfo, Verb};
use crate::request::{Annotations, Call, UserInfo, negotiate};
use crate::response::status::ApiError;
use crate::server::Inner;

pub(super) fn step(server: &Inner, mut call: Call, next: Next) -> Answer<'_> {
    Box::pin(async move {
        let info = std::sync::Arc::clone(&call.info);
        match &*info {
            Path::Resource(info) => resource(server, info, &mut call).await?,
            Path::NonResource(_) => {
                let verb = call.method.as_str().to_lowercase();
                let action = Action::Path {
                    verb: &verb,
                    path: &call.path,
                };
                let decision = decide(server, &call.user, &action).await?;
                note(&call.annotations, &decision);
                decision.check(&call.user, &action)?;
            }
        }
        next.run(server, call).await
    })
}

async fn resource(server: &Inner, info: &RequestInfo, call: &mut Call) -> Result<(), ApiError> {
    // A list that selects a name is a request for that object.
    let selected = info
        .verb
        .is_read()
        .then(|| call.query.selected_name())
        .flatten();
    let action = info.action(selected.as_deref());
    let fields = call
        .query
        .get("fieldSelector")
        .filter(|_| matches!(info.verb, Verb::List | Verb::Watch));
    let fields = fields
        .filter(|_| call.user.node().is_some())
        .and_then(|text| FieldSelector::parse(text).ok());
    let node = fields.as_ref().and_then(|fields| fields.exact(NODE_NAME));
    let decision = server
        .authorizers
        .authorize_selection(&server.writer.storage, &call.user, &action, node)
        .await?;
    note(&call.annotations, &decision);
    decision.check(&call.user, &action)?;
    // A WebSocket starts with a GET. The permission to read must not be enough to run commands.
    if let Action::Resource {
        resource: "pods",
        subresource: "exec" | "attach" | "portforward",
        ..
    } = action
    {
        authorize(server, &call.user, &action.with_verb("create")).await?;
    }
    // Server-side apply may create the object.
    if negotiate::is_apply(&call.headers) && info.subresource.is_none() {
        call.create_refusal = authorize(server, &call.user, &action.with_verb("create"))
            .await
            .err();
    }
    Ok(())
}

/// Refuses an action that the user may not perform.
async fn authorize(server: &Inner, user: &UserInfo, action: &Action<'_>) -> Result<(), ApiError> {
    decide(server, user, action).await?.check(user, action)
}

pub(super) async fn decide(
    server: &Inner,
    user: &UserInfo,
    action: &Action<'_>,
) -> Result<Decision, ApiError> {
    server
        .authorizers
        .authorize(&server.writer.storage, user, action)
        .await
}

/// Adds the decision to the audit log, with upstream's keys.
fn note(annotations: &Annotations, decision: &Decision) {
    if annotations.are_kept() {
        let (decision, reason) = match decision {
            Decision::Allowed(reason) => ("allow", reason.to_string()),
            Decision::NoOpinion(why) | Decision::Denied(why) => ("forbid", why.clone()),
            Decision::Failed { .. } => {
                return annotations.add("authorization.k8s.io/reason", "internal error");
            }
        };
        annotations.add("authorization.k8s.io/decision", decision);
        annotations.add("authorization.k8s.io/reason", reason);
    }
}
