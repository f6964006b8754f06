use skep_httproute::Mode;
use skep_ingress_annotations::DEFAULT_CERTIFICATE;

use super::*;

/// The part with the listeners of all Ingresses, and whether there is a warning.
fn shared_part(caches: &Caches) -> (Part, bool) {
    let writes = plan(caches, &Key::Ingresses, Timestamp::UNIX_EPOCH);
    let part = writes.iter().find_map(|write| {
        let Write::Secret(change) = write else {
            return None;
        };
        let Change::Create(secret) = &**change else {
            return None;
        };
        serde_json::from_slice(&secret.data.as_ref()?[PART_KEY].0).ok()
    });
    (
        part.unwrap(),
        writes
            .iter()
            .any(|write| matches!(write, Write::Warning(..))),
    )
}

#[tokio::test]
async fn only_the_owner_of_an_exact_host_passes_it_through() {
    let caches = caches();
    put(
        &caches.services,
        "a/web",
        json!({"spec": {"ports": [{"port": 443}]}}),
    );
    for (key, host, shared_with) in [
        ("0/1", "taken.test", ""),
        ("0/2", "shared.test", "*"),
        ("0/3", "*.b.test", ""),
    ] {
        let ingress = json!({
            "metadata": {"annotations": {crate::gateway::hosts::SHARED_WITH: shared_with}},
            "spec": {"ingressClassName": "skep", "rules": [{"host": host}]},
        });
        put(&caches.ingresses, key, ingress);
    }
    let passed = |host: &str, path: &str, other: &[(&str, &str)]| {
        let backend = json!({"service": {"name": "web", "port": {"number": 443}}});
        let rule = json!({
            "host": host,
            "http": {"paths": [{"path": path, "pathType": "Prefix", "backend": backend}]},
        });
        let spec = json!({"ingressClassName": "skep", "rules": [rule]});
        let (part, warnings) = annotated(
            &caches,
            &spec,
            &[other, &[("ssl-passthrough", "true")]].concat(),
        );
        let is_passed = part
            .routes
            .iter()
            .any(|route| route.listeners[0].mode == Mode::Passthrough);
        assert_eq!(warnings.is_empty(), is_passed, "{host}: {warnings:?}");
        is_passed
    };
    assert!(passed("own.test", "/", &[]));
    assert_eq!(shared_part(&caches).0.listeners.len(), 2);
    for host in ["taken.test", "shared.test", "x.b.test", "*.own.test", ""] {
        assert!(!passed(host, "/", &[]), "{host}");
    }
    assert!(!passed("own.test", "/a", &[]));
    assert!(!passed(
        "own.test",
        "/",
        &[("auth-url", "https://login.example.test/")]
    ));
    assert!(!passed("own.test", "/", &[("server-snippet", "deny all;")]));
    let guard = json!({
        "metadata": {
            "annotations": {"nginx.ingress.kubernetes.io/denylist-source-range": "::1"},
        },
        "spec": {"ingressClassName": "skep", "rules": [{"host": "own.test"}]},
    });
    for (key, is_passed) in [("b/admin", true), ("a/admin", false)] {
        put(&caches.ingresses, key, guard.clone());
        assert_eq!(passed("own.test", "/", &[]), is_passed, "{key}");
    }
}

#[tokio::test]
async fn a_class_names_the_default_certificate() {
    let caches = caches();
    for (tls, defaults, warned) in [
        (json!([{}]), 1, 0),
        (json!([{"secretName": "none"}]), 1, 1),
        (json!([]), 0, 0),
    ] {
        let spec = json!({"ingressClassName": "skep", "rules": [{"host": "a.test"}], "tls": tls});
        let (part, warnings) = translated(&caches, &spec);
        assert_eq!(
            (
                part.certificates
                    .iter()
                    .filter(|it| it.is_default())
                    .count(),
                warnings.len()
            ),
            (defaults, warned)
        );
        assert_eq!(shared_part(&caches).0.listeners.len(), 1 + defaults);
    }
    let own = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let [chain, private] =
        [own.cert.pem(), own.signing_key.serialize_pem()].map(|it| ByteString(it.into()));
    put(
        &caches.certificates,
        "b/good",
        json!({"data": {"tls.crt": chain, "tls.key": private}}),
    );
    for (secret, is_valid) in [("b/good", true), ("b/none", false), ("good", false)] {
        let class = json!({"metadata": {"annotations": {DEFAULT_CERTIFICATE: secret}},
            "spec": {"controller": GATEWAY_CONTROLLER}});
        put(&caches.ingress_classes, "/skep", class);
        let (part, is_warned) = shared_part(&caches);
        assert_eq!(
            (part.listeners.len(), part.certificates.len(), is_warned),
            (2, is_valid.into(), !is_valid)
        );
    }
}
