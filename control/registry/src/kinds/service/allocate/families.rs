//! The IP families of Services (KEP-563).

use k8s_openapi::api::core::v1::ServiceSpec;

use super::super::is_headless;
use crate::field::{Errors, Path};

const SINGLE: &str = "SingleStack";
const REQUIRE: &str = "RequireDualStack";
const PREFER: &str = "PreferDualStack";

/// `IPv4` or `IPv6`.
pub(super) fn family(is_ipv4: bool) -> &'static str {
    if is_ipv4 { "IPv4" } else { "IPv6" }
}

/// Sets `ipFamilyPolicy` and `ipFamilies`. Returns false on errors. `configured` are the cluster's
/// families, the default first.
pub(super) fn init_ip_families(
    errors: &mut Errors,
    spec: &mut ServiceSpec,
    old: Option<&ServiceSpec>,
    configured: &[&str],
) -> bool {
    // An existing Service with `PreferDualStack` stays as it is when the cluster's families change.
    let prefers = |spec: &ServiceSpec| spec.ip_family_policy.as_deref() == Some(PREFER);
    if old.is_some_and(|old| {
        prefers(old)
            && prefers(spec)
            && old.cluster_ips == spec.cluster_ips
            && old.ip_families == spec.ip_families
    }) {
        return true;
    }
    let before = errors.len();
    let unselected = spec
        .selector
        .as_ref()
        .is_none_or(std::collections::BTreeMap::is_empty);
    let open = is_headless(spec) && unselected;
    let policy = match (
        &spec.ip_family_policy,
        old.and_then(|old| old.ip_family_policy.clone()),
    ) {
        (Some(policy), _) => policy.clone(),
        (None, Some(policy)) => policy,
        (None, None) => if open { REQUIRE } else { SINGLE }.to_owned(),
    };
    spec.ip_family_policy = Some(policy.clone());
    let at = Path::root("spec.ipFamilyPolicy");
    if let Some(old) = old {
        release_secondary(errors, &at, spec, old, &policy);
    }
    if policy == SINGLE {
        let several = |what: &str| {
            format!("must be '{REQUIRE}' or '{PREFER}' when multiple {what} are specified")
        };
        if len(spec.cluster_ips.as_ref()) == 2 {
            errors.invalid(&at, policy.as_str(), &several("cluster IPs"));
        }
        if len(spec.ip_families.as_ref()) == 2 {
            errors.invalid(&at, policy.as_str(), &several("IP families"));
        }
    }
    init_families_from_addresses(errors, spec, configured);
    if errors.len() > before {
        return false;
    }
    let default = configured.first().copied().unwrap_or("IPv4");
    let families = spec.ip_families.get_or_insert_default();
    if !open {
        if policy == REQUIRE && configured.len() < 2 {
            errors.invalid(
                &at,
                policy.as_str(),
                "this cluster is not configured for dual-stack services",
            );
        }
        for (i, family) in families
            .iter()
            .enumerate()
            .filter(|(_, family)| !configured.contains(&family.as_str()))
        {
            let path = Path::root("spec.ipFamilies");
            errors.invalid(
                &path.index(i),
                family.as_str(),
                "not configured on this cluster",
            );
        }
    }
    if errors.len() > before {
        return false;
    }
    if families.is_empty() {
        families.push(default.to_owned());
    }
    // A headless Service without a selector can have endpoints of both families.
    if policy != SINGLE && families.len() == 1 && (open || configured.len() == 2) {
        let other = family(families.first().is_some_and(|first| first != family(true)));
        families.push(other.to_owned());
    }
    true
}

/// Drops the second address and family if the policy became `SingleStack`. Otherwise they must
/// stay.
fn release_secondary(
    errors: &mut Errors,
    at: &Path<'_>,
    spec: &mut ServiceSpec,
    old: &ServiceSpec,
    policy: &str,
) {
    if policy == SINGLE {
        if spec.cluster_ips == old.cluster_ips {
            spec.cluster_ips.iter_mut().for_each(|ips| ips.truncate(1));
        }
        if spec.ip_families == old.ip_families {
            spec.ip_families
                .iter_mut()
                .for_each(|families| families.truncate(1));
        }
        return;
    }
    let reduced = |new: usize, old: usize| new > 0 && new < old;
    if reduced(
        len(spec.cluster_ips.as_ref()),
        len(old.cluster_ips.as_ref()),
    ) {
        errors.invalid(
            at,
            policy,
            "must be 'SingleStack' to release the secondary cluster IP",
        );
    }
    if reduced(
        len(spec.ip_families.as_ref()),
        len(old.ip_families.as_ref()),
    ) {
        errors.invalid(
            at,
            policy,
            "must be 'SingleStack' to release the secondary IP family",
        );
    }
}

/// Adds the families of requested addresses that `ipFamilies` does not list.
fn init_families_from_addresses(errors: &mut Errors, spec: &mut ServiceSpec, configured: &[&str]) {
    let asked = spec.cluster_ips.clone().unwrap_or_default();
    let families = spec.ip_families.get_or_insert_default();
    for (i, ip) in asked.iter().enumerate().skip(families.len()) {
        // Validation reports an address that does not parse.
        let Ok(address) = ip.parse::<std::net::IpAddr>() else {
            return;
        };
        let family = family(address.is_ipv4());
        if !configured.contains(&family) {
            let path = Path::root("spec.clusterIPs");
            errors.invalid(
                &path.index(i),
                asked.clone(),
                &format!("{family} is not configured on this cluster"),
            );
        } else {
            families.push(family.to_owned());
        }
    }
}

fn len(list: Option<&Vec<String>>) -> usize {
    list.map_or(0, Vec::len)
}
