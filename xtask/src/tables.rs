//! `./x tables`: writes `fields.tsv` and `facts.tsv` from the Go types of a Kubernetes release.
//!
//! The Go types are the only source that has all of it. The `.proto` files lack `omitempty`, and
//! the OpenAPI documents lack that and the field numbers.

mod facts;
mod fields;
mod go;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use self::go::Api;
use crate::paths;

const META: &str = "k8s.io/apimachinery/pkg/apis/meta/v1";

/// The packages outside `k8s.io/api`.
const PACKAGES: [&str; 4] = [
    META,
    "k8s.io/apimachinery/pkg/types",
    "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1",
    "k8s.io/kube-aggregator/pkg/apis/apiregistration/v1",
];

/// The kinds in [`META`] that have the API version `v1`.
const UNVERSIONED: [&str; 5] = [
    "APIGroup",
    "APIGroupList",
    "APIResourceList",
    "APIVersions",
    "Status",
];

/// Types with object metadata that Skep neither reads nor writes as protobuf.
const INTERNAL: [&str; 2] = ["APIGroupDiscovery", "RangeAllocation"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The source tree of a Kubernetes release. It is only read.
    source: PathBuf,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let api = read(&args.source.join("staging/src"))?;
    let kinds = kinds(&api);
    let structs = reachable(&api, &kinds)?;
    let tables = [
        (
            "control/protobuf/src/fields.tsv",
            fields::table(&api, &kinds, &structs)?,
        ),
        (
            "control/schema/src/facts.tsv",
            facts::table(&api, &structs)?,
        ),
    ];
    for (path, text) in tables {
        fs::write(paths::root().join(path), text).with_context(|| format!("write {path}"))?;
    }
    Ok(())
}

/// Reads all versions, because a stable type may have a field of an alpha type.
fn read(staging: &Path) -> Result<Api> {
    let mut packages = PACKAGES.map(|package| staging.join(package)).to_vec();
    for group in go::entries(&staging.join("k8s.io/api"))?
        .iter()
        .filter(|path| path.is_dir())
    {
        packages.extend(
            go::entries(group)?
                .into_iter()
                .filter(|path| path.join("register.go").exists()),
        );
    }
    let mut api = Api::default();
    for directory in packages {
        api.read(
            &directory.strip_prefix(staging)?.to_string_lossy(),
            &directory,
        )?;
    }
    Ok(api)
}

/// The types of stable versions that can be the body of a request or response, except lists.
fn kinds(api: &Api) -> BTreeSet<&str> {
    let metadata = format!("{META}.ObjectMeta");
    let kinds = api.types.iter().filter(|(path, of)| {
        let (package, name) = go::split(path);
        let is_stable = !package.contains("alpha") && !package.contains("beta");
        let is_object = of.has_type_meta && of.fields.iter().any(|field| field.of.path == metadata);
        let is_meta = package == META && (name == "DeleteOptions" || UNVERSIONED.contains(&name));
        is_meta || (is_stable && is_object && !INTERNAL.contains(&name))
    });
    kinds.map(|(path, _)| path.as_str()).collect()
}

/// The kinds, and all structs that they contain.
fn reachable<'a>(api: &'a Api, kinds: &BTreeSet<&'a str>) -> Result<BTreeSet<&'a str>> {
    let mut found = BTreeSet::new();
    let mut pending = Vec::from_iter(kinds.iter().copied());
    while let Some(path) = pending.pop() {
        if found.insert(path) {
            for field in &api.types[path].fields {
                let element = api.resolve(&field.of).element;
                if go::scalar(element).is_none() {
                    ensure!(
                        api.types.contains_key(element),
                        "{path}.{}: unknown type {element}",
                        field.name
                    );
                    pending.push(element);
                }
            }
        }
    }
    Ok(found)
}
