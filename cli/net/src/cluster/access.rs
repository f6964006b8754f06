//! The CRDs, and the account with which one cluster reads another.

use std::fmt::Debug;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::{Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use skep_multicluster::{
    LinkPath, NAME_KEY, SECRET, SECRET_NAMESPACE, credential_keys, link_definition,
    service_definitions,
};

use super::member::Member;
use crate::transport::api::answered;

const FIELD_MANAGER: &str = "skep-cluster";
const MULTICLUSTER: &str = "multicluster.x-k8s.io";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const WAIT_MAX: Duration = Duration::from_secs(45);

/// Creates the CRDs that a cluster lacks. With Skep, tenants may then export and see imports.
pub(super) async fn ensure_definitions(member: &Member) -> Result<()> {
    let own = member.imports.then(link_definition);
    for definition in service_definitions().into_iter().chain(own) {
        let ensured = ensure_definition(member, &definition).await;
        ensured.with_context(|| format!("CRD {} in {}", definition.name_any(), member.context))?;
    }
    if !member.imports {
        return Ok(());
    }

    let read = json!({"apiGroups": [MULTICLUSTER], "resources": ["serviceexports", "serviceimports"],
        "verbs": ["get", "list", "watch"]});
    let write = json!({"apiGroups": [MULTICLUSTER], "resources": ["serviceexports"],
        "verbs": ["create", "delete", "deletecollection", "patch", "update"]});
    for (role, rule) in [("view", read), ("edit", write)] {
        let labels = json!({format!("rbac.authorization.k8s.io/aggregate-to-{role}"): "true"});
        let fields = json!({"metadata": {"labels": labels}, "rules": [rule]});
        let roles = Api::<ClusterRole>::all(member.client.clone());
        apply(&roles, &format!("skep:multicluster-{role}"), fields).await?;
    }
    Ok(())
}

/// Gives `importer` a token with which it can only read `exporter`.
pub(super) async fn grant(importer: &Member, exporter: &Member, path: LinkPath) -> Result<()> {
    let client = &exporter.client;
    let name = account_name(&importer.name);
    let rule = |group: &str, resource: &str| json!({"apiGroups": [group], "resources": [resource], "verbs": ["list", "watch"]});
    let mut rules = vec![
        rule("", "services"),
        rule("discovery.k8s.io", "endpointslices"),
        rule(MULTICLUSTER, "serviceexports"),
    ];
    rules.extend((path == LinkPath::Tunnel).then(|| rule("", "nodes")));
    let binding = json!({
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name},
        "subjects": [{"kind": "ServiceAccount", "namespace": SECRET_NAMESPACE, "name": name}],
    });
    let token = json!({
        "metadata": {"annotations": {"kubernetes.io/service-account.name": name}},
        "type": "kubernetes.io/service-account-token",
    });

    let accounts = Api::<ServiceAccount>::namespaced(client.clone(), SECRET_NAMESPACE);
    apply(
        &accounts,
        &name,
        json!({"automountServiceAccountToken": false}),
    )
    .await?;
    apply(
        &Api::<ClusterRole>::all(client.clone()),
        &name,
        json!({"rules": rules}),
    )
    .await?;
    apply(
        &Api::<ClusterRoleBinding>::all(client.clone()),
        &name,
        binding,
    )
    .await?;
    apply(&secrets(exporter), &name, token).await?;

    let filled = poll(async || {
        let mut data = answered(secrets(exporter).get(&name))
            .await?
            .data
            .unwrap_or_default();
        Ok(data.remove("token").zip(data.remove("ca.crt")))
    });
    let (token, ca) = filled.await?.with_context(|| {
        let context = &exporter.context;
        format!("the Secret {name} in {context} got no token: check its controller manager")
    })?;

    apply(&secrets(importer), SECRET, json!({})).await?;
    let [token_key, ca_key] = credential_keys(&exporter.name);
    let own_name = ByteString(importer.name.clone().into_bytes());
    set_keys(
        importer,
        json!({NAME_KEY: own_name, token_key: token, ca_key: ca}),
    )
    .await
}

/// Removes the account of the cluster `peer`, and the credentials for reading it.
pub(super) async fn revoke(member: &Member, peer: &str) -> Result<()> {
    let client = &member.client;
    let name = account_name(peer);
    delete(&Api::<ClusterRoleBinding>::all(client.clone()), &name).await?;
    delete(&Api::<ClusterRole>::all(client.clone()), &name).await?;
    delete(&secrets(member), &name).await?;
    delete(
        &Api::<ServiceAccount>::namespaced(client.clone(), SECRET_NAMESPACE),
        &name,
    )
    .await?;

    if answered(secrets(member).get_opt(SECRET)).await?.is_none() {
        return Ok(());
    }
    let [token_key, ca_key] = credential_keys(peer);
    set_keys(member, json!({token_key: null, ca_key: null})).await
}

/// Applies some fields of an object, with server-side apply.
pub(super) async fn apply<K>(api: &Api<K>, name: &str, mut fields: Value) -> Result<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    fields["apiVersion"] = K::api_version(&()).into();
    fields["kind"] = K::kind(&()).into();
    fields["metadata"]["name"] = name.into();
    let params = PatchParams::apply(FIELD_MANAGER).force();
    let applied = answered(api.patch(name, &params, &Patch::Apply(fields))).await;
    applied.with_context(|| format!("apply the {} {name}", K::kind(&())))
}

/// Succeeds if there is no such object.
pub(super) async fn delete<K>(api: &Api<K>, name: &str) -> Result<()>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let deleted = async {
        match api.delete(name, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
            deleted => deleted.map(drop),
        }
    };
    let deleted = answered(deleted).await;
    deleted.with_context(|| format!("delete the {} {name}", K::kind(&())))
}

/// Repeats `attempt` until it has a value. `None` after [`WAIT_MAX`].
pub(super) async fn poll<T>(
    mut attempt: impl AsyncFnMut() -> Result<Option<T>>,
) -> Result<Option<T>> {
    let began = std::time::Instant::now();
    loop {
        let value = attempt().await?;
        if value.is_some() || began.elapsed() > WAIT_MAX {
            return Ok(value);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn ensure_definition(member: &Member, wanted: &CustomResourceDefinition) -> Result<()> {
    let api = Api::<CustomResourceDefinition>::all(member.client.clone());
    let name = wanted.name_any();
    let current = match answered(api.get_opt(&name)).await? {
        Some(current) => current,
        None => answered(api.create(&PostParams::default(), wanted)).await?,
    };
    for version in wanted.spec.versions.iter().filter(|it| it.storage) {
        let mut served = current.spec.versions.iter().filter(|it| it.served);
        ensure!(
            served.any(|it| it.name == version.name),
            "it does not serve {}: upgrade it",
            version.name
        );
    }

    let established = poll(async || {
        let status = answered(api.get(&name)).await?.status.unwrap_or_default();
        let mut conditions = status.conditions.into_iter().flatten();
        Ok(conditions.find(|it| it.type_ == "Established" && it.status == "True"))
    });
    match established.await? {
        Some(_) => Ok(()),
        None => bail!("it is not established: see its conditions"),
    }
}

/// A merge patch, because other links have keys in the same Secret.
async fn set_keys(member: &Member, data: Value) -> Result<()> {
    let patch = Patch::Merge(json!({"data": data}));
    let patched = answered(secrets(member).patch(SECRET, &PatchParams::default(), &patch)).await;
    patched.with_context(|| format!("update the Secret {SECRET} in {}", member.context))?;
    Ok(())
}

fn secrets(member: &Member) -> Api<Secret> {
    Api::namespaced(member.client.clone(), SECRET_NAMESPACE)
}

/// The name of the ServiceAccount, its token and its role.
fn account_name(importer: &str) -> String {
    format!("skep-link-{importer}")
}
