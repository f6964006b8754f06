//! What replaces the directives of a snippet. This is only advice: no snippet is ever served.

/// The distinct pieces of advice in one message.
const HINTS_MAX: usize = 8;
const STATEMENTS_MAX: usize = 256;

/// Headers that backends and authentication servers get without being asked.
#[rustfmt::skip]
const AUTOMATIC: [&str; 12] = [
    "upgrade", "connection", "x-real-ip", "x-forwarded-for", "x-forwarded-host", "x-forwarded-port",
    "x-forwarded-proto", "x-forwarded-scheme", "x-scheme", "x-request-id", "x-original-url", "x-original-method",
];

/// Names each directive with its replacement.
pub(crate) fn advice(snippet: &str) -> String {
    let mut hints = Vec::new();
    for statement in statements(snippet).take(STATEMENTS_MAX) {
        let mut words = statement
            .split([' ', '\t', '\n', '"', '\'', ':', '('])
            .filter(|word| !word.is_empty());
        let is_name = |word: &&str| {
            word.len() < 40
                && word
                    .bytes()
                    .all(|it| it.is_ascii_alphanumeric() || it == b'_')
        };
        let Some(directive) = words.next().filter(is_name) else {
            continue;
        };
        let argument = words.next().unwrap_or_default().to_ascii_lowercase();
        let hint = format!("{directive}: {}", replacement(directive, &argument));
        if !hints.contains(&hint) {
            hints.push(hint);
        }
    }
    if hints.len() > HINTS_MAX {
        hints.splice(HINTS_MAX.., ["and more".to_owned()]);
    }
    hints.insert(0, "is not supported, and may restrict access".to_owned());
    hints.join("; ")
}

/// Splits at `;`, braces and the ends of comments, except within quotes. A comment keeps its `#`.
fn statements(snippet: &str) -> impl Iterator<Item = &str> {
    let mut closing = None;
    snippet.split(move |c| {
        match (closing, c) {
            (Some(end), _) if c == end => return closing.take() == Some('\n'),
            (None, '"' | '\'') => closing = Some(c),
            (None, '#') => closing = Some('\n'),
            _ => {}
        }
        closing.is_none() && matches!(c, ';' | '{' | '}')
    })
}

fn replacement(directive: &str, argument: &str) -> &'static str {
    match directive {
        "proxy_set_header"
        | "grpc_set_header"
        | "more_set_input_headers"
        | "more_clear_input_headers" => match argument {
            _ if AUTOMATIC.contains(&argument) => {
                "not needed for WebSocket and the usual forwarding headers"
            }
            "host" => "use upstream-vhost, if the backend needs another Host than the client's",
            "x-forwarded-prefix" => "use x-forwarded-prefix",
            _ => "use an HTTPRoute with a RequestHeaderModifier",
        },
        "add_header" | "more_set_headers" | "more_clear_headers" | "proxy_hide_header"
        | "expires" => match argument {
            "strict-transport-security" => "use ingress.skep.io/hsts on the IngressClass",
            _ if argument.starts_with("access-control-") => "use enable-cors",
            _ => "use an HTTPRoute with a ResponseHeaderModifier",
        },
        "rewrite" => "use rewrite-target, which redirects if it is a URL",
        "return" if argument.starts_with('3') => "use permanent-redirect or temporal-redirect",
        "return" if argument.starts_with('4') => "use denylist-source-range with 0.0.0.0/0,::/0",
        "allow" | "deny" => "use allowlist-source-range or denylist-source-range",
        "location" => "use another Ingress for that path",
        "if" => "use the matches of an HTTPRoute",
        "client_max_body_size" => "use proxy-body-size",
        "proxy_read_timeout" | "grpc_read_timeout" => "use proxy-read-timeout",
        "proxy_send_timeout" | "grpc_send_timeout" => "use proxy-send-timeout",
        "proxy_connect_timeout" => "use proxy-connect-timeout",
        "proxy_request_buffering" => "use proxy-request-buffering",
        "proxy_redirect" => "use proxy-redirect-from and proxy-redirect-to",
        "proxy_cookie_path" => "use proxy-cookie-path",
        "proxy_cookie_domain" => "use proxy-cookie-domain",
        "auth_request" | "auth_request_set" => "use auth-url and auth-response-headers",
        "auth_basic" | "auth_basic_user_file" => "use auth-type and auth-secret",
        "limit_req" | "limit_conn" => "use limit-rps or limit-connections",
        "set_real_ip_from" | "real_ip_header" => {
            "use ingress.skep.io/trusted-proxies on the IngressClass"
        }
        "server_tokens"
        | "proxy_http_version"
        | "proxy_cache_bypass"
        | "underscores_in_headers" => "not needed",
        _ if directive.contains("buffer") => "not needed",
        _ if directive.starts_with("proxy_ssl") => "use a BackendTLSPolicy",
        _ if directive.starts_with("gzip") || directive.starts_with("proxy_cache") => {
            "leave it to the backend"
        }
        _ => "no replacement",
    }
}
