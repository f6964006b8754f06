//! The steps of every request, from its credentials to its response.

mod audit;
mod authenticate;
mod authorize;
mod fairness;
mod impersonate;
mod limits;
mod route;
mod trace;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;

use http::{Request, Response};
use skep_supervisor::catch_future;
use tokio_util::sync::CancellationToken;

use crate::request::negotiate::Output;
use crate::request::{Call, UserInfo};
use crate::resource::encoder;
use crate::response::status::ApiError;
use crate::response::{Body, Warnings};
use crate::server::Inner;

/// In this order. The last one hands the request to its handler, which negotiates the form of the
/// response.
const STEPS: &[Step] = &[
    authenticate::step,
    trace::step,
    audit::step,
    impersonate::step,
    limits::step,
    fairness::step,
    authorize::step,
    route::step,
];

/// A step refuses the request, or passes it on to the next steps and sees their response.
type Step = for<'a> fn(&'a Inner, Call, Next) -> Answer<'a>;

type Answer<'a> = Pin<Box<dyn Future<Output = Result<Response<Body>, ApiError>> + Send + 'a>>;

/// The steps that a request has not passed yet.
struct Next(&'static [Step]);

impl Next {
    fn run(self, server: &Inner, call: Call) -> Answer<'_> {
        match self.0.split_first() {
            Some((step, rest)) => step(server, call, Self(rest)),
            None => Box::pin(std::future::ready(Err(ApiError::no_such_path()))),
        }
    }
}

/// Handles a request. `user` comes from the connection. `stop` ends streams. A panic gives 500;
/// guards release the request's resources.
pub(crate) async fn answer(
    server: &Inner,
    request: Request<Body>,
    user: Arc<UserInfo>,
    stop: CancellationToken,
) -> Response<Body> {
    let output = Output::of_error(request.headers());
    let warnings = Warnings::default();
    let answer = async {
        Next(STEPS)
            .run(server, Call::new(request, user, warnings.clone(), stop)?)
            .await
    };
    let answer = catch_future(answer)
        .await
        .unwrap_or_else(|panic| Err(panic.into()));
    let mut response = answer.unwrap_or_else(|error| encoder::failed(&error, output));
    warnings.write(&mut response);
    response
}
