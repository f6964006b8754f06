//! Candidates from the kubeconfig and the API server.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use kube::Client;
use kube::api::ListParams;
use serde::Deserialize;

/// The objects of one kind whose names a shell completes. Further ones are not offered.
#[doc(alias = "limit")]
const COMPLETED_NAMES_MAX: u32 = 20_000;
/// The shell does not respond meanwhile.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The short name, the singular, the resource and the API of the kinds in `KIND/NAME`.
const KINDS: [[&str; 4]; 8] = [
    ["svc", "service", "services", "api/v1"],
    ["po", "pod", "pods", "api/v1"],
    ["deploy", "deployment", "deployments", "apis/apps/v1"],
    ["sts", "statefulset", "statefulsets", "apis/apps/v1"],
    ["ds", "daemonset", "daemonsets", "apis/apps/v1"],
    ["rs", "replicaset", "replicasets", "apis/apps/v1"],
    ["job", "job", "jobs", "apis/batch/v1"],
    [
        "netpol",
        "networkpolicy",
        "networkpolicies",
        "apis/networking.k8s.io/v1",
    ],
];

/// The names that an argument takes.
#[derive(Clone, Copy)]
pub(super) enum Names {
    Contexts,
    /// Those of a cluster-scoped resource.
    Global(&'static str),
    /// `NAME` or `NAMESPACE/NAME` of a resource, or `KIND/NAME`.
    Namespaced(&'static str),
}

#[derive(Deserialize)]
struct List {
    items: Vec<Item>,
}

#[derive(Deserialize)]
struct Item {
    metadata: Metadata,
}

#[derive(Deserialize)]
struct Metadata {
    name: String,
}

impl Names {
    /// Returns nothing after an error, which would garble the command line.
    pub(super) fn find(self, word: &str, flags: &HashMap<&str, &str>) -> Vec<String> {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let Ok(runtime) = runtime.enable_all().build() else {
            return Vec::new();
        };
        let ask = async { tokio::time::timeout(TIMEOUT, self.ask(word, flags)).await? };
        let found = runtime.block_on(ask);
        // A lookup of the server's name cannot be canceled.
        runtime.shutdown_background();

        // Bash inserts a candidate without quoting it.
        let is_plain = |name: &String| {
            name.chars()
                .all(|it| it.is_ascii_alphanumeric() || "-._/:@".contains(it))
        };
        found
            .unwrap_or_default()
            .into_iter()
            .filter(is_plain)
            .collect()
    }

    async fn ask(self, word: &str, flags: &HashMap<&str, &str>) -> Result<Vec<String>> {
        let path = flags.get("kubeconfig").map(|path| expand_home(path));
        let connect = || -> Result<Client> {
            let context = flags.get("context").map(|name| (*name).to_owned());
            Ok(skep_kubeconfig::client(skep_kubeconfig::infer(
                path.as_deref(),
                context,
            )?)?)
        };
        let resource = match self {
            Names::Contexts => {
                return Ok(skep_kubeconfig::read(path.as_deref())?
                    .contexts
                    .into_iter()
                    .map(|it| it.name)
                    .collect());
            }
            Names::Global(resource) => {
                return list(&connect()?, format!("/api/v1/{resource}")).await;
            }
            Names::Namespaced(resource) => resource,
        };
        let client = connect()?;
        let own = flags
            .get("namespace")
            .copied()
            .unwrap_or(client.default_namespace());
        let kind = |name: &str| KINDS.into_iter().find(|kind| kind[..3].contains(&name));
        let (kind, namespace) = match Vec::from_iter(word.split('/'))[..] {
            [_] => (kind(resource), own),
            [first, _] if kind(first).is_some() && !["services", "jobs"].contains(&first) => {
                (kind(first), own)
            }
            [namespace, _] => (kind(resource), namespace),
            [first, namespace, _] => (kind(first), namespace),
            _ => (None, own),
        };
        let Some([_, _, resource, api]) = kind else {
            return Ok(Vec::new());
        };
        let names = list(&client, format!("/{api}/namespaces/{namespace}/{resource}"))
            .await
            .unwrap_or_default();
        if let Some((start, _)) = word.rsplit_once('/') {
            return Ok(names.iter().map(|name| format!("{start}/{name}")).collect());
        }
        if flags.contains_key("namespace") {
            return Ok(names);
        }
        let namespaces = list(&client, "/api/v1/namespaces".to_owned())
            .await
            .unwrap_or_default();
        Ok(names
            .into_iter()
            .chain(namespaces.iter().map(|name| format!("{name}/")))
            .collect())
    }
}

/// Shells pass the words as they were typed.
fn expand_home(path: &str) -> PathBuf {
    let below = path.strip_prefix("~/").zip(std::env::var_os("HOME"));
    below.map_or_else(|| path.into(), |(rest, home)| Path::new(&home).join(rest))
}

async fn list(client: &Client, path: String) -> Result<Vec<String>> {
    let request = kube::core::Request::new(path)
        .list_metadata(&ListParams::default().limit(COMPLETED_NAMES_MAX))?;
    Ok(client
        .request::<List>(request)
        .await?
        .items
        .into_iter()
        .map(|item| item.metadata.name)
        .collect())
}
