//! Encryption at rest: what is in the store, the rotation of keys, and what happens without a key.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Api, ListParams, Patch, PatchParams, PostParams};
use serde_json::json;
use skep_apiserver::Options;
use skep_codec::from_value;
use skep_store::{Range, Storage};

use crate::harness::{SOON, Server, config_map, eventually, options, refusal};

/// Writes a configuration whose first key encrypts Secrets.
fn write_keys(path: &Path, keys: &[&str]) {
    let key =
        |name: &&str| json!({"name": name, "secret": STANDARD.encode(name.repeat(32).as_bytes())});
    let keys: Vec<_> = keys.iter().map(key).collect();
    let config = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [
            {
                "resources": ["secrets"],
                "providers": [{"aesgcm": {"keys": keys}}, {"identity": {}}],
            },
        ],
    });
    std::fs::write(path, config.to_string()).unwrap();
}

fn with_keys(path: &Path) -> Options {
    Options {
        encryption_config: Some(path.to_owned()),
        ..options(&["ServiceAccount"])
    }
}

fn secret(name: &str) -> Secret {
    from_value(json!({"metadata": {"name": name}, "stringData": {"password": "hunter2"}})).unwrap()
}

async fn stored(server: &Server, key: &str) -> Vec<u8> {
    let range = Range {
        start: key.to_owned().into(),
        ..Range::default()
    };
    server.store.range(range).await.unwrap().kvs[0]
        .value
        .to_vec()
}

#[tokio::test]
async fn secrets_are_encrypted_and_their_keys_rotate() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys.yaml");
    write_keys(&path, &["a"]);
    let server = Server::start_with(with_keys(&path)).await;
    let secrets: Api<Secret> = Api::default_namespaced(server.client());
    secrets
        .create(&PostParams::default(), &secret("s"))
        .await
        .unwrap();
    server
        .config_maps()
        .create(&PostParams::default(), &config_map("plain", "visible"))
        .await
        .unwrap();
    let key = "/registry/core/secrets/default/s";
    let first = stored(&server, key).await;
    assert!(first.starts_with(b"k8s:enc:aesgcm:v1:a:"));
    assert!(
        stored(&server, "/registry/core/configmaps/default/plain")
            .await
            .starts_with(b"{")
    );

    // A new first key encrypts what is written again, even if nothing else changes.
    write_keys(&path, &["b", "a"]);
    let rewritten = async {
        while stored(&server, key)
            .await
            .starts_with(b"k8s:enc:aesgcm:v1:a:")
        {
            let same = secrets.get("s").await.unwrap();
            secrets
                .replace("s", &PostParams::default(), &same)
                .await
                .unwrap();
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(SOON, rewritten).await.unwrap();
    let second = stored(&server, key).await;
    assert!(second.starts_with(b"k8s:enc:aesgcm:v1:b:"));
    let same = secrets.get("s").await.unwrap();
    secrets
        .replace("s", &PostParams::default(), &same)
        .await
        .unwrap();
    assert_eq!(
        stored(&server, key).await,
        second,
        "an unchanged object is not written again"
    );

    write_keys(&path, &["b"]);
    let again = server.restarted_with(with_keys(&path)).await;
    let secrets: Api<Secret> = Api::default_namespaced(again.client("root", &["system:masters"]));
    assert_eq!(
        secrets.get("s").await.unwrap().data.unwrap()["password"].0,
        b"hunter2"
    );
}

#[tokio::test]
async fn without_its_key_an_object_is_refused_and_kept() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys.yaml");
    write_keys(&path, &["a"]);
    let server = Server::start_with(with_keys(&path)).await;
    let secrets: Api<Secret> = Api::default_namespaced(server.client());
    secrets
        .create(&PostParams::default(), &secret("s"))
        .await
        .unwrap();

    write_keys(&path, &["b"]);
    let again = server.restarted_with(with_keys(&path)).await;
    let client = again.client("root", &["system:masters"]);
    let secrets: Api<Secret> = Api::default_namespaced(client.clone());
    let text = "Internal error occurred: cannot decrypt /registry/core/secrets/default/s, which was encrypted with \
                aesgcm key \"a\"";
    for refused in [
        refusal(secrets.get("s").await),
        refusal(secrets.list(&ListParams::default()).await),
        refusal(secrets.delete("s", &Default::default()).await),
        refusal(
            secrets
                .patch(
                    "s",
                    &PatchParams::default(),
                    &Patch::Merge(json!({"data": {"b": ""}})),
                )
                .await,
        ),
    ] {
        assert_eq!((refused.code, refused.message.as_str()), (500, text));
    }
    assert_eq!(
        refusal(secrets.create(&PostParams::default(), &secret("s")).await).reason,
        "AlreadyExists"
    );
    let elsewhere: Api<Secret> = Api::namespaced(client, "kube-public");
    assert_eq!(
        elsewhere
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .len(),
        0
    );

    write_keys(&path, &["b", "a"]);
    eventually("the secret is readable", async || {
        secrets.get("s").await.is_ok()
    })
    .await;
    assert_eq!(
        secrets
            .list(&ListParams::default())
            .await
            .unwrap()
            .items
            .len(),
        1
    );
}

#[tokio::test]
async fn an_invalid_configuration_is_refused_at_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys.yaml");
    write_keys(&path, &[]);
    let server = Server::start().await;
    let registry = std::sync::Arc::new(skep_registry::Registry::builtin());
    let refused =
        skep_apiserver::ApiServer::start(with_keys(&path), registry, server.store.clone()).await;
    let expected = format!(
        "{}: resources[0].providers[0].aesgcm.keys: at least one key is required",
        path.display()
    );
    assert_eq!(refused.err().unwrap().to_string(), expected);
}
