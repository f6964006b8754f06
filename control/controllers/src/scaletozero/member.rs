//! A Service that names a workload, and its pods.

use std::collections::BTreeSet;
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::ResourceExt as _;
use skep_balancing::sleep::{Phase, Settings, State, Target};
use skep_netmodel::slice::Slice;

use crate::context::now;
use crate::deployment::POD_TEMPLATE_HASH;
use crate::objects::{Objects, namespace};
use crate::owner::controller_of;
use crate::pod;

#[derive(Clone)]
pub(super) struct Member {
    pub(super) service: Arc<Service>,
    pub(super) state: State,
    /// `None` if the annotations are gone.
    pub(super) settings: Option<Settings>,
    /// Whether an endpoint is ready, and whether one is or may become so.
    pub(super) has_ready: bool,
    pub(super) has_pods: bool,
    /// When the last of its pods became ready. `None` if one is not ready.
    pub(super) ready_since: Option<Timestamp>,
    /// When its endpoints last changed. A pod that has left may have been in use until then.
    pub(super) changed_at: Option<Timestamp>,
    /// The names and the nodes of its pods that are not terminating.
    pub(super) pods: BTreeSet<String>,
    pub(super) nodes: BTreeSet<String>,
    /// Whether one of them belongs to another workload.
    pub(super) has_other_pods: bool,
}

impl Member {
    /// `None` if the Service has no state.
    pub(super) fn of(
        service: Arc<Service>,
        slices: &[Arc<EndpointSlice>],
        changed_at: Option<Timestamp>,
        all_pods: &Objects<Pod>,
    ) -> Option<Self> {
        let state = State::of(&service)?;
        let settings = Settings::of(&service).filter(|settings| settings.target == state.target);
        let (has_ready, has_pods) = presence(slices);

        // With `publishNotReadyAddresses`, only the pods tell whether they are ready.
        let endpoints = slices.iter().flat_map(|it| it.endpoints.iter().flatten());
        let names = endpoints.filter_map(|it| it.target_ref.as_ref()?.name.as_ref());
        let (pods, leaving): (Vec<_>, Vec<_>) = names
            .filter_map(|name| all_pods.informer().get(namespace(service.as_ref()), name))
            .partition(|pod| pod.metadata.deletion_timestamp.is_none());
        // The slices learn of a deletion later.
        let changed_at = if leaving.is_empty() {
            changed_at
        } else {
            Some(now())
        };
        let ready_since = pods.iter().try_fold(Timestamp::UNIX_EPOCH, |last, pod| {
            pod::is_ready(pod).then(|| last.max(pod::ready_since(pod).unwrap_or(last)))
        });
        let nodes = pods.iter().filter_map(|pod| pod::node_name(pod));

        Some(Self {
            pods: pods.iter().map(|pod| pod.name_any()).collect(),
            nodes: nodes.map(str::to_owned).collect(),
            has_other_pods: !pods.iter().all(|pod| may_belong_to(pod, &state.target)),
            service,
            state,
            settings,
            has_ready,
            has_pods,
            ready_since,
            changed_at,
        })
    }

    /// Whether it is in a phase, and nobody has asked for another.
    pub(super) fn is_settled_in(&self, phase: Phase) -> bool {
        self.state.phase == phase && self.state.wake_requested.is_none() && self.settings.is_some()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.settings.as_ref().is_some_and(|it| it.is_paused)
    }

    pub(super) fn publishes_unready(&self) -> bool {
        let spec = self.service.spec.as_ref();
        spec.is_some_and(|it| it.publish_not_ready_addresses == Some(true))
    }

    /// The earliest start of its idle time. No client could use the workload before it was ready.
    pub(super) fn usable_since(&self) -> Timestamp {
        let events = self.ready_since.into_iter().chain(self.changed_at);
        events.fold(self.state.since, Timestamp::max)
    }

    pub(super) fn idle_s(&self) -> i64 {
        self.settings.as_ref().map_or(0, |it| it.idle_s.into())
    }

    pub(super) fn wake_timeout_s(&self) -> i64 {
        self.settings
            .as_ref()
            .map_or(0, |it| it.wake_timeout_s.into())
    }
}

/// The pods of a custom resource may have any owner.
fn may_belong_to(pod: &Pod, target: &Target) -> bool {
    let owner = controller_of(&pod.metadata).map_or("", |owner| &owner.name);
    match (target.group.as_str(), target.resource.as_str()) {
        ("apps", "deployments") => {
            let hash = pod
                .labels()
                .get(POD_TEMPLATE_HASH)
                .map_or("", String::as_str);
            let stem = owner.strip_suffix(hash).and_then(|it| it.strip_suffix('-'));
            // The name of a ReplicaSet is cut to the longest that the API allows.
            stem.is_some_and(|stem| {
                stem == target.name || (owner.len() == 253 && target.name.starts_with(stem))
            })
        }
        ("apps" | "", _) => owner == target.name,
        _ => true,
    }
}

/// Whether an endpoint is ready, and whether one is ready or may become so.
fn presence(slices: &[Arc<EndpointSlice>]) -> (bool, bool) {
    let slices = Vec::from_iter(slices.iter().map(|slice| Slice::decode(slice)));
    let endpoints = slices.iter().flat_map(Slice::endpoints);
    // With `publishNotReadyAddresses`, a terminating endpoint is ready too.
    let mut endpoints = endpoints.filter(|it| !it.conditions.terminating).peekable();
    let has_pods = endpoints.peek().is_some();
    (endpoints.any(|it| it.conditions.ready), has_pods)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_endpoint_without_conditions_is_ready() {
        for (conditions, expected) in [
            (json!(null), (true, true)),
            (json!({"ready": false}), (false, true)),
            (json!({"ready": false, "terminating": true}), (false, false)),
            (json!({"ready": true, "terminating": true}), (false, false)),
        ] {
            let endpoint = json!({"addresses": ["10.0.0.1"], "conditions": conditions});
            let slice = json!({"addressType": "IPv4", "endpoints": [endpoint]});
            assert_eq!(
                presence(&[skep_codec::from_value(slice).unwrap()]),
                expected
            );
        }
    }

    #[test]
    fn a_canary_with_a_longer_name_is_another_workload() {
        let belongs = |owner: &str, target| {
            let owner =
                json!({"apiVersion": "", "kind": "", "uid": "", "name": owner, "controller": true});
            let pod = json!({"metadata": {"labels": {POD_TEMPLATE_HASH: "x7"}, "ownerReferences": [owner]}});
            may_belong_to(
                &skep_codec::from_value(pod).unwrap(),
                &Target::parse(target).unwrap(),
            )
        };
        assert!(belongs("web-x7", "deployment/web") && belongs("db", "statefulset/db"));
        assert!(!belongs("web-canary-x7", "deployment/web"));
        assert!(!belongs("web-x7", "deployment/web-canary"));
    }
}
