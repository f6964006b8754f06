use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::*;
use crate::Encryption;
use crate::v2::key_management_service_server::{KeyManagementService, KeyManagementServiceServer};
use crate::v2::{DecryptResponse, EncryptResponse, StatusResponse};

const KEY: &[u8] = b"/registry/core/secrets/default/a";

/// A plugin that returns the plaintext unchanged. Its key ID is a number.
#[derive(Clone, Default)]
struct Plugin {
    key: Arc<AtomicUsize>,
    decrypted: Arc<AtomicUsize>,
    refuses: Arc<AtomicBool>,
}

#[tonic::async_trait]
impl KeyManagementService for Plugin {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let key_id = self.key.load(Ordering::Relaxed).to_string();
        Ok(Response::new(StatusResponse {
            version: "v2".to_owned(),
            healthz: "ok".to_owned(),
            key_id,
        }))
    }

    async fn encrypt(
        &self,
        request: Request<EncryptRequest>,
    ) -> Result<Response<EncryptResponse>, Status> {
        let ciphertext = request.into_inner().plaintext;
        let key_id = self.key.load(Ordering::Relaxed).to_string();
        Ok(Response::new(EncryptResponse {
            ciphertext,
            key_id,
            annotations: HashMap::new(),
        }))
    }

    async fn decrypt(
        &self,
        request: Request<DecryptRequest>,
    ) -> Result<Response<DecryptResponse>, Status> {
        self.decrypted.fetch_add(1, Ordering::Relaxed);
        if self.refuses.load(Ordering::Relaxed) {
            return Err(Status::unknown("refused"));
        }
        Ok(Response::new(DecryptResponse {
            plaintext: request.into_inner().ciphertext,
        }))
    }
}

fn serve(plugin: &Plugin, dir: &tempfile::TempDir) -> AbortOnDropHandle<()> {
    let listener = UnixListener::bind(dir.path().join("kms.sock")).unwrap();
    let service = KeyManagementServiceServer::new(plugin.clone());
    let server = tonic::transport::Server::builder().add_service(service);
    let serving = server.serve_with_incoming(UnixListenerStream::new(listener));
    AbortOnDropHandle::new(tokio::spawn(async move { serving.await.unwrap() }))
}

fn encryption(dir: &tempfile::TempDir) -> Encryption {
    let socket = dir.path().join("kms.sock");
    let text = format!(
        "{{apiVersion: apiserver.config.k8s.io/v1, kind: EncryptionConfiguration, resources: [{{resources: [secrets], \
         providers: [{{kms: {{apiVersion: v2, name: vault, endpoint: 'unix://{}', timeout: 20s}}}}]}}]}}",
        socket.display()
    );
    Encryption::parse(&text).unwrap()
}

async fn refresh(encryption: &Encryption) -> Result<(), String> {
    encryption.plugins().next().unwrap().refresh().await
}

#[tokio::test]
async fn a_plugin_encrypts_the_seed_of_the_keys() {
    let dir = tempfile::tempdir().unwrap();
    let plugin = Plugin::default();
    let value = Bytes::from_static(br#"{"kind":"Secret"}"#);
    let first = encryption(&dir);
    let error = refresh(&first).await.unwrap_err();
    assert!(error.contains("code = Unavailable"), "{error}");
    assert!(
        first
            .encrypt(KEY, &value)
            .unwrap_err()
            .contains("KMS plugin \"vault\" is unavailable")
    );

    let _serving = serve(&plugin, &dir);
    refresh(&first).await.unwrap();
    let stored = first.encrypt(KEY, &value).unwrap();
    assert!(stored.starts_with(b"k8s:enc:kms:v2:vault:"));
    assert_eq!(first.decrypt(KEY, &stored).await.unwrap(), value);
    assert_eq!(
        plugin.decrypted.load(Ordering::Relaxed),
        0,
        "the seed is known"
    );
    assert_eq!(
        first
            .decrypt(b"/registry/core/secrets/default/b", &stored)
            .await
            .unwrap_err(),
        "wrong key or corrupt value",
        "a value stays at its path"
    );

    // Another server asks once.
    let second = encryption(&dir);
    for _ in 0..2 {
        assert_eq!(second.decrypt(KEY, &stored).await.unwrap(), value);
    }
    assert_eq!(plugin.decrypted.load(Ordering::Relaxed), 1);

    refresh(&first).await.unwrap();
    assert!(first.is_current(KEY, &stored));
    plugin.key.store(1, Ordering::Relaxed);
    refresh(&first).await.unwrap();
    assert!(!first.is_current(KEY, &stored), "the plugin has a new key");
    assert!(first.is_current(KEY, &first.encrypt(KEY, &value).unwrap()));
    assert_eq!(first.decrypt(KEY, &stored).await.unwrap(), value);
}

#[tokio::test]
async fn values_are_read_again_after_an_outage_between_health_checks() {
    let dir = tempfile::tempdir().unwrap();
    let plugin = Plugin::default();
    let encryption = encryption(&dir);
    let line = include_str!("../../tests/upstream_kms.txt")
        .lines()
        .next()
        .unwrap();
    let stored = [
        b"k8s:enc:kms:v2:vault:",
        &STANDARD.decode(line).unwrap()[..],
    ]
    .concat();
    let error = encryption.decrypt(KEY, &stored).await.unwrap_err();
    assert!(error.contains("KMS plugin \"vault\": rpc error"), "{error}");
    let _serving = serve(&plugin, &dir);
    let (healthy, mut changes) = tokio::sync::watch::channel(true);
    for (refuses, is_notified) in [(true, false), (false, true), (false, false)] {
        plugin.refuses.store(refuses, Ordering::Relaxed);
        crate::store::check(&encryption, &healthy).await;
        assert_eq!(changes.borrow_and_update().has_changed(), is_notified);
    }
}

/// Upstream's transformers made these values.
#[tokio::test]
async fn values_of_upstream_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let plugin = Plugin::default();
    let _serving = serve(&plugin, &dir);
    let encryption = encryption(&dir);
    for line in include_str!("../../tests/upstream_kms.txt").lines() {
        let stored = [
            b"k8s:enc:kms:v2:vault:",
            &STANDARD.decode(line).unwrap()[..],
        ]
        .concat();
        let value = encryption.decrypt(KEY, &stored).await.unwrap();
        assert_eq!(value, &br#"{"kind":"Secret","apiVersion":"v1"}"#[..]);
    }
    assert_eq!(plugin.decrypted.load(Ordering::Relaxed), 2);
}
