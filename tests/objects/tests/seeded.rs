//! A short run of the object fuzzer. It has no large objects, which take minutes in the development
//! build.

use skep_fuzz_objects::{Options, run};

#[test]
fn generated_objects_disturb_nobody() -> anyhow::Result<()> {
    run(&Options { objects: 2_000, seed: 1, large: 0, kinds: Vec::new(), workers: 8, name: "e2e-fuzz".to_owned() })
        .map(drop)
}
