//! ReplicaSets and ReplicationControllers: the controller handles both as ReplicaSets.

use std::borrow::Cow;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{
    ReplicaSet, ReplicaSetCondition, ReplicaSetSpec, ReplicaSetStatus,
};
use k8s_openapi::api::core::v1::{
    ReplicationController, ReplicationControllerCondition, ReplicationControllerStatus,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kube::Resource;
use kube::core::NamespaceResourceScope;

use crate::objects::Writable;

/// ReplicaSet or ReplicationController.
pub(crate) trait Replicated:
    Writable + PartialEq + Resource<Scope = NamespaceResourceScope>
{
    /// The name of the controller in spans and metrics.
    const LOOP: &'static str;
    /// The component in its events.
    const COMPONENT: &'static str;

    /// The selector of its pods.
    fn selector(&self) -> Cow<'_, LabelSelector>;

    /// The object as a ReplicaSet.
    fn replica_set(set: &Arc<Self>) -> Arc<ReplicaSet>;

    /// Sets the status. Fields that the kind does not have are dropped.
    fn set_status(&mut self, status: ReplicaSetStatus);
}

impl Replicated for ReplicaSet {
    const LOOP: &'static str = "replicaset";
    const COMPONENT: &'static str = "replicaset-controller";

    fn selector(&self) -> Cow<'_, LabelSelector> {
        Cow::Borrowed(&self.spec.selector)
    }

    fn replica_set(set: &Arc<Self>) -> Arc<ReplicaSet> {
        Arc::clone(set)
    }

    fn set_status(&mut self, status: ReplicaSetStatus) {
        self.status = Some(status);
    }
}

impl Replicated for ReplicationController {
    const LOOP: &'static str = "replicationcontroller";
    const COMPONENT: &'static str = "replication-controller";

    fn selector(&self) -> Cow<'_, LabelSelector> {
        let labels = self.spec.as_ref().and_then(|spec| spec.selector.clone());
        Cow::Owned(LabelSelector {
            match_labels: labels,
            match_expressions: None,
        })
    }

    fn replica_set(set: &Arc<Self>) -> Arc<ReplicaSet> {
        let spec = set.spec.clone().unwrap_or_default();
        Arc::new(ReplicaSet {
            metadata: set.metadata.clone(),
            spec: ReplicaSetSpec {
                min_ready_seconds: spec.min_ready_seconds,
                replicas: spec.replicas,
                selector: set.selector().into_owned(),
                template: spec.template,
            },
            status: set.status.clone().map(read_status),
        })
    }

    fn set_status(&mut self, status: ReplicaSetStatus) {
        let conditions = status
            .conditions
            .map(|conditions| conditions.into_iter().map(write_condition).collect());
        self.status = Some(ReplicationControllerStatus {
            available_replicas: status.available_replicas,
            conditions,
            fully_labeled_replicas: status.fully_labeled_replicas,
            observed_generation: status.observed_generation,
            ready_replicas: status.ready_replicas,
            replicas: status.replicas,
        });
    }
}

fn read_status(status: ReplicationControllerStatus) -> ReplicaSetStatus {
    let read = |condition: ReplicationControllerCondition| ReplicaSetCondition {
        last_transition_time: condition.last_transition_time,
        message: condition.message,
        reason: condition.reason,
        status: Some(condition.status),
        type_: Some(condition.type_),
    };
    ReplicaSetStatus {
        available_replicas: status.available_replicas,
        conditions: status
            .conditions
            .map(|conditions| conditions.into_iter().map(read).collect()),
        fully_labeled_replicas: status.fully_labeled_replicas,
        observed_generation: status.observed_generation,
        ready_replicas: status.ready_replicas,
        replicas: status.replicas,
        terminating_replicas: None,
    }
}

fn write_condition(condition: ReplicaSetCondition) -> ReplicationControllerCondition {
    ReplicationControllerCondition {
        last_transition_time: condition.last_transition_time,
        message: condition.message,
        reason: condition.reason,
        status: condition.status.unwrap_or_default(),
        type_: condition.type_.unwrap_or_default(),
    }
}
