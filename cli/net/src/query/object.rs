//! Objects as kubectl names them, such as `svc/web` and `deploy/web`, and their pods.

use std::fmt::Debug;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::Client;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind};
use kube::core::Selector;

use crate::name::is_name;
use crate::transport::api::{answered, list};

/// An object, named as for kubectl.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Object {
    pub(crate) kind: Kind,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// The rest of the argument, from its colon.
    pub(crate) suffix: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Service,
    Pod,
    Deployment,
    StatefulSet,
    DaemonSet,
    ReplicaSet,
    Job,
}

impl Object {
    /// Parses `KIND/NAME` or `KIND/NAMESPACE/NAME`, with an optional `:SUFFIX`.
    pub(crate) fn parse(text: &str, namespace: &str) -> Option<Self> {
        let (path, suffix) = text.split_at(text.find(':').unwrap_or(text.len()));
        let (kind, rest) = path.split_once('/')?;
        // `services` and `jobs` are common names of namespaces.
        let kind = match kind
            .to_ascii_lowercase()
            .trim_end_matches(".apps")
            .trim_end_matches(".batch")
        {
            "svc" | "service" => Kind::Service,
            "po" | "pod" | "pods" => Kind::Pod,
            "deploy" | "deployment" | "deployments" => Kind::Deployment,
            "sts" | "statefulset" | "statefulsets" => Kind::StatefulSet,
            "ds" | "daemonset" | "daemonsets" => Kind::DaemonSet,
            "rs" | "replicaset" | "replicasets" => Kind::ReplicaSet,
            "job" => Kind::Job,
            _ => return None,
        };

        let (namespace, name) = rest.split_once('/').unwrap_or((namespace, rest));
        let [namespace, name, suffix] = [namespace, name, suffix].map(str::to_owned);
        (is_name(&namespace) && is_name(&name)).then_some(Self {
            kind,
            namespace,
            name,
            suffix,
        })
    }

    /// `NAMESPACE/NAME`.
    pub(crate) fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// The pod, or the unfinished pods that the object selects. Ready ones come first.
    ///
    /// # Errors
    /// The object does not exist, or the API server refuses.
    pub(crate) async fn pods(&self, client: &Client) -> Result<Vec<Pod>> {
        let kind = format!("{:?}", self.kind);
        let what = || format!("get {kind} {}", self.full_name());
        let group = match self.kind {
            Kind::Pod => {
                let pods = Api::<Pod>::namespaced(client.clone(), &self.namespace);
                return Ok(vec![
                    answered(pods.get(&self.name)).await.with_context(what)?,
                ]);
            }
            Kind::Service => "",
            Kind::Job => "batch",
            _ => "apps",
        };

        let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, "v1", &kind));
        let api = Api::<DynamicObject>::namespaced_with(client.clone(), &self.namespace, &resource);
        let mut selector =
            answered(api.get(&self.name)).await.with_context(what)?.data["spec"]["selector"]
                .clone();

        // A Service's selector is a plain map of labels.
        if self.kind == Kind::Service {
            selector = serde_json::json!({"matchLabels": selector});
        }

        let selector =
            Selector::try_from(serde_json::from_value::<LabelSelector>(selector)?)?.to_string();
        // An empty selector would list all pods, but a Service without one selects none.
        if selector.is_empty() {
            return Ok(Vec::new());
        }

        let mut pods: Vec<Pod> = list(client, Some(&self.namespace), &selector).await?;
        pods.retain(|pod| !has_finished(pod));
        pods.sort_by_key(|pod| !is_ready(pod));
        Ok(pods)
    }
}

pub(crate) fn has_finished(pod: &Pod) -> bool {
    matches!(
        pod.status
            .as_ref()
            .and_then(|status| status.phase.as_deref()),
        Some("Succeeded" | "Failed")
    )
}

fn is_ready(pod: &Pod) -> bool {
    let mut conditions = pod
        .status
        .iter()
        .filter_map(|status| status.conditions.as_ref())
        .flatten();
    pod.metadata.deletion_timestamp.is_none()
        && conditions.any(|one| one.type_ == "Ready" && one.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_named_as_for_kubectl() {
        let parse =
            |text| Object::parse(text, "shop").map(|it| (it.kind, it.full_name() + &it.suffix));
        assert_eq!(
            parse("svc/web:53/UDP"),
            Some((Kind::Service, "shop/web:53/UDP".to_owned()))
        );
        assert_eq!(
            parse("deployment.apps/web"),
            Some((Kind::Deployment, "shop/web".to_owned()))
        );
        assert_eq!(
            parse("pod/jobs/web-0"),
            Some((Kind::Pod, "jobs/web-0".to_owned()))
        );
        for other in [
            "web",
            "jobs/web",
            "10.0.0.0/8",
            "svc/",
            "svc/../secrets",
            "http://web/",
        ] {
            assert_eq!(parse(other), None, "{other}");
        }
    }
}
