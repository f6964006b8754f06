//! A blocking HTTP/1.1 client on one connection, for requests that are timed one by one.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustls::client::WantsClientCert;
use rustls::crypto::CryptoProvider;
use rustls::crypto::ring::cipher_suite;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, ClientConnection, ConfigBuilder, RootCertStore, StreamOwned};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) type Tls = StreamOwned<ClientConnection, TcpStream>;

pub(super) struct Client<S>(BufReader<S>);

#[derive(Debug)]
pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

pub(super) fn connect(address: SocketAddr) -> Result<TcpStream> {
    let tcp = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
        .with_context(|| format!("connect to {address}"))?;
    tcp.set_nodelay(true)?;
    tcp.set_read_timeout(Some(READ_TIMEOUT))?;
    Ok(tcp)
}

/// TLS 1.3 with one cipher suite, so that all servers do the same work.
pub(super) fn trusting(ca_pem: &[u8]) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca_pem)?)?;
    let provider = CryptoProvider {
        cipher_suites: vec![cipher_suite::TLS13_AES_128_GCM_SHA256],
        ..skep_tls::provider()
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(provider));
    Ok(builder
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots))
}

impl Client<Tls> {
    pub(super) fn secure(
        address: SocketAddr,
        name: &str,
        config: &Arc<ClientConfig>,
    ) -> Result<Self> {
        let session = ClientConnection::new(Arc::clone(config), name.to_owned().try_into()?)?;
        Ok(Self::new(StreamOwned::new(session, connect(address)?)))
    }
}

impl<S: Read + Write> Client<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    pub(super) fn get(&mut self, host: &str, path: &str) -> Result<Response> {
        let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
        self.0.get_mut().write_all(request.as_bytes())?;
        let status = self
            .line()?
            .split(' ')
            .nth(1)
            .context("no status")?
            .parse()?;
        let mut head = String::new();
        let mut body = Vec::new();
        while !head.ends_with("\r\n\r\n") {
            head += &self.line()?.to_lowercase();
        }
        if let Some(length) = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
        {
            body.resize(length.parse()?, 0);
            self.0.read_exact(&mut body)?;
        }
        let mut has_chunks = head.contains("transfer-encoding: chunked");
        while has_chunks {
            let length = u64::from_str_radix(self.line()?.trim(), 16)?;
            has_chunks = self.0.by_ref().take(length).read_to_end(&mut body)? > 0;
            self.line()?;
        }
        Ok(Response {
            status,
            body: String::from_utf8(body)?,
        })
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        ensure!(
            self.0.read_line(&mut line)? > 0,
            "the server closed the connection"
        );
        Ok(line)
    }
}
