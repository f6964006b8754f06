use std::collections::BTreeMap;

use super::*;

fn annotations(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    let key = |name: &str| {
        if name.contains('/') {
            name.to_owned()
        } else {
            format!("{}{name}", nginx::NGINX)
        }
    };
    pairs
        .iter()
        .map(|(name, value)| (key(name), (*value).to_owned()))
        .collect()
}

#[test]
fn what_may_restrict_access_is_enforced_or_refused() {
    use Verdict::{Ignored, Refused, Served};
    for (name, value, expected) in [
        ("whitelist-source-range", "10.0.0.0/8, ::1", Some(Served)),
        (
            "whitelist-source-range",
            "10.0.0.0/8 10.1.0.0/16",
            Some(Refused),
        ),
        ("whitelist-source-range", ",", Some(Refused)),
        ("whitelist-source-range", "", Some(Ignored)),
        ("auth-type", "basic", Some(Refused)),
        ("auth-type", "digest", Some(Refused)),
        ("auth-secret", "users", Some(Refused)),
        (
            "auth-url",
            "https://$host/oauth2/auth?to=$escaped_request_uri",
            Some(Served),
        ),
        ("auth-url", "https://auth.$host/", Some(Refused)),
        ("auth-url", "http://auth:port/", Some(Refused)),
        ("auth-url", "http://auth/$cookie_a", Some(Refused)),
        ("auth-tls-secret", "a/ca", Some(Refused)),
        ("auth-cache-key", "$remote_user", Some(Ignored)),
        ("configuration-snippet", "deny all;", Some(Refused)),
        ("enable-modsecurity", "true", Some(Refused)),
        ("enable-modsecurity", "false", Some(Ignored)),
        ("limit-rps", "many", Some(Refused)),
        ("backend-protocol", "FCGI", Some(Refused)),
        ("rewrite-target", "/$2", Some(Served)),
        ("rewrite-target", "https://$host/$1", Some(Served)),
        ("rewrite-target", "/$name", Some(Refused)),
        ("rewrite-target", "/../a", Some(Refused)),
        ("rewrite-target", "/$1$2$3$4$5$6$7$8$9", Some(Served)),
        ("rewrite-target", "/$1$2$3$4$5$6$7$8$9$1", Some(Refused)),
        ("x-forwarded-prefix", "/a", Some(Ignored)),
        ("upstream-hash-by", "${arg_id}-$cookie_a", Some(Served)),
        ("upstream-hash-by", "$ssl_session_id", Some(Ignored)),
        ("proxy-body-size", "8M", Some(Served)),
        ("proxy-body-size", "8 MB", Some(Ignored)),
        ("proxy-buffer-size", "8k", Some(Ignored)),
        ("cors-allow-origin", "*", Some(Ignored)),
        (
            "traefik.ingress.kubernetes.io/router.middlewares",
            "a@kubernetescrd",
            Some(Refused),
        ),
        ("haproxy.org/allow-list", "10.0.0.0/8", Some(Refused)),
        ("haproxy.org/timeout-server", "5s", Some(Ignored)),
        ("kubernetes.io/ingress.allow-http", "false", Some(Refused)),
        ("cert-manager.io/cluster-issuer", "a", None),
    ] {
        let findings = Annotations::parse(&annotations(&[(name, value)])).findings;
        assert_eq!(
            findings.first().map(|finding| finding.verdict),
            expected,
            "{name}: {value}"
        );
    }
}

#[test]
fn defaults_are_those_of_ingress_nginx() {
    let parsed = Annotations::parse(&annotations(&[
        ("auth-url", "http://oauth.auth.svc.cluster.local:4180"),
        ("auth-signin", "https://$host/start"),
        ("enable-cors", "true"),
        ("proxy-body-size", "0"),
        ("rewrite-target", "/"),
    ]));
    assert_eq!(
        ["/", "", "/a"].map(|path| parsed.is_regex(path, false)),
        [false, false, true]
    );
    let auth = parsed.policy.external_auth.unwrap();
    assert_eq!(
        (auth.service(), auth.port, auth.target.as_str()),
        (Some(("oauth", "auth")), 4180, "/")
    );
    let variables = Variables {
        scheme: "https",
        host: "a.test",
        authority: "a.test:8",
        target: "/b?c=d",
        ..Variables::default()
    };
    let location = variables
        .expand(&auth.sign_in.unwrap(), &http::HeaderMap::new())
        .unwrap();
    assert_eq!(
        location,
        "https://a.test/start?rd=https://a.test:8%2Fb%3Fc%3Dd"
    );
    assert_eq!(parsed.policy.body_bytes_max, None);
    assert_eq!(parsed.policy.https_redirect, HttpsRedirect::WithCertificate);
    assert!(
        !parsed.cors.unwrap().allow_credentials,
        "not for every origin"
    );
}

#[test]
fn an_ingress_overrides_the_settings_of_its_class() {
    let class = annotations(&[
        ("ingress.skep.io/proxy-body-size", "1k"),
        ("ingress.skep.io/proxy-read-timeout", "60"),
        ("ingress.skep.io/hsts", "yes"),
    ]);
    let inherited = |own: &[(&str, &str)], class| {
        let mut parsed = Annotations::parse(&annotations(own));
        let errors = parsed.inherit(class).len();
        (
            parsed.policy.body_bytes_max,
            parsed.policy.read_timeout.map(|it| it.as_secs()),
            parsed.policy.hsts,
            errors,
        )
    };
    assert_eq!(inherited(&[], &class), (Some(1_024), Some(60), None, 1));
    assert_eq!(
        inherited(
            &[("proxy-body-size", "0"), ("proxy-read-timeout", "5")],
            &class
        ),
        (None, Some(5), None, 1)
    );
    assert_eq!(inherited(&[], &BTreeMap::new()), (None, None, None, 0));
}

#[test]
fn a_refused_snippet_names_its_replacements() {
    let snippet = "# it's large; really\nclient_max_body_size 0;\nlocation /a {\n\
                   more_set_headers \"Strict-Transport-Security: max-age=1; preload\"; sub_filter a b; }";
    let parsed = Annotations::parse(&annotations(&[("server-snippet", snippet)]));
    let expected = "is not supported, and may restrict access; client_max_body_size: use proxy-body-size; \
                    location: use another Ingress for that path; \
                    more_set_headers: use ingress.skep.io/hsts on the IngressClass; sub_filter: no replacement";
    assert_eq!(
        (parsed.is_refused(), parsed.findings[0].detail.as_str()),
        (true, expected)
    );
}

#[test]
fn expensive_and_unknown_password_hashes_are_refused() {
    let add = |text: &str| BasicAuth::default().add_users(text);
    assert_eq!(
        add(
            "# users\na:$apr1$s$h\r\n\nb:$2y$12$h:comment\nc:{SHA}h\nd:$6$rounds=5000$s$h\ne:$5$s$h"
        ),
        Ok(())
    );
    for line in [
        "a",
        "a:password",
        "a:$2y$13$h",
        "a:$6$rounds=100001$s$h",
        "a:$1$s$h",
    ] {
        assert!(
            add(&format!("\n{line}"))
                .unwrap_err()
                .starts_with("line 2: must be USER:HASH"),
            "{line}"
        );
    }
}

#[test]
fn the_proxy_protocol_needs_trusted_proxies() {
    let error =
        Edge::parse(&annotations(&[("ingress.skep.io/proxy-protocol", "true")])).unwrap_err();
    assert_eq!(
        error,
        "metadata.annotations[ingress.skep.io/proxy-protocol]: needs ingress.skep.io/trusted-proxies"
    );
}

#[test]
fn a_canary_pattern_has_a_budget() {
    let is_refused = |pattern: &str| {
        Annotations::parse(&annotations(&[
            ("canary", "true"),
            ("canary-by-header-pattern", pattern),
        ]))
        .is_refused()
    };
    assert_eq!(
        [r"(?i)^[\w-]{1,64}$", &"a".repeat(700), &"a".repeat(1_000)].map(is_refused),
        [false, false, true]
    );
}

#[test]
fn replaced_variables_have_a_limit() {
    let fits = |template| substitute(template, |_| Some("x".repeat(32 << 10).into())).is_some();
    assert_eq!(["$a", "/$a"].map(fits), [true, false]);
}
