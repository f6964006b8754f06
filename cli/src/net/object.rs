//! Resolves `svc/web`, `deploy/web`, namespaces and label selectors to the names and addresses
//! that the nodes' tables have.

use std::collections::HashSet;
use std::fmt::Debug;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::api::{Api, ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::core::Selector;
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use skep_observe::v1;

use super::context::Context;
use super::filter::{Filter, Selection};
use super::remote::answered;

/// An object, named as for kubectl.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Object {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    pub(super) name: String,
    /// The rest of the argument, from its colon.
    pub(super) suffix: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Service,
    Pod,
    Deployment,
    StatefulSet,
    DaemonSet,
    ReplicaSet,
    Job,
}

/// What the rows of a command are about, and so what `-n` and `-l` select.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Subject {
    Services,
    Pods,
    /// Pods, of which the rows only have addresses.
    Addresses,
    /// Pods, of which the rows only have labels.
    Identities,
    /// The rows have no namespace.
    Nodes,
    /// The command applies the flags itself.
    Own,
}

impl Object {
    /// Parses `KIND/NAME` or `KIND/NAMESPACE/NAME`, with an optional `:SUFFIX`.
    fn parse(text: &str, namespace: &str) -> Option<Self> {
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
    pub(super) fn full_name(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }

    /// The pod, or the unfinished pods that the object selects. Ready ones come first.
    ///
    /// # Errors
    /// The object does not exist, or the API server refuses.
    pub(super) async fn pods(&self, client: &Client) -> Result<Vec<Pod>> {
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
        if self.kind == Kind::Service {
            selector = serde_json::json!({"matchLabels": selector});
        }
        let selector =
            Selector::try_from(serde_json::from_value::<LabelSelector>(selector)?)?.to_string();
        if selector.is_empty() {
            return Ok(Vec::new());
        }
        let mut pods: Vec<Pod> = list(client, Some(&self.namespace), &selector).await?;
        pods.retain(|pod| !has_finished(pod));
        pods.sort_by_key(|pod| !is_ready(pod));
        Ok(pods)
    }
}

impl Context {
    /// Parses `svc/web`, `deploy/shop/web` and the like.
    pub(super) fn object(&self, text: &str) -> Option<Object> {
        Object::parse(text, &self.default_namespace())
    }

    /// Turns the flags and the argument of `get` into the printer's filter.
    ///
    /// # Errors
    /// An object does not exist, or the API server is needed and does not answer.
    pub(super) async fn select(
        &mut self,
        mut filter: Filter,
        subject: Subject,
        target: Option<&str>,
    ) -> Result<()> {
        ensure!(
            is_name(&self.default_namespace()),
            "invalid namespace {:?}",
            self.default_namespace()
        );
        self.selects_nodes = subject == Subject::Nodes;
        let mut target = target.map(str::to_owned);
        // An argument with a namespace of its own overrides the default.
        let names_namespace = [&target, &filter.service, &filter.pod]
            .into_iter()
            .flatten()
            .any(|it| it.contains('/'));
        [&target, &filter.pod, &filter.service]
            .into_iter()
            .flatten()
            .for_each(|it| self.note_namespace(it));
        let mut selections = Vec::new();
        for (flag, kind) in [
            (&mut filter.service, Kind::Service),
            (&mut filter.pod, Kind::Pod),
        ] {
            let Some(text) = flag.take() else { continue };
            match self.object(&text) {
                Some(object) if object.kind == kind => {
                    *flag = Some(object.full_name() + &object.suffix)
                }
                Some(object) => selections.push(self.select_object(&object, subject).await?),
                None => *flag = Some(self.qualify(&text)),
            }
        }
        if let Some(object) = target.as_deref().and_then(|text| self.object(text)) {
            let is_in_rows = object.kind == Kind::Service
                && matches!(subject, Subject::Services | Subject::Addresses);
            target = is_in_rows.then(|| object.full_name() + &object.suffix);
            if !is_in_rows {
                selections.push(self.select_object(&object, subject).await?);
            }
        }
        match (
            subject,
            self.selector(),
            self.namespace().filter(|_| !names_namespace),
        ) {
            (Subject::Nodes, Some(_), _) => {
                ensure!(self.is_cluster(), "-l selects nodes here: add --cluster")
            }
            (Subject::Nodes | Subject::Own, ..) | (_, None, None) => {}
            (Subject::Services, Some(selector), namespace) => {
                let services: Vec<Service> = list(&self.client()?, namespace, selector).await?;
                selections.push(Selection {
                    namespace: None,
                    names: services.iter().map(full_name).collect(),
                });
            }
            (_, Some(selector), namespace) => {
                selections.push(
                    self.select_pods(
                        &list::<Pod>(&self.client()?, namespace, selector).await?,
                        subject,
                    )
                    .await?,
                );
            }
            (_, None, Some(namespace)) => {
                selections.push(self.select_namespace(namespace, subject).await?)
            }
        }
        self.target = target;
        self.out.set_filter(Filter {
            selections,
            ..filter
        });
        Ok(())
    }

    async fn select_object(&self, object: &Object, subject: Subject) -> Result<Selection> {
        ensure!(
            object.suffix.is_empty(),
            "{} takes no port here: use --port",
            object.full_name()
        );
        let client = self.client()?;
        let pods = object.pods(&client).await?;
        if subject != Subject::Services {
            return self.select_pods(&pods, subject).await;
        }
        let selects_one = |service: &&Service| {
            let selector = service
                .spec
                .as_ref()
                .and_then(|spec| spec.selector.as_ref())
                .filter(|it| !it.is_empty());
            selector.is_some_and(|it| {
                pods.iter().any(|pod| {
                    it.iter()
                        .all(|(key, value)| pod.labels().get(key) == Some(value))
                })
            })
        };
        let services: Vec<Service> = list(&client, Some(&object.namespace), "").await?;
        Ok(Selection {
            namespace: None,
            names: services.iter().filter(selects_one).map(full_name).collect(),
        })
    }

    async fn select_pods(&self, pods: &[Pod], subject: Subject) -> Result<Selection> {
        let has_address = |pod: &&Pod| {
            !has_finished(pod)
                && pod
                    .spec
                    .as_ref()
                    .is_none_or(|spec| spec.host_network != Some(true))
        };
        let addresses = pods
            .iter()
            .filter(has_address)
            .filter_map(|pod| pod.status.as_ref()?.pod_ips.as_ref());
        let mut names: HashSet<String> = addresses.flatten().map(|one| one.ip.clone()).collect();
        if subject == Subject::Identities {
            let labels = self.each(async |source| {
                let all = source
                    .get::<Vec<v1::Identity>>("identity", &[])
                    .await?
                    .into_iter();
                Ok(all
                    .filter(|one| names.contains(&one.address))
                    .map(|one| one.labels)
                    .collect::<HashSet<_>>())
            });
            let labels = labels.await?;
            names.extend(labels.into_iter().flat_map(|(_, labels)| labels));
        }
        names.extend(pods.iter().map(full_name));
        Ok(Selection {
            namespace: None,
            names,
        })
    }

    async fn select_namespace(&self, namespace: &str, subject: Subject) -> Result<Selection> {
        let mut names = HashSet::new();
        if subject == Subject::Addresses {
            let nodes = self
                .each(async |source| source.get::<Vec<v1::Endpoint>>("endpoint", &[]).await)
                .await?;
            let pods = nodes.into_iter().flat_map(|(_, pods)| pods);
            names.extend(
                pods.filter(|one| one.pod.split('/').next() == Some(namespace))
                    .map(|one| one.address),
            );
        }
        Ok(Selection {
            namespace: Some(namespace.to_owned()),
            names,
        })
    }
}

/// Whether the text can be the name of an object, and so a segment of a URL's path.
pub(super) fn is_name(text: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte))
}

async fn list<K>(client: &Client, namespace: Option<&str>, selector: &str) -> Result<Vec<K>>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + DeserializeOwned
        + Debug,
{
    let api: Api<K> = namespace.map_or_else(
        || Api::all(client.clone()),
        |name| Api::namespaced(client.clone(), name),
    );
    let listed = answered(api.list(&ListParams::default().labels(selector))).await;
    Ok(listed
        .with_context(|| format!("list {}", K::plural(&())))?
        .items)
}

fn full_name(object: &impl ResourceExt) -> String {
    format!(
        "{}/{}",
        object.namespace().unwrap_or_default(),
        object.name_any()
    )
}

fn has_finished(pod: &Pod) -> bool {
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
