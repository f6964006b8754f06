//! kube's client on a connector that follows the proxy settings.

use http::Request;
use hyper_timeout::TimeoutConnector;
use hyper_util::rt::TokioExecutor;
use kube::client::retry::RetryPolicy;
use kube::client::{AuthError, Body, ConfigExt as _};
use kube::{Client, Config};
use skep_outbound::Connector;
use tower::retry::RetryLayer;
use tower::{BoxError, ServiceBuilder};

use crate::error::Error;

/// Creates a client. It uses `config.proxy_url`, or else the proxy variables. Needs a runtime.
///
/// # Errors
/// The credentials, the CAs or the proxy's URL are invalid, or the credential plugin fails.
pub fn client(mut config: Config) -> Result<Client, Error> {
    let connector = Connector { proxy: config.proxy_url.as_ref().map(|url| url.to_string().parse()).transpose()? };
    let auth = config.auth_layer().map_err(|error| match (error, &config.auth_info.exec) {
        (kube::Error::Auth(AuthError::AuthExecStart(source)), Some(exec)) => {
            let hint = exec.install_hint.as_ref().map(|hint| format!(" ({})", hint.trim())).unwrap_or_default();
            Error::Plugin(exec.command.clone().unwrap_or_default() + &hint, source)
        }
        // kube's message has the plugin's arguments and environment, which may be secret.
        (kube::Error::Auth(AuthError::AuthExecRun { out, .. }), Some(exec)) => {
            let reason = format!("{} {}", out.status, String::from_utf8_lossy(&out.stderr));
            Error::Plugin(exec.command.clone().unwrap_or_default(), std::io::Error::other(reason.trim()))
        }
        (error, _) => error.into(),
    })?;
    if auth.is_some() {
        // kube would run the plugin again to ask for a certificate, and it may prompt the user.
        config.auth_info.exec = None;
    }
    let verifies = config.cluster_url.scheme_str() != Some("http") && !config.accept_invalid_certs;
    config.root_cert.get_or_insert_with(|| {
        verifies.then(skep_outbound::system_cas).iter().flatten().map(|ca| ca.to_vec()).collect()
    });
    let mut timed = TimeoutConnector::new(config.rustls_https_connector_with_connector(connector.clone())?);
    timed.set_connect_timeout(config.connect_timeout);
    timed.set_read_timeout(config.read_timeout);
    timed.set_write_timeout(config.write_timeout);
    let url = config.cluster_url.clone();
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(config.default_retry.then(|| RetryLayer::new(RetryPolicy::server_retry())))
        .option_layer(auth)
        .layer(config.extra_headers_layer()?)
        .map_request(move |mut request: Request<Body>| {
            connector.prepare(&url, request.headers_mut());
            request
        })
        .map_err(BoxError::from)
        .service(hyper_util::client::legacy::Builder::new(TokioExecutor::new()).build::<_, Body>(timed));
    Ok(Client::new(service, config.default_namespace))
}
