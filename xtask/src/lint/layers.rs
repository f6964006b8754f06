//! Checks the dependency rules of ARCHITECTURE.md against `cargo metadata`.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use serde::Deserialize;

use crate::shell::{cargo, read};

/// Dependencies that are restricted to specific crates.
const OWNED: &[(&str, &[&str])] = &[
    ("aya", &["skep-bpf", "skep-abi"]),
    ("aya-log", &["skep-bpf"]),
    ("openraft", &["skep-raft"]),
    ("rocksdb", &["skep-raft"]),
    ("rtnetlink", &["skep-bpf", "skep-cni"]),
];

/// The client, which must compile for macOS and Windows (ADR 415).
const CLIENT: &str = "skep-net";
/// The beginnings of the names of crates that it must not use, however indirectly.
const NOT_IN_CLIENT: &[&str] = &["aya", "netlink", "openraft", "rocksdb", "skep-apiserver"];

/// Crates that a pure crate must not use: clocks, randomness, files, sockets, tasks.
const IMPURE: &[&str] = &[
    "tokio",
    "rand",
    "nix",
    "libc",
    "hyper",
    "axum",
    "tonic",
    "kube",
    "reqwest",
    "openraft",
    "rocksdb",
    "rtnetlink",
    "uuid",
];

const CLASSES: &[&str] = &[
    "pure",
    "pure + loop",
    "shell",
    "wiring",
    "binary",
    "tool",
    "test",
];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: String,
    metadata: Option<BTreeMap<String, serde_json::Value>>,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `null` for a normal dependency, else `dev` or `build`.
    kind: Option<String>,
}

impl Package {
    fn class(&self) -> Option<&str> {
        self.metadata.as_ref()?.get("skep")?.get("class")?.as_str()
    }

    /// Whether the crate may be shipped: it is neither for tests nor a development tool.
    fn is_product(&self) -> bool {
        !matches!(self.class(), Some("test" | "tool")) && self.plane() != "tests"
    }

    /// The top-level directory: `control`, `node`, `lib`, …
    fn plane(&self) -> &str {
        self.manifest_path.rsplit('/').nth(2).unwrap_or_default()
    }
}

/// Fails with a list of all dependencies that break a rule.
pub(crate) fn check() -> Result<()> {
    let text = read(cargo().args(["metadata", "--no-deps", "--format-version", "1", "--locked"]))?;
    let metadata: Metadata = serde_json::from_str(&text)?;
    let mut violations = violations(&metadata.packages);

    let mut tree = cargo();
    tree.args(["tree", "--locked", "--edges=normal", "--prefix=none"]);
    let tree = read(tree.args(["--package", CLIENT]))?;
    let used = BTreeSet::from_iter(tree.lines().filter_map(|line| line.split(' ').next()));
    let is_banned = |name: &&str| NOT_IN_CLIENT.iter().any(|it| name.starts_with(it));
    for name in used.into_iter().filter(is_banned) {
        violations.push(format!("{CLIENT} must not depend on {name}"));
    }
    if violations.is_empty() {
        return Ok(());
    }
    bail!("layering:\n  {}", violations.join("\n  "))
}

fn violations(packages: &[Package]) -> Vec<String> {
    let ours: BTreeMap<&str, &Package> = packages
        .iter()
        .map(|package| (package.name.as_str(), package))
        .collect();
    let mut violations = Vec::new();
    for package in packages {
        let name = &package.name;
        let Some(class) = package.class().filter(|class| CLASSES.contains(class)) else {
            violations.push(format!(
                "{name}: package.metadata.skep.class must be one of {}",
                CLASSES.join(", ")
            ));
            continue;
        };
        for dependency in package
            .dependencies
            .iter()
            .filter(|dependency| dependency.kind.is_none())
        {
            let other = dependency.name.as_str();
            if OWNED
                .iter()
                .any(|(owned, owners)| *owned == other && !owners.contains(&name.as_str()))
            {
                violations.push(format!("{name} must not depend on {other} directly"));
            }
            if class == "pure" && IMPURE.contains(&other) {
                violations.push(format!("{name} is pure and depends on {other}"));
            }
            let Some(other) = ours.get(other) else {
                continue;
            };
            if class == "pure" && other.class() != Some("pure") {
                violations.push(format!(
                    "{name} is pure and depends on {}, which is not",
                    other.name
                ));
            }
            if package.is_product() && !other.is_product() {
                violations.push(format!(
                    "{name} is a product crate and depends on {}, which is not",
                    other.name
                ));
            }
            let planes = [package.plane(), other.plane()];
            if planes == ["control", "node"] || planes == ["node", "control"] {
                violations.push(format!(
                    "{name} ({}) depends on {} ({})",
                    planes[0], other.name, planes[1]
                ));
            }
            if planes[0] == "lib" && (planes[1] == "control" || planes[1] == "node") {
                violations.push(format!(
                    "{name} is shared by both planes and depends on {} ({})",
                    other.name, planes[1]
                ));
            }
        }
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::{Dependency, Package, violations};

    fn package(directory: &str, name: &str, class: &str, dependencies: &[&str]) -> Package {
        let metadata = [("skep".to_owned(), serde_json::json!({"class": class}))].into();
        let dependencies = dependencies
            .iter()
            .map(|name| Dependency {
                name: (*name).to_owned(),
                kind: None,
            })
            .collect();
        let manifest_path = format!("/src/{directory}/{name}/Cargo.toml");
        Package {
            name: name.to_owned(),
            manifest_path,
            metadata: Some(metadata),
            dependencies,
        }
    }

    #[test]
    fn each_rule_is_enforced() {
        let packages = [
            package("control", "skep-store", "pure", &["tokio", "skep-raft"]),
            package(
                "control",
                "skep-raft",
                "shell",
                &["openraft", "skep-kubelet"],
            ),
            package("node", "skep-kubelet", "shell", &["aya"]),
            package("lib", "skep-odd", "whatever", &[]),
        ];
        let violations = violations(&packages);
        assert_eq!(violations.len(), 5, "{violations:?}");
    }

    #[test]
    fn product_crates_use_test_crates_only_in_their_tests() {
        let mut packages = [
            package("node", "skep-cni", "shell", &["skep-testkit", "skep-echo"]),
            package("lib", "skep-testkit", "test", &[]),
            package(
                "tests",
                "skep-echo",
                "binary",
                &["skep-testkit", "skep-cni"],
            ),
            package("xtask", "xtask", "tool", &["skep-testkit"]),
        ];
        let expected = ["skep-testkit", "skep-echo"].map(|other| {
            format!("skep-cni is a product crate and depends on {other}, which is not")
        });
        assert_eq!(violations(&packages), expected);
        for dependency in &mut packages[0].dependencies {
            dependency.kind = Some("dev".to_owned());
        }
        assert!(violations(&packages).is_empty());
    }
}
