//! Ingresses: their budgets, the owners of hosts, and paths that fail closed.

use super::*;

#[tokio::test]
async fn a_certificate_is_stored_once_and_an_ingress_has_a_budget() {
    let caches = caches();
    let own = rcgen::generate_simple_self_signed(["a.test".to_owned()]).unwrap();
    let [chain, private] =
        [own.cert.pem(), own.signing_key.serialize_pem()].map(|it| ByteString(it.into()));
    put(
        &caches.certificates,
        "a/good",
        json!({"data": {"tls.crt": chain, "tls.key": private}}),
    );
    let spec = |hosts: usize, entries: usize| {
        let rules: Vec<_> = (0..hosts)
            .map(|host| json!({"host": format!("h{host:05}.test")}))
            .collect();
        json!({
            "ingressClassName": "skep",
            "rules": rules,
            "tls": vec![json!({"secretName": "good"}); entries],
        })
    };
    let (part, warnings) = translated(&caches, &spec(2000, 1));
    assert_eq!(
        (
            part.certificates.len(),
            part.certificates[0].hosts.len(),
            part.routes.len()
        ),
        (1, 2000, 2000)
    );
    assert_eq!(warnings, [""; 0]);

    let limit = format!(
        "rules, hosts and certificates exceed {ROUTES_BYTES_MAX} bytes; split this object; this Ingress is not served"
    );
    let (part, warnings) = translated(&caches, &spec(4000, 1));
    assert!(
        warnings[0].starts_with("spec.rules[") && warnings[0].ends_with(&limit),
        "{warnings:?}"
    );
    assert!(part.routes.is_empty());
    let (part, warnings) = translated(&caches, &spec(2000, 10));
    assert_eq!(
        (part.routes.len(), warnings),
        (0, vec![format!("spec.tls[8]: {limit}")])
    );
}

#[tokio::test]
async fn the_namespace_that_serves_a_host_first_owns_it() {
    let caches = caches();
    put(
        &caches.ingress_classes,
        "/skep",
        json!({"spec": {"controller": GATEWAY_CONTROLLER}}),
    );
    // Stores an Ingress and then its part. Returns the hosts that are served.
    let serve = |namespace: &str, hosts: &[&str], shared_with: &str| {
        let rules: Value = hosts.iter().map(|host| json!({"host": host})).collect();
        let key = ObjectKey::new(namespace, "web");
        put(
            &caches.ingresses,
            &key.to_string(),
            json!({"spec": {"ingressClassName": "skep", "rules": rules}}),
        );
        let mut ingress = std::sync::Arc::unwrap_or_clone(caches.ingresses.get(&key).unwrap());
        ingress.metadata.annotations = Some(
            [(
                crate::gateway::hosts::SHARED_WITH.to_owned(),
                shared_with.to_owned(),
            )]
            .into(),
        );
        ingress.metadata.resource_version = ingress
            .metadata
            .resource_version
            .map(|version| version + "0");
        caches.ingresses.informer().record(ingress.clone());
        for write in plan(&caches, &Key::Ingress(key.clone()), Timestamp::UNIX_EPOCH) {
            if let Write::Secret(change) = write
                && let Change::Create(mut part) | Change::Replace(mut part) = *change
            {
                part.metadata
                    .resource_version
                    .clone_from(&ingress.metadata.resource_version);
                caches.parts.informer().record(part);
            }
        }
        let part = crate::gateway::write::current_part(&caches, &Key::Ingress(key)).unwrap();
        let part: Part = serde_json::from_slice(&part.data.as_ref().unwrap()[PART_KEY].0).unwrap();
        part.routes
            .into_iter()
            .flat_map(|route| route.hostnames)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        serve("owner", &["shop.test", "*.apps.test"], ""),
        ["shop.test", "*.apps.test"]
    );
    // This namespace would win by rank.
    let wanted = ["shop.test", "x.apps.test", "own.test", ""];
    assert_eq!(serve("a", &wanted, "*"), ["own.test", ""]);
    assert_eq!(
        serve("owner", &["shop.test", "*.apps.test"], "b, a"),
        ["shop.test", "*.apps.test"]
    );
    assert_eq!(serve("a", &wanted, ""), wanted);
    serve("owner", &["shop.test"], "");
    assert_eq!(
        serve("a", &wanted, ""),
        ["x.apps.test", "own.test", ""],
        "a grant can be taken back"
    );
}

#[tokio::test]
async fn an_ingress_whose_restrictions_cannot_be_enforced_keeps_its_paths_closed() {
    let caches = caches();
    put(
        &caches.services,
        "a/web",
        json!({"spec": {"ports": [{"port": 80}]}}),
    );
    for key in ["b/shared", "b/private"] {
        put(
            &caches.services,
            key,
            json!({"spec": {"ports": [{"port": 80}]}}),
        );
    }
    let mut shared = grant("Ingress", "Service", "shared");
    shared["spec"]["from"][0]["group"] = "networking.k8s.io".into();
    put(&caches.grants, "b/ingresses", shared);
    put(
        &caches.grants,
        "b/routes",
        grant("HTTPRoute", "Service", ""),
    );
    let passwords = skep_informer::Informer::new();
    let metadata = json!({"namespace": "a", "name": "users", "resourceVersion": "1"});
    passwords.record(
        from_value(json!({"metadata": metadata, "data": {"auth": ByteString(b"a:{SHA}h".into())}}))
            .unwrap(),
    );
    assert!(caches.passwords.set(passwords).is_ok());
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = ["/admin(?!x)", "/b", "/.well-known/acme-challenge/t"]
        .map(|path| json!({"path": path, "pathType": "Prefix", "backend": backend}));
    let spec = json!({"ingressClassName": "skep", "rules": [{"http": {"paths": paths}}]});
    let basic = |secret| vec![("auth-type", "basic"), ("auth-secret", secret)];
    for (annotations, refusal) in [
        (basic("users"), None),
        (basic("none"), Some("Secret a/none: does not exist")),
        (basic("b/users"), Some("must be in the namespace")),
        (vec![("auth-url", "http://web.a.svc.cluster.local/")], None),
        (
            vec![("auth-url", "http://none.a.svc.cluster.local/")],
            Some("Service a/none does not exist"),
        ),
        (vec![("auth-url", "http://shared.b.svc/")], None),
        (
            vec![("auth-url", "http://private.b.svc/")],
            Some("needs a ReferenceGrant"),
        ),
        (
            vec![("auth-url", "https://$host/auth")],
            Some("no wildcard"),
        ),
        (
            vec![("server-snippet", "deny all;")],
            Some("may restrict access"),
        ),
    ] {
        let (part, warnings) = annotated(
            &caches,
            &spec,
            &[&annotations[..], &[("use-regex", "true")]].concat(),
        );
        let rules = Vec::from_iter(
            part.routes[0]
                .rules
                .iter()
                .map(|it| (it.matches[0].path(), it.backends.len(), it.is_exempt)),
        );
        let served = usize::from(refusal.is_none());
        assert_eq!(
            rules,
            [
                ("/admin", 0, false),
                ("/b", served, false),
                ("/.well-known/acme-challenge/t", served, true)
            ]
        );
        assert!(
            warnings[0].contains(refusal.unwrap_or("look-around")),
            "{warnings:?}"
        );
    }
}

#[tokio::test]
async fn an_ingress_or_route_beyond_its_budget_keeps_its_paths_closed() {
    let caches = caches();
    let texts = ["/a", "/b/x{9000}", "/c"];
    put(
        &caches.services,
        "a/web",
        json!({"spec": {"ports": [{"port": 80}]}}),
    );
    let assert_closed = |part: &Part| {
        let matches = part.routes[0].rules.iter().flat_map(|rule| &rule.matches);
        let starts = matches.map(|it| (&it.path().trim_start_matches('^')[..2], it.regexes()));
        assert_eq!(Vec::from_iter(starts), texts.map(|text| (&text[..2], 0)));
        assert_eq!(part.targets().count(), 0);
    };
    let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
    let paths = texts.map(|path| json!({"path": path, "pathType": "Prefix", "backend": backend}));
    let spec = json!({"ingressClassName": "skep", "rules": [{"http": {"paths": paths}}]});
    let (part, warnings) = annotated(&caches, &spec, &[("use-regex", "true")]);
    assert!(
        warnings[0].starts_with("spec.rules[0]: regular expressions are too expensive"),
        "{warnings:?}"
    );
    assert_closed(&part);

    let listeners = json!([{"name": "http", "port": 80, "protocol": "HTTP"}]);
    put(
        &caches.gateways,
        "a/front",
        json!({"spec": {"gatewayClassName": "skep", "listeners": listeners}}),
    );
    let backends = json!([{"kind": "Service", "name": "web", "port": 80}]);
    let large = json!({
        "type": "RequestHeaderModifier",
        "requestHeaderModifier": {"remove": ["x".repeat(64 << 10)]},
    });
    for (kind, filters) in [("RegularExpression", json!([])), ("Exact", json!([large]))] {
        let rules = texts.map(|path| {
            json!({
                "matches": [{"path": {"type": kind, "value": path}}],
                "backendRefs": backends,
                "filters": filters,
            })
        });
        let spec = json!({
            "parentRefs": [{"group": GROUP, "kind": "Gateway", "name": "front"}],
            "rules": rules,
        });
        let key = put_route(&caches, RouteKind::Http, "web", json!({"spec": spec}));
        assert_eq!(
            reasons(&status(&caches, &key)["parents"][0]),
            "LimitExceeded ResolvedRefs"
        );
        let writes = plan(&caches, &key, Timestamp::UNIX_EPOCH);
        let [_, Write::Secret(change), Write::Warning(..), _] = &writes[..] else {
            panic!("other writes")
        };
        let Change::Create(secret) = &**change else {
            panic!("there is no part yet")
        };
        assert_closed(&serde_json::from_slice(&secret.data.as_ref().unwrap()[PART_KEY].0).unwrap());
    }
}
