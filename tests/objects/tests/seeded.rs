//! A short run of the object fuzzer.

use skep_fuzz_objects::{Options, run};

#[test]
fn generated_objects_disturb_nobody() -> anyhow::Result<()> {
    run(&Options { objects: 2_000, seed: 1, large: 1, name: "e2e-fuzz".to_owned() }).map(drop)
}
