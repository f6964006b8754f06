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
const HARMLESS: [&str; 6] = ["cors", "auth-cache", "auth-keepalive", "auth-always-set-cookie", "limit-rate", "-depth"];

/// The verdict on an annotation that nothing has read. `None` if it is not for an Ingress
/// controller.
pub(crate) fn judge(key: &str, value: &str) -> Option<(Verdict, &'static str)> {
    let is_off = ["", "false", "off", "none"].iter().any(|off| value.trim().eq_ignore_ascii_case(off));
    let name = OTHERS.iter().chain([&NGINX]).find_map(|prefix| key.strip_prefix(prefix));
    let restricts = match key {
        "kubernetes.io/ingress.allow-http" => is_off,
        "alb.ingress.kubernetes.io/scheme" => value == "internal",
        _ => {
            let name = name?;
            let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
            !is_off && has(&RESTRICTING) && !has(&HARMLESS)
        }
    };
    Some(match name {
        _ if !restricts => (Verdict::Ignored, "ignored by Skep's ingress proxy"),
        Some(name) if name.contains("passthrough") => (Verdict::Refused, "is not supported; use a TLSRoute"),
        Some(name) if name.starts_with("auth-tls") => {
            (Verdict::Refused, "is not supported; use a Gateway with spec.tls.frontend")
        }
        Some("proxy-ssl-verify") => (Verdict::Refused, "is not supported; use a BackendTLSPolicy"),
        _ => (Verdict::Refused, "is not supported, and may restrict access"),
    })
}
