//! Fuzz targets for the decoders of untrusted bytes, in one binary. See
//! `docs/development/fuzzing.md`.
//!
//! `SKEP_FUZZ_TARGET` selects the target; without it, the binary lists them. If `SKEP_FUZZ_CORPUS`
//! names a directory, the target's seeds are written there first. All arguments are libFuzzer's.
//!
//! Decoders that are private to a crate with many dependencies are included by their path.

#![no_main]

mod cel;
mod certificate;
mod network;
mod object;
mod snapshot;
mod text;

use std::path::Path;
use std::sync::OnceLock;

// The included BGP module expects these at the crate root.
use skep_bgp::{Community, Settings};

/// The stack of a Tokio worker thread.
const STACK_BYTES: usize = 2 << 20;

/// A target: its name, its check, and valid inputs to start from.
type Target = (&'static str, fn(&[u8]), fn() -> Vec<Vec<u8>>);

const TARGETS: [Target; 13] = [
    ("protobuf", object::protobuf, object::protobuf_seeds),
    ("patches", object::patch, object::patch_seeds),
    ("schemas", object::custom, object::custom_seeds),
    ("selectors", text::selector, text::selector_seeds),
    ("quantities", text::quantity, text::quantity_seeds),
    ("cel", cel::expression, cel::seeds),
    ("cron", text::cron, text::cron_seeds),
    ("spdy", network::spdy, network::spdy_seeds),
    ("websocket", network::websocket, network::websocket_seeds),
    ("dns", network::dns, network::dns_seeds),
    ("bgp", network::bgp, network::bgp_seeds),
    ("snapshots", snapshot::read, snapshot::seeds),
    ("certificates", certificate::request, certificate::seeds),
];

static CHECK: OnceLock<fn(&[u8])> = OnceLock::new();

libfuzzer_sys::fuzz_target!(init: select(), |input: &[u8]| {
    stacker::grow(STACK_BYTES, || CHECK.wait()(input));
});

fn select() {
    let Ok(wanted) = std::env::var("SKEP_FUZZ_TARGET") else {
        TARGETS.iter().for_each(|(name, ..)| println!("{name}"));
        std::process::exit(0);
    };
    let (_, check, seeds) = TARGETS
        .into_iter()
        .find(|(name, ..)| *name == wanted)
        .expect("the target exists");
    CHECK.get_or_init(|| check);
    if let Some(corpus) = std::env::var_os("SKEP_FUZZ_CORPUS") {
        for (number, seed) in seeds().into_iter().enumerate() {
            std::fs::write(Path::new(&corpus).join(format!("seed-{number}")), seed)
                .expect("the corpus is writable");
        }
    }
    handle_signals_on_own_stack();
}

/// libFuzzer can save an input that overflows the stack only if its handler has another stack.
fn handle_signals_on_own_stack() {
    let memory = vec![0_u8; 1 << 20].leak();
    let stack = libc::stack_t {
        ss_sp: memory.as_mut_ptr().cast(),
        ss_flags: 0,
        ss_size: memory.len(),
    };
    // SAFETY: the memory is never freed, and nothing else uses it.
    let result = unsafe { libc::sigaltstack(&stack, std::ptr::null_mut()) };
    assert_eq!(result, 0);
}

fn seeds_of(texts: &[&str]) -> Vec<Vec<u8>> {
    texts.iter().map(|text| text.as_bytes().to_vec()).collect()
}
