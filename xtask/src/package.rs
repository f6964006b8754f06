//! `./x package`: builds Debian and RPM packages, tar archives and an OCI image from the same
//! binaries.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::stat::{Mode, umask};

use crate::arch::Arch;
use crate::build::{self, Profile};
use crate::image::{self, Entry, Image, Layer};
use crate::paths;
use crate::shell::{self, read, say};
use crate::steps::step;

/// The binary that `skep bench` starts.
const LAB: &str = "skep-lab";
const POSTINST: &str = include_str!("../../deploy/debian/postinst");
const PRERM: &str = include_str!("../../deploy/debian/prerm");

/// Where each shell looks for completions, below `share`, in `/usr` and in `/usr/local`.
const COMPLETIONS: [(&str, &str, &str); 3] = [
    (
        "bash",
        "bash-completion/completions/skep",
        "bash-completion/completions/skep",
    ),
    (
        "fish",
        "fish/vendor_completions.d/skep.fish",
        "fish/vendor_completions.d/skep.fish",
    ),
    (
        "zsh",
        "zsh/vendor-completions/_skep",
        "zsh/site-functions/_skep",
    ),
];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Package the development build, which compiles faster and runs slower.
    #[arg(long, conflicts_with = "binary")]
    dev: bool,
    /// Package this binary instead of building one, and skep-lab if it is next to it.
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// The CPU architecture. May be repeated [default: this machine's].
    #[arg(long)]
    arch: Vec<Arch>,
    /// Output directory [default: packages in the build cache].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let archs = if args.arch.is_empty() {
        &[Arch::NATIVE]
    } else {
        args.arch.as_slice()
    };
    ensure!(
        args.binary.is_none() || archs.len() == 1,
        "--binary has only one --arch"
    );
    let profile = if args.dev {
        Profile::Dev
    } else {
        Profile::Release
    };
    let binary = |&arch: &Arch| match &args.binary {
        Some(binary) => Ok((arch, binary.clone())),
        None => Ok((arch, build::static_binaries(arch, profile)?.join("skep"))),
    };
    let binaries = archs.iter().map(binary).collect::<Result<Vec<_>>>()?;
    let out = args
        .out
        .clone()
        .unwrap_or_else(|| paths::cache().join("packages"));
    // Only release builds are distributed, so the others get fast compression.
    let level = if args.dev || args.binary.is_some() {
        1
    } else {
        9
    };
    write_checksums(&out, &pack(&binaries, level, &out)?)
}

/// Packages each `skep` binary, with a compression level from 1 to 9. Returns the names of the
/// files in `out`.
pub(crate) fn pack(binaries: &[(Arch, PathBuf)], level: u8, out: &Path) -> Result<Vec<String>> {
    umask(Mode::from_bits_truncate(0o022));
    fs::create_dir_all(out).with_context(|| format!("create {}", out.display()))?;
    let out = &out.canonicalize()?;
    step("make the packages", || {
        let packers = binaries
            .iter()
            .map(|(arch, binary)| Packer::new(*arch, binary, level, out));
        let packers = packers.collect::<Result<Vec<_>>>()?;
        let mut names = Vec::new();
        for packer in &packers {
            names.extend([packer.debian()?, packer.rpm()?, packer.archive()?]);
        }
        let binaries: Vec<_> = packers
            .iter()
            .map(|packer| (packer.arch, packer.skep()))
            .collect();
        names.push(write_image(
            &binaries,
            &packers.first().context("nothing to package")?.version,
            out,
        )?);
        Ok(names)
    })
}

/// Writes `SHA256SUMS`, and prints the paths of the files.
pub(crate) fn write_checksums(out: &Path, names: &[String]) -> Result<()> {
    fs::write(
        out.join("SHA256SUMS"),
        read(Command::new("sha256sum").args(names).current_dir(out))?,
    )?;
    names
        .iter()
        .for_each(|name| println!("{}", out.join(name).display()));
    Ok(())
}

/// Writes the image of a binary for this machine into a directory, and returns its path.
pub(crate) fn native_image(skep: &Path, out: &Path) -> Result<PathBuf> {
    Ok(out.join(write_image(
        &[(Arch::NATIVE, skep.to_owned())],
        env!("CARGO_PKG_VERSION"),
        out,
    )?))
}

/// Builds the image for servers, stores and the chart. A full node needs host binaries.
fn write_image(binaries: &[(Arch, PathBuf)], version: &str, out: &Path) -> Result<String> {
    let layer = |(_, skep): &(Arch, PathBuf)| {
        let mut entries = image::program(skep, "bin/skep", 0o755)?;
        // For the pods of `skep bench cluster`.
        let lab = skep.with_file_name(LAB);
        if lab.exists() {
            entries.push(Entry::copy(&lab, &format!("bin/{LAB}"), 0o755)?);
        }
        let ca_bundle = "etc/ssl/certs/ca-certificates.crt";
        entries.push(Entry::copy(
            &Path::new("/").join(ca_bundle),
            ca_bundle,
            0o644,
        )?);
        Layer::new(entries)
    };
    let layers = binaries.iter().map(layer).collect::<Result<Vec<_>>>()?;
    let layers: Vec<[&Layer; 1]> = layers.iter().map(|layer| [layer]).collect();
    let tag = format!("localhost/skep:{}", version.replace('+', "_"));
    let image = Image {
        name: &tag,
        entrypoint: &["/bin/skep"],
        env: &["PATH=/bin"],
        ..Image::default()
    };
    let images = binaries.iter().zip(&layers);
    let images = images.map(|((arch, _), layers)| Image {
        architecture: Some(arch.name()),
        layers,
        ..image
    });
    let name = format!("skep-{version}.oci.tar");
    image::write(&out.join(&name), &images.collect::<Vec<_>>()).map(|()| name)
}

struct Packer<'a> {
    arch: Arch,
    version: String,
    /// The compression level.
    level: u8,
    /// Its directory `common` has the files of all formats, relative to their prefix.
    work: tempfile::TempDir,
    out: &'a Path,
}

impl<'a> Packer<'a> {
    fn new(arch: Arch, binary: &Path, level: u8, out: &'a Path) -> Result<Self> {
        let version = read(arch.command(binary).arg("--version"))?;
        let version = version.trim().strip_prefix("skep ");
        let version = version
            .with_context(|| format!("{} is not a Skep binary", binary.display()))?
            .to_owned();
        let packer = Packer {
            arch,
            version,
            level,
            work: tempfile::tempdir_in(out)?,
            out,
        };
        let common = packer.work.path().join("common");
        let man = common.join("share/man/man1");
        [&common.join("bin"), &man]
            .into_iter()
            .try_for_each(fs::create_dir_all)?;
        packer.strip(binary, &common, "skep")?;
        match binary.with_file_name(LAB) {
            lab if lab.is_file() => packer.strip(&lab, &common, LAB)?,
            _ => say("skep-lab is not next to the binary; the packages will not include it"),
        }
        if !image::is_static(binary)? {
            say(
                "the binary is not static; the packages need this machine's C and C++ libraries, or newer ones",
            );
        }
        shell::run(arch.command(binary).args(["manual", "--man"]).arg(&man))?;
        shell::run(Command::new("gzip").args(["-9n", "--recursive"]).arg(&man))?;
        put(
            &common.join("share/doc/skep/copyright"),
            include_str!("../../LICENSE"),
            0o644,
        )?;
        Ok(packer)
    }

    fn skep(&self) -> PathBuf {
        self.work.path().join("common/bin/skep")
    }

    /// Copies a binary, and moves its symbol table to where backtraces find it by the build ID.
    fn strip(&self, from: &Path, prefix: &Path, name: &str) -> Result<()> {
        let objcopy = |flags: &[&str], to: &Path| {
            shell::run(
                Command::new(self.arch.tool("objcopy"))
                    .args(flags)
                    .arg(from)
                    .arg(to),
            )
        };
        let notes = read(Command::new("readelf").arg("--notes").arg(from))?;
        let id = notes
            .lines()
            .find_map(|line| line.trim().strip_prefix("Build ID: ")?.split_at_checked(2));
        let Some((head, tail)) = id else {
            return objcopy(&["--strip-debug"], &prefix.join("bin").join(name));
        };
        let symbols = prefix.join(format!("lib/debug/.build-id/{head}/{tail}.debug"));
        put(&symbols, "", 0o644)?;
        objcopy(
            &["--only-keep-debug", "--remove-section=.debug_*"],
            &symbols,
        )?;
        fs::set_permissions(symbols, fs::Permissions::from_mode(0o644))?;
        objcopy(&["--strip-all"], &prefix.join("bin").join(name))
    }

    fn debian(&self) -> Result<String> {
        let root = self.work.path().join("debian");
        self.fill(&root.join("usr"), true)?;
        copy_units(&root.join("lib"))?;
        let size = read(
            Command::new("du")
                .args(["--summarize", "--apparent-size", "--block-size=1K"])
                .arg(&root),
        )?;
        let libraries = if image::is_static(&self.skep())? {
            ""
        } else {
            ", libc6, libgcc-s1, libstdc++6"
        };
        let control = include_str!("../../deploy/debian/control")
            .replace("@VERSION@", &self.package_version())
            .replace("@ARCHITECTURE@", self.arch.name())
            .replace("@SIZE@", size.split_whitespace().next().unwrap_or_default())
            .replace("@LIBRARIES@", libraries);
        put(&root.join("DEBIAN/control"), control, 0o644)?;
        put(&root.join("DEBIAN/postinst"), POSTINST, 0o755)?;
        put(&root.join("DEBIAN/prerm"), PRERM, 0o755)?;
        let name = format!("skep_{}_{}.deb", self.version, self.arch.name());
        let mut dpkg = Command::new("dpkg-deb");
        dpkg.args([
            "--root-owner-group",
            "-Zzstd",
            &format!("-z{}", self.level * 2),
            "--build",
        ]);
        read(dpkg.arg(&root).arg(self.out.join(&name))).map(|_| name)
    }

    fn rpm(&self) -> Result<String> {
        let top = self.work.path().join("rpm");
        self.fill(&top.join("files/usr"), false)?;
        copy_units(&top.join("files/usr/lib"))?;
        let spec = include_str!("../../deploy/rpm/skep.spec")
            .replace("@VERSION@", &self.package_version())
            .replace("@POSTINST@", &POSTINST.replace('%', "%%"))
            .replace("@PRERM@", &PRERM.replace('%', "%%"));
        put(&top.join("skep.spec"), spec, 0o644)?;
        let name = format!("skep-{}-1.{}.rpm", self.version, self.arch.machine());
        let mut rpm = Command::new("rpmbuild");
        rpm.args([
            "--quiet",
            "-bb",
            "--target",
            &format!("{}-linux", self.arch.machine()),
        ]);
        let macros = [
            format!("_topdir {}", top.display()),
            format!("_dbpath {}/db", top.display()),
            format!("_rpmdir {}", self.out.display()),
            format!("_build_name_fmt {name}"),
            format!("_binary_payload w{}.zstdio", self.level * 2),
        ];
        rpm.args(
            macros
                .iter()
                .flat_map(|definition| ["--define", definition]),
        );
        read(rpm.arg(top.join("skep.spec"))).map(|_| name)
    }

    /// Builds the archive, which unpacks into `/usr/local`.
    fn archive(&self) -> Result<String> {
        let root = self.work.path().join("archive");
        self.fill(&root, false)?;
        copy_units(&root.join("share/doc/skep"))?;
        let name = format!("skep-{}-linux-{}.tar.gz", self.version, self.arch.name());
        let mut tar = Command::new("tar");
        tar.args([
            "--create",
            "--sort=name",
            "--owner=0",
            "--group=0",
            "--numeric-owner",
        ]);
        tar.arg(format!("--use-compress-program=gzip -n{}", self.level))
            .arg("--file")
            .arg(self.out.join(&name));
        let parts = ["bin", "lib", "share"]
            .into_iter()
            .filter(|part| root.join(part).exists());
        shell::run(tar.arg("--directory").arg(&root).args(parts)).map(|()| name)
    }

    /// For dpkg and RPM, only a tilde sorts before the release. File names keep the hyphen,
    /// because GitHub renames a release's files that have a tilde.
    fn package_version(&self) -> String {
        self.version.replacen('-', "~", 1)
    }

    /// Installs the binaries, symbols, completions, man pages and licence below `prefix`.
    fn fill(&self, prefix: &Path, is_debian: bool) -> Result<()> {
        fs::create_dir_all(prefix)?;
        shell::run(
            Command::new("cp")
                .args(["--archive", "--link"])
                .arg(self.work.path().join("common/."))
                .arg(prefix),
        )?;
        for link in ["kubectl-skep", "kubectl_complete-skep"] {
            std::os::unix::fs::symlink("skep", prefix.join("bin").join(link))?;
        }
        for (shell, debian, local) in COMPLETIONS {
            let script = read(self.arch.command(&self.skep()).args(["completion", shell]))?;
            put(
                &prefix
                    .join("share")
                    .join(if is_debian { debian } else { local }),
                script,
                0o644,
            )?;
        }
        Ok(())
    }
}

fn copy_units(to: &Path) -> Result<()> {
    for unit in fs::read_dir(paths::root().join("deploy/systemd"))? {
        let unit = unit?;
        put(
            &to.join("systemd/system").join(unit.file_name()),
            fs::read(unit.path())?,
            0o644,
        )?;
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
