//! Builds the suite's images from this host's binaries, from `agnhost` (the Kubernetes test
//! server), and from binaries next to it that are named after an image.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::build::{self, Profile};
use crate::image::{self, Entry, Image, Layer};
use crate::shell::read;

/// Binaries that tests run in containers, besides the busybox applets.
const PROGRAMS: [&str; 7] = ["bash", "curl", "dig", "getent", "nc", "ss", "wget"];
const PATH: &str = "PATH=/usr/local/bin:/usr/bin:/bin";
/// The users of `agnhost`. Other images have no names for the groups that tests choose.
const USERS: &str = "\
root:x:0:0:root:/root:/bin/sh
user-defined-in-image:x:1000:1000::/:/bin/sh
";
const GROUPS: &str = "\
root:x:0:
user-defined-in-image:x:1000:
group-defined-in-image:x:50000:user-defined-in-image
";

/// Writes all images that can be built into one archive.
pub(super) fn write(path: &Path, names: &[String], agnhost: &Path) -> Result<()> {
    let busybox = Layer::new(image::busybox()?)?;
    let tools = Layer::new(tools()?)?;
    let server = Layer::new(server(agnhost)?)?;
    let directory = agnhost.parent().context("agnhost has no directory")?;
    let [kitten, nautilus] = ["kitten", "nautilus"].map(|name| {
        let data = Entry::text("data.json", &format!("{{\"image\": \"{name}.jpg\"}}\n"));
        // The test of image volumes reads this file of upstream's base image.
        Layer::new(vec![
            data,
            Entry::text("etc/os-release", "NAME=\"Alpine Linux\"\n"),
        ])
    });
    let kitten = kitten?;
    let nautilus = nautilus?;
    // Setuid root, unless the container forbids privilege escalation.
    let id = Layer::new(image::program(
        Path::new("/usr/bin/id"),
        "usr/local/bin/id",
        0o4755,
    )?)?;
    let pause = Layer::new(image::program(
        &build::binary("skep-echo", Profile::Dev),
        "skep-echo",
        0o755,
    )?)?;

    let shell = Image {
        cmd: &["sh"],
        env: &[PATH],
        layers: &[&busybox, &tools],
        ..Image::default()
    };
    let agnhost = Image {
        entrypoint: &["/agnhost"],
        cmd: &["pause"],
        layers: &[&busybox, &tools, &server],
        ..shell
    };
    let web = Image {
        cmd: &["test-webserver"],
        ..agnhost
    };
    let kitten = Image {
        layers: &[&busybox, &tools, &server, &kitten],
        ..web
    };
    let nautilus = Image {
        layers: &[&busybox, &tools, &server, &nautilus],
        ..web
    };
    let effective_user = ["sh", "-c", "echo Effective uid: $(id -u)"];
    let nonewprivs = Image {
        cmd: &effective_user,
        layers: &[&busybox, &tools, &id],
        ..shell
    };
    let pause = Image {
        entrypoint: &["/skep-echo", "pause"],
        layers: &[&pause],
        ..Image::default()
    };
    let mut programs = BTreeMap::new();
    for name in names.iter().filter_map(|name| short_name(name)) {
        let path = directory.join(name);
        if path.exists() {
            // `ldd` fails for static binaries.
            let mut entries = image::program(&path, name, 0o755)
                .or_else(|_| Ok::<_, anyhow::Error>(vec![Entry::copy(&path, name, 0o755)?]))?;
            // Some tests use this path.
            entries.push(Entry::Link {
                path: format!("usr/local/bin/{name}"),
                target: format!("/{name}"),
            });
            programs.insert(name, (format!("/{name}"), Layer::new(entries)?));
        }
    }
    let programs: BTreeMap<&str, ([&str; 1], [&Layer; 3])> = programs
        .iter()
        .map(|(name, (path, layer))| (*name, ([path.as_str()], [&busybox, &tools, layer])))
        .collect();
    let image = |name: &str| match short_name(name)? {
        "agnhost" => Some(agnhost),
        "busybox" | "glibc-dns-testing" | "jessie-dnsutils" => Some(shell),
        "httpd" | "nginx" => Some(web),
        "kitten" => Some(kitten),
        "nautilus" => Some(nautilus),
        "nonewprivs" => Some(nonewprivs),
        "nonroot" => Some(Image {
            user: "1234",
            ..shell
        }),
        "pause" => Some(pause),
        other => programs.get(other).map(|(entrypoint, layers)| Image {
            entrypoint,
            layers,
            env: &[PATH],
            ..Image::default()
        }),
    };
    let images: Vec<Image> = names
        .iter()
        .filter_map(|name| {
            Some(Image {
                name,
                ..image(name)?
            })
        })
        .collect();
    image::write(path, &images)
}

/// Returns e.g. `pause`. Images from other registries are meant to be missing or private.
fn short_name(image: &str) -> Option<&str> {
    image
        .strip_prefix("registry.k8s.io/")?
        .rsplit('/')
        .next()?
        .split(':')
        .next()
}

fn tools() -> Result<Vec<Entry>> {
    let mut entries = vec![
        Entry::text("etc/nsswitch.conf", "hosts: files dns\n"),
        Entry::Directory {
            path: "var/tmp".into(),
            mode: 0o1777,
        },
        // Debian's busybox drops variables with a dash in their names. Its shell stays `/bin/sh`.
        Entry::Link {
            path: "usr/bin/sh".into(),
            target: "bash".into(),
        },
        // Some tests use this path.
        Entry::Link {
            path: "bin/bash".into(),
            target: "/usr/bin/bash".into(),
        },
    ];
    for name in PROGRAMS {
        let program = image::program(
            &Path::new("/usr/bin").join(name),
            &format!("usr/bin/{name}"),
            0o755,
        );
        entries.extend(program.with_context(|| format!("find {name}: ./x lists the packages"))?);
    }
    Ok(entries)
}

fn server(agnhost: &Path) -> Result<Vec<Entry>> {
    let directory = tempfile::tempdir()?;
    let certificate = directory.path().join("certificate");
    let key = directory.path().join("key");
    let mut openssl = Command::new("openssl");
    openssl.args([
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-days",
        "3650",
        "-subj",
        "/CN=localhost",
    ]);
    read(
        openssl
            .arg("-keyout")
            .arg(&key)
            .arg("-out")
            .arg(&certificate),
    )?;
    let coredns = agnhost.with_file_name("coredns");
    let coredns = if coredns.exists() {
        vec![Entry::copy(&coredns, "coredns", 0o755)?]
    } else {
        Vec::new()
    };
    let mut entries = vec![
        Entry::text("etc/passwd", USERS),
        Entry::text("etc/group", GROUPS),
        Entry::copy(agnhost, "agnhost", 0o755)?,
        // The same binary under another name, for tests that override an image's command.
        Entry::Link {
            path: "agnhost-2".into(),
            target: "agnhost".into(),
        },
        // Busybox's shell would run busybox's own nc and wget.
        Entry::Link {
            path: "bin/sh".into(),
            target: "/usr/bin/bash".into(),
        },
        Entry::Directory {
            path: "uploads".into(),
            mode: 0o755,
        },
        Entry::copy(&certificate, "localhost.crt", 0o644)?,
        Entry::copy(&key, "localhost.key", 0o644)?,
    ];
    entries.extend(coredns);
    Ok(entries)
}
