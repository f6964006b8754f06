//! Compiles the pause binary. It is statically linked, so its image needs no other file.

use std::env;
use std::path::Path;
use std::process::Command;

const SOURCE: &str = "src/pause/program.rs";

fn main() {
    println!("cargo::rerun-if-changed={SOURCE}");
    let from_cargo = |name| env::var_os(name).expect("cargo sets it for build scripts");
    let mut rustc = Command::new(from_cargo("RUSTC"));
    rustc
        .args([SOURCE, "--edition=2024", "--target"])
        .arg(from_cargo("TARGET"));
    rustc.args([
        "-Copt-level=s",
        "-Cpanic=abort",
        "-Cstrip=symbols",
        "-Ctarget-feature=+crt-static",
    ]);
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    let status = rustc
        .arg("-o")
        .arg(Path::new(&from_cargo("OUT_DIR")).join("pause"))
        .status();
    assert!(
        status.is_ok_and(|status| status.success()),
        "{SOURCE} does not compile; it needs a static C library"
    );
}
