//! The controller. Its keys are HorizontalPodAutoscalers.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::autoscaling::v1::Scale;
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use skep_informer::{Recorder, reference};
use skep_reconcile::{Reconciler, Requeue};
use skep_registry::LabelSelector;

use super::behavior::History;
use super::metrics::Metrics;
use super::plan::{self, Failure, Measured, Observed, Plan};
use crate::context::{Context, now};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, namespace, with_keys_of};
use crate::scale::{Resources, ScaleError};

/// The interval at which each autoscaler reads its metrics.
const PERIOD: Duration = Duration::from_secs(15);

/// `spec.metrics` of a HorizontalPodAutoscaler. Each costs a request per interval. An autoscaler
/// with more does not scale by metrics, and gets the condition and Event `TooManyMetrics`.
#[doc(alias = "limit")]
const METRICS_MAX: usize = 64;

pub(crate) async fn run(context: Context) {
    let controller = Controller {
        autoscalers: Objects::namespaced(&context.informers),
        pods: Objects::namespaced(&context.informers),
        resources: Resources::new(context.client.clone()),
        metrics: Metrics {
            client: context.client.clone(),
        },
        recorder: context.recorder("horizontal-pod-autoscaler"),
        memory: Mutex::default(),
    };
    let queue = context.queue::<Controller>("horizontal-pod-autoscaler");
    let keys = queue.clone();
    controller.autoscalers.informer().on_change(move |change| {
        // Ignore the controller's own status updates.
        let generation =
            |entry: Option<&Arc<HorizontalPodAutoscaler>>| entry.map(|it| it.metadata.generation);
        if generation(change.old.as_ref()) != generation(change.new.as_ref())
            && let Some(autoscaler) = change.latest()
        {
            keys.add(
                ObjectKey::of(autoscaler.as_ref()),
                "HorizontalPodAutoscaler",
            );
        }
    });
    context.run(controller, queue).await;
}

struct Controller {
    autoscalers: Objects<HorizontalPodAutoscaler>,
    pods: Objects<Pod>,
    resources: Resources,
    metrics: Metrics,
    recorder: Recorder,
    /// The in-memory state of each autoscaler.
    memory: Mutex<HashMap<ObjectKey, Memory>>,
}

#[derive(Default)]
struct Memory {
    /// A new autoscaler with the same name inherits nothing.
    uid: Option<String>,
    history: History,
    /// The selector of its pods.
    selector: Option<LabelSelector>,
}

impl Reconciler for Controller {
    type Key = ObjectKey;
    type Observed = Observed;
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(autoscalers);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Observed>, Error> {
        let Some(autoscaler) = self.autoscalers.get(key) else {
            self.memory.lock().remove(key);
            return Ok(None);
        };
        if self
            .memory
            .lock()
            .get(key)
            .is_none_or(|memory| memory.uid != autoscaler.metadata.uid)
        {
            self.memory.lock().insert(
                key.clone(),
                Memory {
                    uid: autoscaler.metadata.uid.clone(),
                    ..Memory::default()
                },
            );
        }
        let scale = self
            .scale(&autoscaler)
            .await
            .map_err(|error| error.to_string());
        let current = scale
            .as_ref()
            .ok()
            .and_then(|scale| scale.spec.as_ref()?.replicas)
            .unwrap_or(0);
        let measured = match &scale {
            Ok(scale) if plan::needs_metrics(&autoscaler, current) => {
                Some(self.measure(key, &autoscaler, scale).await)
            }
            _ => None,
        };
        let history = self
            .memory
            .lock()
            .entry(key.clone())
            .or_default()
            .history
            .clone();
        Ok(Some(Observed {
            autoscaler,
            scale,
            measured,
            history,
            now: now(),
        }))
    }

    fn plan(observed: &Observed) -> Plan {
        plan::plan(observed)
    }

    async fn apply(&self, key: &ObjectKey, observed: &Observed, plan: &Plan) -> Result<(), Error> {
        let (Some((replicas, _)), Ok(scale)) = (&plan.rescale, &observed.scale) else {
            return Ok(());
        };
        let target = &observed.autoscaler.spec.scale_target_ref;
        let failed = |source| {
            Error::api(
                "update scale of",
                format!("{} {}/{}", target.kind, key.namespace, target.name),
                source,
            )
        };
        let version = target.api_version.as_deref().unwrap_or_default();
        let resource = self.resources.find(version, &target.kind).await;
        let resource = resource.map_err(|error| Error::Unusable {
            object: key.to_string(),
            message: error.to_string(),
        })?;
        self.resources
            .set_replicas(&resource, scale.clone(), *replicas)
            .await
            .map_err(failed)
    }

    async fn report(
        &self,
        key: &ObjectKey,
        observed: &Observed,
        plan: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        let written = applied.as_ref().copied().map_err(Error::answer);
        let Plan {
            status,
            history,
            events,
            ..
        } = plan.concluded(written, observed.now);
        if let Some(memory) = self.memory.lock().get_mut(key) {
            memory.history = history;
        }
        for (kind, reason, message) in events {
            self.recorder.event(
                kind,
                reference(observed.autoscaler.as_ref()),
                reason,
                message,
            );
        }
        self.autoscalers
            .update_status(&observed.autoscaler, |it| it.status = Some(status))
            .await?;
        Ok(Requeue::After(PERIOD))
    }
}

impl Controller {
    async fn scale(&self, autoscaler: &HorizontalPodAutoscaler) -> Result<Scale, ScaleError> {
        let target = &autoscaler.spec.scale_target_ref;
        let resource = self
            .resources
            .find(
                target.api_version.as_deref().unwrap_or_default(),
                &target.kind,
            )
            .await?;
        self.resources
            .scale(&resource, namespace(autoscaler), &target.name)
            .await
    }

    async fn measure(
        &self,
        key: &ObjectKey,
        autoscaler: &HorizontalPodAutoscaler,
        scale: &Scale,
    ) -> Result<Measured, Failure> {
        let text = scale
            .status
            .as_ref()
            .and_then(|status| status.selector.as_deref())
            .unwrap_or_default();
        if text.is_empty() {
            return Err((
                "InvalidSelector",
                "the HPA target's scale is missing a selector".to_owned(),
            ));
        }
        let selector = LabelSelector::parse(text).map_err(|error| {
            let message = format!(
                "couldn't convert selector into a corresponding internal selector object: {error}"
            );
            ("InvalidSelector", message)
        })?;
        let mut pods = self.pods.list(&key.namespace);
        pods.retain(|pod| selects(&selector, pod));
        let others = self.others(key, &selector, &pods);
        if !others.is_empty() {
            let all = [vec![key.to_string()], others].concat().join(" ");
            let message =
                format!("pods by selector {text} are controlled by multiple HPAs: [{all}]");
            return Err(("AmbiguousSelector", message));
        }
        let specs = autoscaler.spec.metrics.as_deref().unwrap_or_default();
        if specs.len() > METRICS_MAX {
            return Err((
                "TooManyMetrics",
                format!("spec.metrics must have at most {METRICS_MAX} items"),
            ));
        }
        let reads = specs.iter().map(|spec| {
            self.metrics
                .read(&key.namespace, &selector, spec, &self.resources)
        });
        let metrics = futures::future::join_all(reads).await;
        Ok(Measured { pods, metrics })
    }

    /// Records an autoscaler's selector, and finds other autoscalers that select any of its pods.
    fn others(&self, key: &ObjectKey, selector: &LabelSelector, pods: &[Arc<Pod>]) -> Vec<String> {
        let mut memory = self.memory.lock();
        memory.entry(key.clone()).or_default().selector = Some(selector.clone());
        let mut others: Vec<String> = memory
            .iter()
            .filter(|(other, it)| {
                let counts = |pod: &Arc<Pod>| {
                    it.selector
                        .as_ref()
                        .is_some_and(|selector| selects(selector, pod))
                };
                other.namespace == key.namespace && *other != key && pods.iter().any(counts)
            })
            .map(|(other, _)| other.to_string())
            .collect();
        others.sort();
        others
    }
}

fn selects(selector: &LabelSelector, pod: &Pod) -> bool {
    selector.matches(pod.metadata.labels.as_ref())
}
