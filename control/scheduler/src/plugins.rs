//! The default plugins, in kube-scheduler's order and with its weights.

mod affinity;
mod balanced;
mod dynamic_resources;
mod fit;
mod image;
mod node;
mod pod_affinity;
mod ports;
mod taints;
mod topology_spread;
mod volumes;

use std::sync::Arc;

use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Binding, ObjectReference, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Api;
use kube::api::PostParams;
use kube::core::Status;

use crate::framework::{Attempt, EventKind, Plugin, Refusal, Verdict};
use crate::pod_info::PodInfo;
use crate::profile::Point::{
    Bind, Filter, PostBind, PostFilter, PreBind, PreEnqueue, QueueSort, Reserve, Score,
};
use crate::profile::{Make, Point, Registration};
pub(crate) use taints::tolerates_node;

/// The name under which a profile enables preemption, which is a step of the loop.
pub(crate) const PREEMPTION: &str = "DefaultPreemption";
/// The plugin that ignores resources managed by extenders.
pub(crate) const RESOURCES_FIT: &str = "NodeResourcesFit";

/// The built-in plugins.
pub fn default_plugins() -> Vec<Registration> {
    let plugin = |name, points: &'static [Point], weight, make: Make| Registration {
        name,
        points,
        weight,
        make,
    };
    vec![
        plugin("SchedulingGates", &[PreEnqueue], 1, |args, _| {
            args.none(SchedulingGates)
        }),
        plugin("PrioritySort", &[QueueSort], 1, |args, _| {
            args.none(BuiltIn)
        }),
        plugin("NodeUnschedulable", &[Filter], 1, |args, _| {
            args.none(node::NodeUnschedulable)
        }),
        plugin("NodeName", &[Filter], 1, |args, _| {
            args.none(node::NodeName)
        }),
        plugin("TaintToleration", &[Filter, Score], 3, |args, _| {
            args.none(taints::TaintToleration)
        }),
        plugin("NodeAffinity", &[Filter, Score], 2, affinity::make),
        plugin("NodePorts", &[Filter], 1, |args, _| {
            args.none(ports::NodePorts)
        }),
        plugin(RESOURCES_FIT, &[Filter, Score], 1, fit::make),
        plugin("VolumeRestrictions", &[Filter], 1, volumes::restrictions),
        plugin("NodeVolumeLimits", &[Filter], 1, volumes::limits),
        plugin(
            "VolumeBinding",
            &[Filter, Score, Reserve, PreBind, PostBind],
            1,
            volumes::binding,
        ),
        plugin("VolumeZone", &[Filter], 1, volumes::zone),
        plugin(
            "PodTopologySpread",
            &[Filter, Score],
            2,
            topology_spread::make,
        ),
        plugin("InterPodAffinity", &[Filter, Score], 2, pod_affinity::make),
        plugin(
            "DynamicResources",
            dynamic_resources::POINTS,
            2,
            dynamic_resources::make,
        ),
        plugin(PREEMPTION, &[PostFilter], 1, |_, _| Ok(Arc::new(BuiltIn))),
        plugin(
            "NodeResourcesBalancedAllocation",
            &[Score],
            1,
            balanced::make,
        ),
        plugin("ImageLocality", &[Score], 1, |args, _| {
            args.none(image::ImageLocality)
        }),
        plugin("DefaultBinder", &[Bind], 1, |args, _| {
            args.none(DefaultBinder)
        }),
        plugin("NodeDeclaredFeatures", &[Filter], 1, |args, _| {
            args.none(node::NodeDeclaredFeatures)
        }),
    ]
}

/// A placeholder for a plugin that the queue or the loop implements.
struct BuiltIn;

impl Plugin for BuiltIn {}

/// Keeps a pod out of the queue while it has `schedulingGates`.
struct SchedulingGates;

impl Plugin for SchedulingGates {
    fn events_to_register(&self) -> &'static [EventKind] {
        &[]
    }

    fn pre_enqueue(&self, pod: &PodInfo) -> Verdict {
        let gates = pod
            .spec()
            .and_then(|spec| spec.scheduling_gates.as_deref())
            .unwrap_or_default();
        if gates.is_empty() {
            return Ok(());
        }
        let names: Vec<_> = gates.iter().map(|gate| gate.name.as_str()).collect();
        Err(Refusal::unresolvable(format!(
            "waiting for scheduling gates: [{}]",
            names.join(" ")
        )))
    }
}

/// Binds a pod by creating a Binding.
struct DefaultBinder;

impl Plugin for DefaultBinder {
    fn bind<'a>(
        &'a self,
        attempt: Attempt<'a>,
        node: &'a str,
    ) -> BoxFuture<'a, Result<bool, String>> {
        Box::pin(async move {
            let Attempt { client, pod, .. } = attempt;
            let meta = &pod.pod.metadata;
            let binding = Binding {
                metadata: ObjectMeta {
                    namespace: meta.namespace.clone(),
                    name: meta.name.clone(),
                    uid: meta.uid.clone(),
                    ..ObjectMeta::default()
                },
                target: ObjectReference {
                    kind: Some("Node".to_owned()),
                    name: Some(node.to_owned()),
                    ..ObjectReference::default()
                },
            };
            let api: Api<Pod> = Api::namespaced(client.clone(), pod.namespace());
            match api
                .create_subresource::<_, Status>(
                    "binding",
                    pod.name(),
                    &PostParams::default(),
                    &binding,
                )
                .await
            {
                Ok(_) => Ok(true),
                Err(error) => Err(skep_informer::describe(&error)),
            }
        })
    }
}
