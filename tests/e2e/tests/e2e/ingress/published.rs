//! The settings that applications publish for ingress-nginx, beside a real nginx. Both proxies get
//! the same requests. What the backend receives and what the client receives must be equal.

mod backend;
mod nginx;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, ensure};
use serde::Deserialize;
use serde_json::{Value, json};
use skep_e2e::TestFleet;
use skep_testkit::Netns;
use skep_testkit::fleet::Options;

use self::backend::Backend;
use super::answers;
use super::peers::ADDRESS;

const COMMON: [&str; 7] = [
    "/static/app.js?v=1",
    "/@scope%2fname/a%7Eb%c3%a9//README%2Emd?a=%2f+b --http2",
    "/a -H X-Request-ID:mine -H X-Forwarded-For:192.0.2.1 -H X-Forwarded-Host:b.test -H X-Scheme:ftp -H My_Header:1",
    "/a -H Proxy-Authorization:a -H Proxy:b -b session=1 -u a:b",
    "/form -d a=b -H Transfer-Encoding:chunked",
    "/login",
    "http:/a?b",
];

/// The password of `a` is `b`.
const USERS: &str = "a:{SHA}6dcfXufJLW3J6S/9rRe4vUlBj5g=";

#[derive(Deserialize)]
struct Application {
    #[serde(default)]
    annotations: BTreeMap<String, String>,
    path: Option<String>,
    r#type: Option<String>,
    /// `None` for no common requests.
    #[serde(default = "root")]
    base: Option<String>,
    requests: BTreeMap<String, String>,
}

#[expect(clippy::unnecessary_wraps, reason = "the type of the field")]
fn root() -> Option<String> {
    Some(String::new())
}

impl Application {
    fn path(&self) -> &str {
        self.path.as_deref().unwrap_or("/")
    }

    fn ingress(&self, name: &str) -> Value {
        let all = self
            .annotations
            .iter()
            .map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), &**value));
        let host = format!("{name}.test");
        let kind = self.r#type.as_deref().unwrap_or("ImplementationSpecific");
        let backend = json!({"service": {"name": "app", "port": {"number": 80}}});
        json!({
            "apiVersion": "networking.k8s.io/v1",
            "kind": "Ingress",
            "metadata": {"name": name, "annotations": all.collect::<Value>()},
            "spec": {
                "tls": [{"hosts": [host], "secretName": "shop"}],
                "rules": [{
                    "host": host,
                    "http": {
                        "paths": [{"path": self.path(), "pathType": kind, "backend": backend}],
                    },
                }],
            },
        })
    }
}

struct Curl<'a>(&'a Netns, &'a Path);

impl Curl<'_> {
    fn ask(&self, front: &str, name: &str, request: &str) -> Result<String> {
        let (scheme, request) = request
            .strip_prefix("http:")
            .map_or(("https", request), |rest| ("http", rest));
        let mut curl = self.0.command("curl")?;
        curl.current_dir(self.1)
            .args("-gksSi --path-as-is --http1.1 -m 30 --noproxy * -H Expect:".split(' '));
        curl.args(format!("--connect-to ::{front}: {scheme}://{name}.test{request}").split(' '));
        let output = curl.output()?;
        Ok(String::from_utf8([output.stdout, output.stderr].concat())?)
    }
}

/// The status, the response's headers and the backend's view, without what may differ.
fn essence(answer: &str) -> BTreeSet<String> {
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or((answer, ""));
    let headers = head.lines().filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| format!("{}: {value}", name.to_ascii_lowercase()));
    let own = [
        "date:",
        "server: nginx",
        "connection:",
        "content-",
        "x-endpoint:",
        "set-cookie: INGRESSCOOKIE",
    ];
    let seen = body
        .lines()
        .filter(|line| line.starts_with("> "))
        .map(|line| match line.split_once("x-request-id: ") {
            Some((_, id)) if id.len() == 32 => "> x-request-id: random",
            _ => line,
        });
    let headers = headers.filter(|line| !own.iter().any(|start| line.starts_with(start)));
    headers
        .chain(seen.chain(head.split(' ').nth(1)).map(str::to_owned))
        .collect()
}

#[test]
fn published_settings_work_as_in_nginx() -> Result<()> {
    let all: BTreeMap<String, Application> =
        serde_saphyr::from_str(include_str!("published.yaml"))?;
    let test = TestFleet::start("e2e-published", Options::default())?;
    let dir = tempfile::tempdir()?;
    let router = test.fleet.router();
    let skep = test.fleet.address(&test.fleet.nodes()[0])?.to_string();
    let backend = Backend::start(&router)?;
    let curl = Curl(&router, dir.path());
    let _nginx = nginx::start(&router, dir.path(), &all, &backend.ports)?;
    std::fs::write(dir.path().join("large"), "x".repeat((1 << 20) + 1))?;

    let settings = [
        "ingress.skep.io/proxy-body-size=1m",
        "ingress.skep.io/enable-underscores-in-headers=false",
    ];
    test.fleet
        .kubectl(&["annotate", "ingressclass", "skep", settings[0], settings[1]])?;
    test.fleet.kubectl(&[
        "create",
        "secret",
        "generic",
        "users",
        "--from-literal",
        &format!("auth={USERS}"),
    ])?;
    super::renew(&test)?;
    let objects = backend
        .objects()
        .into_iter()
        .chain(all.iter().map(|(name, it)| it.ingress(name)));
    let file = dir.path().join("objects.json").display().to_string();
    std::fs::write(
        &file,
        json!({"apiVersion": "v1", "kind": "List", "items": objects.collect::<Value>()})
            .to_string(),
    )?;
    test.fleet.skep(&["ingress", "check", "-f", &file])?;
    test.fleet.kubectl(&["create", "-f", &file])?;

    let mut differences = Vec::new();
    for (name, application) in &all {
        for (request, expected) in &application.requests {
            for front in [ADDRESS, &skep] {
                answers(&[expected], || {
                    Ok(Vec::from_iter(essence(&curl.ask(front, name, request)?)).join("\n"))
                })
                .map_err(|error| error.context(format!("{name} {request} at {front}")))?;
            }
        }
        let common = application
            .base
            .iter()
            .flat_map(|base| COMMON.map(|it| it.replacen('/', &format!("{base}/"), 1)));
        for request in common.chain(application.requests.keys().cloned()) {
            let ours = essence(&curl.ask(&skep, name, &request)?);
            let theirs = essence(&curl.ask(ADDRESS, name, &request)?);
            if ours != theirs {
                differences.push(format!(
                    "{name} {request}: Skep {:?}, nginx {:?}",
                    &ours - &theirs,
                    &theirs - &ours
                ));
            }
        }
    }
    ensure!(differences.is_empty(), "{}", differences.join("\n"));

    // Affinity by a cookie is Lua code of ingress-nginx, which nginx lacks.
    for (front, name, is_sticky) in [
        (ADDRESS, "collabora", true),
        (&skep, "collabora", true),
        (&skep, "jira", true),
        (&skep, "plain", false),
    ] {
        let endpoint = |number| {
            let answer = curl.ask(front, name, &format!("/{number}?WOPISrc=7 -b jar -c jar"))?;
            Ok(answer
                .lines()
                .find(|line| line.starts_with("x-endpoint"))
                .unwrap()
                .to_owned())
        };
        assert_eq!(
            (0..6).map(endpoint).collect::<Result<BTreeSet<_>>>()?.len() == 1,
            is_sticky,
            "{name} at {front}"
        );
    }
    Ok(())
}
