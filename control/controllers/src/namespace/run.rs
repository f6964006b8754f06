//! The controller. Its keys are namespaces.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Namespace, Pod};
use kube::api::{DeleteParams, DynamicObject, ListParams, PostParams};
use kube::client::APIGroupDiscoveryList;
use kube::core::ApiResource;
use kube::discovery::{Discovery, Scope, verbs};
use kube::{Api, Client};
use skep_clock::fraction;
use skep_reconcile::{Reconciler, Requeue};

use super::plan::{self, Content, FINALIZER, Observed, Plan, Remains};
use crate::context::{Context, now, wait};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name, namespace, with_keys_of};

/// The shortest polling interval for a terminating namespace. The interval grows over time.
const PERIOD_MIN: Duration = Duration::from_millis(500);
const PERIOD_MAX: Duration = Duration::from_secs(15);

pub(crate) async fn run(context: Context) {
    let namespaces: Objects<Namespace> = Objects::cluster(&context.informers);
    let pods: Objects<Pod> = Objects::namespaced(&context.informers);
    let queue = context.queue::<Controller>("namespace");
    namespaces.enqueue_if(&queue, "Namespace", is_due);
    // The other objects wait for the last pod.
    let keys = queue.clone();
    let ending = namespaces.clone();
    let left = pods.clone();
    pods.informer().on_change(move |change| {
        let (None, Some(pod)) = (&change.new, &change.old) else {
            return;
        };
        let key = ObjectKey::new("", namespace(pod.as_ref()));
        if ending.get(&key).is_some_and(|namespace| is_due(&namespace))
            && left.list(&key.name).is_empty()
        {
            keys.add(key, "Pod");
        }
    });
    context
        .run(
            Controller {
                client: context.client.clone(),
                namespaces,
            },
            queue,
        )
        .await;
}

struct Controller {
    client: Client,
    namespaces: Objects<Namespace>,
}

/// Whether the namespace is being deleted and has this controller's finalizer.
fn is_due(namespace: &Namespace) -> bool {
    namespace.metadata.deletion_timestamp.is_some()
        && finalizers(namespace).any(|name| name == FINALIZER)
}

fn finalizers(namespace: &Namespace) -> impl Iterator<Item = &String> {
    namespace
        .spec
        .iter()
        .flat_map(|spec| spec.finalizers.iter().flatten())
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = Remains;
    type Error = Error;

    with_keys_of!(namespaces);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(namespace) = self
            .namespaces
            .get(key)
            .filter(|namespace| is_due(namespace))
        else {
            return Ok(None);
        };
        Ok(Some(Observed {
            namespace,
            remains: self.remains(&key.name).await,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    /// Returns the remaining contents.
    async fn apply(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
    ) -> Result<Remains, Error> {
        let mut remains = observed.remains.clone();
        for resource in &plan.delete {
            match self.delete(&key.name, resource).await {
                Ok(content) => {
                    remains
                        .contents
                        .retain(|content| content.resource != *resource);
                    remains.contents.extend(content);
                }
                Err(error) => remains
                    .content_failures
                    .push(skep_informer::describe(&error)),
            }
        }
        if plan.finalize {
            self.finalize(key, &observed.namespace).await?;
        }
        Ok(remains)
    }

    async fn report(
        &self,
        _: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        applied: &Result<Remains, Error>,
    ) -> Result<Requeue, Error> {
        let (false, Ok(remains)) = (plan.finalize, applied) else {
            return Ok(Requeue::No);
        };
        let Observed { namespace, now, .. } = observed;
        let conditions = plan::conditions(namespace, remains, *now);
        let set_conditions = |namespace: &mut Namespace| {
            namespace.status.get_or_insert_default().conditions = Some(conditions);
        };
        self.namespaces
            .update_status(namespace, set_conditions)
            .await?;
        if remains.is_empty() {
            return Ok(Requeue::After(Duration::ZERO));
        }
        let since = namespace
            .metadata
            .deletion_timestamp
            .as_ref()
            .map_or(*now, |time| time.0);
        Ok(Requeue::After(
            fraction(wait(now.duration_since(since)), 1, 8).clamp(PERIOD_MIN, PERIOD_MAX),
        ))
    }
}

impl Controller {
    /// The remaining objects of a namespace, by resource.
    async fn remains(&self, namespace: &str) -> Remains {
        let discovery_failure = match self.client.list_api_groups_aggregated().await {
            Ok(groups) => unknown_resources(&groups),
            Err(error) => Some(skep_informer::describe(&error)),
        };
        let mut remains = Remains {
            discovery_failure,
            ..Remains::default()
        };
        let discovery = match Discovery::new(self.client.clone()).run_aggregated().await {
            Ok(discovery) => discovery,
            Err(error @ kube::Error::Discovery(_)) => {
                remains.version_failure = Some(error.to_string());
                return remains;
            }
            Err(error) => {
                remains.discovery_failure = Some(skep_informer::describe(&error));
                return remains;
            }
        };
        for (resource, capabilities) in discovery
            .groups()
            .flat_map(|group| group.resources_by_stability())
        {
            let deletes = [verbs::LIST, verbs::DELETE]
                .iter()
                .all(|verb| capabilities.supports_operation(verb));
            if capabilities.scope == Scope::Namespaced && deletes {
                match self.content(namespace, &resource).await {
                    Ok(content) => remains.contents.extend(content),
                    Err(error) => {
                        remains.are_pods_unknown |= super::plan::is_pods(&resource);
                        remains
                            .content_failures
                            .push(skep_informer::describe(&error));
                    }
                }
            }
        }
        remains
    }

    /// Deletes all objects of a resource, and returns those that stay for now.
    async fn delete(
        &self,
        namespace: &str,
        resource: &ApiResource,
    ) -> kube::Result<Option<Content>> {
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), namespace, resource);
        match api
            .delete_collection(&DeleteParams::background(), &ListParams::default())
            .await
        {
            // An aggregated API need not have the verb.
            Err(kube::Error::Api(status)) if status.is_not_found() || status.code == 405 => {
                delete_each(&api).await?;
            }
            deleted => drop(deleted?),
        }
        self.content(namespace, resource).await
    }

    async fn content(
        &self,
        namespace: &str,
        resource: &ApiResource,
    ) -> kube::Result<Option<Content>> {
        let api: Api<DynamicObject> =
            Api::namespaced_with(self.client.clone(), namespace, resource);
        let list = match api.list_metadata(&ListParams::default()).await {
            Ok(list) => list,
            // The resource was removed after discovery.
            Err(kube::Error::Api(status)) if status.is_not_found() || status.code == 405 => {
                return Ok(None);
            }
            Err(error) => return Err(error),
        };
        if list.items.is_empty() {
            return Ok(None);
        }
        let mut finalizers: BTreeMap<String, usize> = BTreeMap::new();
        for finalizer in list
            .items
            .iter()
            .flat_map(|item| item.metadata.finalizers.iter().flatten())
        {
            *finalizers.entry(finalizer.clone()).or_default() += 1;
        }
        let untouched = list
            .items
            .iter()
            .filter(|item| item.metadata.deletion_timestamp.is_none())
            .count();
        Ok(Some(Content {
            resource: resource.clone(),
            untouched,
            count: list.items.len(),
            finalizers,
        }))
    }

    async fn finalize(&self, key: &ObjectKey, namespace: &Namespace) -> Result<(), Error> {
        let mut finalized = namespace.clone();
        if let Some(spec) = &mut finalized.spec {
            spec.finalizers = Some(
                finalizers(namespace)
                    .filter(|name| *name != FINALIZER)
                    .cloned()
                    .collect(),
            );
        }
        let api: Api<Namespace> = Api::all(self.client.clone());
        match api
            .replace_subresource(
                "finalize",
                name(namespace),
                &PostParams::default(),
                &finalized,
            )
            .await
        {
            Ok(_) => Ok(()),
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            Err(source) => Err(Error::api("finalize", format!("Namespace {key}"), source)),
        }
    }
}

async fn delete_each(api: &Api<DynamicObject>) -> kube::Result<()> {
    for object in api.list_metadata(&ListParams::default()).await? {
        match api
            .delete(
                object.metadata.name.as_deref().unwrap_or_default(),
                &DeleteParams::background(),
            )
            .await
        {
            Err(kube::Error::Api(status)) if status.is_not_found() => {}
            deleted => drop(deleted?),
        }
    }
    Ok(())
}

/// The API versions whose server is unavailable, in upstream's words. They may have objects in the
/// namespace.
fn unknown_resources(groups: &APIGroupDiscoveryList) -> Option<String> {
    let mut stale = Vec::new();
    for group in &groups.items {
        let name = group
            .metadata
            .as_ref()
            .and_then(|metadata| metadata.name.as_deref())
            .unwrap_or_default();
        let of_group = group
            .versions
            .iter()
            .filter(|version| version.freshness.as_deref() == Some("Stale"));
        stale.extend(
            of_group.map(|version| {
                format!("{name}/{}", version.version.as_deref().unwrap_or_default())
            }),
        );
    }
    stale.sort();
    let listed: Vec<String> = stale
        .iter()
        .map(|version| format!("{version}: stale GroupVersion discovery: {version}"))
        .collect();
    (!stale.is_empty()).then(|| {
        let count = stale.len();
        let listed = listed.join(", ");
        format!(
            "Discovery failed for some groups, {count} failing: unable to retrieve the complete \
             list of server APIs: {listed}"
        )
    })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;

    use http::Method;
    use kube::client::Body;
    use parking_lot::Mutex;
    use serde_json::json;
    use skep_informer::Informers;
    use skep_reconcile::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn objects_without_deletecollection_are_deleted_one_by_one() {
        let left = Arc::new(Mutex::new(vec!["a", "b"]));
        let api = tower::service_fn(move |request: http::Request<Body>| {
            let last = request.uri().path().rsplit('/').next().unwrap();
            let mut left = left.lock();
            let (code, body) = match (request.method() == Method::DELETE, last) {
                (true, "pods") => (
                    405,
                    json!({"kind": "Status", "status": "Failure", "code": 405}),
                ),
                (true, _) => {
                    left.retain(|name| *name != last);
                    (200, json!({"kind": "Status", "status": "Success"}))
                }
                (false, _) => {
                    let items: Vec<_> = left
                        .iter()
                        .map(|name| json!({"metadata": {"name": name}}))
                        .collect();
                    (200, json!({"metadata": {}, "items": items}))
                }
            };
            let response = http::Response::builder()
                .status(code)
                .body(Body::from(body.to_string().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response.unwrap()))
        });
        let client = Client::new(api, "n");
        let stop = CancellationToken::new();
        stop.cancel();
        let controller = Controller {
            namespaces: Objects::cluster(&Informers::new(client.clone(), stop)),
            client,
        };
        assert!(
            controller
                .delete("n", &ApiResource::erase::<Pod>(&()))
                .await
                .unwrap()
                .is_none()
        );
    }
}
