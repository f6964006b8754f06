//! Builds the container images for the demo and the tests from this machine's binaries.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
pub(crate) use skep_oci::{Entry, Image, Layer, digest, write};

use crate::build::{self, Profile};
use crate::paths;
use crate::shell::{read, run};

/// Writes the demo's image archives from the last build, and returns their paths.
pub(crate) fn archives(profile: Profile) -> Result<Vec<PathBuf>> {
    archives_beside(&build::skep(profile))
}

/// The same from the `skep-echo` next to a `skep` binary.
pub(crate) fn archives_beside(skep: &Path) -> Result<Vec<PathBuf>> {
    let echo = [&Layer::new(program(
        &skep.with_file_name("skep-echo"),
        "skep-echo",
        0o755,
    )?)?];
    let busybox = Layer::new(busybox()?)?;
    let resolvers = Layer::new(resolvers()?)?;
    let busybox = [&busybox];
    let resolvers = [busybox[0], &resolvers];
    let server = Image {
        entrypoint: &["/skep-echo"],
        layers: &echo,
        ..Image::default()
    };
    let images = [
        Image {
            name: "docker.io/library/skep-pause:1",
            entrypoint: &["/skep-echo", "pause"],
            ..server
        },
        Image {
            name: "docker.io/library/skep-echo:v1",
            env: &["RELEASE=v1"],
            ..server
        },
        Image {
            name: "docker.io/library/skep-echo:v2",
            env: &["RELEASE=v2"],
            ..server
        },
        Image {
            name: "docker.io/library/busybox:1",
            cmd: &["sh"],
            env: &["PATH=/bin"],
            layers: &busybox,
            ..Image::default()
        },
        Image {
            name: "docker.io/library/skep-resolvers:1",
            cmd: &["sh"],
            env: &["PATH=/bin"],
            layers: &resolvers,
            ..Image::default()
        },
    ];
    let directory = paths::images();
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))?;
    let write_one = |image: &Image| {
        let short_name = image
            .name
            .rsplit('/')
            .next()
            .unwrap_or(image.name)
            .replace(':', "-");
        let path = directory.join(format!("{short_name}.tar"));
        write(&path, &[*image]).map(|()| path)
    };
    images.iter().map(write_one).collect()
}

/// Returns a host binary and its shared libraries, which keep their paths.
pub(crate) fn program(from: &Path, path: &str, mode: u32) -> Result<Vec<Entry>> {
    let mut entries = vec![Entry::copy(from, path, mode)?];
    if is_static(from)? {
        return Ok(entries);
    }
    // `libc.so.6 => /lib/x86_64-linux-gnu/libc.so.6 (0x…)`, and the loader's path without an arrow.
    let libraries = read(Command::new("ldd").arg(from))?;
    for library in libraries
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
    {
        entries.push(Entry::copy(
            Path::new(library),
            library.trim_start_matches('/'),
            0o755,
        )?);
    }
    Ok(entries)
}

/// Whether a binary is statically linked.
pub(crate) fn is_static(program: &Path) -> Result<bool> {
    Ok(!read(
        Command::new("readelf")
            .arg("--program-headers")
            .arg(program),
    )?
    .contains("INTERP"))
}

/// Busybox and a link for each of its applets, in `/bin`.
pub(crate) fn busybox() -> Result<Vec<Entry>> {
    let path = Path::new("/bin/busybox");
    let mut entries =
        vec![Entry::copy(path, "bin/busybox", 0o755).context("apt-get install busybox-static")?];
    let applets = read(Command::new(path).arg("--list"))?;
    let links = applets.lines().filter(|name| *name != "busybox");
    entries.extend(links.map(|name| Entry::Link {
        path: format!("bin/{name}"),
        target: "busybox".into(),
    }));
    entries.push(Entry::text("etc/passwd", "root:x:0:0:root:/root:/bin/sh\n"));
    Ok(entries)
}

/// Builds `lookup-glibc` and `lookup-musl`, which resolve a name with the respective C library.
fn resolvers() -> Result<Vec<Entry>> {
    let directory = tempfile::tempdir()?;
    let compile = |compiler: &str, flag: &str, name: &str| -> Result<PathBuf> {
        let binary = directory.path().join(name);
        run(Command::new(compiler)
            .args(["-O1", flag, "tests/e2e/lookup.c", "-o"])
            .arg(&binary))
        .context("apt-get install gcc musl-tools")?;
        Ok(binary)
    };
    let mut entries = program(
        &compile("gcc", "-Wall", "lookup-glibc")?,
        "bin/lookup-glibc",
        0o755,
    )?;
    entries.push(Entry::copy(
        &compile("musl-gcc", "-static", "lookup-musl")?,
        "bin/lookup-musl",
        0o755,
    )?);
    Ok(entries)
}
