//! Builds container images and fetches binaries from Debian packages, for tests with third-party
//! software. Nothing is installed on this machine.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::image::{self, Entry, Image, Layer};
use crate::paths;
use crate::shell::{read, run, say};

/// An image and its packages.
#[derive(Debug)]
pub(crate) struct Recipe {
    pub(crate) name: &'static str,
    pub(crate) packages: &'static [&'static str],
}

const RECIPES: [Recipe; 5] = [
    Recipe {
        name: "docker.io/library/debian-postgresql:15",
        packages: &["postgresql-15"],
    },
    Recipe {
        name: "docker.io/library/debian-redis:7",
        packages: &["redis-server"],
    },
    Recipe {
        name: "docker.io/library/debian-nginx:1",
        packages: &["nginx-light", "libnginx-mod-stream"],
    },
    Recipe {
        name: "docker.io/library/debian-node-exporter:1",
        packages: &["prometheus-node-exporter"],
    },
    Recipe {
        name: "docker.io/library/debian-registry:2",
        packages: &["docker-registry"],
    },
];

const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// The Debian release with containerd 2, and the major version. Debian keeps only the newest
/// version of a package, so an exact one would disappear.
const CONTAINERD: (&str, &str) = ("forky", "2");

const PATH: &str = "PATH=/usr/lib/postgresql/15/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The users that the packages' maintainer scripts would create.
const USERS: &str = "\
root:x:0:0:root:/root:/bin/sh
www-data:x:33:33:www-data:/var/www:/usr/sbin/nologin
redis:x:998:998::/var/lib/redis:/usr/sbin/nologin
postgres:x:999:999::/var/lib/postgresql:/bin/sh
nobody:x:65534:65534:nobody:/nonexistent:/usr/sbin/nologin
";

/// Excluded paths. Perl is only for maintainer scripts, and LLVM only for PostgreSQL's JIT.
const LEFT_OUT: [&str; 9] = [
    "usr/share/doc",
    "usr/share/man",
    "usr/share/locale",
    "usr/share/i18n",
    "usr/*perl*",
    "usr/lib/*/libLLVM*",
    "usr/lib/*/libz3*",
    "usr/lib/postgresql/*/llvmjit*",
    "usr/lib/postgresql/*/bitcode",
];

/// Returns the directory with `etcd` and `etcdctl`, for tests of the store's protocol: the one in
/// `SKEP_ETCD`, or Debian's.
pub(crate) fn etcd() -> Result<PathBuf> {
    if let Some(programs) = std::env::var_os("SKEP_ETCD") {
        return Ok(std::path::absolute(programs)?);
    }
    let directory = paths::cache().join("tools/etcd");
    let programs = directory.join("usr/bin");
    if !programs.join("etcdctl").exists() || !programs.join("etcd").exists() {
        let downloads = tempfile::tempdir_in(paths::cache())?;
        let mut download = Command::new("apt-get");
        run(download
            .args(["-qq", "download", "etcd-server", "etcd-client"])
            .current_dir(downloads.path()))?;
        for archive in fs::read_dir(downloads.path())? {
            run(Command::new("dpkg-deb")
                .arg("--extract")
                .arg(archive?.path())
                .arg(&directory))?;
        }
    }
    Ok(programs)
}

/// Returns the directory with containerd 2, which only Debian's next release has: the one in
/// `SKEP_CONTAINERD`, or [`CONTAINERD`].
pub(crate) fn containerd() -> Result<PathBuf> {
    if let Some(programs) = std::env::var_os("SKEP_CONTAINERD") {
        return Ok(std::path::absolute(programs)?);
    }
    let (release, version) = CONTAINERD;
    let directory = paths::cache().join(format!("tools/containerd-{version}"));
    if !directory.exists() {
        let work = tempfile::tempdir_in(paths::cache())?;
        let site = read(Command::new("apt-get").args([
            "indextargets",
            "--format=$(SITE)",
            "Origin: Debian",
            "Label: Debian",
        ]))?;
        let site = site.lines().next().context("apt has no Debian source")?;
        fs::write(
            work.path().join("sources.list"),
            format!("deb [signed-by={KEYRING}] {site} {release} main\n"),
        )?;
        fs::create_dir_all(work.path().join("lists/partial"))?;
        for verb in [
            &["update"][..],
            &["download", &format!("containerd={version}.*")],
        ] {
            let mut apt = Command::new("apt-get");
            for (option, file) in [
                ("Etc::SourceList", "sources.list"),
                ("Etc::SourceParts", "none"),
                ("State::Lists", "lists"),
                ("Cache", "."),
            ] {
                apt.arg(format!(
                    "-oDir::{option}={}",
                    work.path().join(file).display()
                ));
            }
            run(apt.arg("-qq").args(verb).current_dir(work.path())).context(
                "download containerd 2 (or set SKEP_CONTAINERD to a directory with its binaries)",
            )?;
        }
        run(Command::new("sh")
            .args(["-c", "dpkg-deb --extract containerd_*.deb root"])
            .current_dir(work.path()))?;
        fs::create_dir_all(paths::cache().join("tools"))?;
        fs::rename(work.path().join("root/usr/bin"), &directory)?;
    }
    Ok(directory)
}

/// Returns a root directory with a package and its dependencies.
pub(crate) fn root(package: &str) -> Result<PathBuf> {
    let root = paths::cache().join("tools").join(package);
    if !root.exists() {
        let downloads = tempfile::tempdir_in(paths::cache())?;
        download(&[package], downloads.path())?;
        let unpacked = downloads.path().join("root");
        for archive in closure(&[package])? {
            run(Command::new("dpkg-deb")
                .arg("--extract")
                .arg(downloads.path().join(archive))
                .arg(&unpacked))?;
        }
        fs::rename(unpacked, &root)?;
    }
    Ok(root)
}

/// Returns a layer with packages and their dependencies.
pub(crate) fn layer(packages: &[&str]) -> Result<Layer> {
    let downloads = tempfile::tempdir_in(paths::cache())?;
    download(packages, downloads.path())?;
    unpack(
        closure(packages)?
            .iter()
            .map(|file| downloads.path().join(file)),
    )
}

/// Returns the archive with the images of the end-to-end tests.
pub(crate) fn archive() -> Result<PathBuf> {
    images("debian", &RECIPES)
}

/// Returns the archive with a TURN server.
pub(crate) fn coturn() -> Result<PathBuf> {
    images(
        "coturn",
        &[Recipe {
            name: "localhost/debian-coturn:4",
            packages: &["coturn"],
        }],
    )
}

/// Returns the archive with HAProxy and a verifier of OIDC tokens.
pub(crate) fn add_ons() -> Result<PathBuf> {
    images(
        "add-ons",
        &[
            Recipe {
                name: "localhost/debian-haproxy:2",
                packages: &["haproxy"],
            },
            Recipe {
                name: "localhost/debian-pyjwt:2",
                packages: &["python3-jwt", "python3-cryptography"],
            },
        ],
    )
}

/// Returns an archive of images. Builds it if it is missing or Debian has newer packages.
pub(crate) fn images(name: &str, recipes: &[Recipe]) -> Result<PathBuf> {
    let directory = paths::images().join(name);
    let archive = directory.join(format!("{name}.tar"));
    let stamp = directory.join("packages.txt");
    if archive.exists()
        && fs::read_to_string(&stamp)
            .is_ok_and(|text| contents(recipes).is_ok_and(|now| now == text))
    {
        return Ok(archive);
    }
    say("building images from Debian packages");
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    make(&archive, recipes)?;
    fs::write(&stamp, contents(recipes)?)?;
    Ok(archive)
}

/// Lists the recipes' packages with their versions, one per line.
pub(crate) fn versions(recipes: &[Recipe]) -> Result<String> {
    let all = packages(recipes);
    let files = closure(&all)?;
    let versions = files
        .iter()
        .filter_map(|file| file.rsplit_once('_')?.0.split_once('_'));
    let own = versions.filter(|(name, _)| all.contains(name));
    Ok(own
        .map(|(name, version)| format!("{name} {}", version.replace("%3a", ":")))
        .collect::<Vec<_>>()
        .join("\n"))
}

fn packages(recipes: &[Recipe]) -> Vec<&str> {
    recipes
        .iter()
        .flat_map(|recipe| recipe.packages)
        .copied()
        .collect()
}

/// Describes the images' contents, to detect changes.
fn contents(recipes: &[Recipe]) -> Result<String> {
    Ok(format!(
        "{recipes:?}\n{PATH}\n{USERS}\n{LEFT_OUT:?}\n{:?}",
        closure(&packages(recipes))?
    ))
}

/// Each image has busybox, the packages that all images need, its own packages, and the users.
fn make(archive: &Path, recipes: &[Recipe]) -> Result<()> {
    let downloads = tempfile::tempdir_in(paths::cache())?;
    recipes
        .iter()
        .try_for_each(|recipe| download(recipe.packages, downloads.path()))?;
    let closures = recipes
        .iter()
        .map(|recipe| closure(recipe.packages))
        .collect::<Result<Vec<_>>>()?;
    let shared = closures
        .iter()
        .skip(1)
        .fold(closures[0].clone(), |shared, files| &shared & files);
    let layer =
        |files: &BTreeSet<String>| unpack(files.iter().map(|file| downloads.path().join(file)));
    let busybox = Layer::new(image::busybox()?)?;
    let base = layer(&shared)?;
    let users = Layer::new(vec![Entry::text("etc/passwd", USERS)])?;
    let own = closures
        .iter()
        .map(|files| layer(&(files - &shared)))
        .collect::<Result<Vec<_>>>()?;
    let layers: Vec<_> = own
        .iter()
        .map(|own| [&busybox, &base, own, &users])
        .collect();
    let shell = Image {
        cmd: &["sh"],
        env: &[PATH],
        ..Image::default()
    };
    let images = recipes.iter().zip(&layers).map(|(recipe, layers)| Image {
        name: recipe.name,
        layers,
        ..shell
    });
    image::write(archive, &images.collect::<Vec<_>>())
}

/// Returns the archive names of these packages and their transitive dependencies.
fn closure(packages: &[&str]) -> Result<BTreeSet<String>> {
    // 'http://…/redis-server_5%3a7.0.15-1_amd64.deb' redis-server_5%3a7.0.15-1_amd64.deb 73908 …
    // apt omits archives that are already in the directory.
    let listed = read(
        apt(Path::new("/nonexistent"))
            .arg("--print-uris")
            .args(packages),
    )
    .context("apt-get update")?;
    Ok(listed
        .lines()
        .filter_map(|line| line.split(' ').nth(1))
        .map(str::to_owned)
        .collect())
}

fn download(packages: &[&str], to: &Path) -> Result<()> {
    fs::create_dir_all(to.join("partial"))?;
    let mut download = apt(to);
    download.args(["--yes", "--download-only"]).args(packages);
    // Debian removes old versions, which a stale package index still lists.
    run(&mut download).or_else(|_| {
        run(Command::new("apt-get").args(["-qq", "update"]))?;
        run(&mut download)
    })
}

/// Returns an `apt-get install` that assumes an empty system, and downloads to `archives`.
fn apt(archives: &Path) -> Command {
    let mut command = Command::new("apt-get");
    command.args([
        "install",
        "-qq",
        "--no-install-recommends",
        "--option",
        "Dir::State::status=/dev/null",
    ]);
    command
        .arg("--option")
        .arg(format!("Dir::Cache::archives={}", archives.display()));
    command
}

/// One layer with the files of all these packages.
fn unpack(archives: impl Iterator<Item = PathBuf>) -> Result<Layer> {
    let work = tempfile::tempdir_in(paths::cache())?;
    let root = work.path().join("root");
    let packed = work.path().join("layer.tar");
    fs::create_dir(&root)?;
    for archive in archives {
        run(Command::new("dpkg-deb")
            .arg("--extract")
            .arg(archive)
            .arg(&root))?;
    }
    let mut tar = Command::new("tar");
    tar.args([
        "--create",
        "--sort=name",
        "--mtime=@0",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
    ]);
    tar.args(LEFT_OUT.map(|path| format!("--exclude=./{path}")));
    run(tar
        .arg("--file")
        .arg(&packed)
        .arg("--directory")
        .arg(&root)
        .arg("."))?;
    Ok(Layer::from_archive(fs::read(&packed)?))
}
