//! The tenant's namespaces: their setup, and the deletion of everything in them.

use anyhow::{Context, Result, bail};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::api::{Api, JSON, MERGE_PATCH, eventually};
use crate::schema::Schemas;

/// The name of the tenant's ServiceAccount.
pub(crate) const TENANT: &str = "tenant";
const METADATA_LIST: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
/// The quota of a namespace whose pods run. Without one, any tenant can fill a node.
pub(crate) const RUNNING_PODS_MAX: usize = 8;

pub(crate) struct Namespace {
    pub(crate) name: String,
    /// If so, the tenant has the role `edit` and a quota of pods. Otherwise it has all rights in
    /// the namespace and no quota, and its pods select no node.
    pub(crate) runs_pods: bool,
}

impl Namespace {
    /// Creates the namespace, with the fixtures that generated objects refer to.
    pub(crate) async fn create(
        admin: &Api,
        name: String,
        runs_pods: bool,
        has_large: bool,
    ) -> Result<Self> {
        // Generated pods must not get privileges on the machine that runs the fuzzer.
        let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
        admin
            .create(
                "/api/v1/namespaces",
                &json!({"metadata": {"name": name, "labels": labels}}),
            )
            .await?;
        admin
            .grant(
                TENANT,
                if runs_pods { "edit" } else { "cluster-admin" },
                &name,
            )
            .await?;
        let issued = rcgen::generate_simple_self_signed(["n0.test".to_owned()])?;
        let tls = |chain_len| {
            let [chain, key] = [
                issued.cert.pem().repeat(chain_len),
                issued.signing_key.serialize_pem(),
            ];
            let data = json!({
                "tls.crt": BASE64_STANDARD.encode(chain),
                "tls.key": BASE64_STANDARD.encode(key),
            });
            json!({"type": "kubernetes.io/tls", "data": data})
        };
        let workload = json!({
            "replicas": 0,
            "selector": {"matchLabels": {"a": "b"}},
            "template": {
                "metadata": {"labels": {"a": "b"}},
                "spec": {
                    "nodeSelector": {"no": "node"},
                    "containers": [{"name": "a", "image": "busybox:1"}],
                },
            },
        });
        let gateway = json!({
            "gatewayClassName": "skep",
            "listeners": [{"name": "a", "port": 80, "protocol": "HTTP"}],
        });
        let streams = json!({
            "gatewayClassName": "skep",
            "allowedListeners": {"namespaces": {"from": "Same"}},
            "listeners": [
                {
                    "name": "tls",
                    "port": 1000,
                    "protocol": "TLS",
                    "tls": {"mode": "Passthrough"},
                },
                {"name": "tcp", "port": 1001, "protocol": "TCP"},
                {"name": "udp", "port": 1002, "protocol": "UDP"},
            ],
        });
        // No password has these hashes.
        let users = |scheme: &str| {
            json!({
                "stringData": {"auth": format!("user:{scheme}{}", ".".repeat(53))},
            })
        };
        let quota = json!({"spec": {"hard": {"pods": RUNNING_PODS_MAX.to_string()}}});
        let fixtures = [
            (
                "api/v1",
                "configmaps",
                "large",
                json!({"data": {"key": "x".repeat(100_000)}}),
            ),
            ("api/v1", "secrets", "tls", tls(1)),
            (
                "api/v1",
                "secrets",
                "chain",
                tls(if has_large { 1000 } else { 2 }),
            ),
            ("api/v1", "secrets", "users", users("{SHA}")),
            ("api/v1", "secrets", "users-05", users("$2y$05$")),
            ("api/v1", "secrets", "users-10", users("$2y$10$")),
            ("api/v1", "secrets", "users-12", users("$2y$12$")),
            (
                "api/v1",
                "services",
                "web",
                json!({"spec": {"ports": [{"name": "n0", "port": 80}]}}),
            ),
            (
                "apis/apps/v1",
                "deployments",
                "web",
                json!({"spec": workload}),
            ),
            (
                "apis/gateway.networking.k8s.io/v1",
                "gateways",
                "web",
                json!({"spec": gateway}),
            ),
            (
                "apis/gateway.networking.k8s.io/v1",
                "gateways",
                "streams",
                json!({"spec": streams}),
            ),
        ];
        let quota = runs_pods.then_some(("api/v1", "resourcequotas", "pods", quota));
        for (group, plural, fixture, mut object) in fixtures.into_iter().chain(quota) {
            object["metadata"] = json!({"name": fixture});
            if let Some(version) = group.strip_prefix("apis/").filter(|_| plural == "gateways") {
                (object["apiVersion"], object["kind"]) = (version.into(), "Gateway".into());
            }
            admin
                .create(&format!("/{group}/namespaces/{name}/{plural}"), &object)
                .await?;
        }
        let account = format!("/api/v1/namespaces/{name}/serviceaccounts/default");
        eventually("the default ServiceAccount", async || {
            Ok(admin.get(&account).await.is_ok())
        })
        .await?;
        Ok(Self { name, runs_pods })
    }

    /// Deletes the namespace as an administrator would: with the finalizers and grace periods that
    /// the tenant has set taken away.
    pub(crate) async fn delete(self, admin: &Api, schemas: &Schemas) -> Result<()> {
        let path = format!("/api/v1/namespaces/{}", self.name);
        admin
            .expect_success(Method::DELETE, &path, JSON, Vec::new())
            .await?;
        let mut left = Vec::new();
        let deleted = eventually("the deletion of the namespace", async || {
            left.clear();
            for kind in schemas.kinds.iter().filter(|kind| kind.is_namespaced) {
                let collection = kind.path(&self.name);
                let list = admin
                    .expect_success(Method::GET, &collection, METADATA_LIST, Vec::new())
                    .await?;
                for metadata in list["items"]
                    .as_array()
                    .into_iter()
                    .flatten()
                    .map(|item| &item["metadata"])
                {
                    let object = format!(
                        "{collection}/{}",
                        metadata["name"].as_str().unwrap_or_default()
                    );
                    if let Some(refusal) = release(admin, &object, metadata).await? {
                        bail!(
                            "failed to remove the finalizers of {}: {refusal}",
                            admin.get(&object).await?
                        );
                    }
                    left.push(object);
                }
            }
            Ok(admin
                .send(Method::GET, &path, JSON, Vec::new())
                .await?
                .status
                == StatusCode::NOT_FOUND)
        });
        deleted
            .await
            .with_context(|| format!("delete {}; left in it: {}", self.name, left.join(" ")))
    }
}

/// Lets a terminating object go. Returns the response if validation refuses that. Other failures
/// show in the next listing.
async fn release(admin: &Api, path: &str, metadata: &Value) -> Result<Option<String>> {
    if metadata["finalizers"].is_array() && metadata["deletionTimestamp"].is_string() {
        let answer = admin
            .send(
                Method::PATCH,
                path,
                MERGE_PATCH,
                br#"{"metadata":{"finalizers":null}}"#.into(),
            )
            .await?;
        if answer.status == StatusCode::UNPROCESSABLE_ENTITY {
            return Ok(Some(answer.text()));
        }
    }
    if metadata["deletionGracePeriodSeconds"].as_i64() > Some(0) {
        admin
            .send(
                Method::DELETE,
                &format!("{path}?gracePeriodSeconds=0"),
                JSON,
                Vec::new(),
            )
            .await?;
    }
    Ok(None)
}
