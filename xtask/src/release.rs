//! `./x release`: builds all files of a release from a clean checkout. Publishes nothing.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum as _;

use crate::arch::Arch;
use crate::build::{self, Profile};
use crate::shell::{self, read};
use crate::{package, paths, plugin, tools};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const CARGO_SBOM: &str = "0.10.0";
const CHART: &str = "skep-network";
const INSTALL_SCRIPT: &str = include_str!("../../deploy/release/install.sh");

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Output directory, which must be empty.
    #[arg(long, value_name = "DIR", default_value = "dist")]
    out: PathBuf,
    /// Fail unless this tag names the version in Cargo.toml, e.g. v0.4.0.
    #[arg(long)]
    tag: Option<String>,
    /// The URL of the directory from which users will download the files. Without it, there is no
    /// manifest for krew, and install.sh needs SKEP_RELEASE_URL.
    #[arg(long)]
    url: Option<String>,
    /// Also package this kubectl-skep for macOS or Windows, e.g. darwin/arm64=kubectl-skep. May be
    /// repeated.
    #[arg(long, value_name = "OS/ARCH=FILE", value_parser = plugin::Binary::parse)]
    plugin: Vec<plugin::Binary>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    if let Some(tag) = &args.tag {
        ensure!(
            *tag == format!("v{VERSION}"),
            "the tag is {tag}, but Cargo.toml has version {VERSION}"
        );
    }
    ensure!(
        !VERSION.contains('+'),
        "an image's tag cannot have a +: remove it from the version {VERSION} in Cargo.toml"
    );
    // A container may own the checkout under another user.
    let git = |words: &[&str]| {
        read(
            Command::new("git")
                .args(["-c", "safe.directory=*"])
                .args(words),
        )
    };
    let changes = git(&["status", "--porcelain"])?;
    ensure!(
        changes.is_empty(),
        "the checkout is not clean; commit or remove these:\n{changes}"
    );
    let is_empty = fs::read_dir(&args.out).map_or(true, |mut entries| entries.next().is_none());
    ensure!(
        is_empty,
        "{} is not empty: remove it, or pass --out",
        args.out.display()
    );
    let changelog =
        fs::read_to_string(paths::root().join("CHANGELOG.md")).context("read CHANGELOG.md")?;
    let notes = notes(&changelog, VERSION)
        .with_context(|| format!("CHANGELOG.md has no section \"## {VERSION}\""))?;
    let notes = format!(
        "# Skep {VERSION}\n\nBuilt from commit {}.\n\n{notes}\n",
        git(&["rev-parse", "HEAD"])?.trim()
    );
    let helm = tools::HELM.directory()?.join("helm");
    tools::ensure_subcommand("cargo-sbom", CARGO_SBOM)?;

    // The plugins go first, because they take minutes, and `skep` takes hours.
    let mut plugins = args.plugin.clone();
    for &arch in Arch::value_variants() {
        plugins.push(plugin::compile(arch)?);
    }
    let url = args.url.as_deref();
    let mut names = plugin::write(&plugins, url, &args.out)?;

    let binary = |&arch: &Arch| {
        Ok((
            arch,
            build::static_binaries(arch, Profile::Release)?.join("skep"),
        ))
    };
    let binaries = Arch::value_variants()
        .iter()
        .map(binary)
        .collect::<Result<Vec<_>>>()?;
    names.extend(package::pack(&binaries, 9, &args.out)?);
    names.extend([
        chart(&helm, &args.out)?,
        sbom(&args.out)?,
        "install.sh".to_owned(),
        "NOTES.md".to_owned(),
    ]);
    fs::write(args.out.join("install.sh"), install_script(url))?;
    fs::write(args.out.join("NOTES.md"), notes)?;
    package::write_checksums(&args.out, &names)
}

/// The section of a version in the changelog, without its heading.
fn notes<'a>(changelog: &'a str, version: &str) -> Option<&'a str> {
    let mut sections = changelog
        .split("\n## ")
        .filter_map(|section| section.split_once('\n'));
    let (_, text) = sections.find(|(heading, _)| heading.split(' ').next() == Some(version))?;
    Some(text.trim()).filter(|text| !text.is_empty())
}

fn install_script(url: Option<&str>) -> String {
    let script = INSTALL_SCRIPT.replace("@VERSION@", VERSION);
    script.replace("@URL@", url.unwrap_or_default())
}

fn chart(helm: &Path, out: &Path) -> Result<String> {
    let mut helm = Command::new(helm);
    helm.args([
        "package",
        &format!("deploy/{CHART}"),
        "--version",
        VERSION,
        "--app-version",
        VERSION,
    ]);
    read(helm.arg("--destination").arg(out)).map(|_| format!("{CHART}-{VERSION}.tgz"))
}

/// Lists the crates of the binaries in CycloneDX format.
fn sbom(out: &Path) -> Result<String> {
    let name = format!("skep-{VERSION}.cdx.json");
    let mut cargo = shell::cargo();
    cargo.args([
        "sbom",
        "--cargo-package",
        "skep",
        "--output-format",
        "cyclone_dx_json_1_6",
    ]);
    fs::write(out.join(&name), read(&mut cargo)?)?;
    Ok(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notes_are_one_section() {
        let changelog = "# Log\n\n## Unreleased\n\n## 0.2.10\n\na\n\n## 0.2.1 - 2027-01-01\n\n### Added\nb\n\n## 0.1.0\nc\n";
        assert_eq!(notes(changelog, "0.2.1"), Some("### Added\nb"));
        assert_eq!(
            (notes(changelog, "0.2"), notes(changelog, "Unreleased")),
            (None, None)
        );
    }

    #[test]
    fn the_install_script_names_its_release() {
        let script = install_script(Some("http://localhost/v1"));
        assert!(script.contains(&format!("\nversion='{VERSION}'\n")));
        assert!(script.contains("\norigin='http://localhost/v1'\n"));
    }

    #[test]
    fn the_chart_has_this_version() {
        let chart = include_str!("../../deploy/skep-network/Chart.yaml");
        assert!(
            chart.contains(&format!("\nversion: {VERSION}\nappVersion: {VERSION}\n")),
            "{chart}"
        );
    }
}
