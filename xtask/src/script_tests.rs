//! Tests of the script `./x`, and of the install script.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

/// Writes a checkout whose `xtask` prints `name` twice: as its own constant, and as a library's.
fn write_checkout(root: &Path, name: &str) -> Result<()> {
    let package = |name: &str| format!("[package]\nname = '{name}'\nedition = '2024'\n");
    let files = [
        ("x", include_str!("../../x").to_owned()),
        (
            "Cargo.toml",
            package("xtask") + "[workspace]\n[dependencies]\nskep-lib.path = 'lib'\n",
        ),
        (
            "src/main.rs",
            format!(r#"fn main() {{ print!("{name} {{}}", skep_lib::NAME) }}"#),
        ),
        ("lib/Cargo.toml", package("skep-lib")),
        (
            "lib/src/lib.rs",
            format!(r#"pub const NAME: &str = "{name}";"#),
        ),
    ];
    fs::create_dir_all(root.join("src"))?;
    fs::create_dir_all(root.join("lib/src"))?;
    for (path, content) in files {
        fs::write(root.join(path), content)?;
    }
    stdout(
        Command::new("cargo")
            .args(["generate-lockfile", "--offline"])
            .current_dir(root),
    )
    .map(drop)
}

fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

#[test]
fn checkouts_that_share_a_cache_run_their_own_code() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().join("target");
    // Both are older than the first build, so cargo sees no change in either.
    for name in ["first", "second"] {
        write_checkout(&directory.path().join(name), name)?;
    }
    let run = |name: &str| {
        let script = directory.path().join(name).join("x");
        stdout(
            Command::new("sh")
                .arg(script)
                .arg("help")
                .env("CARGO_TARGET_DIR", &target),
        )
    };
    for name in ["first", "second", "first"] {
        assert_eq!(run(name)?, format!("{name} {name}"));
    }

    let built = || fs::metadata(target.join("debug/xtask"))?.modified();
    let before = built()?;
    run("first")?;
    assert_eq!(built()?, before, "the same checkout was compiled again");
    Ok(())
}

#[test]
fn the_install_script_installs_only_what_it_has_verified() -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/install-script.sh");
    stdout(Command::new("sh").arg(script)).map(drop)
}

/// Commands that describe a suitable Debian host without packages. `apt-get install` ends the run.
const HOST: [(&str, &str); 9] = [
    ("id", "echo 0"),
    ("unshare", "true"),
    ("grep", "true"),
    ("cat", "echo max"),
    ("uname", "[ $1 = -s ] && echo Linux || echo 6.1.0"),
    ("df", "echo; echo disk 0 0 99000000"),
    ("dpkg-query", "false"),
    ("apt-get", "echo apt-get $* >&2; [ $2 = update ]"),
    ("cargo", "false"),
];

/// Returns the messages of `./x demo` on a [`HOST`] with further commands.
fn demo_with(commands: &[(&str, &str)]) -> Result<String> {
    let directory = tempfile::tempdir()?;
    for (name, script) in HOST
        .iter()
        .chain(commands)
        .chain(&[("x", include_str!("../../x"))])
    {
        fs::write(directory.path().join(name), format!("#!/bin/sh\n{script}"))?;
        fs::set_permissions(
            directory.path().join(name),
            fs::Permissions::from_mode(0o755),
        )?;
    }
    let mut x = Command::new(directory.path().join("x"));
    x.arg("demo")
        .env_clear()
        .env("HOME", directory.path())
        .env("SKEP_CACHE_DIR", directory.path());
    let output = x
        .env(
            "PATH",
            format!("{}:/usr/bin:/bin", directory.path().display()),
        )
        .output()?;
    ensure!(!output.status.success());
    Ok(String::from_utf8(output.stderr)?)
}

#[test]
fn an_unsuitable_host_gets_the_reason_before_anything_is_installed() -> Result<()> {
    for (command, reason) in [
        (("id", "echo 1000"), "a cluster needs root"),
        (("unshare", "false"), "cannot create namespaces"),
        (("uname", "echo Darwin"), "needs Linux"),
        (
            (
                "uname",
                "[ $1 = -s ] && echo Linux || echo 5.15.0-9-generic",
            ),
            "Linux 5.15.0-9-generic is too old",
        ),
        (
            ("grep", "[ $3 != /proc/filesystems ]"),
            "the kernel has no eBPF",
        ),
        (
            ("grep", "[ $3 != /proc/self/mounts ]"),
            "no writable cgroup v2",
        ),
        (("cat", "echo 1073741824"), "has 1024 MiB of memory"),
        (("df", "echo; echo disk 0 0 2097152"), "has 2 GiB free"),
    ] {
        let messages = demo_with(&[command])?;
        assert!(
            messages.contains(reason) && !messages.contains("apt-get"),
            "{reason}: {messages}"
        );
    }
    Ok(())
}

#[test]
fn a_runtime_from_another_package_is_kept() -> Result<()> {
    let messages = demo_with(&[("containerd", ""), ("runc", "")])?;
    assert!(messages.contains("apt-get -qq install"), "{messages}");
    assert!(
        !messages.contains("containerd") && !messages.contains("runc"),
        "{messages}"
    );
    Ok(())
}
