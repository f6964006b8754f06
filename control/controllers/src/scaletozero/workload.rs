//! Reads and writes a workload, and leaves its fields to the tools that own it (ADR 414).

use std::fmt;

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ManagedFieldsEntry, ObjectMeta};
use kube::api::{Api, DynamicObject, ListParams, Patch, PatchParams};
use kube::core::ApiResource;
use kube::{Client, ResourceExt as _};
use serde_json::{Value, json};
use skep_balancing::sleep::{BEFORE_SLEEP, Target};

use super::health::Progress;
use crate::deployment::{DESIRED_REPLICAS, MAX_REPLICAS, POD_TEMPLATE_HASH};
use crate::hash::name_hash;
use crate::objects::{name, namespace, uid};
use crate::owner::is_controlled_by;
use crate::scale::{Resources, ScaleError};

const FIELD_MANAGER: &str = "skep-scale-to-zero";
/// The status of a workload changes quickly after it was scaled.
const CONFLICT_RETRIES: usize = 8;

/// The value of [`BEFORE_SLEEP`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct BeforeSleep {
    /// 0 if the workload was created without pods.
    pub(super) replicas: i32,
    /// A hash of its pod template.
    pub(super) template: String,
}

/// A workload's pod template, and what it was before its sleep.
#[derive(Clone, Debug, Default)]
pub(super) struct Release {
    /// A hash of the template.
    pub(super) template: String,
    pub(super) before: Option<BeforeSleep>,
    /// Whether the workload's controller has seen the current spec.
    pub(super) is_observed: bool,
    /// Whether a pod is ready only after a probe has succeeded.
    pub(super) is_probed: bool,
    /// Whether no pod has been ready for the Deployment's `minReadySeconds` yet.
    pub(super) is_unproven: bool,
}

/// A workload as the API server has it.
pub(super) struct Workload {
    pub(super) replicas: i32,
    /// `None` if the workload changed while it was read.
    pub(super) progress: Option<Progress>,
    pub(super) release: Release,
    /// Whether this controller is the field manager of its replicas.
    pub(super) is_owned: bool,
    /// It is a Deployment whose old pods run until the new ones are ready.
    rolling: Option<Deployment>,
    resource: ApiResource,
    scale: Scale,
}

pub(super) struct Workloads {
    client: Client,
    resources: Resources,
}

impl BeforeSleep {
    pub(super) fn of(meta: &ObjectMeta) -> Option<Self> {
        let text = meta.annotations.as_ref()?.get(BEFORE_SLEEP)?;
        let (replicas, template) = text.strip_prefix("replicas=")?.split_once(",template=")?;
        Some(Self {
            replicas: replicas.parse().ok().filter(|replicas| *replicas >= 0)?,
            template: template.to_owned(),
        })
    }
}

impl fmt::Display for BeforeSleep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "replicas={},template={}", self.replicas, self.template)
    }
}

impl Release {
    /// Whether the template has changed since the workload went to sleep.
    pub(super) fn is_new(&self) -> bool {
        self.before
            .as_ref()
            .is_some_and(|it| it.template != self.template)
    }
}

/// A hash of a template. That of a ReplicaSet is the same as its Deployment's.
pub(super) fn template_hash(template: &PodTemplateSpec) -> String {
    let meta = template.metadata.clone().unwrap_or_default();
    let mut labels = meta.labels.unwrap_or_default();
    labels.remove(POD_TEMPLATE_HASH);
    let content = serde_json::to_vec(&(labels, meta.annotations, &template.spec));
    name_hash(&content.unwrap_or_default(), 0)
}

/// The `spec.template` of any kind; empty if it has none.
pub(super) fn template_of(object: &DynamicObject) -> PodTemplateSpec {
    // A template has the same fields as a pod.
    let pod: Pod =
        skep_codec::from_value(object.data["spec"]["template"].clone()).unwrap_or_default();
    PodTemplateSpec {
        metadata: Some(pod.metadata),
        spec: pod.spec,
    }
}

impl Workloads {
    pub(super) fn new(client: Client) -> Self {
        Self {
            resources: Resources::new(client.clone()).with_manager(FIELD_MANAGER),
            client,
        }
    }

    pub(super) async fn get(
        &self,
        namespace: &str,
        target: &Target,
    ) -> Result<DynamicObject, ScaleError> {
        let resource = self
            .resources
            .find_plural(&target.group, &target.resource)
            .await?;
        Ok(self.api(&resource, namespace).get(&target.name).await?)
    }

    pub(super) async fn read(
        &self,
        namespace: &str,
        target: &Target,
    ) -> Result<Workload, ScaleError> {
        let resource = self
            .resources
            .find_plural(&target.group, &target.resource)
            .await?;
        let api = self.api(&resource, namespace);
        let (mut scale, object) =
            tokio::try_join!(api.get_scale(&target.name), api.get(&target.name))?;
        // The write goes to this name, whatever an aggregated API server has responded.
        scale.metadata.namespace = Some(namespace.to_owned());
        scale.metadata.name = Some(target.name.clone());

        let value = || serde_json::to_value(&object).unwrap_or_default();
        let mut rolling = None;
        let progress = match (target.group.as_str(), target.resource.as_str()) {
            ("apps", "deployments") => {
                let deployment: Deployment = skep_codec::from_value(value()).unwrap_or_default();
                let progress = Progress::of_deployment(&deployment);
                rolling = Some(deployment).filter(is_rolling);
                progress
            }
            ("apps", "statefulsets") => {
                let set: StatefulSet = skep_codec::from_value(value()).unwrap_or_default();
                Progress::of_stateful_set(&set)
            }
            _ => Progress::of_scale(&scale),
        };

        let template = template_of(&object);
        let is_current = object.resource_version() == scale.resource_version();
        Ok(Workload {
            replicas: scale.spec.as_ref().and_then(|it| it.replicas).unwrap_or(0),
            release: Release {
                template: template_hash(&template),
                before: BeforeSleep::of(&object.metadata),
                is_observed: is_current && progress.is_observed,
                is_probed: template.spec.as_ref().is_some_and(is_probed),
                is_unproven: rolling.as_ref().is_some_and(is_unproven),
            },
            progress: is_current.then_some(progress),
            is_owned: object.managed_fields().iter().any(is_own_scale),
            rolling,
            resource,
            scale,
        })
    }

    pub(super) async fn scale(&self, workload: &Workload, replicas: i32) -> kube::Result<()> {
        let scale = workload.scale.clone();
        self.resources
            .set_replicas(&workload.resource, scale, replicas)
            .await
    }

    /// Writes [`BEFORE_SLEEP`], and gives up the ownership of the replicas. Otherwise the next
    /// server-side apply of the workload's manifest would conflict with this controller.
    pub(super) async fn record(
        &self,
        workload: &Workload,
        before: Option<&BeforeSleep>,
    ) -> kube::Result<()> {
        let api = self.api(&workload.resource, namespace(&workload.scale));
        let name = name(&workload.scale);
        let mut retries = 0..CONFLICT_RETRIES;
        loop {
            let mut meta = api.get(name).await?.metadata;
            let mut managers = meta.managed_fields.take().unwrap_or_default();
            let is_owned = managers.extract_if(.., |it| is_own_scale(it)).count() > 0;
            if !is_owned && BeforeSleep::of(&meta).as_ref() == before {
                return Ok(());
            }

            let patch = Patch::Merge(json!({"metadata": {
                "resourceVersion": meta.resource_version,
                "annotations": {BEFORE_SLEEP: before.map(ToString::to_string)},
                "managedFields": managers,
            }}));
            match api.patch(name, &patch_params(), &patch).await {
                Err(kube::Error::Api(status))
                    if status.is_conflict() && retries.next().is_some() => {}
                patched => return patched.map(drop),
            }
        }
    }

    /// Gives pods to the ReplicaSet that a Deployment had before its sleep. The Deployment's
    /// controller then finds a rollout under way, and removes them as the new pods become ready.
    /// Returns the ReplicaSet's name, or `None` if the workload has none.
    pub(super) async fn fall_back(&self, workload: &Workload) -> kube::Result<Option<String>> {
        let (Some(deployment), Some(before)) = (&workload.rolling, &workload.release.before) else {
            return Ok(None);
        };
        let api = Api::<ReplicaSet>::namespaced(self.client.clone(), namespace(deployment));
        let selector = workload
            .scale
            .status
            .as_ref()
            .and_then(|it| it.selector.as_deref());
        let mut sets = api
            .list(&ListParams::default().labels(selector.unwrap_or_default()))
            .await?
            .items;
        sets.retain(|set| is_controlled_by(&set.metadata, uid(deployment)));
        let find = |hash: &str| {
            sets.iter().find(|set| {
                let template = set.spec.template.as_ref();
                template.is_some_and(|it| template_hash(it) == hash)
            })
        };
        let (Some(old), Some(new)) = (find(&before.template), find(&workload.release.template))
        else {
            return Ok(None);
        };

        // With other annotations than the new one, this would be taken for a change of replicas,
        // which is divided between both.
        let copied = |key: &str| Value::from(new.annotations().get(key).cloned());
        let patch = Patch::Merge(json!({
            "metadata": {"annotations": {
                DESIRED_REPLICAS: copied(DESIRED_REPLICAS),
                MAX_REPLICAS: copied(MAX_REPLICAS),
            }},
            "spec": {"replicas": workload.replicas},
        }));
        api.patch(name(old), &patch_params(), &patch).await?;
        Ok(Some(old.name_any()))
    }

    fn api(&self, resource: &ApiResource, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(self.client.clone(), namespace, resource)
    }
}

fn patch_params() -> PatchParams {
    PatchParams {
        field_manager: Some(FIELD_MANAGER.to_owned()),
        ..PatchParams::default()
    }
}

fn is_own_scale(entry: &ManagedFieldsEntry) -> bool {
    entry.manager.as_deref() == Some(FIELD_MANAGER) && entry.subresource.as_deref() == Some("scale")
}

fn is_rolling(deployment: &Deployment) -> bool {
    let spec = &deployment.spec;
    let strategy = spec.strategy.as_ref().and_then(|it| it.type_.as_deref());
    spec.paused != Some(true) && strategy != Some("Recreate")
}

fn is_unproven(deployment: &Deployment) -> bool {
    let status = deployment.status.as_ref();
    let available = status.and_then(|it| it.available_replicas).unwrap_or(0);
    deployment.spec.min_ready_seconds.unwrap_or(0) > 0 && available == 0
}

/// A sidecar's probe says nothing about the server, so each container with ports needs its own.
fn is_probed(pod: &PodSpec) -> bool {
    let has_probe = |container: &Container| {
        container.readiness_probe.is_some() || container.startup_probe.is_some()
    };
    let mut servers = pod.containers.iter().filter(|it| it.ports.is_some());
    pod.containers.iter().any(has_probe) && servers.all(has_probe)
}
