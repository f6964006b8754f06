//! A Deployment's conditions.

use jiff::Timestamp;
use k8s_openapi::api::apps::v1::DeploymentCondition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::settings::Settings;

pub(crate) const PROGRESSING: &str = "Progressing";
pub(crate) const AVAILABLE: &str = "Available";
pub(crate) const REPLICA_FAILURE: &str = "ReplicaFailure";

/// The conditions of a Deployment.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Conditions(Vec<DeploymentCondition>);

impl Conditions {
    pub(crate) fn new(conditions: Option<Vec<DeploymentCondition>>) -> Self {
        Self(conditions.unwrap_or_default())
    }

    pub(crate) fn get(&self, kind: &str) -> Option<&DeploymentCondition> {
        self.0
            .iter()
            .find(|condition| condition.type_.as_deref() == Some(kind))
    }

    pub(crate) fn remove(&mut self, kind: &str) {
        self.0
            .retain(|condition| condition.type_.as_deref() != Some(kind));
    }

    /// Sets a condition if its status or reason changes. `lastTransitionTime` changes only with the
    /// status.
    pub(crate) fn set(
        &mut self,
        kind: &str,
        status: &str,
        reason: &str,
        message: String,
        now: Timestamp,
    ) {
        let current = self.get(kind);
        if current.is_some_and(|current| {
            current.status.as_deref() == Some(status) && current.reason.as_deref() == Some(reason)
        }) {
            return;
        }
        self.renew(kind, status, reason, message, now);
    }

    /// Sets a condition, and always updates `lastUpdateTime`.
    pub(crate) fn renew(
        &mut self,
        kind: &str,
        status: &str,
        reason: &str,
        message: String,
        now: Timestamp,
    ) {
        let known = self
            .0
            .iter_mut()
            .find(|condition| condition.type_.as_deref() == Some(kind));
        let same = known
            .as_ref()
            .filter(|known| known.status.as_deref() == Some(status));
        let transition = same
            .and_then(|known| known.last_transition_time.clone())
            .unwrap_or(Time(now));
        let renewed = DeploymentCondition {
            type_: Some(kind.to_owned()),
            status: Some(status.to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(message),
            last_update_time: Some(Time(now)),
            last_transition_time: Some(transition),
        };
        match known {
            Some(known) => *known = renewed,
            None => self.0.push(renewed),
        }
    }

    pub(crate) fn progressing_reason(&self) -> Option<&str> {
        self.get(PROGRESSING)?.reason.as_deref()
    }

    /// Sets the Progressing condition when the Deployment is paused or resumed. The progress
    /// deadline does not count while it is paused.
    pub(crate) fn set_paused(&mut self, settings: &Settings, now: Timestamp) {
        let reason = self.progressing_reason();
        if settings.progress_deadline_seconds.is_none()
            || reason == Some("ProgressDeadlineExceeded")
        {
            return;
        }
        let noted = reason == Some("DeploymentPaused");
        if settings.paused && !noted {
            self.set(
                PROGRESSING,
                "Unknown",
                "DeploymentPaused",
                "Deployment is paused".to_owned(),
                now,
            );
        } else if !settings.paused && noted {
            self.set(
                PROGRESSING,
                "Unknown",
                "DeploymentResumed",
                "Deployment is resumed".to_owned(),
                now,
            );
        }
    }

    /// Sets the Progressing condition if there is none yet: a ReplicaSet with the template exists.
    pub(crate) fn set_found(&mut self, settings: &Settings, name: &str, now: Timestamp) {
        if settings.progress_deadline_seconds.is_some() && self.get(PROGRESSING).is_none() {
            self.set(
                PROGRESSING,
                "True",
                "FoundNewReplicaSet",
                format!("Found new replica set {name:?}"),
                now,
            );
        }
    }

    /// Sets the Progressing condition: a ReplicaSet for the template is being created.
    pub(crate) fn set_created(&mut self, settings: &Settings, name: &str, now: Timestamp) {
        if settings.progress_deadline_seconds.is_some() {
            self.set(
                PROGRESSING,
                "True",
                "NewReplicaSetCreated",
                format!("Created new replica set {name:?}"),
                now,
            );
        }
    }

    pub(crate) fn into_list(self) -> Option<Vec<DeploymentCondition>> {
        (!self.0.is_empty()).then_some(self.0)
    }
}
