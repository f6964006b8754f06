//! The state of a service proxy, as a condition, a label and Events of its Node.

use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::Node;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::json;
use skep_informer::{EventType, Recorder};
use skep_netmodel::PROXY_CONDITION;

use crate::own_node::{self, NodeState, SERVING_LABEL};

/// The source of a service proxy's Events.
pub(crate) const COMPONENT: &str = "skep-service-proxy";

const PATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Who serves a node's Services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyState {
    /// Skep changes no traffic.
    Observing,
    /// Skep serves, and kube-proxy still runs.
    TakingOver,
    /// Only Skep serves.
    Serving,
    /// Skep serves, and kube-proxy is meant to stay.
    Alongside,
    /// Skep serves until kube-proxy has written its rules.
    HandingBack,
    /// kube-proxy gets new connections, and Skep keeps its open ones.
    Draining,
    /// Skep cannot serve.
    Unfit,
    /// The daemon has stopped renewing its claim. The controller writes this state.
    Expired,
}

/// Writes to the proxy's own Node.
pub(crate) struct Status {
    nodes: Api<Node>,
    name: String,
    recorder: Recorder,
}

impl ProxyState {
    /// The states in which Skep's programs translate connections.
    pub(super) const ATTACHED: [Self; 5] = [
        Self::TakingOver,
        Self::Serving,
        Self::Alongside,
        Self::HandingBack,
        Self::Draining,
    ];

    /// The reason in the condition and in Events.
    pub fn reason(self) -> &'static str {
        self.condition().1
    }

    /// Whether the node needs no kube-proxy.
    pub(super) fn is_serving(self) -> bool {
        matches!(self, Self::TakingOver | Self::Serving)
    }

    pub(super) fn message(self, error: Option<&anyhow::Error>) -> String {
        let text = self.condition().2;
        error.map_or_else(|| text.to_owned(), |error| format!("{text}: {error:#}"))
    }

    /// The strategic merge patch that shows the state on a Node.
    pub(super) fn patch(self, message: &str) -> serde_json::Value {
        let (status, reason, _) = self.condition();
        let now = jiff::Timestamp::now().strftime("%FT%TZ").to_string();
        let condition = json!({
            "type": PROXY_CONDITION,
            "status": status,
            "reason": reason,
            "message": message,
            "lastHeartbeatTime": now,
            "lastTransitionTime": now,
        });
        // A null removes the label.
        let labels = json!({SERVING_LABEL: self.is_serving().then_some("true")});
        json!({"metadata": {"labels": labels}, "status": {"conditions": [condition]}})
    }

    /// The condition's status, reason and message.
    fn condition(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Observing => ("False", "Observing", "Skep changes no traffic"),
            Self::TakingOver => (
                "Unknown",
                "TakingOver",
                "Skep serves Services; waiting for kube-proxy to exit",
            ),
            Self::Serving => ("True", "Serving", "Skep serves Services"),
            Self::Alongside => (
                "True",
                "Alongside",
                "Skep serves Services alongside kube-proxy",
            ),
            Self::HandingBack => (
                "Unknown",
                "HandingBack",
                "Skep serves Services until kube-proxy has synced",
            ),
            Self::Draining => (
                "False",
                "Draining",
                "kube-proxy serves Services; waiting for Skep's open connections",
            ),
            Self::Unfit => (
                "False",
                "Unfit",
                "Skep cannot serve this node, and leaves it to kube-proxy",
            ),
            Self::Expired => (
                "False",
                "Expired",
                "Skep's daemon has stopped renewing its claim, so the node is left to kube-proxy",
            ),
        }
    }
}

impl Status {
    pub(crate) fn new(client: &Client, name: &str, recorder: Recorder) -> Self {
        Self {
            nodes: Api::all(client.clone()),
            name: name.to_owned(),
            recorder,
        }
    }

    /// Writes the state, unless the Node shows it. Returns whether it is shown now.
    pub(super) async fn report(
        &self,
        seen: &NodeState,
        state: ProxyState,
        error: Option<&anyhow::Error>,
    ) -> bool {
        let reason = state.reason();
        let message = state.message(error);
        if seen.message.as_ref() == Some(&message) && seen.is_serving == state.is_serving() {
            return true;
        }

        if let Err(error) = self.patch(state.patch(&message)).await {
            tracing::warn!(
                error = format!("{error:#}"),
                reason,
                "failed to update the Node's condition; retrying"
            );
            return false;
        }

        let kind = if error.is_some() {
            EventType::Warning
        } else {
            EventType::Normal
        };
        self.event(kind, reason, message);
        true
    }

    pub(super) fn event(&self, kind: EventType, reason: &'static str, message: String) {
        tracing::info!(reason, "{message}");
        let node = own_node::reference(&self.name);
        self.recorder.event(kind, node, reason, message);
    }

    async fn patch(&self, patch: serde_json::Value) -> Result<Node> {
        let params = PatchParams::default();
        let patch = Patch::Strategic(patch);
        let patched = tokio::time::timeout(
            PATCH_TIMEOUT,
            self.nodes.patch_status(&self.name, &params, &patch),
        );
        Ok(patched.await.context("timed out")??)
    }
}
