//! Container restart decisions: by its rules (KEP-5307), its own policy, or the pod's.
//!
//! A rule can restart all containers of the pod in place (KEP-5532). That begins a new round. Each
//! instance knows its round, and those of earlier rounds count as if they had never run.

use k8s_openapi::api::core::v1::{self, ContainerRestartRule, PodSpec};

use super::is_sidecar;
use crate::pod::{Container, Runtime};

/// The action when a container exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AtExit {
    Nothing,
    Restart,
    RestartAll,
}

pub(crate) fn at_exit(spec: &PodSpec, container: &v1::Container, code: i32) -> AtExit {
    let matches = |rule: &&ContainerRestartRule| {
        let Some(codes) = &rule.exit_codes else {
            return false;
        };
        codes.values.iter().flatten().any(|value| *value == code) == (codes.operator == "In")
    };
    if let Some(rule) = container
        .restart_policy_rules
        .iter()
        .flatten()
        .find(matches)
    {
        return if rule.action == "RestartAllContainers" {
            AtExit::RestartAll
        } else {
            AtExit::Restart
        };
    }
    let is_init = spec
        .init_containers
        .iter()
        .flatten()
        .any(|init| init.name == container.name);
    let restarts = match container
        .restart_policy
        .as_deref()
        .or(spec.restart_policy.as_deref())
    {
        Some("Never") => false,
        Some("OnFailure") => code != 0,
        // An init container runs until it succeeds.
        _ => code != 0 || !is_init || is_sidecar(container),
    };
    if restarts {
        AtExit::Restart
    } else {
        AtExit::Nothing
    }
}

/// The number of restarts of all containers, including one that is due.
pub(crate) fn round(spec: &PodSpec, runtime: &Runtime) -> u32 {
    let rounds = runtime
        .containers
        .iter()
        .map(|container| container.round + u32::from(ends_round(spec, container).is_some()));
    rounds.max().unwrap_or(0)
}

/// The container, if the exit of this instance restarts all containers.
pub(super) fn ends_round<'a>(spec: &'a PodSpec, instance: &Container) -> Option<&'a v1::Container> {
    let code = instance.exit()?.code;
    let container = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
        .find(|own| own.name == instance.name)?;
    (at_exit(spec, container, code) == AtExit::RestartAll).then_some(container)
}
