//! Requests the reports of the API server's network stream, such as `lag` and `preview`.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use kube::Client;
use serde::de::DeserializeOwned;
use skep_netreport::server::PREFIX;

/// The timeout of one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) async fn get<T: DeserializeOwned>(client: &Client, path: &str) -> Result<T> {
    send(
        client,
        http::Request::get(format!("/{PREFIX}/{path}")).body(Vec::new())?,
    )
    .await
}

pub(crate) async fn send<T: DeserializeOwned>(
    client: &Client,
    request: http::Request<Vec<u8>>,
) -> Result<T> {
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, client.request(request)).await;
    answer
        .context("the API server is not responding")?
        .map_err(|error| match error {
            kube::Error::Api(status)
                if [
                    "could not find the requested resource",
                    "page not found",
                    "\"paths\"",
                ]
                .iter()
                .any(|text| status.message.contains(text)) =>
            {
                anyhow!(
                    "this command requires a Skep server newer than 0.2, and does not work with \
                     the chart"
                )
            }
            kube::Error::Api(status) => anyhow!(status.message),
            error => anyhow!(error).context("ask the API server"),
        })
}
