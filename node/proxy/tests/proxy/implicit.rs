//! What ingress-nginx does without being asked. An end-to-end test compares more with nginx.

use serde_json::json;
use skep_httproute::{Match, Socket};

use crate::peers::{Backend, Client};
use crate::{Proxy, assert_has, listener, policy, target};

async fn for_ingresses() -> Proxy {
    let mut listener = listener();
    listener["socket"]["gateway"] = Socket::INGRESSES.into();
    Proxy::with(json!({"listeners": [listener]})).await
}

pub(crate) async fn only_ingresses_get_the_behavior_of_nginx() {
    let mut ingress = for_ingresses().await;
    let mut gateway = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    ingress.serve(&[backend.address], json!({})).await;
    gateway.serve(&[backend.address], json!({})).await;
    for (path, lines, expected) in [
        ("/a%7Eb%c3%a9%2fc", "", "GET /a%7Eb%c3%a9%2fc "),
        ("/", "", "> x-request-id: "),
        ("/", "x-scheme: https\r\n", "> x-scheme: http\n"),
        (
            "/",
            "x-forwarded-for: 192.0.2.1\r\n",
            "> x-original-forwarded-for: 192.0.2.1\n",
        ),
        (
            "/",
            "connection: upgrade\r\nupgrade: SPDY/3.1\r\n",
            "101 Switching",
        ),
    ] {
        assert_has(&ingress.get(path, lines).await, &[expected]);
        assert!(
            !gateway.get(path, lines).await.contains(expected),
            "{expected}"
        );
    }
    let lines = "x-request-id: mine\r\nmy_header: 1\r\nconnection: upgrade\r\nupgrade: other\r\n";
    assert_has(
        &ingress.get("/a/../b%7E", lines).await,
        &["GET /b~ ", "> x-request-id: mine\n", "my_header"],
    );
    assert_has(&ingress.get("/%62", "").await, &["GET /b "]);
    assert_ne!(
        ingress.get("/", "").await,
        ingress.get("/", "").await,
        "request IDs differ"
    );

    ingress
        .serve(
            &[backend.address],
            json!({"policy": {"drops_underscores": true, "hsts": "max-age=1"}}),
        )
        .await;
    let response = ingress.get("/", lines).await;
    assert!(
        response.contains("200 OK")
            && !response.contains("my_header")
            && !response.contains("max-age")
    );
}

pub(crate) async fn targets_are_rewritten_as_in_nginx() {
    let mut proxy = for_ingresses().await;
    let backend = Backend::start(None).await;
    proxy.set_endpoints("a/web", &[backend.address]).await;
    for (path, template, request, expected) in [
        ("/", "/", "/a/b?c", "GET /a/b?c "),
        ("/a", "/", "/a/b?c", "GET /?c "),
        ("/(a)/(.*)", "/$2", "/a/b", "> x-forwarded-prefix: /a\n"),
        ("/(.*)", "/$1?", "/$host?c", "GET /$host "),
        ("/(.*)", "/find?q=$1", "/a%26b?c", "GET /find?q=a%26b&c "),
        (
            "/(.*)",
            "https://new.$host/$1",
            "/b?c",
            "location: https://new.a.test/b?c\r",
        ),
    ] {
        let mut part = proxy.route();
        part["routes"][0]["rules"][0]["matches"] =
            json!([Match::of_ingress_unchecked(path, "Prefix", true, false)]);
        part["policy"] = policy(&[("rewrite-target", template), ("x-forwarded-prefix", "/$1")]);
        proxy.set("ingress-1", part).await;
        assert_has(&proxy.get(request, "").await, &[expected]);
    }
}

pub(crate) async fn a_key_keeps_its_endpoint() {
    let all = [
        Backend::start(None).await,
        Backend::start(None).await,
        Backend::start(None).await,
    ]
    .map(|it| it.address);
    let mut chosen = [Vec::new(), Vec::new()];
    // The second proxy lacks the last endpoint.
    for (chosen, endpoints) in chosen.iter_mut().zip([&all[..], &all[..2]]) {
        let mut proxy = for_ingresses().await;
        proxy
            .serve(
                endpoints,
                json!({"policy": policy(&[("upstream-hash-by", "$arg_File")])}),
            )
            .await;
        for key in 0..64 {
            let response = proxy
                .get(&format!("/?other={}&file={key}", endpoints.len()), "")
                .await;
            chosen.push(
                all.iter()
                    .position(|it| response.ends_with(&format!("from {it}.")))
                    .unwrap(),
            );
        }
    }
    assert!(
        (0..3).all(|endpoint| chosen[0].contains(&endpoint)),
        "{chosen:?}"
    );
    assert!(
        chosen[0]
            .iter()
            .zip(&chosen[1])
            .all(|(before, after)| before == after || *before == 2),
        "{chosen:?}"
    );
}

pub(crate) async fn credentials_reach_only_those_who_check_them() {
    let mut proxy = for_ingresses().await;
    let backend = Backend::start(None).await;
    let mut server = Backend::start(None).await;
    proxy.set_endpoints("a/auth", &[server.address]).await;
    let basic = json!({
        "basic_auth": {"realm": "", "users": {"a": {"Sha1": "6dcfXufJLW3J6S/9rRe4vUlBj5g="}}},
    });
    let external = policy(&[
        ("auth-url", "http://auth.a.svc"),
        ("auth-response-headers", "Authorization"),
    ]);
    for (policy, is_passed) in [(json!({}), true), (basic, false), (external, false)] {
        proxy
            .serve(
                &[backend.address],
                json!({"policy": policy, "auth_target": target("a/auth")}),
            )
            .await;
        let response = proxy.get("/%7E", "authorization: Basic YTpi\r\n").await;
        assert!(
            response.contains("GET /%7E ") && response.contains("YTpi") == is_passed,
            "{response}"
        );
    }
    assert_has(
        &server.seen.recv().await.unwrap(),
        &["YTpi", "x-original-uri: /~\n"],
    );
}

pub(crate) async fn a_query_keeps_its_quotes() {
    let mut proxy = for_ingresses().await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy
        .serve(&[listener.local_addr().unwrap()], json!({}))
        .await;
    let mut client = Client::connect(proxy.address).await;
    for start in [
        r#"POST /api/v1/query?query=up{job="a_%22"}>0"#,
        "POST /a?b=_",
        "POST /a?b=<",
    ] {
        // The body is a line of a log, and arrives by itself.
        let body = "GET /a?b=\"c\" HTTP/1.1\n";
        client
            .write(format!(
                "{start} HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n",
                body.len()
            ))
            .await;
        let mut backend = Client::over(listener.accept().await.unwrap().0);
        assert_eq!(backend.line().await, format!("{start} HTTP/1.1\r\n"));
        while backend.line().await.len() > 2 {}
        client.write(body).await;
        assert_eq!(backend.line().await, body);
        backend
            .write("HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
            .await;
        while client.line().await.len() > 2 {}
    }
    assert_has(
        &proxy.get(&format!("/?\"{}", "x".repeat(4 << 10)), "").await,
        &["400 Bad"],
    );
}
