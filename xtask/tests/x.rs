//! Tests of the script `./x`, on a workspace with two small crates.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

/// Writes a checkout whose `xtask` prints `name` twice: as its own constant, and as a library's.
fn write_checkout(root: &Path, name: &str) -> Result<()> {
    let package = |name: &str| format!("[package]\nname = '{name}'\nedition = '2024'\n");
    let files = [
        ("x", include_str!("../../x").to_owned()),
        ("Cargo.toml", package("xtask") + "[workspace]\n[dependencies]\nskep-lib.path = 'lib'\n"),
        ("src/main.rs", format!(r#"fn main() {{ print!("{name} {{}}", skep_lib::NAME) }}"#)),
        ("lib/Cargo.toml", package("skep-lib")),
        ("lib/src/lib.rs", format!(r#"pub const NAME: &str = "{name}";"#)),
    ];
    fs::create_dir_all(root.join("src"))?;
    fs::create_dir_all(root.join("lib/src"))?;
    for (path, content) in files {
        fs::write(root.join(path), content)?;
    }
    stdout(Command::new("cargo").args(["generate-lockfile", "--offline"]).current_dir(root)).map(drop)
}

fn stdout(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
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
        stdout(Command::new("sh").arg(script).arg("help").env("CARGO_TARGET_DIR", &target))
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
