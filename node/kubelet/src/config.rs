//! The runtime's configuration of sandboxes and containers, made from the pod's spec. Pure.

mod container;
mod dns;
mod memory;
mod names;
mod resources;
mod sandbox;
mod security;

pub(crate) use container::{ContainerInput, container_config, message_path};
pub(crate) use dns::{hosts_file, pod_dns};
pub(crate) use memory::MemoryPolicy;
pub(crate) use names::{ANNOTATION, LABEL, hostname};
pub(crate) use resources::{
    ContainerResources, HUGE_PAGES, Host, POD_LEVEL, RESIZABLE, Requests, all_pods_resources,
    container_resources, differs, effective, exclusive_cpus, inherit, memory_limit, pod_requests,
    pod_resources, qos_class, resources_of, set_resources,
};
pub(crate) use sandbox::{omitted_metadata, sandbox_config};
pub(crate) use security::{forbidden_sysctl, fs_group, fs_user};
