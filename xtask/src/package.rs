//! `./x package`: builds a Debian package, a tar archive and an OCI image from the same binaries.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::stat::{Mode, umask};
use skep_oci::ARCHITECTURE;

use crate::build::{self, Profile};
use crate::image::{self, Entry, Image, Layer};
use crate::paths;
use crate::shell::{self, read, say};
use crate::steps::step;

/// The binary that `skep bench` starts.
const LAB: &str = "skep-lab";

/// Where each shell looks for completions, below `share`, in `/usr` and in `/usr/local`.
const COMPLETIONS: [(&str, &str, &str); 3] = [
    ("bash", "bash-completion/completions/skep", "bash-completion/completions/skep"),
    ("fish", "fish/vendor_completions.d/skep.fish", "fish/vendor_completions.d/skep.fish"),
    ("zsh", "zsh/vendor-completions/_skep", "zsh/site-functions/_skep"),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Package the development build, which compiles faster and runs slower.
    #[arg(long, conflicts_with = "binary")]
    dev: bool,
    /// Package this binary instead of building one, and skep-lab if it is next to it.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Output directory [default: packages in the build cache].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let binary = match &args.binary {
        Some(binary) => binary.clone(),
        None => {
            let profile = if args.dev { Profile::Dev } else { Profile::Release };
            build_static(LAB, profile)?;
            build_static("skep", profile)?
        }
    };
    umask(Mode::from_bits_truncate(0o022));
    let out = args.out.clone().unwrap_or_else(|| paths::cache().join("packages"));
    fs::create_dir_all(&out).with_context(|| format!("create {}", out.display()))?;
    let work = tempfile::tempdir_in(&out)?;
    let skep = strip(&binary, work.path().join("skep"))?;
    let lab = binary.with_file_name(LAB);
    let lab = lab.is_file().then(|| strip(&lab, work.path().join(LAB))).transpose()?;
    if lab.is_none() {
        say("skep-lab is not next to the binary; the packages will not include it");
    }
    let version = read(Command::new(&skep).arg("--version"))?;
    let version =
        version.trim().strip_prefix("skep ").with_context(|| format!("{} is not a Skep binary", binary.display()))?;
    if !image::is_static(&skep)? {
        say("the binary is not static; the archive needs this machine's C and C++ libraries, or newer ones");
    }
    // Only release builds are distributed, so the others get fast compression.
    let level = if args.dev || args.binary.is_some() { 1 } else { 9 };
    let packer = Packer { skep, lab, version, level, work: work.path(), out: &out };
    let names = step("make the packages", || Ok([packer.debian()?, packer.archive()?, packer.image()?]))?;
    fs::write(out.join("SHA256SUMS"), read(Command::new("sha256sum").args(&names).current_dir(&out))?)?;
    names.iter().for_each(|name| println!("{}", out.join(name).display()));
    Ok(())
}

/// Copies a binary without its debug information. Backtraces need the symbol table.
fn strip(from: &Path, to: PathBuf) -> Result<PathBuf> {
    shell::run(Command::new("strip").args(["--strip-debug", "-o"]).arg(&to).arg(from)).map(|()| to)
}

/// Builds a binary with the C and C++ libraries linked statically.
fn build_static(name: &str, profile: Profile) -> Result<PathBuf> {
    build::prepare()?;
    // RocksDB's crate asks for the shared C++ library. The linker looks here first.
    let libraries = paths::cache().join("static");
    let library = read(Command::new("c++").arg("-print-file-name=libstdc++.a"))?;
    fs::create_dir_all(&libraries)?;
    let _ = fs::remove_file(libraries.join("libstdc++.a"));
    symlink(library.trim(), libraries.join("libstdc++.a"))?;
    let mut command = shell::cargo();
    command.args(["rustc", "--locked", "--package", name, "--bin", name]);
    command.args((profile == Profile::Release).then_some("--release"));
    command.args(["--", "-Ctarget-feature=+crt-static", "-Cstrip=debuginfo", "-L"]).arg(&libraries);
    step(&format!("compile a static {name}"), || shell::run(&mut command))?;
    let binary = build::binary(name, profile);
    ensure!(image::is_static(&binary)?, "the linked {name} is not static");
    Ok(binary)
}

struct Packer<'a> {
    skep: PathBuf,
    lab: Option<PathBuf>,
    version: &'a str,
    /// The compression level.
    level: u8,
    work: &'a Path,
    out: &'a Path,
}

impl Packer<'_> {
    fn debian(&self) -> Result<String> {
        let root = self.work.join("debian");
        self.fill(&root.join("usr"), true)?;
        copy_units(&root.join("lib"))?;
        let size = read(Command::new("du").args(["--summarize", "--apparent-size", "--block-size=1K"]).arg(&root))?;
        let libraries = if image::is_static(&self.skep)? { "" } else { ", libc6, libgcc-s1, libstdc++6" };
        // For Debian, only a tilde sorts before the release.
        let version = self.version.replacen('-', "~", 1);
        let control = include_str!("../../deploy/debian/control")
            .replace("@VERSION@", &version)
            .replace("@ARCHITECTURE@", ARCHITECTURE)
            .replace("@SIZE@", size.split_whitespace().next().unwrap_or_default())
            .replace("@LIBRARIES@", libraries);
        put(&root.join("DEBIAN/control"), control, 0o644)?;
        put(&root.join("DEBIAN/postinst"), include_str!("../../deploy/debian/postinst"), 0o755)?;
        put(&root.join("DEBIAN/prerm"), include_str!("../../deploy/debian/prerm"), 0o755)?;
        let name = format!("skep_{version}_{ARCHITECTURE}.deb");
        let mut dpkg = Command::new("dpkg-deb");
        dpkg.args(["--root-owner-group", "-Zzstd", &format!("-z{}", self.level * 2), "--build"]);
        read(dpkg.arg(&root).arg(self.out.join(&name))).map(|_| name)
    }

    /// Builds the archive, which unpacks into `/usr/local`.
    fn archive(&self) -> Result<String> {
        let root = self.work.join("archive");
        self.fill(&root, false)?;
        copy_units(&root.join("share/doc/skep"))?;
        let name = format!("skep-{}-linux-{ARCHITECTURE}.tar.gz", self.version);
        let mut tar = Command::new("tar");
        tar.args(["--create", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
        tar.arg(format!("--use-compress-program=gzip -n{}", self.level)).arg("--file").arg(self.out.join(&name));
        shell::run(tar.arg("--directory").arg(&root).args(["bin", "share"])).map(|()| name)
    }

    /// Builds the image for servers, stores and the service proxy. A full node needs host binaries.
    fn image(&self) -> Result<String> {
        let mut entries = image::program(&self.skep, "bin/skep", 0o755)?;
        let ca_bundle = "etc/ssl/certs/ca-certificates.crt";
        entries.push(Entry::copy(&Path::new("/").join(ca_bundle), ca_bundle, 0o644)?);
        let (layer, tag) = (Layer::new(entries)?, format!("localhost/skep:{}", self.version.replace('+', "_")));
        let image = Image { name: &tag, entrypoint: &["/bin/skep"], env: &["PATH=/bin"], ..Image::default() };
        let name = format!("skep-{}-{ARCHITECTURE}.oci.tar", self.version);
        image::write(&self.out.join(&name), &[Image { layers: &[&layer], ..image }]).map(|()| name)
    }

    /// Installs the binaries, completions, man pages and licence below `prefix`.
    fn fill(&self, prefix: &Path, is_debian: bool) -> Result<()> {
        let (share, man) = (prefix.join("share"), prefix.join("share/man/man1"));
        [&prefix.join("bin"), &man].into_iter().try_for_each(fs::create_dir_all)?;
        fs::hard_link(&self.skep, prefix.join("bin/skep"))?;
        if let Some(lab) = &self.lab {
            fs::hard_link(lab, prefix.join("bin").join(LAB))?;
        }
        for (shell, debian, local) in COMPLETIONS {
            let script = read(Command::new(&self.skep).args(["completion", shell]))?;
            put(&share.join(if is_debian { debian } else { local }), script, 0o644)?;
        }
        shell::run(Command::new(&self.skep).args(["manual", "--man"]).arg(&man))?;
        shell::run(Command::new("gzip").args(["-9n", "--recursive"]).arg(&man))?;
        put(&share.join("doc/skep/copyright"), include_str!("../../LICENSE"), 0o644)
    }
}

fn copy_units(to: &Path) -> Result<()> {
    for unit in fs::read_dir(paths::root().join("deploy/systemd"))? {
        let unit = unit?;
        put(&to.join("systemd/system").join(unit.file_name()), fs::read(unit.path())?, 0o644)?;
    }
    Ok(())
}

fn put(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> Result<()> {
    let write = || {
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        fs::write(path, content)?;
        fs::set_permissions(path, fs::Permissions::from_mode(mode))
    };
    write().with_context(|| format!("write {}", path.display()))
}
