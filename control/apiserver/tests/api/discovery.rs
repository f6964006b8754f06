//! Legacy and aggregated discovery.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use skep_registry::Registry;

use crate::harness::Server;
use crate::openapi::get;

/// The resources that upstream serves.
const UPSTREAM: &str = include_str!("upstream.tsv");

const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// `Discovery should locate the groupVersion and a resource within each APIGroup`, and
/// `Discovery should validate PreferredVersion for each APIGroup`.
#[tokio::test]
async fn groups_versions_and_resources_are_consistent() {
    let server = Server::start().await;
    let (_, groups) = server.json("GET", "/apis", &Value::Null).await;
    assert_eq!(
        (&groups["kind"], &groups["apiVersion"]),
        (&"APIGroupList".into(), &"v1".into())
    );
    for group in groups["groups"].as_array().unwrap() {
        let name = group["name"].as_str().unwrap();
        let (code, alone) = server
            .json("GET", &format!("/apis/{name}"), &Value::Null)
            .await;
        assert_eq!((code, &alone["versions"]), (200, &group["versions"]));
        let versions = group["versions"].as_array().unwrap();
        assert!(versions.contains(&group["preferredVersion"]), "{group}");
        for version in versions {
            let wanted = version["groupVersion"].as_str().unwrap();
            assert_eq!(
                wanted,
                format!("{name}/{}", version["version"].as_str().unwrap())
            );
            let (code, list) = server
                .json("GET", &format!("/apis/{wanted}"), &Value::Null)
                .await;
            assert_eq!((code, list["groupVersion"].as_str()), (200, Some(wanted)));
            let resources = list["resources"].as_array().unwrap();
            assert!(
                resources
                    .iter()
                    .any(|r| !r["name"].as_str().unwrap().contains('/')),
                "{wanted}"
            );
        }
    }
}

/// `AggregatedDiscovery should support aggregated discovery interface`, and
/// `AggregatedDiscovery should support raw aggregated discovery endpoint Accept headers`.
#[tokio::test]
async fn aggregated_discovery_has_every_resource() {
    let server = Server::start().await;
    let mut found = Vec::new();
    for path in ["/api", "/apis"] {
        let accept = format!("{AGGREGATED},application/json");
        let (code, body) = server.raw("GET", path, &[("accept", &accept)], "").await;
        let document: Value = serde_json::from_str(&body).unwrap();
        assert_eq!(
            (code, &document["kind"]),
            (200, &"APIGroupDiscoveryList".into())
        );
        assert_eq!(document["apiVersion"], "apidiscovery.k8s.io/v2");
        for group in document["items"].as_array().unwrap() {
            for version in group["versions"].as_array().unwrap() {
                for resource in version["resources"].as_array().unwrap() {
                    let name = group["metadata"]["name"].as_str().unwrap_or_default();
                    let version = version["version"].as_str().unwrap();
                    let plural = resource["resource"].as_str().unwrap();
                    found.push((name.to_owned(), version.to_owned(), plural.to_owned()));
                }
            }
        }
    }
    for resource in Registry::builtin().resources() {
        let group: &str = &resource.group;
        let version: &str = &resource.version;
        let plural: &str = &resource.plural;
        assert!(
            found.contains(&(group.to_owned(), version.to_owned(), plural.to_owned())),
            "{group} {version} {plural}"
        );
    }
}

/// A resource as a line of [`UPSTREAM`].
fn line(version: &str, resource: &Value) -> String {
    let list = |field: &str| -> Vec<&str> {
        resource[field]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect()
    };
    let text = |field: &str| resource[field].as_str().unwrap_or_default();
    let kind = match text("version") {
        "" => text("kind").to_owned(),
        other => format!("{}/{other}.{}", text("group"), text("kind")),
    };
    let name = text("name");
    let singular = if name.contains('/') {
        String::new()
    } else {
        text("kind").to_lowercase()
    };
    assert_eq!(text("singularName"), singular, "{name}");
    let verbs = list("verbs");
    let namespaced = resource["namespaced"].to_string();
    let verbs = if verbs == skep_registry::ALL_VERBS {
        "all".to_owned()
    } else {
        verbs.join(",")
    };
    let columns = [
        version,
        name,
        &kind,
        &namespaced,
        &verbs,
        &list("shortNames").join(","),
        &list("categories").join(","),
    ];
    columns.join("\t").trim_end().to_owned()
}

#[tokio::test]
async fn all_stable_resources_of_upstream_are_served_and_no_others() {
    let server = Server::start().await;
    let (_, groups) = server.json("GET", "/apis", &Value::Null).await;
    let versions = groups["groups"]
        .as_array()
        .unwrap()
        .iter()
        .flat_map(|group| group["versions"].as_array().unwrap());
    let versions = versions.map(|version| version["groupVersion"].as_str().unwrap());
    // Upstream, another server has this group.
    let versions = versions.filter(|version| *version != "metrics.k8s.io/v1beta1");
    let mut served = Vec::new();
    for version in std::iter::once("v1").chain(versions) {
        let root = if version == "v1" { "api" } else { "apis" };
        let (_, list) = server
            .json("GET", &format!("/{root}/{version}"), &Value::Null)
            .await;
        let mut resources = list["resources"].as_array().unwrap().clone();
        resources.sort_by_key(|resource| resource["name"].as_str().unwrap().to_owned());
        served.extend(resources.iter().map(|resource| line(version, resource)));
    }
    let wanted: Vec<&str> = UPSTREAM
        .lines()
        .filter(|line| !line.starts_with('#'))
        .collect();
    let missing: Vec<_> = wanted
        .iter()
        .filter(|line| !served.iter().any(|other| other == *line))
        .collect();
    assert_eq!(missing, Vec::<&&str>::new(), "missing or different");
    assert_eq!(served, wanted, "more, or in another order");
}

/// The source directory of `k8s-openapi`, which has no list of its types.
fn k8s_openapi_source() -> PathBuf {
    let mut cargo = Command::new(env!("CARGO"));
    let output = cargo
        .args([
            "metadata",
            "--format-version=1",
            "--filter-platform=host-tuple",
        ])
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let package = metadata["packages"]
        .as_array()
        .unwrap()
        .iter()
        .find(|package| package["name"] == "k8s-openapi");
    Path::new(package.unwrap()["manifest_path"].as_str().unwrap()).with_file_name("src")
}

/// A newer `k8s-openapi` fails this test until the kinds that have become stable are served.
#[tokio::test]
async fn every_stable_kind_of_k8s_openapi_is_served() {
    let server = Server::start().await;
    let (_, version) = server.json("GET", "/version", &Value::Null).await;
    let mut pending =
        vec![k8s_openapi_source().join(format!("v1_{}", version["minor"].as_str().unwrap()))];
    let mut stable = BTreeSet::new();
    while let Some(path) = pending.pop() {
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
            continue;
        }
        let text = std::fs::read_to_string(&path).unwrap();
        let constant = |name: &str| {
            text.split_once(&format!("const {name}: &'static str = \""))?
                .1
                .split('"')
                .next()
        };
        let Some([version, kind]) = constant("API_VERSION")
            .zip(constant("KIND"))
            .map(<[&str; 2]>::from)
        else {
            continue;
        };
        let has_object_meta =
            text.contains("type Ty = crate::apimachinery::pkg::apis::meta::v1::ObjectMeta;");
        if has_object_meta && !version.contains("alpha") && !version.contains("beta") {
            stable.insert((version.to_owned(), kind.to_owned()));
        }
    }
    assert!(stable.len() > 70, "{stable:?}");
    // These are the bodies of other resources' subresources.
    stable.retain(|(_, kind)| !["Eviction", "Scale", "TokenRequest"].contains(&kind.as_str()));
    for (version, kind) in stable {
        let root = if version == "v1" { "api" } else { "apis" };
        let (_, list) = server
            .json("GET", &format!("/{root}/{version}"), &Value::Null)
            .await;
        let mut resources = list["resources"].as_array().into_iter().flatten();
        assert!(
            resources.any(|resource| resource["kind"] == kind),
            "{version} {kind} is not served"
        );
    }
}

#[tokio::test]
async fn a_cached_document_is_not_sent_again() {
    let server = Server::start().await;
    let (code, headers, body) = get(&server, "/apis", &[("accept", AGGREGATED)]).await;
    assert!(code == 200 && !body.is_empty());
    let tag = headers["etag"].to_str().unwrap();
    let (code, _, body) = get(
        &server,
        "/apis",
        &[("accept", AGGREGATED), ("if-none-match", tag)],
    )
    .await;
    assert_eq!((code, body.len()), (304, 0));
}

#[tokio::test]
async fn the_stored_version_has_upstreams_hash() {
    let server = Server::start().await;
    for (path, name, hash) in [
        ("/api/v1", "pods", Some("xPOwRZ+Yhw8=")),
        ("/api/v1", "pods/status", None),
        ("/api/v1", "bindings", None),
        ("/api/v1", "configmaps", Some("qFsyl6wFWjQ=")),
        ("/apis/apps/v1", "deployments", Some("8aSe+NMegvE=")),
    ] {
        let (_, list) = server.json("GET", path, &Value::Null).await;
        let found = list["resources"]
            .as_array()
            .unwrap()
            .iter()
            .find(|r| r["name"] == name)
            .unwrap();
        assert_eq!(found["storageVersionHash"].as_str(), hash, "{name}");
    }
    let hash = async |path: &str, name: &str| {
        let (_, list) = server.json("GET", path, &Value::Null).await;
        let found = list["resources"]
            .as_array()
            .unwrap()
            .iter()
            .find(|r| r["name"] == name)
            .unwrap();
        found["storageVersionHash"].as_str().unwrap().to_owned()
    };
    assert_eq!(
        hash("/api/v1", "events").await,
        hash("/apis/events.k8s.io/v1", "events").await
    );
    let scalers = "horizontalpodautoscalers";
    assert_eq!(
        hash("/apis/autoscaling/v1", scalers).await,
        hash("/apis/autoscaling/v2", scalers).await
    );
}
