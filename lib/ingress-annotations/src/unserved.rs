//! Annotations that Skep does not serve.

use crate::nginx::{NGINX, Verdict};

/// The prefixes of other Ingress controllers.
const OTHERS: [&str; 11] = [
    "ingress.kubernetes.io/",
    "nginx.org/",
    "nginx.com/",
    "appprotect.f5.com/",
    "traefik.ingress.kubernetes.io/",
    "haproxy.org/",
    "haproxy-ingress.github.io/",
    "alb.ingress.kubernetes.io/",
    "konghq.com/",
    "projectcontour.io/",
    "ingress.cilium.io/",
];

/// An annotation with one of these in its name may restrict access.
#[rustfmt::skip]
const RESTRICTING: [&str; 22] = [
    "auth", "jwt", "oidc", "allow", "deny", "whitelist", "blacklist", "cidr", "snippet", "middleware", "plugin",
    "modsecurity", "owasp", "waf", "app-protect", "security-groups", "rate-limit", "ratelimit", "limit-r",
    "limit-conn", "passthrough", "proxy-ssl-verify",
];

/// Exceptions: without these, no client gets more than before.
const HARMLESS: [&str; 6] = [
    "cors",
    "auth-cache",
    "auth-keepalive",
    "auth-always-set-cookie",
    "limit-rate",
    "-depth",
];

/// The verdict on an annotation that nothing has read. `None` if it is not for an Ingress
/// controller.
pub(crate) fn classify(key: &str, value: &str) -> Option<(Verdict, String)> {
    let is_off = ["", "false", "off", "none"]
        .iter()
        .any(|off| value.trim().eq_ignore_ascii_case(off));
    let name = OTHERS
        .iter()
        .chain([&NGINX])
        .find_map(|prefix| key.strip_prefix(prefix));
    let restricts = match key {
        "kubernetes.io/ingress.allow-http" => is_off,
        "alb.ingress.kubernetes.io/scheme" => value == "internal",
        _ => {
            let name = name?;
            let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
            !is_off && has(&RESTRICTING) && !has(&HARMLESS)
        }
    };
    if restricts
        && name.is_some_and(|name| name.contains("snippet") && !name.contains("modsecurity"))
    {
        return Some((Verdict::Refused, crate::snippet::advice(value)));
    }
    if let Some(advice) = key
        .strip_prefix(NGINX)
        .and_then(advice)
        .filter(|_| !restricts && !is_off)
    {
        return Some((Verdict::Ignored, format!("ignored: {advice}")));
    }
    let (verdict, detail) = match name {
        _ if !restricts => (Verdict::Ignored, "ignored by Skep's ingress proxy"),
        Some(name) if name.contains("passthrough") => {
            (Verdict::Refused, "is not supported; use a TLSRoute")
        }
        Some(name) if name.starts_with("auth-tls") => (
            Verdict::Refused,
            "is not supported; use a Gateway with spec.tls.frontend",
        ),
        Some("proxy-ssl-verify") => (Verdict::Refused, "is not supported; use a BackendTLSPolicy"),
        _ => (
            Verdict::Refused,
            "is not supported, and may restrict access",
        ),
    };
    Some((verdict, detail.to_owned()))
}

/// What to do about an ignored annotation of ingress-nginx.
fn advice(name: &str) -> Option<&'static str> {
    Some(match name {
        "proxy-buffer-size" | "proxy-buffers-number" | "proxy-busy-buffers-size" => {
            "not needed, as response headers can have 128 KiB"
        }
        "server-alias" => "the aliases get 404; add a rule for each",
        "from-to-www-redirect" => {
            "the other host gets 404; add an Ingress for it with permanent-redirect"
        }
        "custom-headers" => {
            "the headers are not set; use an HTTPRoute with a ResponseHeaderModifier"
        }
        "custom-http-errors" | "default-backend" => "clients get the original error responses",
        "upstream-hash-by-subset" | "upstream-hash-by-subset-size" => "each key has one endpoint",
        "proxy-ssl-secret" | "proxy-ssl-name" | "proxy-ssl-server-name" => {
            "the backend gets no server name and no client certificate; use a BackendTLSPolicy or a Gateway"
        }
        _ => return None,
    })
}
