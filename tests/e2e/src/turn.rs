//! Clusters that tests use one after the other.
//!
//! The first test starts the cluster. Each test's objects are deleted when it ends, and only then
//! is the cluster marked as clean. A cluster without the mark is replaced.

use std::path::PathBuf;
use std::{env, fs, thread};

use anyhow::{Result, ensure};
use serde_json::json;
use skep_testkit::cluster::state_dir;

use crate::{assert_no_leaks, wait_for, with_file};

/// The field managers of the kubectl commands that create objects.
const CREATORS: [&str; 6] = [
    "kubectl",
    "kubectl-autoscale",
    "kubectl-client-side-apply",
    "kubectl-create",
    "kubectl-expose",
    "kubectl-run",
];

/// Prints each object as `API_VERSION KIND NAMESPACE NAME MANAGER…`.
const ROWS: &str = "--output=jsonpath={range .items[*]}{.apiVersion} {.kind} {.metadata.namespace} {.metadata.name} \
                    {.metadata.managedFields[*].manager}{'\\n'}{end}";

/// Takes the cluster for this test. Calls `start` unless an earlier test has left it clean.
pub(crate) fn take(name: &str, start: impl FnOnce() -> Result<()>) -> Result<()> {
    ensure!(
        env::var("NEXTEST_TEST_GROUP").is_ok_and(|group| group == name),
        "add this test to the group {name} in .config/nextest.toml, and run it with ./x test"
    );
    fs::remove_file(mark(name)).or_else(|_| start())
}

/// Cleans the cluster for the next test. If that fails, so does the run of `./x test`.
pub(crate) fn end(
    name: &str,
    kubectl: impl Fn(&[&str]) -> Result<String>,
    leaks: impl Fn() -> Result<Vec<String>>,
) {
    if thread::panicking() {
        return;
    }
    if let Err(error) = delete_objects(kubectl) {
        // A panic would hide the error that the test returns.
        let directory =
            PathBuf::from(env::var_os("SKEP_CLEANUP_ERRORS").expect("./x test sets this"));
        let file = directory.join(thread::current().name().unwrap_or(name));
        return fs::write(file, format!("{error:#}")).expect("./x test creates the directory");
    }
    assert_no_leaks(|| leaks().unwrap_or_else(|error| vec![format!("{error:#}")]));
    fs::write(mark(name), "").expect("a running cluster has a state directory");
}

/// Deletes all objects that kubectl has created, and waits until they and all pods are gone.
fn delete_objects(kubectl: impl Fn(&[&str]) -> Result<String>) -> Result<()> {
    let resources = kubectl(&["api-resources", "--verbs=list,delete", "--output=name"])?;
    let resources: Vec<&str> = resources
        .lines()
        .filter(|name| !name.starts_with("events"))
        .collect();
    let rows = kubectl(&["get", &resources.join(","), "--all-namespaces", ROWS])?;
    let mut items = Vec::new();
    for row in rows.lines() {
        if let [version, kind, namespace, name, managers @ ..] =
            &row.split(' ').collect::<Vec<_>>()[..]
            && managers.iter().any(|manager| CREATORS.contains(manager))
        {
            let metadata = json!({"namespace": namespace, "name": name});
            items.push(json!({"apiVersion": version, "kind": kind, "metadata": metadata}));
        }
    }
    if !items.is_empty() {
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items}).to_string();
        with_file(
            &kubectl,
            "delete",
            &list,
            &["--ignore-not-found", "--now", "--timeout=60s"],
        )?;
    }
    wait_for(
        &kubectl,
        &[
            "pods,persistentvolumes",
            "--all-namespaces",
            "--output=name",
        ],
        str::is_empty,
    )?;
    kubectl(&["delete", "--raw", "/api/v1/namespaces/default/events"]).map(drop)
}

fn mark(name: &str) -> PathBuf {
    state_dir(name).join("clean")
}
