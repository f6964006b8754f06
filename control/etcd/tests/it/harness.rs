use std::collections::BTreeMap;
use std::io::Write;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::PrivatePkcs8KeyDer;
use skep_etcd::Server;
use skep_raft::Store;
use tempfile::TempDir;
use tokio::net::{TcpListener, UnixListener};
use tokio_util::sync::CancellationToken;

/// The timeout of all waits. Generous, because it only matters when a test fails.
pub(crate) const BOUND: Duration = Duration::from_secs(60);

/// The directory with `etcd` and `etcdctl`.
pub(crate) fn etcd_bin_dir() -> PathBuf {
    std::env::var_os("SKEP_ETCD")
        .expect("SKEP_ETCD names a directory with etcd and etcdctl: ./x test sets it")
        .into()
}

/// A store that serves etcd's API.
pub(crate) struct Served {
    pub(crate) store: Store,
    /// The Unix socket endpoint.
    pub(crate) endpoint: String,
    /// The mTLS endpoint. The directory has `ca.crt`, `tls.crt` and `tls.key` for clients.
    pub(crate) secure: String,
    stop: CancellationToken,
    _dir: TempDir,
}

impl Served {
    pub(crate) async fn start() -> Served {
        Served::with(|_| {}).await
    }

    pub(crate) async fn with(change: impl FnOnce(&mut skep_raft::Options)) -> Served {
        let dir = TempDir::new().unwrap();
        let mut options = skep_raft::Options::new(dir.path().join("store"), 1);
        change(&mut options);
        Served::open(dir, options).await
    }

    pub(crate) async fn open(dir: TempDir, options: skep_raft::Options) -> Served {
        let store = Store::open(options).await.unwrap();
        let socket = dir.path().join("s");
        let endpoint = format!("unix://{}", socket.display());
        let server = Server::new(Arc::new(store.clone()), &endpoint, dir.path().to_owned())
            .await
            .unwrap();
        let listener = UnixListener::bind(socket).unwrap();
        let stop = CancellationToken::new();
        let plain = server.clone();
        let stopped = stop.clone();
        tokio::spawn(async move { plain.serve_socket(listener, stopped).await.unwrap() });
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let tls = mutual_tls(dir.path());
        let stopped = stop.clone();
        tokio::spawn(server.serve(listener, tls.into(), stopped));
        // The path tells `etcdctl` below where the certificates are.
        CERTIFICATES.lock().insert(port, dir.path().to_owned());
        Served {
            store,
            endpoint,
            secure: format!("https://localhost:{port}"),
            stop,
            _dir: dir,
        }
    }
}

/// The directories with the certificates for each port.
static CERTIFICATES: Mutex<BTreeMap<u16, PathBuf>> = Mutex::new(BTreeMap::new());

/// Writes a CA, and a certificate that servers and clients share. Servers require it.
fn mutual_tls(dir: &Path) -> ServerConfig {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca = params.self_signed(&key).unwrap();
    let issuer = Issuer::new(params, key);
    let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.extended_key_usages = vec![
        ExtendedKeyUsagePurpose::ServerAuth,
        ExtendedKeyUsagePurpose::ClientAuth,
    ];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    for (name, text) in [
        ("ca.crt", ca.pem()),
        ("tls.crt", certificate.pem()),
        ("tls.key", key.serialize_pem()),
    ] {
        std::fs::write(dir.join(name), text).unwrap();
    }
    let mut roots = RootCertStore::empty();
    roots.add(ca.der().clone()).unwrap();
    let provider = Arc::new(skep_tls::provider());
    let verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
            .build()
            .unwrap();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap();
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    config
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![certificate.der().clone()], key.into())
        .unwrap()
}

impl Drop for Served {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

pub(crate) fn etcdctl(endpoint: &str, args: &[&str]) -> Command {
    let mut command = Command::new(etcd_bin_dir().join("etcdctl"));
    // etcdctl versions that also speak v2 take the API version from the environment.
    command
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", endpoint])
        .args(args);
    let port = endpoint
        .strip_prefix("https://localhost:")
        .and_then(|port| port.parse().ok());
    if let Some(dir) = port.and_then(|port| CERTIFICATES.lock().get(&port).cloned()) {
        for (flag, name) in [
            ("--cacert", "ca.crt"),
            ("--cert", "tls.crt"),
            ("--key", "tls.key"),
        ] {
            command.arg(flag).arg(dir.join(name));
        }
    }
    command
}

/// Runs etcdctl to completion.
pub(crate) async fn run(endpoint: &str, args: &[&str], input: &str) -> Output {
    let mut command = etcdctl(endpoint, args);
    let input = input.to_owned();
    let work = move || {
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // A command that reads no input has closed the pipe.
        let _ = child.stdin.take().unwrap().write_all(input.as_bytes());
        child.wait_with_output().unwrap()
    };
    tokio::task::spawn_blocking(work).await.unwrap()
}

/// The output of etcdctl, which must succeed.
pub(crate) async fn output_of(endpoint: &str, args: &[&str]) -> String {
    let output = run(endpoint, args, "").await;
    assert!(
        output.status.success(),
        "{args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}
