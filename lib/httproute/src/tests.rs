use http::request::Parts;
use http::{Request, StatusCode};
use serde_json::{Value, from_value, json};
use skep_ingress_annotations::Annotations;

use super::*;

type Table = super::Table<()>;

fn socket() -> Socket {
    Socket {
        gateway: "shop/front".to_owned(),
        port: 8080,
    }
}

fn listener(hostname: &str, tls: bool) -> Listener {
    Listener {
        socket: socket(),
        hostname: hostname.to_owned(),
        tls,
        mode: Mode::Http,
        owner: String::new(),
    }
}

fn gateway(hostnames: &[&str], tls: bool) -> Table {
    let mut table = Table::default();
    let listeners = hostnames
        .iter()
        .map(|hostname| listener(hostname, tls))
        .collect();
    table.insert(
        "gateway",
        Compiled::new(
            Part {
                listeners,
                ..Part::default()
            },
            (),
        ),
    );
    table
}

fn backend(name: &str, weight: u32) -> Value {
    json!({"weight": weight, "target": {"service": name, "port": "", "h2c": false}})
}

/// A route with one rule, whose backend has the route's name unless the rule says otherwise.
fn add(
    table: &mut Table,
    (created, name): (i64, &str),
    [on, hostname]: [&str; 2],
    mut rule: Value,
) {
    rule.as_object_mut()
        .unwrap()
        .entry("backends")
        .or_insert(json!([backend(name, 1)]));
    let policy = rule
        .as_object_mut()
        .unwrap()
        .remove("policy")
        .unwrap_or(json!({}));
    let route = json!({"listeners": [listener(on, false)], "hostnames": [hostname], "rules": [rule],
        "single_label": name.ends_with("ingress")});
    let part =
        from_value(json!({"rank": [created, name], "routes": [route], "policy": policy})).unwrap();
    let compiled = Compiled::new(part, ());
    assert_eq!(compiled.problems, [""; 0]);
    table.insert(name, compiled);
}

/// `METHOD TARGET NAME:VALUE…`
fn request(line: &str) -> Parts {
    let mut words = line.split(' ');
    let request = Request::builder()
        .method(words.next().unwrap())
        .uri(words.next().unwrap());
    let headers = words.map(|word| word.split_once(':').unwrap());
    headers
        .fold(request, |request, (name, value)| {
            request.header(name, value)
        })
        .body(())
        .unwrap()
        .into_parts()
        .0
}

fn winner(table: &Table, host: &str, line: &str) -> String {
    match table.route(&socket(), None, host, &request(line), MATCH_STEPS_MAX) {
        Ok((_, matched)) => matched
            .target()
            .map_or("500", |target| &target.service)
            .to_owned(),
        Err(Unrouted::Status(status)) => status.as_str().to_owned(),
        Err(Unrouted::Exhausted(namespace)) => panic!("{namespace}"),
    }
}

fn path(kind: &str, value: &str) -> Value {
    json!({"type": kind, "value": value})
}

#[test]
fn matches_have_the_specified_precedence_in_any_order_of_arrival() {
    let a = path("PathPrefix", "/a/");
    let exact = |name| json!({"type": "Exact", "name": name, "value": "1"});
    let mut best_first = vec![
        ((9, "exact"), json!([{"path": path("Exact", "/a/b")}])),
        (
            (8, "regex"),
            json!([{"path": path("RegularExpression", "/a/[a-z]")}]),
        ),
        ((7, "longer"), json!([{"path": path("PathPrefix", "/a/b")}])),
        ((6, "method"), json!([{"path": a, "method": "POST"}])),
        (
            (5, "headers"),
            json!([{"path": a, "headers": [exact("X"), exact("y")]}]),
        ),
        (
            (4, "header"),
            json!([{"path": a, "headers": [exact("x"), exact("X")]}]),
        ),
        (
            (3, "query"),
            json!([{"path": a, "queryParams": [exact("q")]}]),
        ),
        ((1, "older"), json!([{"path": a}])),
        ((2, "name-a"), json!([{"path": a}])),
        ((2, "name-b"), json!([{"path": a}])),
        ((1, "root"), json!([{}])),
        ((0, "default"), json!([])),
    ];
    let names: Vec<&str> = best_first.iter().map(|((_, name), _)| *name).collect();
    for _ in 0..2 {
        let mut table = gateway(&[""], false);
        for (rank, matches) in &best_first {
            add(&mut table, *rank, ["", ""], json!({"matches": matches}));
        }
        assert_eq!(
            winner(&table, "h", "GET /ab x:1"),
            "root",
            "a prefix has whole segments"
        );
        assert_eq!(winner(&table, "h", "GET /a?q=2&q=1 x:2"), "older");
        assert_eq!(
            winner(&table, "h", "GET /a/cd"),
            "older",
            "an expression matches all or nothing"
        );
        for name in &names {
            assert_eq!(winner(&table, "h", "POST /a/b?q=%31 x:1 y:1"), *name);
            table.remove(name);
        }
        assert_eq!(winner(&table, "h", "GET /"), "404");
        best_first.reverse();
    }
}

#[test]
fn the_most_specific_listener_and_hostname_win() {
    let mut table = gateway(&["", "*.b.test"], false);
    for (name, hosts) in [
        ("all", ["", ""]),
        ("ingress", ["", "*.a.test"]),
        ("wide", ["", "*.test"]),
        ("exact", ["", "x.a.test"]),
        ("b", ["*.b.test", "x.b.test"]),
    ] {
        add(&mut table, (0, name), hosts, json!({}));
    }
    let hosts = [
        "x.a.test",
        "y.a.test",
        "z.y.a.test",
        "a.test",
        "test",
        "x.b.test",
        "y.b.test",
    ];
    let winners = hosts.map(|host| winner(&table, host, "GET /"));
    assert_eq!(
        winners,
        ["exact", "ingress", "wide", "wide", "all", "b", "404"]
    );
    assert!(
        intersects("*.a.test", "*.test") && intersects("", "a") && intersects("*.test", "x.a.test")
    );
    assert!(!intersects("*.a.test", "a.test") && !intersects("*.a.test", "*.b.test"));

    let table = gateway(&["a.test", "b.test"], true);
    let status = |name, host| {
        table
            .route(&socket(), name, host, &request("GET /"), MATCH_STEPS_MAX)
            .err()
            .unwrap()
    };
    assert_eq!(
        status(Some("a.test"), "b.test"),
        Unrouted::Status(StatusCode::MISDIRECTED_REQUEST)
    );
    assert_eq!(
        status(None, "b.test"),
        Unrouted::Status(StatusCode::MISDIRECTED_REQUEST),
        "the connection is older than TLS"
    );
    assert_eq!(
        status(Some("a.test"), "c.test"),
        Unrouted::Status(StatusCode::NOT_FOUND)
    );
}

#[test]
fn backends_get_their_shares() {
    let mut table = gateway(&[""], false);
    let backends = json!([
        backend("none", 0),
        backend("a", 700_000),
        backend("b", 200_000),
        {"weight": 100_000},
    ]);
    add(
        &mut table,
        (0, "split"),
        ["", ""],
        json!({"backends": backends}),
    );
    let winners: Vec<String> = (0..100).map(|_| winner(&table, "h", "GET /")).collect();
    for (name, share) in [("none", 0), ("a", 70), ("b", 20), ("500", 10)] {
        let count = winners.iter().filter(|winner| *winner == name).count();
        assert!(count.abs_diff(share) <= share.min(2), "{name}: {count}");
    }
}

fn filtered(prefix: &str, filter: &Value, line: &str) -> (Parts, Option<String>) {
    let mut table = gateway(&[""], false);
    let rule = json!({
        "matches": [{"path": path("PathPrefix", prefix)}],
        "filters": [filter],
        "backends": [],
    });
    add(&mut table, (0, "a"), ["", ""], rule);
    let mut request = request(line);
    let (_, matched) = table
        .route(&socket(), None, "h", &request, MATCH_STEPS_MAX)
        .unwrap();
    matched.rule().check(&mut compile_budget()).unwrap();
    let answer = matched.filter_request(
        &mut request,
        Origin {
            scheme: "http",
            host: "h",
            port: 8080,
        },
    );
    (
        request,
        answer.map(|it| {
            format!(
                "{} {}",
                it.status().as_str(),
                it.headers()["location"].to_str().unwrap()
            )
        }),
    )
}

#[test]
fn filters_rewrite_redirect_and_change_headers() {
    for (asked, prefix, replacement, expected) in [
        ("/foo/bar?q", "/foo", "/xyz/", "/xyz/bar?q"),
        ("/foo/bar", "/foo/", "/xyz", "/xyz/bar"),
        ("/foo", "/foo", "/xyz", "/xyz"),
        ("/foo/", "/foo", "/xyz", "/xyz/"),
        ("/foo/bar", "/foo", "", "/bar"),
        ("/foo", "/foo", "/", "/"),
        ("/bar", "/", "/xyz", "/xyz/bar"),
    ] {
        let filter = json!({
            "type": "URLRewrite",
            "urlRewrite": {"path": {"replacePrefixMatch": replacement}},
        });
        assert_eq!(
            filtered(prefix, &filter, &format!("GET {asked}")).0.uri,
            expected
        );
    }
    for (redirect, expected) in [
        (json!({"hostname": "other"}), "302 http://other:8080/a?q"),
        (
            json!({"scheme": "https", "statusCode": 308}),
            "308 https://h/a?q",
        ),
        (
            json!({"scheme": "https", "port": 8443}),
            "302 https://h:8443/a?q",
        ),
        (
            json!({"port": 80, "path": {"replaceFullPath": "/b"}}),
            "302 http://h/b?q",
        ),
    ] {
        let filter = json!({"type": "RequestRedirect", "requestRedirect": redirect});
        assert_eq!(filtered("/", &filter, "GET /a?q").1.unwrap(), expected);
    }
    let [set, add] = ["A", "B"].map(|name| json!([{"name": name, "value": "new"}]));
    let filter = json!({
        "type": "RequestHeaderModifier",
        "requestHeaderModifier": {"set": set, "add": add, "remove": ["C"]},
    });
    assert_eq!(
        filtered("/", &filter, "GET / a:1 a:2 b:1 c:1").0.headers,
        request("GET / a:new b:1 b:new").headers
    );
}

#[test]
fn unusable_rules_name_their_field() {
    let length = json!({
        "type": "ResponseHeaderModifier",
        "responseHeaderModifier": {"remove": ["Content-Length"]},
    });
    for (rule, field) in [
        (
            json!({"matches": [{}, {"path": path("RegularExpression", "a)|(b")}]}),
            "matches[1].path.value",
        ),
        (
            json!({"filters": [{"type": "ExternalAuth"}]}),
            "filters[0].type is ExternalAuth",
        ),
        (
            json!({"filters": [{"type": "CORS", "cors": {"allowOrigins": ["a.test"]}}]}),
            "filters[0].cors: allowOrigins",
        ),
        (
            json!({"filters": [{"type": "URLRewrite"}]}),
            "filters[0].urlRewrite: must be set",
        ),
        (
            json!({"backends": [{"filters": [length]}]}),
            "backendRefs[0].filters[0].responseHeaderModifier",
        ),
    ] {
        let why = from_value::<Rule>(rule)
            .unwrap()
            .check(&mut compile_budget())
            .unwrap_err();
        assert!(why.starts_with(field), "{why}");
    }
}

#[test]
fn paths_have_one_form() {
    for (path, normal) in [
        ("/", "/"),
        ("/a/./b/../c", "/a/c"),
        ("/a/b/..", "/a/"),
        ("/../%61", "/a"),
        ("/a//b%2f%25", "/a//b%2F%25"),
    ] {
        assert_eq!(normalize(path).as_deref(), Some(normal));
    }
    assert_eq!(
        ["*", "/%", "/%4", "/%+1", "/%zz", "/a%2f.."].map(normalize),
        [const { None }; 6]
    );
}

#[test]
fn spellings_of_a_path_match_the_same_rule() {
    let mut table = gateway(&[""], false);
    add(&mut table, (1, "root"), ["", ""], json!({}));
    let rewrite = json!({
        "type": "URLRewrite",
        "urlRewrite": {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/x"}},
    });
    add(
        &mut table,
        (2, "deep"),
        ["", ""],
        json!({"matches": [{"path": path("PathPrefix", "/a/b:c")}], "filters": [rewrite]}),
    );
    for (target, forwarded) in [
        ("/a/b:c/d%2F", "/x/d%2F"),
        ("//a//b:c//d", "/x//d"),
        ("/a%2Fb%3Ac", "/x"),
        ("/a/b:c%2Fd", "/x/d"),
    ] {
        let mut request = request(&format!("GET {target}"));
        let (_, matched) = table
            .route(&socket(), None, "a.test", &request, MATCH_STEPS_MAX)
            .unwrap();
        matched.filter_request(
            &mut request,
            Origin {
                scheme: "http",
                host: "a.test",
                port: 80,
            },
        );
        assert_eq!(
            (
                matched.target().unwrap().service.as_str(),
                request.uri.path()
            ),
            ("deep", forwarded)
        );
    }
}

#[test]
fn a_host_of_an_ingress_falls_back_only_to_its_own_namespace() {
    let mut table = gateway(&[""], false);
    let below = |prefix| json!({"matches": [{"path": path("PathPrefix", prefix)}]});
    add(
        &mut table,
        (1, "shop/ingress"),
        ["", "shop.a.test"],
        below("/cart"),
    );
    add(
        &mut table,
        (2, "shop/other-ingress"),
        ["", ""],
        below("/help"),
    );
    add(
        &mut table,
        (0, "stranger/ingress"),
        ["", "*.a.test"],
        below("/"),
    );
    let winners = ["/cart", "/help", "/login"]
        .map(|path| winner(&table, "shop.a.test", &format!("GET {path}")));
    assert_eq!(winners, ["shop/ingress", "shop/other-ingress", "404"]);
    assert_eq!(
        winner(&table, "other.a.test", "GET /login"),
        "stranger/ingress"
    );
}

fn with_regex() -> Annotations {
    Annotations {
        use_regex: true,
        ..Annotations::default()
    }
}

fn ingress_path(path: &str) -> Value {
    json!([Match::of_ingress(
        path,
        "ImplementationSpecific",
        &with_regex(),
        &mut compile_budget()
    )
    .unwrap()])
}

#[test]
fn regular_expressions_of_ingresses_rank_by_length_and_rewrite() {
    let mut table = gateway(&[""], false);
    let policy = json!({"rewrite_target": "/public/$1"});
    add(
        &mut table,
        (0, "a/ingress"),
        ["", "h"],
        json!({"matches": ingress_path("/api/?(.*)"), "policy": policy}),
    );
    add(
        &mut table,
        (1, "a/all-ingress"),
        ["", "h"],
        json!({"matches": ingress_path("/(.*)")}),
    );
    let challenge =
        json!({"matches": [{"path": path("PathPrefix", "/.well-known/acme-challenge/t")}]});
    add(&mut table, (2, "a/solver-ingress"), ["", "h"], challenge);
    let winners = ["/API/x", "/x", "/.well-known/acme-challenge/t"]
        .map(|it| winner(&table, "h", &format!("GET {it}")));
    assert_eq!(winners, ["a/ingress", "a/all-ingress", "a/solver-ingress"]);
    let rewritten = |target: &str| {
        let mut request = request(&format!("GET {target}"));
        let (_, matched) = table
            .route(&socket(), None, "h", &request, MATCH_STEPS_MAX)
            .unwrap();
        let answer = matched.rewrite(&mut request, &Default::default());
        answer.map_or_else(
            || request.uri.to_string(),
            |answer| answer.status().as_str().to_owned(),
        )
    };
    assert_eq!(
        ["/api/a%3Fb?c", "/api", "/api../x"].map(rewritten),
        ["/public/a%3Fb?c", "/public/", "400"]
    );
    let error =
        Match::of_ingress("/(?!api)", "Prefix", &with_regex(), &mut compile_budget()).unwrap_err();
    assert!(
        error.starts_with("path.value must be a regular expression: look-around"),
        "{error}"
    );
}

#[test]
fn a_canary_serves_only_beside_a_rule_of_its_namespace() {
    let mut table = gateway(&[""], false);
    let canary =
        json!({"canary": {"header": "try", "cookie": "c", "weight": 20, "weight_total": 100}});
    let rule = json!({"matches": [{"path": path("PathPrefix", "/")}], "policy": canary});
    add(&mut table, (0, "b/canary-ingress"), ["", "h"], rule.clone());
    add(&mut table, (1, "a/canary-ingress"), ["", "h"], rule);
    assert_eq!(winner(&table, "h", "GET /"), "404");
    add(
        &mut table,
        (2, "a/ingress"),
        ["", "h"],
        json!({"matches": ingress_path("/")}),
    );
    let choice = |line: &str| {
        let request = request(line);
        let (_, matched) = table
            .route(&socket(), None, "h", &request, MATCH_STEPS_MAX)
            .unwrap();
        let (target, _, choice) = matched.canary(&request.headers).unwrap();
        assert_eq!(target.service, "a/canary-ingress");
        choice
    };
    assert_eq!(
        choice("GET / try:never cookie:c=always"),
        CanaryChoice::Forced(false)
    );
    assert_eq!(
        choice("GET / try:other cookie:ac=never;c=always"),
        CanaryChoice::Forced(true)
    );
    let chosen = (0..100)
        .filter(|_| choice("GET /") == CanaryChoice::Weighted(true))
        .count();
    assert!(chosen.abs_diff(20) <= 2, "{chosen}");
}

#[test]
fn a_grpc_service_ranks_above_a_method() {
    let mut table = gateway(&[""], false);
    let cases = [
        ("both", Some("s"), Some("M")),
        ("service", Some("s"), None),
        ("method", None, Some("M")),
        ("all", None, None),
    ];
    for (created, (name, service, method)) in (0..).zip(cases.iter().rev()) {
        add(
            &mut table,
            (created, name),
            ["", ""],
            json!({"matches": [Match::of_grpc("Exact", *service, *method)]}),
        );
    }
    for (name, ..) in cases {
        assert_eq!(winner(&table, "h", "POST /s/M"), name);
        table.remove(name);
    }
}

#[test]
fn cors_allows_only_the_listed_origins() {
    let cors =
        json!({"allowOrigins": ["https://*.a.test", "http://b.test:80"], "allowCredentials": true});
    let filter: Filter = from_value(json!({"type": "CORS", "cors": cors})).unwrap();
    let is_allowed = |origin: &'static str| {
        let mut headers = request("GET / access-control-allow-origin:*").headers;
        filter.on_response(&mut headers, Some(&http::HeaderValue::from_static(origin)));
        headers
            .get("access-control-allow-origin")
            .inspect(|value| assert_eq!(*value, origin))
            .is_some()
    };
    assert_eq!(
        ["https://x.y.a.test", "http://b.test"].map(is_allowed),
        [true; 2]
    );
    let others = [
        "https://a.test",
        "https://xa.test",
        "http://x.a.test",
        "https://x.a.test:1",
        "null",
    ];
    assert_eq!(others.map(is_allowed), [false; 5]);
}

#[test]
fn restrictions_cover_the_paths_that_they_do_in_ingress_nginx() {
    let mut table = gateway(&[""], false);
    let mut restricted = Annotations::default();
    restricted
        .policy
        .allowed
        .push("10.0.0.0/8".parse().unwrap());
    add(
        &mut table,
        (0, "a/open-ingress"),
        ["", "h"],
        json!({"matches": [{}]}),
    );
    let matches = ["/admin", "/v[0-9]/keys"].map(|path| {
        Match::of_ingress(
            path,
            "ImplementationSpecific",
            &restricted,
            &mut compile_budget(),
        )
        .unwrap()
    });
    add(
        &mut table,
        (1, "a/ingress"),
        ["", "h"],
        json!({"matches": matches}),
    );
    let winners = |table: &Table| {
        ["/admin.php", "/v1/keys", "/b"].map(|path| winner(table, "h", &format!("GET {path}")))
    };
    assert_eq!(
        winners(&table),
        ["a/ingress", "a/ingress", "a/open-ingress"]
    );

    let mut part = table.get("a/ingress").unwrap().part.clone();
    part.close();
    table.insert("a/ingress", Compiled::new(part, ()));
    assert_eq!(winners(&table), ["500", "500", "a/open-ingress"]);
}

#[test]
fn a_request_beyond_its_budget_gets_no_other_rule() {
    let mut table = gateway(&[""], false);
    add(
        &mut table,
        (0, "a/open-ingress"),
        ["", "*.test"],
        json!({"matches": [{}]}),
    );
    add(
        &mut table,
        (1, "a/ingress"),
        ["", "*.test"],
        json!({"matches": ingress_path("/x+$")}),
    );
    add(
        &mut table,
        (2, "b/ingress"),
        ["", "b.test"],
        json!({"matches": ingress_path("/b")}),
    );
    let request = request(&format!("GET /{}", "x".repeat(100)));
    let error = |host, steps| table.route(&socket(), None, host, &request, steps).err();
    assert_eq!(
        [error("a.test", 100), error("a.test", 2_000)],
        [Some(Unrouted::Exhausted("a".to_owned())), None]
    );
    assert_eq!(
        error("b.test", 100),
        Some(Unrouted::Status(StatusCode::NOT_FOUND)),
        "other hosts do not pay"
    );
    add(
        &mut table,
        (3, "b/guest-ingress"),
        ["", "*.test"],
        json!({"matches": ingress_path("/b")}),
    );
    assert_eq!(
        table.route(&socket(), None, "a.test", &request, 100).err(),
        Some(Unrouted::Exhausted(String::new()))
    );
}

#[test]
fn a_part_beyond_its_budget_keeps_its_paths_closed() {
    let mut table = gateway(&[""], false);
    add(&mut table, (0, "open"), ["", ""], json!({"matches": [{}]}));
    let header = json!({"type": "RegularExpression", "name": "x", "value": "1+"});
    let matches =
        json!([{"path": path("RegularExpression", "/ab?/x{9000}")}, {"headers": [header]}]);
    add(
        &mut table,
        (1, "large"),
        ["", ""],
        json!({"matches": matches}),
    );
    assert!(table.get("large").unwrap().is_over_budget);
    assert_eq!(
        ["GET /a/x", "GET /b x:1", "GET /b"].map(|it| winner(&table, "h", it)),
        ["500", "500", "open"]
    );
    assert_eq!(
        ["^/a(/|$)", "/a|/b", r"/a\(|/b", "/ab*"].map(closed::literal_start),
        ["/a", "", "", "/a"]
    );
}

#[test]
fn the_budget_has_room_for_the_allowed_number_of_ordinary_paths() {
    let mut budget = compile_budget();
    for number in 0..500 {
        let path = format!(r"/api/v[0-9]+/customers-{number}/[\w-]{{1,36}}/orders/[^/]+(/|$)(.*)");
        Match::of_ingress(&path, "Prefix", &with_regex(), &mut budget).unwrap();
    }
}

#[test]
fn a_large_closed_part_keeps_its_requests_and_spares_other_namespaces() {
    let mut table = gateway(&[""], false);
    let one = |kind, value| json!({"matches": [{"path": path(kind, value)}]});
    let matches: Value = (0..1_025)
        .map(|it| json!({"path": path("Exact", &format!("/a/{it}/x"))}))
        .collect();
    add(
        &mut table,
        (0, "a/large"),
        ["", ""],
        json!({"matches": matches}),
    );
    add(&mut table, (1, "a/root"), ["", ""], one("PathPrefix", "/"));
    add(
        &mut table,
        (1, "a/prefix"),
        ["", ""],
        one("PathPrefix", "/a/1"),
    );
    add(&mut table, (1, "a/exact"), ["", ""], one("Exact", "/a/2/x"));
    add(
        &mut table,
        (1, "b/prefix"),
        ["", ""],
        one("PathPrefix", "/a/3"),
    );
    let winners = |table: &Table| {
        ["/a/1/x", "/a/2/x", "/a/3", "/b"].map(|it| winner(table, "h", &format!("GET {it}")))
    };
    let mut part = table.get("a/large").unwrap().part.clone();
    part.close();
    table.insert("a/large", Compiled::new(part.clone(), ()));
    assert_eq!(
        ["GET /a/3/x", "GET /a/1"].map(|it| winner(&table, "h", it)),
        ["500", "a/prefix"]
    );

    part.routes.push(Route {
        hostnames: vec!["own".to_owned()],
        rules: vec![Rule::default()],
        ..part.routes[0].clone()
    });
    part.close_hosts();
    assert_eq!(part.entries(), 2);
    table.insert("a/large", Compiled::new(part, ()));
    assert_eq!(winners(&table), ["500", "500", "b/prefix", "a/root"]);
    assert_eq!(winner(&table, "own", "GET /b"), "500");
    table.remove("a/large");
    assert_eq!(
        winners(&table),
        ["a/prefix", "a/exact", "b/prefix", "a/root"]
    );
}

#[test]
fn a_closed_ingress_path_keeps_its_rank_in_a_proxy_that_ignores_its_name() {
    let closed = Match::of_ingress_unchecked("/a/[a-z]+", "Prefix", true, true).without_regexes();
    assert_eq!((closed.regexes(), &closed.without_regexes()), (0, &closed));
    let older = json!({"path": path("PrefixRegularExpression", closed.path())});
    assert_eq!(json!(closed)["path"]["type"], older["path"]["type"]);
    for one in [json!(closed), older] {
        let mut table = gateway(&[""], false);
        add(
            &mut table,
            (1, "a/ingress"),
            ["", "h"],
            json!({"matches": [one], "backends": []}),
        );
        add(
            &mut table,
            (0, "a/short-ingress"),
            ["", "h"],
            json!({"matches": ingress_path("/a/bcdef")}),
        );
        add(
            &mut table,
            (2, "a/long-ingress"),
            ["", "h"],
            json!({"matches": ingress_path("/a/bcdefgh")}),
        );
        let winners =
            ["GET /A/bcdef", "GET /a/bcdefgh", "GET /ab"].map(|it| winner(&table, "h", it));
        assert_eq!(winners, ["500", "a/long-ingress", "404"]);
    }
}
