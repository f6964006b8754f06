#!/bin/sh
# tracing 0.1.44 (tracing-core 0.1.36): `set_default` gives one thread a subscriber. If another thread is the first to come
# to an event, the event is off for good, also in the thread with the subscriber: while there is only one subscriber,
# tracing asks the thread that comes first whether anybody wants the event, and keeps the answer for all threads.
# So a test that looks at its own traces may see none when other tests run beside it. `set_global_default` has no such gap.
# Output seen: "alone: 1 event, after another thread: 0 events".
# Ends with 1 if that changes. Needs cargo.
set -eu
directory=$(mktemp -d)
trap 'rm -r "$directory"' EXIT
mkdir "$directory/src"
cat >"$directory/Cargo.toml" <<'TOML'
[package]
name = "scoped"
version = "0.0.0"
edition = "2024"

[dependencies]
tracing = "=0.1.44"
tracing-core = "=0.1.36"
tracing-subscriber = { version = "=0.3.23", default-features = false, features = ["registry", "std"] }
TOML
cat >"$directory/src/main.rs" <<'RUST'
use std::sync::atomic::{AtomicUsize, Ordering};

use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt};

static SEEN: AtomicUsize = AtomicUsize::new(0);

struct Count;

impl<S: tracing::Subscriber> Layer<S> for Count {
    fn on_event(&self, _: &tracing::Event<'_>, _: Context<'_, S>) {
        SEEN.fetch_add(1, Ordering::Relaxed);
    }
}

fn alone() {
    tracing::info!("alone");
}

fn shared() {
    tracing::info!("shared");
}

fn main() {
    let _here = tracing::subscriber::set_default(tracing_subscriber::registry().with(Count));
    alone();
    let first = SEEN.swap(0, Ordering::Relaxed);
    std::thread::spawn(shared).join().unwrap();
    shared();
    println!("alone: {first} event, after another thread: {} events", SEEN.load(Ordering::Relaxed));
}
RUST
seen=$(cd "$directory" && cargo run --quiet)
echo "$seen"
[ "$seen" = "alone: 1 event, after another thread: 0 events" ]
