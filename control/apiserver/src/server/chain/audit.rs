//! Records requests and responses according to the audit policy.

use skep_supervisor::catch_future;

use super::{Answer, Next};
use crate::request::Call;
use crate::request::negotiate::Output;
use crate::resource::encoder;
use crate::response::status::ApiError;
use crate::server::Inner;

pub(super) fn step(server: &Inner, mut call: Call, next: Next) -> Answer<'_> {
    let Some(record) = server.audit.as_ref().and_then(|log| log.begin(&mut call)) else {
        return next.run(server, call);
    };
    Box::pin(async move {
        let output = Output::of_error(&call.headers);
        let answer = catch_future(async { next.run(server, call).await }).await;
        Ok(match answer.unwrap_or_else(|panic| Err(panic.into())) {
            Ok(response) => record.answer(response, None),
            Err(error) => record.answer(
                encoder::failed(&error, output),
                Some(ApiError::status(&error).clone()),
            ),
        })
    })
}
