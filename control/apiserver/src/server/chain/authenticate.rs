//! Authenticates a request by client certificate or bearer token, or as anonymous if allowed.

use std::sync::Arc;

use super::{Answer, Next};
use crate::request::Call;
use crate::response::status::ApiError;
use crate::server::{Inner, non_resource};

pub(super) fn step(server: &Inner, mut call: Call, next: Next) -> Answer<'_> {
    if !call.user.is_anonymous()
        && call
            .connection
            .as_ref()
            .is_none_or(|connection| connection.account().is_some())
    {
        return next.run(server, call);
    }
    Box::pin(async move {
        if call.user.is_anonymous() {
            match server
                .tokens
                .authenticate(
                    &server.writer.storage,
                    &call.headers,
                    call.connection.as_ref(),
                )
                .await?
            {
                Some(user) => call.user = Arc::new(user),
                None if server.tokens.allows_anonymous(&call.path)
                    || non_resource::is_health(&call.path) => {}
                None => return Err(ApiError::unauthorized()),
            }
        }
        if let Some(connection) = call
            .connection
            .as_ref()
            .filter(|_| !call.user.is_anonymous())
        {
            connection.authenticate(|| call.user.account())?;
        }
        next.run(server, call).await
    })
}
