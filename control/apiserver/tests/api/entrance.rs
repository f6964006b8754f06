//! Tries every path and method with every kind of credential that must not have access.

use std::collections::BTreeSet;

use futures::StreamExt;
use http::Request;
use k8s_openapi::api::core::v1::{Namespace, ServiceAccount};
use k8s_openapi::api::rbac::v1::RoleBinding;
use kube::api::{Api, DeleteParams, PostParams};
use serde_json::json;
use skep_codec::from_value;
use skep_registry::{Registry, Scope};

use crate::harness::Server;
use crate::listening::Listening;
use crate::pki::Pki;

/// Paths that anyone may read.
const PUBLIC: &[&str] = &["/healthz", "/livez", "/readyz", "/version"];

/// Further requests that every authenticated user may send. These resources have no named objects,
/// but roles do not restrict that.
const AUTHENTICATED: &[&str] = &[
    "GET /api",
    "GET /api/v1",
    "GET /apis",
    "GET /apis/apps",
    "GET /apis/apps/v1",
    "GET /openapi/v2",
    "GET /openapi/v3",
    "POST /apis/authentication.k8s.io/v1/selfsubjectreviews",
    "POST /apis/authentication.k8s.io/v1/selfsubjectreviews/x",
    "POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews",
    "POST /apis/authorization.k8s.io/v1/selfsubjectaccessreviews/x",
    "POST /apis/authorization.k8s.io/v1/selfsubjectrulesreviews",
    "POST /apis/authorization.k8s.io/v1/selfsubjectrulesreviews/x",
];

/// Further paths that service accounts may read: the keys of their tokens, and trust bundles.
const SERVICE_ACCOUNTS: &[&str] = &[
    "GET /.well-known/openid-configuration",
    "GET /openid/v1/jwks",
    "GET /apis/certificates.k8s.io/v1/clustertrustbundles",
    "GET /apis/certificates.k8s.io/v1/clustertrustbundles/x",
];

/// Paths that are not resources, and one that does not exist.
const OTHERS: &[&str] = &[
    "/",
    "/.well-known/openid-configuration",
    "/api",
    "/api/v1",
    "/api/v1/nonsense",
    "/apis",
    "/apis/apps",
    "/apis/apps/v1",
    "/debug/pprof",
    "/healthz",
    "/livez",
    "/livez/ping",
    "/logs",
    "/metrics",
    "/metrics/slis",
    "/nonsense",
    "/openapi/v2",
    "/openapi/v3",
    "/openid/v1/jwks",
    "/readyz",
    "/version",
];

/// All paths of the built-in resources, in the namespace `b` and with the name `x`.
fn resource_paths() -> Vec<String> {
    let registry = Registry::builtin().with(vec![skep_crd::definitions()]);
    let mut paths = Vec::new();
    for resource in registry.resources() {
        let group = &resource.group;
        let version = &resource.version;
        let plural = &resource.plural;
        let base = if group.is_empty() {
            format!("/api/{version}")
        } else {
            format!("/apis/{group}/{version}")
        };
        let collection = match resource.scope {
            Scope::Namespaced => format!("{base}/namespaces/b/{plural}"),
            Scope::Cluster => format!("{base}/{plural}"),
        };
        paths.push(format!("{base}/{plural}"));
        paths.push(collection.clone());
        paths.push(format!("{collection}/x"));
        paths.extend(
            resource
                .subresources
                .iter()
                .map(|below| format!("{collection}/x/{}", below.name())),
        );
    }
    paths.sort();
    paths.dedup();
    paths
}

/// The status code of a request. 0 means that there is no connection.
async fn ask(client: &kube::Client, request: &str, headers: &[(&str, &str)]) -> u16 {
    let (method, path) = request.split_once(' ').unwrap();
    let mut builder = Request::builder()
        .method(method)
        .uri(path)
        .header("content-type", "application/json");
    for (name, value) in headers {
        builder = builder.header(*name, *value);
    }
    let body = if method == "GET" {
        Vec::new()
    } else {
        b"{}".to_vec()
    };
    match client.send(builder.body(body.into()).unwrap()).await {
        Ok(answer) => answer.status().as_u16(),
        Err(_) => 0,
    }
}

/// Sends all requests, and returns those whose code is not `refusal`.
async fn opened(
    client: &kube::Client,
    requests: &[String],
    headers: &[(&str, &str)],
    refusal: u16,
) -> BTreeSet<String> {
    let asked = futures::stream::iter(requests)
        .map(async |request| (request, ask(client, request, headers).await));
    let opened = asked
        .buffer_unordered(16)
        .filter(|(_, code)| std::future::ready(*code != refusal));
    opened.map(|(request, _)| request.clone()).collect().await
}

fn texts(lists: &[&[&str]]) -> BTreeSet<String> {
    lists
        .iter()
        .flat_map(|list| list.iter().map(|text| (*text).to_owned()))
        .collect()
}

/// The requests in a file beside this one, and those that every user may send. A line is a path
/// after its methods, which commas separate.
fn listed(file: &str) -> BTreeSet<String> {
    let text = std::fs::read_to_string(format!("tests/api/{file}")).unwrap();
    let lines = text.lines().filter_map(|line| line.split_once(' '));
    let own = lines.flat_map(|(methods, path)| {
        methods
            .split(',')
            .map(move |method| format!("{method} {path}"))
    });
    own.chain(PUBLIC.iter().map(|path| format!("GET {path}")))
        .chain(texts(&[AUTHENTICATED]))
        .collect()
}

async fn token(server: &Server, namespace: &str, name: &str) -> String {
    let account: ServiceAccount = from_value(json!({"metadata": {"name": name}})).unwrap();
    let accounts: Api<ServiceAccount> = Api::namespaced(server.client(), namespace);
    accounts
        .create(&PostParams::default(), &account)
        .await
        .unwrap();
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{name}/token");
    let answer = server.create(&path, &json!({"spec": {}})).await;
    answer["status"]["token"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn no_credential_opens_more_than_it_should() {
    let listening = Listening::start().await;
    let server = &listening.server;
    let pki = &listening.pki;
    for name in ["a", "b"] {
        let namespace: Namespace = from_value(json!({"metadata": {"name": name}})).unwrap();
        Api::all(server.client())
            .create(&PostParams::default(), &namespace)
            .await
            .unwrap();
    }
    let paths: Vec<String> = resource_paths()
        .into_iter()
        .chain(OTHERS.iter().map(|path| (*path).to_owned()))
        .collect();
    let reads: Vec<String> = paths.iter().map(|path| format!("GET {path}")).collect();
    let methods = ["GET", "POST", "PUT", "PATCH", "DELETE"];
    let all = methods
        .iter()
        .flat_map(|method| paths.iter().map(move |path| format!("{method} {path}")));
    let all: Vec<String> = all.collect();
    assert!(all.len() > 1_000, "{}", all.len());
    let mut failures = Vec::new();
    let mut compare = |credential: &str, opened: &BTreeSet<String>, expected: &BTreeSet<String>| {
        failures.extend(
            opened
                .difference(expected)
                .map(|request| format!("{credential} opens {request}")),
        );
        failures.extend(
            expected
                .difference(opened)
                .map(|request| format!("{credential} does not open {request}")),
        );
    };
    let none = BTreeSet::new();
    let public: BTreeSet<String> = PUBLIC.iter().map(|path| format!("GET {path}")).collect();

    let nobody = listening.client(pki, None).await;
    compare("nothing", &opened(&nobody, &all, &[], 403).await, &public);

    let stranger = listening
        .client(&Pki::new().unwrap(), Some(("root", Some("system:masters"))))
        .await;
    compare(
        "a certificate of another CA",
        &opened(&stranger, &reads, &[], 0).await,
        &none,
    );

    let old = pki
        .client_until("root", Some("system:masters"), 2021)
        .unwrap();
    let old = listening.client_as(Some(&old)).await;
    compare(
        "an expired certificate",
        &opened(&old, &reads, &[], 0).await,
        &none,
    );

    let revoked = listening
        .client_with(&token(server, "a", "gone").await)
        .await;
    Api::<ServiceAccount>::namespaced(server.client(), "a")
        .delete("gone", &DeleteParams::default())
        .await
        .unwrap();
    compare(
        "a revoked token",
        &opened(&revoked, &all, &[], 401).await,
        &none,
    );

    let foreign = listening
        .client_with(&token(server, "a", "admin").await)
        .await;
    let binding: RoleBinding = from_value(json!({
        "metadata": {"name": "admin"},
        "roleRef": {
            "apiGroup": "rbac.authorization.k8s.io",
            "kind": "ClusterRole",
            "name": "cluster-admin",
        },
        "subjects": [{"kind": "ServiceAccount", "name": "admin", "namespace": "a"}],
    }))
    .unwrap();
    Api::<RoleBinding>::namespaced(server.client(), "a")
        .create(&PostParams::default(), &binding)
        .await
        .unwrap();
    assert_eq!(
        ask(&foreign, "GET /api/v1/namespaces/a/secrets", &[]).await,
        200
    );
    let mut expected = texts(&[AUTHENTICATED, SERVICE_ACCOUNTS]);
    expected.extend(public.clone());
    compare(
        "an account of another namespace",
        &opened(&foreign, &all, &[], 403).await,
        &expected,
    );

    // No controller aggregates the role `edit` here.
    for role in ["system:aggregate-to-edit", "system:aggregate-to-view"] {
        let binding = json!({
            "metadata": {"name": role},
            "subjects": [{"kind": "User", "name": "tenant"}],
            "roleRef": {
                "apiGroup": "rbac.authorization.k8s.io",
                "kind": "ClusterRole",
                "name": role,
            },
        });
        let path = "/apis/rbac.authorization.k8s.io/v1/namespaces/b/rolebindings";
        let status = 201;
        assert_eq!(server.json("POST", path, &binding).await.0, status);
    }
    let tenant = listening.client(pki, Some(("tenant", None))).await;
    compare(
        "a tenant",
        &opened(&tenant, &all, &[], 403).await,
        &listed("tenant_access.txt"),
    );
    let joining = listening
        .client(
            pki,
            Some(("system:bootstrap:abcdef", Some("system:bootstrappers"))),
        )
        .await;
    compare(
        "a join token",
        &opened(&joining, &all, &[], 403).await,
        &listed("token_access.txt"),
    );

    let jane = listening.client(pki, Some(("jane", None))).await;
    let masters = [
        ("impersonate-user", "root"),
        ("impersonate-group", "system:masters"),
    ];
    compare(
        "impersonation",
        &opened(&jane, &all, &masters, 403).await,
        &none,
    );

    let node = listening
        .client(pki, Some(("system:node:n", Some("system:nodes"))))
        .await;
    // Nodes also serve Services and network policies.
    compare(
        "a node",
        &opened(&node, &all, &[], 403).await,
        &listed("node_access.txt"),
    );
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[tokio::test]
async fn a_browsers_certificate_serves_no_other_origin() {
    let listening = Listening::start().await;
    let admin = listening
        .client(&listening.pki, Some(("root", Some("system:masters"))))
        .await;
    for (agent, origin, code) in [
        ("Mozilla/5.0", "https://other.example", 403),
        ("Mozilla/5.0", "null", 403),
        ("Mozilla/5.0", listening.url.as_str(), 200),
        ("kubectl", "http://localhost", 200),
    ] {
        let headers = [("user-agent", agent), ("origin", origin)];
        assert_eq!(
            ask(&admin, "GET /api/v1/namespaces", &headers).await,
            code,
            "{agent} {origin}"
        );
    }
}
