//! The examples in `deploy/examples`, and the kinds in `docs/reference/annotations.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use skep_e2e::{TestCluster, TestFleet, skep};
use skep_testkit::cluster::read;

const KINDS: &str = "\n## Kinds\n";

/// Tests run in the directory of their package.
pub(crate) fn in_checkout(path: &str) -> PathBuf {
    std::env::current_dir().unwrap().join("../..").join(path)
}

/// Checks every YAML file in a directory, and reports all that fail.
fn check_files(directory: &str, check: impl Fn(&Path) -> Result<()>) {
    let mut files: Vec<_> = in_checkout(directory)
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    files.retain(|file| {
        file.extension()
            .is_some_and(|extension| extension == "yaml")
    });
    files.sort();
    assert!(!files.is_empty(), "{directory} has no examples");
    let failure = |file: &PathBuf| {
        check(file)
            .err()
            .map(|error| format!("{}: {error:#}", file.display()))
    };
    let failures: Vec<String> = files.iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// No container starts: a LimitRange gives each a resource request that no node can satisfy.
#[test]
fn examples_are_applied_without_warnings() -> Result<()> {
    let test = TestFleet::in_turn()?;
    check_files("deploy/examples", |file| {
        let namespace = format!("example-{}", file.file_stem().unwrap().display());
        test.apply(&format!(
            "apiVersion: v1\nkind: Namespace\nmetadata: {{name: {namespace}}}\n---\napiVersion: \
             v1\nkind: LimitRange\nmetadata: {{name: unschedulable, namespace: \
             {namespace}}}\nspec: {{limits: [{{type: Container, default: {{example.com/missing: \
             '1'}}}}]}}\n"
        ))?;
        test.wait_for(
            &["serviceaccount/default", "-n", &namespace, "-o=name"],
            |it| it.trim() == "serviceaccount/default",
        )?;
        let kubectl = |args: &[&str]| {
            read(
                test.fleet
                    .kubectl_command(args)
                    .args(["-n", &namespace, "-f"])
                    .arg(file),
            )
        };
        let applied = kubectl(&["apply", "--validate=strict", "--warnings-as-errors"]);
        // Cluster-scoped objects must not affect the next example.
        let deleted = kubectl(&["delete", "--ignore-not-found", "--now", "--timeout=60s"]);
        let applied = applied?;
        ensure!(
            applied.lines().all(|line| line.ends_with(" created")),
            "changed an existing object: {applied}"
        );
        deleted.map(drop)
    });
    Ok(())
}

#[test]
fn example_config_files_are_valid() {
    check_files("deploy/examples/config", |file| {
        read(
            Command::new(skep()?)
                .current_dir(file.parent().unwrap())
                .args(["config", "check"])
                .arg(file),
        )
        .map(drop)
    });
}

#[test]
fn a_closed_pipe_is_no_error() -> Result<()> {
    for args in [&["manual"][..], &["completion", "powershell"]] {
        let (_, writer) = std::io::pipe()?;
        let status = Command::new(skep()?).args(args).stdout(writer).status()?;
        ensure!(status.success(), "{args:?}: {status}");
    }
    Ok(())
}

#[test]
fn the_reference_has_the_kinds_that_are_served() -> Result<()> {
    let test = TestCluster::shared("documented-kinds")?;
    let list: Value = serde_json::from_str(&test.cluster.kubectl(&["get", "crd", "-o=json"])?)?;
    let specs = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|definition| &definition["spec"]);
    let served: String = specs
        .filter(|spec| text(&spec["group"]).ends_with("skep.io"))
        .map(section)
        .collect();
    let path = in_checkout("docs/reference/annotations.md");
    let page = fs::read_to_string(&path)?;
    let (before, documented) = page
        .split_once(KINDS)
        .context("the page lacks the section Kinds")?;
    if std::env::var_os("SKEP_UPDATE").is_some() {
        return Ok(fs::write(path, [before, KINDS, &served].concat())?);
    }
    assert_eq!(
        documented, served,
        "run SKEP_UPDATE=1 ./x test the_reference_has_the_kinds"
    );
    Ok(())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn section(definition: &Value) -> String {
    let version = &definition["versions"][0];
    let schema = &version["schema"]["openAPIV3Schema"];
    let [kind, plural, group, name, description] = [
        &definition["names"]["kind"],
        &definition["names"]["plural"],
        &definition["group"],
        &version["name"],
        &schema["description"],
    ]
    .map(text);
    let scope = if definition["scope"] == "Cluster" {
        "cluster-scoped"
    } else {
        "namespaced"
    };
    let spec = &schema["properties"]["spec"];
    let row = |(name, field): (&String, &Value)| {
        let is_required = spec["required"]
            .as_array()
            .is_some_and(|all| all.iter().any(|it| text(it) == name));
        let default = field
            .get("default")
            .map(|value| format!("`{value}`"))
            .unwrap_or_default();
        let default = if is_required { "Required" } else { &default };
        format!(
            "| `spec.{name}` | {} | {default} | {} |\n",
            text(&field["type"]),
            text(&field["description"])
        )
    };
    let mut rows: Vec<String> = spec["properties"]
        .as_object()
        .unwrap()
        .iter()
        .map(row)
        .collect();
    rows.sort();
    format!(
        "\n### {kind}\n\n{description}\n\nThis kind is {scope}, in `{group}/{name}`. \
         `kubectl explain {plural} --recursive` also lists nested fields.\n\n\
         | Field | Type | Default | Description |\n|---|---|---|---|\n{}",
        rows.concat()
    )
}
