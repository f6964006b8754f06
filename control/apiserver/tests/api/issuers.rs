//! OIDC issuers, token webhooks and authorization webhooks.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Api, ListParams};
use parking_lot::Mutex;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use serde_json::{Value, json};
use skep_apiserver::{AccessOptions, Options};

use crate::harness::{SOON, Server, options, refusal};
use crate::listening::Listening;
use crate::outside::Outside;

struct IssuerKey {
    id: &'static str,
    pair: EcdsaKeyPair,
}

impl IssuerKey {
    fn new(id: &'static str) -> Self {
        let kind = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let der = EcdsaKeyPair::generate_pkcs8(kind, &random).unwrap();
        Self {
            id,
            pair: EcdsaKeyPair::from_pkcs8(kind, der.as_ref(), &random).unwrap(),
        }
    }

    fn public(&self) -> Value {
        let (x, y) = self.pair.public_key().as_ref()[1..].split_at(32);
        let encode = |part| URL_SAFE_NO_PAD.encode(part);
        json!({
            "kty": "EC",
            "crv": "P-256",
            "use": "sig",
            "kid": self.id,
            "x": encode(x),
            "y": encode(y),
        })
    }

    fn sign(&self, claims: &Value) -> String {
        let encode = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
        let message = format!(
            "{}.{}",
            encode(&json!({"alg": "ES256", "kid": self.id})),
            encode(claims)
        );
        let signature = self
            .pair
            .sign(&SystemRandom::new(), message.as_bytes())
            .unwrap();
        format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
    }
}

/// An issuer whose keys can be replaced.
async fn issuer(keys: &Arc<Mutex<Vec<Value>>>) -> Outside {
    let keys = Arc::clone(keys);
    Outside::start(move |url, path, _| match path {
        "/.well-known/openid-configuration" => {
            json!({"issuer": url, "jwks_uri": format!("{url}/keys")})
        }
        "/keys" => json!({"keys": *keys.lock()}),
        _ => Value::Null,
    })
    .await
}

fn with_access(access: AccessOptions) -> Options {
    Options {
        access,
        ..options(&["ServiceAccount"])
    }
}

fn write(path: &Path, value: &Value) {
    std::fs::write(path, value.to_string()).unwrap();
}

/// Sends a TokenReview.
async fn review(server: &Server, token: &str) -> Value {
    let review = json!({"spec": {"token": token}});
    let answer = server
        .create("/apis/authentication.k8s.io/v1/tokenreviews", &review)
        .await;
    answer["status"].clone()
}

/// Reviews a token until the result matches. Keys and files are read in the background.
async fn wait(server: &Server, token: &str, fits: impl Fn(&Value) -> bool) -> Value {
    let mut last = Value::Null;
    let found = async {
        loop {
            last = review(server, token).await;
            if fits(&last) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let found = tokio::time::timeout(SOON, found).await;
    assert!(found.is_ok(), "{last}");
    last
}

fn is_valid(status: &Value) -> bool {
    status["authenticated"] == true
}

#[tokio::test]
async fn tokens_of_an_openid_issuer_authenticate() {
    let key = IssuerKey::new("1");
    let next = IssuerKey::new("2");
    let keys = Arc::new(Mutex::new(vec![key.public()]));
    let issuer = issuer(&keys).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("authentication.yaml");
    let config = |domain: &str| {
        json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AuthenticationConfiguration",
            "anonymous": {"enabled": true, "conditions": [{"path": "/version"}]},
            "jwt": [{
                "issuer": {
                    "url": issuer.url,
                    "audiences": ["cluster", "other"],
                    "audienceMatchPolicy": "MatchAny",
                    "certificateAuthority": issuer.pki.ca,
                },
                "claimValidationRules": [{
                    "expression": format!("claims.hd == '{domain}'"),
                    "message": "wrong domain",
                }],
                "claimMappings": {
                    "username": {"expression": "'oidc:' + claims.sub"},
                    "groups": {"claim": "roles", "prefix": "oidc:"},
                    "uid": {"claim": "id"},
                    "extra": [{
                        "key": "example.com/teams",
                        "valueExpression": "claims.teams.filter(t, t != 'all')",
                    }],
                },
                "userValidationRules": [{
                    "expression": "!user.groups.exists(g, g.startsWith('oidc:system:'))",
                    "message": "reserved group",
                }],
            }],
        })
    };
    write(&path, &config("example.com"));
    let access = AccessOptions {
        authentication_config: Some(path.clone()),
        ..AccessOptions::default()
    };
    let listening = Listening::of(Server::start_with(with_access(access)).await).await;
    let server = &listening.server;
    let now = jiff::Timestamp::now().as_second();
    let claims = json!({
        "iss": issuer.url,
        "aud": ["other"],
        "exp": now + 600,
        "sub": "jane",
        "id": "7",
        "hd": "example.com",
        "roles": ["dev"],
        "teams": ["all", "web"],
        "jti": "t1",
    });
    let with = |more: Value| {
        let mut claims = claims.clone();
        claims
            .as_object_mut()
            .unwrap()
            .extend(more.as_object().unwrap().clone());
        claims
    };
    let first = key.sign(&claims);
    let status = wait(server, &first, is_valid).await;
    let user = json!({
        "username": "oidc:jane",
        "uid": "7",
        "groups": ["oidc:dev", "system:authenticated"],
        "extra": {
            "authentication.kubernetes.io/credential-id": ["JTI=t1"],
            "example.com/teams": ["web"],
        },
    });
    assert_eq!(status["user"], user);

    let mut forged = key.sign(&claims);
    forged.truncate(forged.len() - 8);
    forged.push_str("AAAAAAAA");
    for (token, why) in [
        (key.sign(&with(json!({"exp": now - 1}))), "token is expired"),
        (
            key.sign(&with(json!({"nbf": now + 1000}))),
            "token is not valid yet",
        ),
        (
            key.sign(&with(json!({"aud": "another"}))),
            "expected audience in",
        ),
        (
            key.sign(&with(json!({"hd": "example.org"}))),
            "wrong domain",
        ),
        (
            key.sign(&with(json!({"roles": ["system:masters"]}))),
            "reserved group",
        ),
        (
            key.sign(&with(json!({"iss": "https://example.org"}))),
            "invalid bearer token",
        ),
        (next.sign(&claims), "failed to verify id token signature"),
        (forged, "failed to verify id token signature"),
    ] {
        let status = review(server, &token).await;
        assert!(
            !is_valid(&status) && status["error"].as_str().unwrap().contains(why),
            "{why}: {status}"
        );
    }
    let jane: Api<ConfigMap> =
        Api::default_namespaced(listening.client_with(&key.sign(&claims)).await);
    let refused = refusal(jane.list(&ListParams::default()).await);
    assert!(
        refused.message.contains("User \"oidc:jane\" cannot list"),
        "{}",
        refused.message
    );

    // The issuer rotates its key: the next token triggers a fetch.
    *keys.lock() = vec![next.public()];
    wait(server, &next.sign(&claims), is_valid).await;
    assert!(
        !is_valid(&review(server, &first).await),
        "its key was withdrawn"
    );

    // Requests without credentials are served at one path, and at health checks.
    let nobody = listening.client(&listening.pki, None).await;
    nobody.apiserver_version().await.unwrap();
    let request = http::Request::get("/api").body(Vec::new()).unwrap();
    assert_eq!(refusal(nobody.request_text(request).await).code, 401);

    // An invalid file is ignored, and a valid one is applied.
    std::fs::write(&path, "kind: Nonsense").unwrap();
    let other = next.sign(&with(json!({"hd": "example.org", "jti": "t2"})));
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(is_valid(
        &review(server, &next.sign(&with(json!({"jti": "t3"})))).await
    ));
    assert!(!is_valid(&review(server, &other).await));
    write(&path, &config("example.org"));
    wait(server, &other, is_valid).await;
}

#[tokio::test]
async fn a_webhook_authenticates_other_tokens() {
    let asked = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&asked);
    let webhook = Outside::start(move |_, _, mut review| {
        count.fetch_add(1, Ordering::Relaxed);
        assert_eq!(review["kind"], "TokenReview");
        review["status"] = match review["spec"]["token"].as_str() {
            Some("good") => {
                json!({"authenticated": true, "user": {"username": "joe", "groups": ["a"]}})
            }
            Some("other") => {
                json!({"authenticated": true, "user": {"username": "joe"}, "audiences": ["vault"]})
            }
            _ => json!({"authenticated": false, "error": "never heard of it"}),
        };
        review
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("webhook.kubeconfig");
    std::fs::write(&path, webhook.kubeconfig("/authenticate")).unwrap();
    let access = AccessOptions {
        token_webhook: Some(path),
        ..AccessOptions::default()
    };
    let server = Server::start_with(with_access(access)).await;
    for _ in 0..3 {
        let status = review(&server, "good").await;
        assert_eq!(
            status["user"],
            json!({"username": "joe", "groups": ["a", "system:authenticated"]})
        );
    }
    assert_eq!(asked.load(Ordering::Relaxed), 1, "the response is cached");
    assert_eq!(
        review(&server, "bad").await["error"],
        "[invalid bearer token, never heard of it]"
    );
    review(&server, "bad").await;
    assert_eq!(asked.load(Ordering::Relaxed), 3, "an error is not cached");

    assert_eq!(
        review(&server, "other").await["error"],
        "invalid bearer token"
    );
    for (token, expected) in [("other", json!(["vault"])), ("good", Value::Null)] {
        let review = json!({"spec": {"token": token, "audiences": ["vault", "db"]}});
        let answer = server
            .create("/apis/authentication.k8s.io/v1/tokenreviews", &review)
            .await;
        assert_eq!(answer["status"]["audiences"], expected, "{token}");
    }
}

#[tokio::test]
async fn webhooks_authorize_in_their_order() {
    let specs = Arc::<Mutex<Vec<Value>>>::default();
    let seen = Arc::clone(&specs);
    let webhook = Outside::start(move |_, path, mut review| {
        let spec = review["spec"].clone();
        seen.lock().push(spec.clone());
        review["status"] = match (path, spec["user"].as_str()) {
            ("/first", Some("banned")) => {
                json!({"allowed": false, "denied": true, "reason": "banned here"})
            }
            ("/last", Some("jane")) => json!({"allowed": true, "reason": "a friend"}),
            ("/last", Some("broken")) => return Value::Null,
            _ => json!({"allowed": false}),
        };
        review
    })
    .await;
    let dir = tempfile::tempdir().unwrap();
    let entry = |name: &str, failure_policy: &str, condition: &str| {
        let kubeconfig = dir.path().join(name);
        std::fs::write(&kubeconfig, webhook.kubeconfig(&format!("/{name}"))).unwrap();
        json!({
            "type": "Webhook",
            "name": name,
            "webhook": {
                "timeout": "5s",
                "subjectAccessReviewVersion": "v1",
                "matchConditionSubjectAccessReviewVersion": "v1",
                "failurePolicy": failure_policy,
                "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": kubeconfig},
                "matchConditions": [{"expression": condition}],
            },
        })
    };
    let path = dir.path().join("authorization.yaml");
    write(
        &path,
        &json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AuthorizationConfiguration",
            "authorizers": [
                entry(
                    "first",
                    "Deny",
                    "has(request.resourceAttributes) && request.resourceAttributes.resource == \
                     'configmaps'"
                ),
                {"type": "Node", "name": "node"},
                {"type": "RBAC", "name": "rbac"},
                entry("last", "NoOpinion", "!('system:serviceaccounts' in request.groups)"),
            ],
        }),
    );
    let access = AccessOptions {
        authorization_config: Some(path),
        ..AccessOptions::default()
    };
    let server = Server::start_with(with_access(access)).await;
    let list = async |user: &str, groups: &[&str]| {
        Api::<ConfigMap>::default_namespaced(server.api.client(user, groups))
            .list(&ListParams::default())
            .await
    };
    list("jane", &[]).await.unwrap();
    list("jane", &[]).await.unwrap();
    list("banned", &["system:masters"]).await.unwrap();
    assert!(
        specs.lock().iter().all(|spec| spec["user"] == "jane"),
        "administrators skip the webhook"
    );
    assert_eq!(specs.lock().len(), 2, "responses are cached");
    let attributes = json!({"namespace": "default", "verb": "list", "resource": "configmaps"});
    assert_eq!(specs.lock()[0]["resourceAttributes"], attributes);
    let refused = refusal(list("banned", &[]).await);
    assert!(
        refused
            .message
            .ends_with("in the namespace \"default\": banned here"),
        "{}",
        refused.message
    );
    let failed = refusal(list("broken", &[]).await);
    assert_eq!(
        (failed.code, failed.message.as_str()),
        (500, "Internal error occurred: webhook \"last\" failed")
    );
    let request = http::Request::get("/version")
        .header("impersonate-user", "jane")
        .body(Vec::new())
        .unwrap();
    let failed = refusal(server.api.client("broken", &[]).request_text(request).await);
    assert_eq!(failed.code, 403);
    assert!(
        failed
            .message
            .ends_with("at the cluster scope: webhook \"last\" failed"),
        "{}",
        failed.message
    );
    assert_eq!(
        refusal(list("jane", &["system:serviceaccounts"]).await).code,
        403,
        "the condition leaves it out"
    );

    for (user, expected) in [
        ("jane", json!({"allowed": true, "reason": "a friend"})),
        (
            "banned",
            json!({"allowed": false, "denied": true, "reason": "banned here"}),
        ),
        (
            "broken",
            json!({"allowed": false, "evaluationError": "webhook \"last\" failed"}),
        ),
    ] {
        let ask = json!({
            "spec": {
                "user": user,
                "resourceAttributes": {"verb": "get", "resource": "configmaps"},
            },
        });
        let (_, review) = server
            .json(
                "POST",
                "/apis/authorization.k8s.io/v1/subjectaccessreviews",
                &ask,
            )
            .await;
        assert_eq!(review["status"], expected);
    }
}
