//! The annotations of ingress-nginx.

use serde_json::json;

use crate::peers::{Backend, Client};
use crate::{Proxy, assert_has, policy, target};

pub(crate) async fn annotations_limit_requests() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    let ranges = [
        ("whitelist-source-range", "127.0.0.0/30"),
        ("denylist-source-range", "127.0.0.3"),
    ];
    let limits = [
        ("proxy-body-size", "1k"),
        ("limit-rpm", "1"),
        ("limit-burst-multiplier", "1"),
        ("limit-whitelist", "127.0.0.1"),
    ];
    proxy
        .serve(
            &[backend.address],
            json!({"policy": policy(&[&ranges[..], &limits].concat())}),
        )
        .await;
    for (host, status) in [
        (1, "200"),
        (2, "200"),
        (2, "200"),
        (2, "503"),
        (1, "200"),
        (3, "403"),
        (4, "403"),
    ] {
        assert_has(
            &Client::connect_from(host, proxy.address)
                .await
                .request("GET /", "", "")
                .await[..12],
            &[status],
        );
    }
    let chunked = "transfer-encoding: chunked\r\n";
    let full = "x".repeat(1_024);
    for (lines, body, status) in [
        ("", full.clone(), "200"),
        ("", format!("{full}x"), "413"),
        (chunked, format!("400\r\n{full}\r\n0\r\n\r\n"), "200"),
        (
            chunked,
            format!("400\r\n{full}\r\n1\r\nx\r\n0\r\n\r\n"),
            "413",
        ),
    ] {
        assert_has(
            &Client::connect(proxy.address)
                .await
                .request("POST /", lines, &body)
                .await[..12],
            &[status],
        );
    }
    assert_eq!(
        proxy
            .process
            .stats()
            .await
            .unwrap()
            .refusals
            .iter()
            .sum::<u64>(),
        1
    );

    for (annotation, path, expected) in [
        (("proxy-read-timeout", "1"), "/never", "504"),
        (
            ("force-ssl-redirect", "true"),
            "/b?c",
            "location: https://a.test/b?c\r",
        ),
        (("ssl-redirect", "true"), "/without-certificate", "200 OK"),
        (
            ("permanent-redirect", "https://b.test$request_uri"),
            "/b",
            "location: https://b.test/b\r",
        ),
        (("app-root", "/app"), "/", "location: http://a.test/app\r"),
    ] {
        proxy
            .serve(&[backend.address], json!({"policy": policy(&[annotation])}))
            .await;
        assert_has(&proxy.get(path, "").await, &[expected]);
    }
}

pub(crate) async fn annotations_authenticate_requests() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    let mut server = Backend::start(None).await;
    let mut basic = policy(&[("whitelist-source-range", "127.0.0.2"), ("satisfy", "any")]);
    basic["basic_auth"] =
        json!({"realm": "r", "users": {"a": {"Sha1": "6dcfXufJLW3J6S/9rRe4vUlBj5g="}}});
    proxy
        .serve(&[backend.address], json!({"policy": basic}))
        .await;
    // a:b, a:c and b:b
    for (credentials, expected) in [
        ("YTpi", "200 OK"),
        ("YTpj", "401"),
        ("Yjpi", "401"),
        ("YTpi", "200 OK"),
    ] {
        assert_has(
            &proxy
                .get("/", &format!("authorization: Basic {credentials}\r\n"))
                .await,
            &[expected],
        );
    }
    assert_has(
        &proxy.get("/", "").await,
        &["401", "www-authenticate: Basic realm=\"r\""],
    );
    assert_has(
        &Client::connect_from(2, proxy.address)
            .await
            .request("GET /", "", "")
            .await,
        &["200 OK"],
    );

    let mut annotations = [
        ("auth-url", "http://auth.a.svc/status/200"),
        ("auth-response-headers", "X-User"),
        ("auth-signin", "/in"),
    ];
    proxy.set_endpoints("a/auth", &[server.address]).await;
    proxy
        .serve(
            &[backend.address],
            json!({"policy": policy(&annotations), "auth_target": target("a/auth")}),
        )
        .await;
    let response = Client::connect(proxy.address)
        .await
        .request(
            "POST /b?c",
            "x-user: root\r\nx_user: root\r\ncookie: s=1\r\n",
            "a=1",
        )
        .await;
    assert!(
        response.contains("> x-user: verified")
            && response.contains("a=1")
            && !response.contains("root"),
        "{response}"
    );
    let asked = [
        "GET /status/200 ",
        "cookie: s=1",
        "x-original-url: http://a.test/b?c\n",
        "x-original-method: POST",
    ];
    assert_has(&server.seen.recv().await.unwrap(), &asked);
    for (status, expected) in [
        (401, "location: /in?rd=http://a.test%2Fb\r"),
        (403, "403 Forbidden"),
        (302, "500"),
    ] {
        let mut own = policy(&annotations);
        own["external_auth"]["target"] = format!("/status/{status}").into();
        proxy
            .serve(
                &[backend.address],
                json!({"policy": own, "auth_target": target("a/auth")}),
            )
            .await;
        assert_has(&proxy.get("/b", "").await, &[expected]);
    }
    let local = format!("http://localhost:{}/", server.address.port());
    annotations[0].1 = &local;
    proxy
        .serve(&[backend.address], json!({"policy": policy(&annotations)}))
        .await;
    assert_has(&proxy.get("/", "").await, &["500"]);
}

pub(crate) async fn a_cookie_keeps_its_endpoint() {
    let mut proxy = Proxy::start(json!({})).await;
    let [one, two] =
        [Backend::start(None).await, Backend::start(None).await].map(|backend| backend.address);
    let fields =
        json!({"policy": policy(&[("affinity", "cookie"), ("session-cookie-max-age", "60")])});
    proxy.serve(&[one], fields.clone()).await;
    let first = proxy.get("/", "").await;
    let (cookie, attributes) = first
        .split_once("set-cookie: ")
        .unwrap()
        .1
        .split_once(';')
        .unwrap();
    assert!(
        attributes.starts_with(" Path=/; HttpOnly; Max-Age=60\r"),
        "{first}"
    );
    let lines = format!("cookie: a=b; {cookie}\r\n");
    proxy.serve(&[one, two], fields.clone()).await;
    for _ in 0..4 {
        let response = proxy.get("/", &lines).await;
        assert!(
            response.contains(&format!("from {one}.")) && !response.contains("set-cookie"),
            "{response}"
        );
    }
    proxy.serve(&[two], fields).await;
    assert_has(
        &proxy.get("/", &lines).await,
        &[&format!("from {two}."), "set-cookie"],
    );
}

pub(crate) async fn rules_beyond_their_budgets_answer_500() {
    let mut proxy = Proxy::start(json!({})).await;
    let backend = Backend::start(None).await;
    proxy.serve(&[backend.address], json!({})).await;
    let mut part = proxy.route();
    let regex = |value| json!({"path": {"type": "RegularExpression", "value": value}});
    part["routes"][0]["rules"][0]["matches"] = json!(vec![regex("/x+/edit"); 100]);
    proxy.set("ingress-2", part.clone()).await;
    assert_eq!(proxy.process.flush().await.unwrap(), None);
    // On the worker, on another thread, and beyond the budget.
    for (len, expected) in [
        (1, "200 OK"),
        (1_000, "200 OK"),
        (3_000, "too expensive to match"),
    ] {
        assert_has(
            &proxy.get(&format!("/{}", "x".repeat(len)), "").await,
            &[expected],
        );
    }
    assert_eq!(
        proxy
            .process
            .stats()
            .await
            .unwrap()
            .refusals
            .iter()
            .sum::<u64>(),
        1
    );

    part["routes"][0]["rules"][0]["matches"] = json!([regex("/a/x{9000}")]);
    proxy.set("ingress-2", part).await;
    assert_eq!(
        proxy.process.flush().await.unwrap(),
        Some(skep_proxy::SetAside::OverBudget)
    );
    assert_has(&proxy.get("/a/x", "").await, &["500 Internal"]);
    assert_has(&proxy.get("/b", "").await, &["200 OK"]);
}
