//! `./x plugin`: builds `kubectl-skep`, and writes its archives and their manifest for krew.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::arch::Arch;
use crate::paths;
use crate::shell::{self, cargo, read};
use crate::steps::step;

pub(crate) const BINARY: &str = "kubectl-skep";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const BINARY_BYTES_MAX: u64 = 20_000_000;
const SYSTEMS: [&str; 3] = ["darwin", "linux", "windows"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The URL of the directory from which krew downloads the archives.
    #[arg(long)]
    url: String,
    /// Package this binary instead of building one for this machine, e.g.
    /// darwin/arm64=kubectl-skep. May be repeated.
    #[arg(long, value_name = "OS/ARCH=FILE", value_parser = Binary::parse)]
    binary: Vec<Binary>,
    /// Output directory [default: packages in the build cache].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// A binary, and its platform as Go names it.
#[derive(Clone)]
struct Binary {
    os: String,
    arch: String,
    path: PathBuf,
}

impl Binary {
    fn parse(text: &str) -> Result<Self> {
        let (platform, path) = text.split_once('=').context("expected OS/ARCH=FILE")?;
        let (os, arch) = platform.split_once('/').context("expected OS/ARCH=FILE")?;
        ensure!(SYSTEMS.contains(&os), "OS must be one of {SYSTEMS:?}");
        ensure!(
            ["amd64", "arm64"].contains(&arch),
            "ARCH must be amd64 or arm64"
        );
        Ok(Self {
            os: os.to_owned(),
            arch: arch.to_owned(),
            path: path.into(),
        })
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let binaries = match args.binary.as_slice() {
        [] => vec![build()?],
        given => given.to_vec(),
    };
    let default_out = || paths::cache().join("packages");
    let out = args.out.clone().unwrap_or_else(default_out);
    fs::create_dir_all(&out).with_context(|| format!("create {}", out.display()))?;

    let platforms = binaries.iter().map(|it| pack(it, &args.url, &out));
    let manifest = json!({
        "apiVersion": "krew.googlecontainertools.github.com/v1alpha2",
        "kind": "Plugin",
        "metadata": {"name": "skep"},
        "spec": {
            "version": format!("v{VERSION}"),
            "shortDescription": "Find out why a connection in a Skep cluster fails",
            "description": "Checks Services and policies, traces connections, and shows the flows \
                            and the eBPF maps of the nodes that run Skep.",
            "platforms": platforms.collect::<Result<Vec<_>>>()?,
        },
    });
    let path = out.join("skep.yaml");
    fs::write(&path, serde_saphyr::to_string(&manifest)?)?;
    println!("{}", path.display());
    Ok(())
}

fn build() -> Result<Binary> {
    // Without `--workspace`, so that it gets no feature that only the daemons need.
    let mut command = cargo();
    command.args([
        "build",
        "--locked",
        "--profile=plugin",
        "--package=skep-net",
    ]);
    step("compile the plugin", || shell::run(&mut command))?;
    Ok(Binary {
        os: "linux".to_owned(),
        arch: Arch::NATIVE.name().to_owned(),
        path: paths::target().join("plugin").join(BINARY),
    })
}

/// Writes the archive of a binary, and returns its entry in the manifest.
fn pack(binary: &Binary, url: &str, out: &Path) -> Result<Value> {
    let Binary { os, arch, path } = binary;
    let extension = if os == "windows" { ".exe" } else { "" };
    let name = format!("{BINARY}{extension}");
    let work = tempfile::tempdir()?;
    let copy = work.path().join(&name);
    let size = fs::copy(path, &copy).with_context(|| format!("read {}", path.display()))?;
    ensure!(
        size <= BINARY_BYTES_MAX,
        "{} has {size} bytes, more than {BINARY_BYTES_MAX}: build it with --profile=plugin",
        path.display()
    );
    fs::set_permissions(copy, fs::Permissions::from_mode(0o755))?;
    fs::copy(paths::root().join("LICENSE"), work.path().join("LICENSE"))?;

    let file = format!("{BINARY}-{VERSION}-{os}-{arch}.tar.gz");
    let archive = out.join(&file);
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--owner=0", "--group=0", "--mtime=@0"]);
    tar.arg("--file").arg(&archive);
    tar.arg("--directory").arg(work.path());
    shell::run(tar.args([&name, "LICENSE"]))?;
    println!("{}", archive.display());

    let sum = read(Command::new("sha256sum").arg(&archive))?;
    Ok(json!({
        "selector": {"matchLabels": {"os": os, "arch": arch}},
        "uri": format!("{}/{file}", url.trim_end_matches('/')),
        "sha256": sum.split(' ').next(),
        "bin": name,
    }))
}
