//! Blocking clients, so that no client waits for another's thread.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::Method;
use rand::RngExt as _;
use serde_json::Value;
use skep_testkit::cluster::NODE;
use tokio::runtime::{Builder, Runtime};

use crate::api::{Api, JSON, MERGE_PATCH};

/// The timeout of a request, and of an operation with its retries.
pub(super) const TIMEOUT: Duration = Duration::from_secs(60);

/// One user's connection to the API server.
pub(super) struct Client {
    api: Api,
    runtime: Runtime,
}

impl Client {
    pub(super) fn connect(user: &Api) -> Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let client = Self {
            api: runtime.block_on(async { user.reconnect() })?,
            runtime,
        };
        client.get("/version")?;
        Ok(client)
    }

    pub(super) fn get(&self, path: &str) -> Result<Value> {
        self.runtime.block_on(self.api.get(path))
    }

    /// Returns the status, or 0 without a response.
    pub(super) fn send(&self, method: Method, path: &str, body: impl Into<Vec<u8>>) -> u16 {
        let media_type = if method == Method::PATCH {
            MERGE_PATCH
        } else {
            JSON
        };
        let answer = self
            .runtime
            .block_on(self.api.send(method, path, media_type, body.into()));
        answer.map_or(0, |answer| answer.status.as_u16())
    }

    /// Deletes an object if it exists, and retries while the server is overloaded.
    pub(super) fn delete(&self, path: &str) -> Result<()> {
        let is_gone = || {
            Ok(matches!(
                self.send(Method::DELETE, path, []),
                200 | 202 | 404
            ))
        };
        skep_testkit::wait_until(&format!("the deletion of {path}"), TIMEOUT, is_gone)
    }
}

/// A path of random letters from the grammar's alphabet.
pub(super) fn random_text(bytes: usize) -> String {
    let letters = rand::rng()
        .random_iter()
        .map(|is_a| if is_a { 'a' } else { 'b' });
    ['/'].into_iter().chain(letters).take(bytes).collect()
}

/// A request of the tenant, with a wrong password, and random text as its path and in a header.
pub(super) fn tenant_request(host: &str, text_bytes: usize) -> String {
    let text = random_text(text_bytes);
    let credentials = BASE64_STANDARD.encode(format!("user:{}", random_text(24)));
    request(
        host,
        &text,
        &format!("X-Text: {text}\r\nAuthorization: Basic {credentials}\r\n"),
    )
}

/// Sends a request to a port of the node, from the thread's network namespace.
pub(super) fn exchange(port: u16, request: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect_timeout(&(NODE, port).into(), TIMEOUT)?;
    let mut response = String::new();
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(request.as_bytes())?;
    stream.read_to_string(&mut response)?;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("the response is incomplete")?;
    Ok((
        head.split(' ').nth(1).unwrap_or_default().parse()?,
        body.to_owned(),
    ))
}

/// The name of the pod that answers for a host at a port of the node.
pub(super) fn answering_pod(port: u16, host: &str) -> Result<String> {
    let (status, body) = exchange(port, &request(host, "/name", ""))?;
    ensure!(status == 200, "{host} responded with {status}");
    Ok(body.trim().to_owned())
}

fn request(host: &str, path: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}\r\n")
}
