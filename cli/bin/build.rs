//! Passes arguments to the linker.

use std::env;

fn main() {
    // A file from `./x package`, with arguments that only this binary needs.
    println!("cargo::rerun-if-env-changed=SKEP_LINKER_ARGUMENTS");
    if let Ok(file) = env::var("SKEP_LINKER_ARGUMENTS") {
        println!("cargo::rustc-link-arg-bins=-Wl,@{file}");
    }
}
