//! A typical operator webhook server. Allows every request except at paths that begin with `/deny`,
//! converts objects by changing only `apiVersion`, and prints a line per request.

use std::convert::Infallible;
use std::fs;
use std::net::Ipv6Addr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::HOST;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use rustls::ServerConfig;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::serve::drained;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// TCP port for HTTPS.
    #[arg(long, default_value_t = 8443)]
    port: u16,
    /// The directory with `tls.crt` and `tls.key`, which are read for each connection.
    #[arg(long, default_value = "/certificate")]
    certificate: PathBuf,
    /// Milliseconds to keep serving after SIGTERM, while clients move elsewhere.
    #[arg(long, default_value_t = 1500)]
    drain_ms: u64,
}

/// A certificate in files that may change.
#[derive(Debug)]
struct Files(PathBuf);

impl Files {
    fn read(&self) -> Result<CertifiedKey> {
        let chain = fs::read(self.0.join("tls.crt")).context("read the certificate")?;
        let chain = CertificateDer::pem_slice_iter(&chain).collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_file(self.0.join("tls.key"))?;
        Ok(CertifiedKey::from_der(chain, key, &skep_tls::provider())?)
    }
}

impl ResolvesServerCert for Files {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.read()
            .inspect_err(|error| eprintln!("no certificate: {error:#}"))
            .ok()
            .map(Arc::new)
    }
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, args.port))
        .await
        .context("bind the port for HTTPS")?;
    let tls = ServerConfig::builder_with_provider(Arc::new(skep_tls::provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_cert_resolver(Arc::new(Files(args.certificate.clone())));
    let stop = CancellationToken::new();
    let mut terminate = signal(SignalKind::terminate())?;
    let ended = stop.clone();
    tokio::spawn(async move {
        drained(&mut terminate, args.drain_ms).await;
        ended.cancel();
    });
    let certificate = args.certificate.join("tls.crt");
    let service = move |_: Option<&CertificateDer<'_>>| {
        let certificate = certificate.clone();
        service_fn(move |request| {
            let certificate = certificate.clone();
            async move {
                Ok::<_, Infallible>(match request.method() {
                    // Tells tests which certificate is in use.
                    &Method::GET => {
                        Response::new(Full::from(fs::read(&certificate).unwrap_or_default()))
                    }
                    _ => answer(request).await,
                })
            }
        })
    };
    skep_https::serve(listener, tls, skep_https::Limits::default(), stop, service).await;
    Ok(())
}

async fn answer(request: Request<Incoming>) -> Response<Full<Bytes>> {
    let path = request.uri().path().to_owned();
    let host = request
        .headers()
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default()
        .to_owned();
    let body = request
        .into_body()
        .collect()
        .await
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    let Ok(mut review) = serde_json::from_slice::<Value>(&body) else {
        let mut refused = Response::new(Full::default());
        *refused.status_mut() = StatusCode::BAD_REQUEST;
        return refused;
    };
    let request = review["request"].take();
    println!("{}", question(&host, &path, &request));
    review["response"] = if review["kind"] == "ConversionReview" {
        converted(&request)
    } else {
        verdict(&path, &request)
    };
    Response::new(Full::from(review.to_string()))
}

/// An output line: the server that was called, and the subject of the request.
fn question(host: &str, path: &str, request: &Value) -> Value {
    let resource = &request["resource"];
    json!({
        "host": host,
        "path": path,
        "operation": request["operation"].as_str().unwrap_or("CONVERT"),
        "group": resource["group"],
        "resource": resource["resource"],
        "subresource": request["subResource"],
        "namespace": request["namespace"],
        "name": request["name"],
    })
}

fn verdict(path: &str, request: &Value) -> Value {
    match path.starts_with("/deny") {
        true => {
            json!({
                "uid": request["uid"],
                "allowed": false,
                "status": {"code": 403, "message": "not today"},
            })
        }
        false => json!({"uid": request["uid"], "allowed": true}),
    }
}

fn converted(request: &Value) -> Value {
    let convert = |object: &Value| {
        let mut object = object.clone();
        object["apiVersion"] = request["desiredAPIVersion"].clone();
        object
    };
    let objects: Vec<Value> = request["objects"]
        .as_array()
        .into_iter()
        .flatten()
        .map(convert)
        .collect();
    json!({"uid": request["uid"], "result": {"status": "Success"}, "convertedObjects": objects})
}
