//! kube's client on a connector that follows the proxy settings.

use http::Request;
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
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
    let connector = Connector {
        proxy: config
            .proxy_url
            .as_ref()
            .map(|url| url.to_string().parse())
            .transpose()?,
        proxy_cas: config
            .root_cert
            .iter()
            .flatten()
            .map(|ca| ca.clone().into())
            .collect(),
    };
    let auth = config
        .auth_layer()
        .map_err(|error| match (error, &config.auth_info.exec) {
            (kube::Error::Auth(AuthError::AuthExecStart(source)), Some(exec)) => {
                let hint = exec
                    .install_hint
                    .as_ref()
                    .map(|hint| format!(" ({})", hint.trim()))
                    .unwrap_or_default();
                Error::Plugin(exec.command.clone().unwrap_or_default() + &hint, source)
            }
            // kube's message has the plugin's arguments and environment, which may be secret.
            (kube::Error::Auth(AuthError::AuthExecRun { out, .. }), Some(exec)) => {
                let reason = format!("{} {}", out.status, String::from_utf8_lossy(&out.stderr));
                Error::Plugin(
                    exec.command.clone().unwrap_or_default(),
                    std::io::Error::other(reason.trim()),
                )
            }
            (error, _) => error.into(),
        })?;
    if auth.is_some() {
        // kube would run the plugin again to ask for a certificate, and it may prompt the user.
        config.auth_info.exec = None;
    }
    let verifies = config.cluster_url.scheme_str() != Some("http") && !config.accept_invalid_certs;
    config.root_cert.get_or_insert_with(|| {
        verifies
            .then(skep_outbound::system_cas)
            .iter()
            .flatten()
            .map(|ca| ca.to_vec())
            .collect()
    });
    let mut timed = TimeoutConnector::new(with_tls(connector.clone(), &config)?);
    timed.set_connect_timeout(config.connect_timeout);
    timed.set_read_timeout(config.read_timeout);
    timed.set_write_timeout(config.write_timeout);
    let url = config.cluster_url.clone();
    let service = ServiceBuilder::new()
        .layer(config.base_uri_layer())
        .option_layer(
            config
                .default_retry
                .then(|| RetryLayer::new(RetryPolicy::server_retry())),
        )
        .option_layer(auth)
        .layer(config.extra_headers_layer()?)
        .map_request(move |mut request: Request<Body>| {
            connector.prepare(&url, request.headers_mut());
            request
        })
        .map_err(BoxError::from)
        .service(
            hyper_util::client::legacy::Builder::new(TokioExecutor::new()).build::<_, Body>(timed),
        );
    Ok(Client::new(service, config.default_namespace))
}

/// Unlike kube's own connector, this accepts a server certificate that is also the CA.
fn with_tls(connector: Connector, config: &Config) -> Result<HttpsConnector<Connector>, Error> {
    let mut tls = config.rustls_client_config()?;
    let cas = config
        .root_cert
        .iter()
        .flatten()
        .map(|ca| ca.clone().into());
    // In a pod, kube's verifier reloads the CA.
    if !config.accept_invalid_certs
        && config.root_cert_file.is_none()
        && let Some(mut own) = skep_outbound::trusting(cas.collect())
    {
        own.client_auth_cert_resolver = tls.client_auth_cert_resolver;
        tls = own;
    }
    let mut builder = HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_or_http();
    if let Some(name) = &config.tls_server_name {
        let name = name
            .clone()
            .try_into()
            .map_err(|_| Error::ServerName(name.clone()))?;
        builder = builder.with_server_name_resolver(FixedServerNameResolver::new(name));
    }
    Ok(builder.enable_http1().wrap_connector(connector))
}

#[cfg(test)]
mod tests {
    use std::io;
    use std::sync::Arc;

    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use rustls::ServerConfig;
    use skep_outbound::Stream;
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// A server with a certificate like that of `openssl req -x509`.
    fn self_signed(name: &str) -> (Vec<u8>, TlsAcceptor) {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let der = params.self_signed(&key).unwrap().der().clone();
        let config = ServerConfig::builder_with_provider(skep_tls::provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth();
        let config = config
            .with_single_cert(vec![der.clone()], key.serialize_der().try_into().unwrap())
            .unwrap();
        (der.to_vec(), Arc::new(config).into())
    }

    async fn respond(tls: &TlsAcceptor, stream: impl Stream) -> io::Result<impl Stream> {
        let mut stream = BufReader::new(tls.accept(stream).await?);
        while stream.read_line(&mut String::new()).await? > 2 {}
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
            .await?;
        stream.flush().await.map(|()| stream)
    }

    #[tokio::test]
    async fn a_self_signed_proxy_and_server_are_trusted_only_if_the_kubeconfig_has_them() {
        let [(proxy_ca, proxy), (server_ca, server)] = ["127.0.0.1", "api.test"].map(self_signed);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let get = async |cas: &[&Vec<u8>], name: &str| {
            let mut config = Config::new("https://192.0.2.1".parse().unwrap());
            config.proxy_url = format!("https://{}", listener.local_addr().unwrap())
                .parse()
                .ok();
            config.root_cert = Some(cas.iter().copied().cloned().collect());
            config.tls_server_name = Some(name.to_owned());
            let serve = async {
                respond(&server, respond(&proxy, listener.accept().await?.0).await?).await
            };
            let client = client(config).unwrap();
            format!(
                "{:?}",
                tokio::join!(client.request_text(Request::default()), serve).0
            )
        };
        assert_eq!(get(&[&proxy_ca, &server_ca], "api.test").await, r#"Ok("")"#);
        assert!(
            get(&[&proxy_ca, &server_ca], "other.test")
                .await
                .contains("NotValidForName")
        );
        assert!(
            get(&[&proxy_ca], "api.test")
                .await
                .contains("InvalidCertificate")
        );
        assert!(get(&[&server_ca], "api.test").await.contains("proxy-url"));
    }
}
