//! Filters the rows of tables. Ids and row numbers are replaced, because they count the objects of
//! all namespaces.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use skep_bpf::ConnectionRow;

use super::scope::Scope;
use crate::read::ISOLATION_PEER;
use crate::v1;

pub(super) fn services(
    scope: &Scope,
    all: impl IntoIterator<Item = v1::Service>,
) -> impl Iterator<Item = v1::Service> {
    let mut ids = HashMap::new();
    let mut rows = HashMap::new();
    let renumber = |seen: &mut HashMap<u32, u32>, id| {
        let next = seen.len() as u32 + 1;
        *seen.entry(id).or_insert(next)
    };

    let own = all.into_iter().filter(|service| scope.owns(&service.name));
    own.map(move |mut service| {
        // A row may have been reused during the read.
        service
            .backends
            .retain(|backend| scope.owns(&backend.service));
        service.id = renumber(&mut ids, service.id);
        for backend in &mut service.backends {
            backend.service_id = service.id;
            backend.row = renumber(&mut rows, backend.row);
            // An EndpointSlice can have any address.
            backend.pod = scope.own(std::mem::take(&mut backend.pod));
        }
        service.base = service.backends.first().map_or(0, |backend| backend.row);
        service
    })
}

/// The pod must be the namespace's too, because an EndpointSlice can have any address.
pub(super) fn is_own_activity(scope: &Scope, row: &v1::Activity) -> bool {
    scope.owns(&row.service) && scope.pod_at(&row.address).is_some()
}

pub(super) fn endpoint(scope: &Scope, row: v1::Endpoint) -> Option<v1::Endpoint> {
    scope.owns(&row.pod).then_some(v1::Endpoint {
        id: 0,
        ifindex: 0,
        ..row
    })
}

/// Keeps a row whose subject and peer are both visible. Even without its name, a row for a peer
/// elsewhere would tell that a selector matches.
pub(super) fn policy(scope: &Scope, row: v1::PolicyRow) -> Option<v1::PolicyRow> {
    let is_visible =
        |end: &str| is_own_id(scope, end) || matches!(end, "anyone" | "any pod" | ISOLATION_PEER);
    let is_own = scope.owns(&row.rule) && is_visible(&row.subject) && is_visible(&row.peer);
    is_own.then(|| v1::PolicyRow {
        subject_id: text_id(&row.subject),
        peer_id: text_id(&row.peer),
        ..row
    })
}

/// Whether the text of an id in the policy tables names an object of the namespace.
pub(super) fn is_own_id(scope: &Scope, text: &str) -> bool {
    match text.split_once(' ') {
        Some(("pods", rest)) => rest
            .split_once('{')
            .is_some_and(|(namespace, _)| namespace == scope.namespace),
        Some(("namespace", name)) => name == scope.namespace,
        Some(("block", rest)) => rest
            .split_once(" of ")
            .is_some_and(|(_, namespace)| namespace == scope.namespace),
        Some(("policy", name)) => scope.owns(name),
        _ => false,
    }
}

/// Hides the translation of another namespace's Service. The connections of a pod are deleted with
/// it, so none is from an earlier owner of an address.
pub(super) fn connection(scope: &Scope, mut row: ConnectionRow) -> ConnectionRow {
    if !row.service.is_empty() && !scope.owns(&row.service) {
        // Each end sees only its own side of the translation.
        let seen = if scope.pods.contains_key(&row.before[0].ip()) {
            row.before
        } else {
            row.after
        };
        row.service = Default::default();
        row.before = seen;
        row.after = seen;
    }
    row
}

pub(super) fn identity(scope: &Scope, row: v1::Identity) -> Option<v1::Identity> {
    let is_own = row
        .labels
        .starts_with(&format!("pods {}{{", scope.namespace));
    is_own.then(|| v1::Identity {
        id: text_id(&row.labels),
        namespace_id: 0,
        ..row
    })
}

/// An id that joins identities and policy rows, and depends only on what the user sees.
fn text_id(text: &str) -> u32 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(text) as u32
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn services_reveal_no_other_names_or_numbers() {
        let backends = json!([{"row": 70, "service": "a/x:80", "service_id": 9, "pod": "ab/db"}]);
        let all = json!([
            {"name": "ab/x:80", "id": 8},
            {"name": "a/x:80", "id": 9, "base": 70, "backends": backends},
        ]);
        let backends = json!([{"row": 1, "service": "a/x:80", "service_id": 1}]);
        let own: v1::Service =
            from_value(json!({"name": "a/x:80", "id": 1, "base": 1, "backends": backends}))
                .unwrap();
        let all: Vec<v1::Service> = from_value(all).unwrap();
        assert_eq!(Vec::from_iter(services(&Scope::example(), all)), [own]);
    }

    #[test]
    fn activity_needs_an_own_service_and_an_own_pod() {
        for (service, address, is_shown) in [
            ("a/web", "10.42.0.5", true),
            ("a/web", "10.42.0.6", false),
            ("ab/web", "10.42.0.5", false),
        ] {
            let row = from_value(json!({"service": service, "address": address})).unwrap();
            assert_eq!(is_own_activity(&Scope::example(), &row), is_shown);
        }
    }

    #[test]
    fn policy_rows_with_other_peers_or_rules_are_left_out() {
        for (peer, rule, is_shown) in [
            ("pods a{app=x}", "a/p ingress[0]", true),
            ("block 10.0.0.0/8 of a", "a/p ingress[0]", true),
            (ISOLATION_PEER, "a/deny,a/p", true),
            ("pods ab{app=x}", "a/p ingress[0]", false),
            ("namespace ab", "a/p ingress[0]", false),
            ("anyone", "Admin:p ingress[0]", false),
        ] {
            let row =
                from_value(json!({"subject": "pods a{}", "peer": peer, "rule": rule})).unwrap();
            assert_eq!(
                policy(&Scope::example(), row).is_some(),
                is_shown,
                "{peer} {rule}"
            );
        }
    }
}
