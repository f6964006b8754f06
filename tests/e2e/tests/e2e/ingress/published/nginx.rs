//! Runs nginx with the directives that the annotations stand for in ingress-nginx. What that does
//! in Lua is replaced: the redirect to HTTPS, HSTS, and the choice of an endpoint.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use skep_testkit::{Netns, Process};

use super::{ADDRESS, Application, USERS};

const HEADERS: [(&str, &str); 13] = [
    ("Connection", "$connection_header"),
    ("Proxy", "''"),
    ("Upgrade", "$http_upgrade"),
    ("X-Forwarded-For", "$remote_addr"),
    ("X-Forwarded-Host", "$http_host"),
    ("X-Forwarded-Port", "$public_port"),
    ("X-Forwarded-Proto", "$scheme"),
    ("X-Forwarded-Scheme", "$scheme"),
    ("X-Original-Forwarded-For", "$http_x_forwarded_for"),
    ("X-Original-Forwarded-Host", "$http_x_forwarded_host"),
    ("X-Real-IP", "$remote_addr"),
    ("X-Request-ID", "$id"),
    ("X-Scheme", "$scheme"),
];

const MAIN: &str = "
load_module /usr/lib/nginx/modules/ngx_stream_module.so; load_module \
                    /usr/lib/nginx/modules/ngx_http_js_module.so;
daemon off; master_process off; pid pid; events {}";

const HTTP: &str = "
access_log off; client_body_temp_path body; ssl_certificate tls.pem; ssl_certificate_key tls.pem;
proxy_http_version 1.1; proxy_buffering off; proxy_redirect off;
js_import uri.js; js_set $escaped_request_uri uri.escaped;
map $http_upgrade $connection_header { '' ''; default upgrade; }
map $http_x_request_id $id { '' $request_id; default $http_x_request_id; }
map $scheme $public_port { http 80; https 443; }
map $scheme $hsts { https 'max-age=31536000; includeSubDomains'; }
add_header Strict-Transport-Security $hsts always;";

const SCRIPT: &str = "export default {escaped: r => encodeURIComponent(r.variables.request_uri)};";

pub(super) fn start(
    host: &Netns,
    dir: &Path,
    all: &BTreeMap<String, Application>,
    ports: &[u16],
) -> Result<Process> {
    let endpoints = String::from_iter(ports.iter().map(|port| format!("server {ADDRESS}:{port};")));
    let servers = String::from_iter(all.iter().map(|(name, it)| server(name, it, &endpoints)));
    let passed = all
        .iter()
        .filter(|(_, it)| it.annotations.contains_key("ssl-passthrough"));
    let passed = String::from_iter(passed.map(|(name, _)| format!("{name}.test app;")));
    let config = format!(
        "{MAIN} http {{ {HTTP} {servers} }}
         stream {{ upstream app {{ {endpoints} }} map $ssl_preread_server_name $to {{ {passed} \
         default {ADDRESS}:444; }}
                   server {{ listen 443; ssl_preread on; proxy_pass $to; }} }}"
    );
    let made = rcgen::generate_simple_self_signed(["nginx.test".to_owned()])?;
    let pem = made.cert.pem() + &made.signing_key.serialize_pem();
    for (file, text) in [
        ("nginx.conf", config.as_str()),
        ("tls.pem", &pem),
        ("users", USERS),
        ("uri.js", SCRIPT),
    ] {
        std::fs::write(dir.join(file), text)?;
    }
    Process::spawn(
        host.command("nginx")?
            .args(["-e", "stderr", "-c", "nginx.conf", "-p"])
            .arg(dir),
        Duration::ZERO,
    )
}

fn server(name: &str, application: &Application, endpoints: &str) -> String {
    let path = application.path();
    let get = |key: &str| application.annotations.get(key).map(String::as_str);
    let with = |key, directive: &str| {
        get(key)
            .map(|value| directive.replace("VALUE", value))
            .unwrap_or_default()
    };
    let protocol = get("backend-protocol")
        .unwrap_or("HTTP")
        .to_ascii_lowercase();
    let module = if protocol == "grpc" { "grpc" } else { "proxy" };
    let headers = HEADERS
        .into_iter()
        .chain([("Host", get("upstream-vhost").unwrap_or("$http_host"))]);
    let mut location = String::from_iter(
        headers.map(|(name, value)| format!("{module}_set_header {name} {value};")),
    );
    if get("ssl-redirect") != Some("false") {
        location += "if ($scheme = http) { return 308 https://$host$request_uri; }";
    }
    let rewrites = get("rewrite-target").is_some_and(|target| target != path);
    location.extend(
        application
            .annotations
            .iter()
            .map(|(key, value)| match key.as_str() {
                "rewrite-target" if rewrites => format!("rewrite '(?i){path}' {value} break;"),
                "x-forwarded-prefix" => format!("proxy_set_header X-Forwarded-Prefix {value};"),
                "proxy-body-size" => format!("client_max_body_size {value};"),
                "proxy-buffer-size" => {
                    format!("proxy_buffer_size {value}; proxy_buffers 4 {value};")
                }
                "proxy-redirect-from" => with(
                    "proxy-redirect-to",
                    &format!("proxy_redirect {value} VALUE;"),
                ),
                _ if key.starts_with("proxy-") && key != "proxy-redirect-to" => {
                    format!("{} {value};", key.replace('-', "_"))
                }
                "auth-realm" => format!(
                    "auth_basic {value}; auth_basic_user_file users; proxy_set_header \
                     Authorization '';"
                ),
                "auth-url" => "auth_request /auth; error_page 401 = @sign_in;".to_owned(),
                "auth-response-headers" => String::from_iter(value.split(',').map(|header| {
                    let name = header.replace('-', "_");
                    format!(
                        "auth_request_set $a_{name} $upstream_http_{name}; proxy_set_header \
                         {header} $a_{name};"
                    )
                })),
                _ => String::new(),
            }),
    );
    let pattern = if rewrites || get("use-regex").is_some() {
        format!("~* '^{path}'")
    } else {
        path.to_owned()
    };
    let has_return = get("auth-signin").is_some_and(|url| url.contains("rd="));
    let back = if has_return {
        ""
    } else {
        "&rd=$scheme://$http_host$escaped_request_uri"
    };
    let sign_in = with(
        "auth-signin",
        &format!("location @sign_in {{ return 302 VALUE{back}; }}"),
    );
    let root = with(
        "app-root",
        "if ($uri = /) { return 302 $scheme://$http_hostVALUE; }",
    );
    let hash = with("upstream-hash-by", "hash VALUE consistent;");
    format!(
        "upstream {name} {{ {hash} {endpoints} }}
         server {{ listen 80; listen 444 ssl http2; server_name {name}.test; set $namespace default; set $service_name app;
           location = /auth {{ proxy_pass_request_body off; proxy_set_header Content-Length ''; proxy_pass http://{name}; }}
           {root} {sign_in} location {pattern} {{ {location} {module}_pass {protocol}://{name}; }} }}\n"
    )
}
