//! Controls for the user of a container.

use super::checks::{CheckedPod, Violation};
use super::container::names;
use super::host::violation;
use super::{named, setters};

pub(super) fn is_windows(pod: CheckedPod<'_>) -> bool {
    pod.spec.os.as_ref().is_some_and(|os| os.name == "windows")
}

/// Whether the pod has a user namespace, which relaxes some controls.
pub(super) fn has_user_namespace(pod: CheckedPod<'_>) -> bool {
    pod.spec.host_users == Some(false)
}

pub(super) fn privilege_escalation(pod: CheckedPod<'_>) -> Option<Violation> {
    let bad = names(pod.spec, |c| {
        c.security
            .and_then(|context| context.allow_privilege_escalation)
            != Some(false)
    });
    if bad.is_empty() {
        return None;
    }
    let must = "must set securityContext.allowPrivilegeEscalation=false";
    violation(
        "allowPrivilegeEscalation != false",
        format!("{} {must}", named(&bad)),
    )
}

pub(super) fn privilege_escalation_unless_windows(pod: CheckedPod<'_>) -> Option<Violation> {
    if is_windows(pod) {
        None
    } else {
        privilege_escalation(pod)
    }
}

pub(super) fn non_root(pod: CheckedPod<'_>) -> Option<Violation> {
    const REASON: &str = "runAsNonRoot != true";
    let own = pod
        .spec
        .security_context
        .as_ref()
        .and_then(|context| context.run_as_non_root);
    let explicit = names(pod.spec, |c| {
        c.security.and_then(|context| context.run_as_non_root) == Some(false)
    });
    if let Some(who) = setters(own == Some(false), &explicit) {
        return violation(
            REASON,
            format!("{who} must not set securityContext.runAsNonRoot=false"),
        );
    }
    let open = names(pod.spec, |c| {
        c.security
            .and_then(|context| context.run_as_non_root)
            .is_none()
    });
    if own == Some(true) || open.is_empty() {
        return None;
    }
    violation(
        REASON,
        format!(
            "pod or {} must set securityContext.runAsNonRoot=true",
            named(&open)
        ),
    )
}

pub(super) fn non_root_unless_user_namespace(pod: CheckedPod<'_>) -> Option<Violation> {
    if has_user_namespace(pod) {
        None
    } else {
        non_root(pod)
    }
}

pub(super) fn not_zero(pod: CheckedPod<'_>) -> Option<Violation> {
    let own = pod
        .spec
        .security_context
        .as_ref()
        .and_then(|context| context.run_as_user);
    let bad = names(pod.spec, |c| {
        c.security.and_then(|context| context.run_as_user) == Some(0)
    });
    let who = setters(own == Some(0), &bad)?;
    violation("runAsUser=0", format!("{who} must not set runAsUser=0"))
}

pub(super) fn not_zero_unless_user_namespace(pod: CheckedPod<'_>) -> Option<Violation> {
    if has_user_namespace(pod) {
        None
    } else {
        not_zero(pod)
    }
}
