//! Features that only newer runtimes support. Older ones ignore these settings, so a pod would run
//! with more privileges than it requested.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use skep_cri::v1;

use crate::context::Context;

/// The features of a runtime handler.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Features {
    user_namespaces: bool,
    pub(super) recursive_read_only: bool,
    strict_groups: bool,
}

fn has_strict_groups(spec: &PodSpec) -> bool {
    spec.security_context
        .as_ref()
        .is_some_and(|it| it.supplemental_groups_policy.as_deref() == Some("Strict"))
}

/// The modes of `recursiveReadOnly` that the containers ask for.
fn recursive_modes(spec: &PodSpec) -> impl Iterator<Item = &str> {
    let containers = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers);
    let added = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .flat_map(|added| added.volume_mounts.iter().flatten());
    let mounts = containers
        .flat_map(|container: &Container| container.volume_mounts.iter().flatten())
        .chain(added);
    mounts
        .filter_map(|mount| mount.recursive_read_only.as_deref())
        .filter(|mode| *mode != "Disabled")
}

impl Features {
    /// Queries the runtime, if the pod needs any feature.
    ///
    /// # Errors
    /// The runtime does not respond, or lacks a required feature.
    pub(super) async fn require(context: &Context, pod: &Pod) -> Result<Self, String> {
        let Some(spec) = &pod.spec else {
            return Ok(Self::default());
        };
        if spec.host_users != Some(false)
            && !has_strict_groups(spec)
            && recursive_modes(spec).next().is_none()
        {
            return Ok(Self::default());
        }
        let handler = super::sandbox::handler(context, pod).await?;
        let status = context
            .cri
            .status(v1::StatusRequest::default())
            .await
            .map_err(|error| error.to_string())?;
        let own = status
            .runtime_handlers
            .into_iter()
            .find(|it| it.name == handler);
        let own = own.and_then(|it| it.features).unwrap_or_default();
        let features = Self {
            user_namespaces: own.user_namespaces,
            recursive_read_only: own.recursive_read_only_mounts,
            strict_groups: status
                .features
                .is_some_and(|features| features.supplemental_groups_policy),
        };
        match features.lacking(spec) {
            Some(what) => Err(format!(
                "the container runtime does not support {what}: containerd 2 and runc 1.2 are required"
            )),
            None => Ok(features),
        }
    }

    fn lacking(self, spec: &PodSpec) -> Option<&'static str> {
        let wanted = [
            (
                spec.host_users == Some(false),
                self.user_namespaces,
                "user namespaces (hostUsers: false)",
            ),
            (
                has_strict_groups(spec),
                self.strict_groups,
                "supplementalGroupsPolicy: Strict",
            ),
            (
                recursive_modes(spec).any(|mode| mode == "Enabled"),
                self.recursive_read_only,
                "recursiveReadOnly: Enabled",
            ),
        ];
        wanted
            .into_iter()
            .find(|(is_wanted, has, _)| *is_wanted && !has)
            .map(|(.., what)| what)
    }
}
