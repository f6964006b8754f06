//! An HTTPS server outside the cluster: a webhook or an OpenID issuer.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::sync::Arc;

use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use serde_json::Value;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::pki::Pki;

/// Makes the answer to a path and a document. `Null` is answered with 404.
type Answer = dyn Fn(&str, Value) -> Value + Send + Sync;

pub(crate) struct Outside {
    pub(crate) pki: Pki,
    pub(crate) url: String,
    _stop: DropGuard,
}

impl Outside {
    /// `answer` gets the server's URL, too.
    pub(crate) async fn start(
        answer: impl Fn(&str, &str, Value) -> Value + Send + Sync + 'static,
    ) -> Self {
        let pki = Pki::new().unwrap();
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0))
            .await
            .unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let tls = pki.server_tls().unwrap();
        let stop = CancellationToken::new();
        let own = url.clone();
        let stopped = stop.clone();
        let answer: Arc<Answer> = Arc::new(move |path, document| answer(&own, path, document));
        tokio::spawn(async move {
            skep_https::serve(
                listener,
                tls,
                skep_https::Limits::default(),
                stopped,
                move |_| {
                    let answer = Arc::clone(&answer);
                    service_fn(move |request: Request<Incoming>| {
                        reply(request, Arc::clone(&answer))
                    })
                },
            )
            .await;
        });
        Self {
            pki,
            url,
            _stop: stop.drop_guard(),
        }
    }

    /// A kubeconfig that leads to a path of this server.
    pub(crate) fn kubeconfig(&self, path: &str) -> String {
        self.pki.kubeconfig(&format!("{}{path}", self.url), None)
    }
}

async fn reply(
    request: Request<Incoming>,
    answer: Arc<Answer>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let path = request.uri().path().to_owned();
    let body = request.into_body().collect().await.unwrap().to_bytes();
    let answer = answer(&path, serde_json::from_slice(&body).unwrap_or_default());
    let code = if answer.is_null() { 404 } else { 200 };
    Ok(Response::builder()
        .status(code)
        .body(Full::from(answer.to_string()))
        .unwrap())
}
