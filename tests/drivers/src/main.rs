//! Tests of XDP that need a real driver, a bond or a VLAN. `tests/vm/drivers.sh` boots a kernel
//! with pairs of virtio NICs, and runs this as its only process.
//!
//! The machine's first network namespace is the node, with the daemon's loops for interfaces and
//! XDP. The other end of each cable is in a second namespace, which has the client and the backend.
//!
//! ```text
//!   node:  uplink.7 ── uplink ──┬── nic0 ═══ peer0 ──┬── wire ── wire.7   :peer
//!                               └── nic1 ═══ peer1 ──┘
//! ```
//!
//! The tests share a daemon where they can, because an emulated verifier is slow.

mod cases;
mod daemon;
mod network;
mod traffic;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Result, ensure};

use crate::cases::{CASES, Machine};

fn main() -> Result<ExitCode> {
    // The tests rename and reconfigure every NIC.
    ensure!(
        Path::new("/modules/order").exists(),
        "this runs only in the machine that tests/vm/drivers.sh boots"
    );
    let log = tracing_subscriber::fmt()
        .with_ansi(false)
        .with_target(false);
    log.with_timer(tracing_subscriber::fmt::time::uptime())
        .init();

    let filter = std::env::args().nth(1).unwrap_or_default();
    let mut machine = Machine::new()?;
    let mut passed = 0;
    let mut failed = 0;
    for (name, case) in CASES.iter().filter(|(name, _)| name.contains(&filter)) {
        println!("test {name}");
        match case(&mut machine) {
            Ok(()) => passed += 1,
            Err(error) => {
                println!("FAILED {name}: {error:#}");
                failed += 1;
            }
        }
        machine.reset()?;
    }

    // A program that stays in a driver after its link was detached causes a kernel warning.
    let taints = std::fs::read_to_string("/proc/sys/kernel/tainted")?;
    ensure!(taints.trim() == "0", "the kernel is tainted: {taints}");
    println!("{passed} passed, {failed} failed");
    Ok(ExitCode::from(u8::from(failed > 0 || passed == 0)))
}
