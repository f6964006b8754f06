//! Taints of devices (KEP-5055).

use k8s_openapi::api::resource::v1::{Device, DeviceTaint, DeviceToleration};

/// Whether a toleration matches a taint.
#[must_use]
pub fn tolerates(toleration: &DeviceToleration, taint: &DeviceTaint) -> bool {
    let fits = |own: &Option<String>, other: &str| own.as_deref().is_none_or(|own| own.is_empty() || own == other);
    let is_equal = toleration.value.as_deref().unwrap_or_default() == taint.value.as_deref().unwrap_or_default();
    fits(&toleration.effect, &taint.effect)
        && fits(&toleration.key, &taint.key)
        && (is_equal || toleration.operator.as_deref() == Some("Exists"))
}

/// Whether a request with these tolerations may have the device.
pub(crate) fn allows(device: &Device, tolerations: &[DeviceToleration]) -> bool {
    let mut hard = device.taints.iter().flatten().filter(|taint| matches!(&*taint.effect, "NoSchedule" | "NoExecute"));
    hard.all(|taint| tolerations.iter().any(|toleration| tolerates(toleration, taint)))
}
