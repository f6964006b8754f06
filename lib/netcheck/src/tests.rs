//! Plants mistakes in a large healthy cluster.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::index::{CHECK_STEPS_MAX, Index};
use crate::object::Meta;
use crate::{Cluster, Finding, Kind, Severity};

const NOW: &str = "2026-01-01T12:00:00Z";
const REFERENCED: [Kind; 4] = [
    Kind::IngressClass,
    Kind::Secret,
    Kind::Namespace,
    Kind::Node,
];

/// Each case is a working application, and merge patches for its objects. `NAME` is its name.
const CASES: &str = include_str!("tests/cases.yaml");

/// The objects in JSON by their kind.
#[derive(Default)]
struct Objects(BTreeMap<String, Vec<String>>);

impl Objects {
    fn with(cases: &Value, groups: &[&str]) -> Self {
        let mut objects = Self::default();
        for object in cases["cluster"].as_array().unwrap() {
            objects
                .0
                .entry(object["kind"].as_str().unwrap().to_owned())
                .or_default()
                .push(object.to_string());
        }
        for (name, case) in groups
            .iter()
            .flat_map(|group| cases[group].as_object().unwrap())
        {
            objects.add(cases, case, std::slice::from_ref(name));
        }
        objects
    }

    fn add(&mut self, cases: &Value, case: &Value, names: &[String]) {
        for (kind, base) in cases["base"].as_object().unwrap() {
            let mut object = base.clone();
            match case.get(kind) {
                Some(patch) if !patch.is_null() => json_patch::merge(&mut object, patch),
                None if ["Service", "Pod", "EndpointSlice"].contains(&kind.as_str()) => {}
                _ => continue,
            }
            let text = object.to_string();
            self.0
                .entry(kind.clone())
                .or_default()
                .extend(names.iter().map(|name| text.replace("NAME", name)));
        }
    }

    /// The findings that are shown by default.
    fn check(&self, scope: Option<&str>, unlisted: &[Kind]) -> Vec<Finding> {
        let mut cluster = Cluster::new(scope);
        for kind in Kind::CHECKED
            .into_iter()
            .chain(Kind::BACKENDS)
            .chain(REFERENCED)
            .chain(Kind::CALLERS)
            .filter(|it| !unlisted.contains(it))
        {
            let items = self
                .0
                .get(&format!("{kind:?}"))
                .map(|all| all.join(","))
                .unwrap_or_default();
            assert_eq!(
                cluster
                    .add(kind, &format!(r#"{{"metadata":{{}},"items":[{items}]}}"#))
                    .unwrap(),
                None
            );
        }
        cluster
            .check(NOW.parse().unwrap())
            .into_iter()
            .filter(Finding::is_prominent)
            .collect()
    }
}

#[test]
fn exactly_the_planted_mistakes_are_found_among_ten_thousand_services() {
    let cases: Value = serde_saphyr::from_str(CASES).unwrap();
    let mut objects = Objects::with(&cases, &["healthy", "mistakes"]);
    objects.add(
        &cases,
        &json!({}),
        &Vec::from_iter((0..10_000).map(|number| format!("app-{number}"))),
    );
    let mut findings = objects.check(None, &[]);
    assert!(findings.is_sorted_by_key(|finding| finding.severity));
    let mut missed = Vec::new();
    for (name, case) in cases["mistakes"].as_object().unwrap() {
        for (head, part) in case["expect"].as_object().unwrap() {
            let is_it = |it: &mut Finding| {
                it.name == *name
                    && format!("{:?} {:?} {}", it.severity, it.kind, it.reason) == *head
                    && format!("{}: {}", it.cause, it.remedy).contains(part.as_str().unwrap())
            };
            missed.extend((findings.extract_if(.., is_it).count() != 1).then_some((name, head)));
        }
    }
    assert!(
        missed.is_empty() && findings.is_empty(),
        "missed {missed:?}; unexpected {findings:#?}"
    );
}

#[test]
fn ten_thousand_sleeping_services_fit_into_the_budget() {
    let cases: Value = serde_saphyr::from_str(CASES).unwrap();
    let mut objects = Objects::with(&cases, &["healthy"]);
    let names = Vec::from_iter((0..10_000).map(|number| format!("app-{number}")));
    objects.add(&cases, &cases["healthy"]["asleep"], &names);
    assert_eq!(objects.check(None, &[]), []);
}

#[test]
fn a_healthy_cluster_has_no_findings_whatever_can_be_listed() {
    let objects = Objects::with(&serde_saphyr::from_str(CASES).unwrap(), &["healthy"]);
    assert_eq!(objects.check(None, &[]), []);
    assert_eq!(objects.check(Some("shop"), &REFERENCED), []);
    for kind in [Kind::Service, Kind::Pod, Kind::EndpointSlice]
        .into_iter()
        .chain(REFERENCED)
    {
        assert_eq!(objects.check(None, &[kind]), [], "without {kind:?}");
    }
}

#[test]
fn a_namespace_spends_only_its_own_budget() {
    let cluster = Cluster::new(None);
    let mut index = Index::new(&cluster, NOW.parse().unwrap());
    for (namespace, steps) in [("greedy", CHECK_STEPS_MAX), ("shop", 1), ("greedy", 1)] {
        index.check(
            Kind::Service,
            &Meta {
                namespace: namespace.to_owned(),
                ..Meta::default()
            },
            |index| {
                index.charge(steps);
                vec![Severity::Error.of("Test", namespace, "")]
            },
        );
    }
    let [found, skipped] = &index.into_findings()[..] else {
        panic!("expected two findings")
    };
    assert_eq!(
        (found.cause.as_str(), skipped.name.as_str()),
        ("shop", "greedy")
    );
    assert!(
        skipped.cause.starts_with("2 objects were not checked"),
        "{skipped:?}"
    );
}
