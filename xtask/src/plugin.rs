//! `./x plugin`: builds `kubectl-skep`, and writes its archives and their manifest for krew.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use crate::arch::Arch;
use crate::shell::{self, cargo, read};
use crate::steps::step;
use crate::{build, paths};

pub(crate) const BINARY: &str = "kubectl-skep";
const VERSION: &str = env!("CARGO_PKG_VERSION");
const MANIFEST: &str = "skep.yaml";
/// For linux/amd64. Other platforms have other sizes, which must not fail a release.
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
pub(crate) struct Binary {
    os: String,
    arch: String,
    path: PathBuf,
}

impl Binary {
    pub(crate) fn parse(text: &str) -> Result<Self> {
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

    fn archive_name(&self) -> String {
        format!("{BINARY}-{VERSION}-{}-{}.tar.gz", self.os, self.arch)
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let binaries = match args.binary.as_slice() {
        [] => vec![compile(Arch::NATIVE)?],
        given => given.to_vec(),
    };
    let default_out = || paths::cache().join("packages");
    let out = args.out.clone().unwrap_or_else(default_out);
    for name in write(&binaries, Some(args.url.as_str()), &out)? {
        println!("{}", out.join(name).display());
    }
    Ok(())
}

/// Writes the archives, and their manifest if they have a URL. Returns the names of the files.
pub(crate) fn write(binaries: &[Binary], url: Option<&str>, out: &Path) -> Result<Vec<String>> {
    fs::create_dir_all(out).with_context(|| format!("create {}", out.display()))?;
    let platforms = binaries
        .iter()
        .map(|it| pack(it, url.unwrap_or_default(), out));
    let platforms = platforms.collect::<Result<Vec<_>>>()?;
    let mut names: Vec<String> = binaries.iter().map(Binary::archive_name).collect();
    if url.is_none() {
        return Ok(names);
    }

    let manifest = json!({
        "apiVersion": "krew.googlecontainertools.github.com/v1alpha2",
        "kind": "Plugin",
        "metadata": {"name": "skep"},
        "spec": {
            "version": format!("v{VERSION}"),
            "shortDescription": "Find out why a connection in a Skep cluster fails",
            "description": "Checks Services and policies, traces connections, and shows the flows \
                            and the eBPF maps of the nodes that run Skep.",
            "platforms": platforms,
        },
    });
    fs::write(out.join(MANIFEST), serde_saphyr::to_string(&manifest)?)?;
    names.push(MANIFEST.to_owned());
    Ok(names)
}

/// Builds the plugin for Linux. It is static, so it runs on any distribution.
pub(crate) fn compile(arch: Arch) -> Result<Binary> {
    let target = arch.target();
    build::ensure_target(&target)?;
    let mut flags = vec!["-Ctarget-feature=+crt-static".to_owned()];
    if arch != Arch::NATIVE {
        flags.push(format!("-Clinker={}", arch.tool("gcc")));
    }
    if arch == Arch::Arm64 {
        // Keeps the GOT small: Debian's static glibc reaches only its first 32 KiB.
        flags.push("-Crelocation-model=static".to_owned());
    }

    // Without `--workspace`, so that it gets no feature that only the daemons need.
    let mut command = cargo();
    command.args([
        "build",
        "--locked",
        "--profile=plugin",
        "--package=skep-net",
    ]);
    command.arg("--target").arg(&target);
    command.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\u{1f}"));
    let name = format!("compile the plugin for {}", arch.name());
    step(&name, || shell::run(&mut command))?;

    let path = paths::target().join(&target).join("plugin").join(BINARY);
    read(arch.command(&path).arg("--version")).context("run the plugin")?;
    Ok(Binary {
        os: "linux".to_owned(),
        arch: arch.name().to_owned(),
        path,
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
        os != "linux" || arch != "amd64" || size <= BINARY_BYTES_MAX,
        "{} has {size} bytes, more than {BINARY_BYTES_MAX}: build it with --profile=plugin",
        path.display()
    );
    fs::set_permissions(copy, fs::Permissions::from_mode(0o755))?;
    fs::copy(paths::root().join("LICENSE"), work.path().join("LICENSE"))?;

    let file = binary.archive_name();
    let archive = out.join(&file);
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--owner=0", "--group=0", "--mtime=@0"]);
    tar.arg("--file").arg(&archive);
    tar.arg("--directory").arg(work.path());
    shell::run(tar.args([&name, "LICENSE"]))?;

    let sum = read(Command::new("sha256sum").arg(&archive))?;
    Ok(json!({
        "selector": {"matchLabels": {"os": os, "arch": arch}},
        "uri": format!("{}/{file}", url.trim_end_matches('/')),
        "sha256": sum.split(' ').next(),
        "bin": name,
    }))
}
