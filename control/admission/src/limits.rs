//! LimitRanges: default requests and limits of containers, and limits for containers, pods and
//! claims.

use k8s_openapi::api::core::v1::{
    Container, LimitRange, LimitRangeItem, PersistentVolumeClaim, Pod, ResourceRequirements,
};
use skep_kubernetes::Quantity;

use crate::amounts::{Amount, Amounts};
use crate::resources::{RequestsOrLimits, of_pod};

const ANNOTATION: &str = "kubernetes.io/limit-ranger";

fn items<'a>(range: &'a LimitRange, kind: &'a str) -> impl Iterator<Item = &'a LimitRangeItem> {
    range
        .spec
        .iter()
        .flat_map(|spec| &spec.limits)
        .filter(move |item| item.type_ == kind)
}

/// The containers of a pod times the entries of its namespace's LimitRanges. A pod beyond it is
/// refused.
#[doc(alias = "limit")]
const CONTAINER_ENTRIES_MAX: usize = 1 << 16;

/// Checks that applying `ranges` to a pod takes bounded time and memory.
///
/// # Errors
/// A message if the pod has too many containers for these ranges.
pub fn check_size(ranges: &[LimitRange], pod: &Pod) -> Result<(), String> {
    let items = ranges
        .iter()
        .flat_map(|range| &range.spec)
        .flat_map(|spec| &spec.limits);
    let lists = items.flat_map(|item| {
        [
            &item.default,
            &item.default_request,
            &item.min,
            &item.max,
            &item.max_limit_request_ratio,
        ]
    });
    // An empty list counts too, since each item is visited for each container.
    let entries: usize = lists
        .map(|list| list.as_ref().map_or(0, |list| list.len()).max(1))
        .sum();
    let containers = pod.spec.iter().flat_map(|spec| {
        spec.init_containers
            .iter()
            .flatten()
            .chain(&spec.containers)
    });
    match CONTAINER_ENTRIES_MAX.checked_div(entries) {
        Some(limit) if containers.count() > limit => Err(format!(
            "spec.containers: the LimitRanges of this namespace are so large that a pod may have only {limit}"
        )),
        _ => Ok(()),
    }
}

/// Sets the default requests and limits of containers that have none, and records this in an
/// annotation.
pub fn set_defaults(range: &LimitRange, pod: &mut Pod) {
    let mut requests = Amounts::default();
    let mut limits = Amounts::default();
    for item in items(range, "Container") {
        Amounts::from_api(item.default_request.as_ref())
            .iter()
            .for_each(|(name, amount)| requests.set(name, amount));
        Amounts::from_api(item.default.as_ref())
            .iter()
            .for_each(|(name, amount)| limits.set(name, amount));
    }
    let Some(spec) = &mut pod.spec else { return };
    let mut filled = Vec::new();
    for container in &mut spec.containers {
        filled.extend(default_container(
            container,
            "container",
            &requests,
            &limits,
        ));
    }
    for container in spec.init_containers.iter_mut().flatten() {
        filled.extend(default_container(
            container,
            "init container",
            &requests,
            &limits,
        ));
    }
    if !filled.is_empty() {
        let text = format!("LimitRanger plugin set: {}", filled.join("; "));
        pod.metadata
            .annotations
            .get_or_insert_default()
            .insert(ANNOTATION.to_owned(), text);
    }
}

fn default_container(
    container: &mut Container,
    what: &str,
    requests: &Amounts,
    limits: &Amounts,
) -> Vec<String> {
    let resources = container
        .resources
        .get_or_insert_with(ResourceRequirements::default);
    let mut filled = Vec::new();
    for (side, list, defaults) in [
        ("request", &mut resources.requests, requests),
        ("limit", &mut resources.limits, limits),
    ] {
        let mut names = Vec::new();
        for (name, amount) in defaults.to_api() {
            let list = list.get_or_insert_default();
            if !list.contains_key(&name) {
                list.insert(name.clone(), amount);
                names.push(name);
            }
        }
        if !names.is_empty() {
            filled.push(format!(
                "{} {side} for {what} {}",
                names.join(", "),
                container.name
            ));
        }
    }
    filled
}

/// A pod's violations of a LimitRange, with upstream's messages.
#[must_use]
pub fn check_pod(range: &LimitRange, pod: &Pod) -> Vec<String> {
    let Some(spec) = &pod.spec else {
        return Vec::new();
    };
    let mut violations = Vec::new();
    for item in range.spec.iter().flat_map(|spec| &spec.limits) {
        match item.type_.as_str() {
            "Container" => {
                for container in spec
                    .containers
                    .iter()
                    .chain(spec.init_containers.iter().flatten())
                {
                    let resources = container.resources.as_ref();
                    check(
                        item,
                        &RequestsOrLimits::Requests.of(resources),
                        &RequestsOrLimits::Limits.of(resources),
                        &mut violations,
                    );
                }
            }
            "Pod" => check(
                item,
                &of_pod(spec, RequestsOrLimits::Requests),
                &of_pod(spec, RequestsOrLimits::Limits),
                &mut violations,
            ),
            _ => {}
        }
    }
    violations
}

/// A claim's violations of a LimitRange, with upstream's messages.
#[must_use]
pub fn check_claim(range: &LimitRange, claim: &PersistentVolumeClaim) -> Vec<String> {
    let resources = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requests = Amounts::from_api(resources.and_then(|resources| resources.requests.as_ref()));
    let mut violations = Vec::new();
    for item in items(range, "PersistentVolumeClaim") {
        let kind = &item.type_;
        for (name, least) in Amounts::from_api(item.min.as_ref()).iter() {
            let usage = Usage::new(item, name, &requests, &Amounts::default());
            violations.extend(usage.min_constraint(least));
        }
        for (name, most) in Amounts::from_api(item.max.as_ref()).iter() {
            match requests.get(name) {
                None => violations.push(format!(
                    "maximum {name} usage per {kind} is {most}.  No request is specified"
                )),
                Some(asked) if asked.quantity > most.quantity => {
                    violations.push(format!(
                        "maximum {name} usage per {kind} is {most}, but request is {asked}"
                    ));
                }
                Some(_) => {}
            }
        }
    }
    violations
}

fn check(
    item: &LimitRangeItem,
    requests: &Amounts,
    limits: &Amounts,
    violations: &mut Vec<String>,
) {
    for (name, least) in Amounts::from_api(item.min.as_ref()).iter() {
        violations.extend(Usage::new(item, name, requests, limits).min_constraint(least));
    }
    for (name, most) in Amounts::from_api(item.max.as_ref()).iter() {
        violations.extend(Usage::new(item, name, requests, limits).max_constraint(most));
    }
    for (name, ratio) in Amounts::from_api(item.max_limit_request_ratio.as_ref()).iter() {
        violations.extend(Usage::new(item, name, requests, limits).ratio_constraint(ratio));
    }
}

/// The request and limit of a container, pod or claim for one resource.
struct Usage<'a> {
    name: &'a str,
    kind: &'a str,
    request: Option<Amount>,
    limit: Option<Amount>,
}

/// Each method returns upstream's message if the constraint is violated.
impl<'a> Usage<'a> {
    fn new(item: &'a LimitRangeItem, name: &'a str, requests: &Amounts, limits: &Amounts) -> Self {
        Self {
            name,
            kind: &item.type_,
            request: requests.get(name),
            limit: limits.get(name),
        }
    }

    fn min_constraint(&self, least: Amount) -> Option<String> {
        let minimum = format!("minimum {} usage per {} is {least}", self.name, self.kind);
        let Some(request) = self.request else {
            return Some(format!("{minimum}.  No request is specified"));
        };
        if request.quantity < least.quantity {
            return Some(format!("{minimum}, but request is {request}"));
        }
        let limit = self.limit.filter(|limit| limit.quantity < least.quantity)?;
        Some(format!("{minimum}, but limit is {limit}"))
    }

    fn max_constraint(&self, most: Amount) -> Option<String> {
        let maximum = format!("maximum {} usage per {} is {most}", self.name, self.kind);
        let Some(limit) = self.limit else {
            return Some(format!("{maximum}.  No limit is specified"));
        };
        if limit.quantity > most.quantity {
            return Some(format!("{maximum}, but limit is {limit}"));
        }
        let request = self
            .request
            .filter(|request| request.quantity > most.quantity)?;
        Some(format!("{maximum}, but request is {request}"))
    }

    fn ratio_constraint(&self, most: Amount) -> Option<String> {
        let start = format!(
            "{} max limit to request ratio per {} is {most}, but",
            self.name, self.kind
        );
        let is_given = |amount: &Amount| amount.quantity != Quantity::ZERO;
        let Some(request) = self.request.filter(is_given) else {
            return Some(format!("{start} no request is specified or request is 0"));
        };
        let Some(limit) = self.limit.filter(is_given) else {
            return Some(format!("{start} no limit is specified or limit is 0"));
        };
        #[allow(clippy::cast_precision_loss)]
        let ratio = limit.quantity.millis() as f64 / request.quantity.millis() as f64;
        #[allow(clippy::cast_precision_loss)]
        let allowed = most.quantity.millis() as f64 / 1000.0;
        (ratio > allowed).then(|| format!("{start} provided ratio is {ratio:.6}"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn range(items: Value) -> LimitRange {
        skep_codec::from_value(json!({"metadata": {"name": "r"}, "spec": {"limits": items}}))
            .unwrap()
    }

    fn pod(containers: Value) -> Pod {
        skep_codec::from_value(
            json!({"metadata": {"name": "p"}, "spec": {"containers": containers}}),
        )
        .unwrap()
    }

    #[test]
    fn defaults_are_set_and_recorded() {
        let range = range(json!([{
            "type": "Container",
            "default": {"cpu": "500m", "memory": "500Mi"},
            "defaultRequest": {"cpu": "100m"},
        }]));
        let mut pod =
            pod(json!([{"name": "a"}, {"name": "b", "resources": {"limits": {"cpu": "300m"}}}]));
        set_defaults(&range, &mut pod);
        let value = serde_json::to_value(&pod).unwrap();
        assert_eq!(
            value["spec"]["containers"][0]["resources"],
            json!({"requests": {"cpu": "100m"}, "limits": {"cpu": "500m", "memory": "500Mi"}})
        );
        assert_eq!(
            value["spec"]["containers"][1]["resources"]["limits"],
            json!({"cpu": "300m", "memory": "500Mi"})
        );
        assert_eq!(
            value["metadata"]["annotations"][ANNOTATION],
            "LimitRanger plugin set: cpu request for container a; cpu, memory limit for container a; cpu request for \
             container b; memory limit for container b"
        );
    }

    #[test]
    fn constraint_messages_match_upstream() {
        let violations = |item: Value, resources: Value| {
            let pod = pod(json!([{"name": "a", "resources": resources}]));
            check_pod(&range(json!([item])), &pod).join("; ")
        };
        let container = |bounds: Value| {
            let mut item = bounds;
            item["type"] = "Container".into();
            item
        };
        let min = || container(json!({"min": {"memory": "100Mi"}}));
        assert_eq!(
            violations(min(), json!({})),
            "minimum memory usage per Container is 100Mi.  No request is specified"
        );
        assert_eq!(
            violations(min(), json!({"requests": {"memory": "50Mi"}})),
            "minimum memory usage per Container is 100Mi, but request is 50Mi"
        );
        let max = || container(json!({"max": {"cpu": "1"}}));
        assert_eq!(
            violations(max(), json!({})),
            "maximum cpu usage per Container is 1.  No limit is specified"
        );
        assert_eq!(
            violations(max(), json!({"limits": {"cpu": "1500m"}})),
            "maximum cpu usage per Container is 1, but limit is 1500m"
        );
        assert_eq!(
            violations(
                max(),
                json!({"limits": {"cpu": "1"}, "requests": {"cpu": "1"}})
            ),
            ""
        );
        let ratio = || container(json!({"maxLimitRequestRatio": {"cpu": "2"}}));
        assert_eq!(
            violations(ratio(), json!({"limits": {"cpu": "1"}})),
            "cpu max limit to request ratio per Container is 2, but no request is specified or request is 0"
        );
        assert_eq!(
            violations(
                ratio(),
                json!({"limits": {"cpu": "1"}, "requests": {"cpu": "400m"}})
            ),
            "cpu max limit to request ratio per Container is 2, but provided ratio is 2.500000"
        );
        assert_eq!(
            violations(
                json!({"type": "Pod", "max": {"cpu": "100m"}}),
                json!({"limits": {"cpu": "200m"}})
            ),
            "maximum cpu usage per Pod is 100m, but limit is 200m"
        );
    }

    #[test]
    fn claims_must_satisfy_constraints() {
        let range = range(json!([{
            "type": "PersistentVolumeClaim",
            "min": {"storage": "1Gi"},
            "max": {"storage": "2Gi"},
        }]));
        let claim = |size: &str| -> PersistentVolumeClaim {
            skep_codec::from_value(
                json!({"metadata": {}, "spec": {"resources": {"requests": {"storage": size}}}}),
            )
            .unwrap()
        };
        assert!(check_claim(&range, &claim("1536Mi")).is_empty());
        assert_eq!(
            check_claim(&range, &claim("1Mi")),
            ["minimum storage usage per PersistentVolumeClaim is 1Gi, but request is 1Mi"]
        );
        assert_eq!(
            check_claim(&range, &claim("3Gi")),
            ["maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi"]
        );
    }

    #[test]
    fn containers_times_entries_are_bounded() {
        let max: serde_json::Map<_, _> = (0..1020)
            .map(|index| (format!("a.test/r{index}"), json!("1")))
            .collect();
        let range = skep_codec::from_value(
            json!({"spec": {"limits": [{"type": "Container", "max": max}]}}),
        )
        .unwrap();
        let pod = |count| {
            skep_codec::from_value(json!({"spec": {"containers": vec![json!({}); count]}})).unwrap()
        };
        let ranges = [range];
        assert_eq!(check_size(&ranges, &pod(64)), Ok(()));
        assert!(
            check_size(&ranges, &pod(65))
                .unwrap_err()
                .ends_with("may have only 64")
        );
        assert_eq!(check_size(&[], &pod(65)), Ok(()));
    }
}
