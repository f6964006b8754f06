//! Containers, init containers and ephemeral containers as one type.

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Capabilities, ContainerPort, Lifecycle, PodSpec, Probe, SELinuxOptions,
    SeccompProfile, SecurityContext,
};

/// The fields of a container that checks need.
#[derive(Clone, Copy)]
pub(super) struct AnyContainer<'a> {
    pub name: &'a str,
    pub image: Option<&'a str>,
    pub ports: &'a [ContainerPort],
    pub probes: [Option<&'a Probe>; 3],
    pub lifecycle: Option<&'a Lifecycle>,
    pub security: Option<&'a SecurityContext>,
}

impl<'a> AnyContainer<'a> {
    pub(super) fn app_armor(&self) -> Option<&'a AppArmorProfile> {
        self.security?.app_armor_profile.as_ref()
    }

    pub(super) fn capabilities(&self) -> Option<&'a Capabilities> {
        self.security?.capabilities.as_ref()
    }

    pub(super) fn seccomp(&self) -> Option<&'a SeccompProfile> {
        self.security?.seccomp_profile.as_ref()
    }

    pub(super) fn se_linux(&self) -> Option<&'a SELinuxOptions> {
        self.security?.se_linux_options.as_ref()
    }
}

/// All containers: init containers first, ephemeral ones last.
pub(super) fn containers(spec: &PodSpec) -> impl Iterator<Item = AnyContainer<'_>> {
    // Ephemeral containers have another type.
    macro_rules! any_container {
        ($container:ident) => {
            AnyContainer {
                name: &$container.name,
                image: $container.image.as_deref(),
                ports: $container.ports.as_deref().unwrap_or_default(),
                probes: [
                    &$container.liveness_probe,
                    &$container.readiness_probe,
                    &$container.startup_probe,
                ]
                .map(Option::as_ref),
                lifecycle: $container.lifecycle.as_ref(),
                security: $container.security_context.as_ref(),
            }
        };
    }
    let common = spec
        .init_containers
        .iter()
        .flatten()
        .chain(&spec.containers)
        .map(|container| any_container!(container));
    let ephemeral = spec
        .ephemeral_containers
        .iter()
        .flatten()
        .map(|container| any_container!(container));
    common.chain(ephemeral)
}

/// The names of the containers that satisfy the predicate.
pub(super) fn names<'a>(
    spec: &'a PodSpec,
    mut holds: impl FnMut(&AnyContainer<'a>) -> bool,
) -> Vec<&'a str> {
    containers(spec)
        .filter(|container| holds(container))
        .map(|container| container.name)
        .collect()
}
