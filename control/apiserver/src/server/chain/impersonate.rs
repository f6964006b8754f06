//! Requests that run as another user.

use std::sync::Arc;

use super::authorize::decide;
use super::{Answer, Next};
use crate::authn::{Impersonation, LEGACY};
use crate::authz::{Action, Decision};
use crate::request::info::Path;
use crate::request::{Call, UserInfo};
use crate::response::status::ApiError;
use crate::server::Inner;

pub(super) fn step(server: &Inner, mut call: Call, next: Next) -> Answer<'_> {
    let Some(other) = Impersonation::of(&call.headers).transpose() else {
        return next.run(server, call);
    };
    Box::pin(async move {
        let other = other.map_err(|error| ApiError::bad_request(error.to_string()))?;
        let verb = allowing_verb(server, &mut call, &other).await?;
        tracing::debug!(
            user = call.user.name,
            headers = ?other,
            "request impersonates another user"
        );
        call.user = Arc::new(other.into_user_info(verb));
        call.annotations.impersonate(&call.user);
        next.run(server, call).await
    })
}

/// The verb of the first mode that allows the request. The error is that of the unconstrained one.
async fn allowing_verb(
    server: &Inner,
    call: &mut Call,
    other: &Impersonation,
) -> Result<&'static str, ApiError> {
    let info = &*call.info;
    let user = &*call.user;
    let method = call.method.as_str().to_lowercase();
    let selected = matches!(info, Path::Resource(info) if info.verb.is_read())
        .then(|| call.query.selected_name())
        .flatten();
    let (request, verb) = match info {
        Path::Resource(info) => (info.action(selected.as_deref()), info.verb.name()),
        Path::NonResource(_) => (
            Action::Path {
                verb: &method,
                path: &call.path,
            },
            method.as_str(),
        ),
    };
    for &mode in other.modes(user) {
        let on = format!("{}:{verb}", mode.replacen(LEGACY, "impersonate-on", 1));
        let mut actions = vec![request.with_verb(&on)];
        actions.extend(other.actions(mode));
        if authorize_all(server, user, actions).await.is_ok() {
            return Ok(mode);
        }
    }
    authorize_all(server, user, other.actions(LEGACY))
        .await
        .map(|()| LEGACY)
}

async fn authorize_all(
    server: &Inner,
    user: &UserInfo,
    actions: Vec<Action<'_>>,
) -> Result<(), ApiError> {
    for action in actions {
        // Unlike its other checks, upstream answers with 403 here if an authorizer fails.
        let decision = match decide(server, user, &action).await? {
            Decision::Failed { error, .. } => Decision::Denied(error),
            decision => decision,
        };
        decision.check(user, &action)?;
    }
    Ok(())
}
