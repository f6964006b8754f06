//! Requests that run as another user.

use std::sync::Arc;

use super::authorize::authorize;
use super::{Answer, Next};
use crate::authn::Impersonation;
use crate::request::Call;
use crate::response::status::ApiError;
use crate::server::Inner;

pub(super) fn step(server: &Inner, mut call: Call, next: Next) -> Answer<'_> {
    Box::pin(async move {
        if let Some(other) =
            Impersonation::of(&call.headers).map_err(|error| ApiError::bad_request(error.to_string()))?
        {
            for action in other.actions() {
                authorize(server, &call.user, &action).await?;
            }
            tracing::debug!(user = call.user.name, headers = ?other, "request impersonates another user");
            call.user = Arc::new(other.into_user_info());
            call.annotations.impersonate(&call.user);
        }
        next.run(server, call).await
    })
}
