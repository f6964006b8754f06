//! The pod spec, which pods and the templates of workloads share.

mod annotations;
mod effective;
mod label_keys;
mod pod_level;
mod qos;
mod validate;

pub(crate) use annotations::{
    APP_ARMOR as APP_ARMOR_ANNOTATION, copy_app_armor, validate_annotations,
};
pub use effective::effective_spec;
pub(crate) use label_keys::merge_label_keys;
pub(crate) use pod_level::default_pod_level;
pub use qos::qos_class;
pub(crate) use skep_kubernetes::poddefaults::{default_pod, default_spec};
pub use validate::validate_node_affinity;
pub(crate) use validate::{
    validate_host_path, validate_nfs, validate_node_selector, validate_overhead, validate_quantity,
    validate_spec, validate_tolerations,
};
