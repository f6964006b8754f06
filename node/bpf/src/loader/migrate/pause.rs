//! Keeps programs from translating new connections while their table is replaced (ADR 407).
//!
//! The pause is a lease in `CONFIG`, so it ends by itself if the daemon is killed. Older programs
//! have no lease, and are paused by an empty port range.

use std::io;
use std::mem::offset_of;
use std::ops::RangeInclusive;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use skep_abi::{CONFIG, Config};

use crate::error::{Context as _, Error};
use crate::kernel::clock::{deadline_ns, ticks};
use crate::kernel::pin::Pins;
use crate::kernel::sys;

/// The first layout version with [`Config::paused_until`].
const ABI_VERSION_WITH_LEASE: u32 = 20;
/// How long a pause outlasts its daemon. A client's second retransmission comes after that.
const LEASE: Duration = Duration::from_secs(2);
const RENEW_INTERVAL: Duration = Duration::from_millis(250);

// These offsets are the same in all versions that have the field.
const ABI: usize = offset_of!(Config, abi);
const FIRST_PORT: usize = offset_of!(Config, nat_port_min);
const LAST_PORT: usize = offset_of!(Config, nat_port_max);
const PAUSED_UNTIL: usize = offset_of!(Config, paused_until);

/// Runs `work` while the programs of these `CONFIG` maps are paused. Nothing else may write the
/// maps meanwhile. `last_port` ends the port range of older programs afterwards.
pub(super) fn with_pause(
    configs: &[&OwnedFd],
    last_port: u16,
    work: impl FnOnce() -> Result<(), Error>,
) -> Result<(), Error> {
    let write = |until: u32, last_port: u16| {
        configs
            .iter()
            .try_for_each(|config| set_pause(config, until, last_port))
            .context(|| "write map CONFIG".to_owned())
    };
    let renew = || write(ticks(deadline_ns(LEASE)), 0);

    let outcome = renew().and_then(|()| {
        std::thread::scope(|scope| {
            let (working, done) = mpsc::channel::<()>();
            let renewer = scope.spawn(move || {
                while done.recv_timeout(RENEW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    renew()?;
                }
                Ok(())
            });
            let outcome = work();
            drop(working);
            outcome.and(renewer.join().expect("renewing does not panic"))
        })
    });
    // New connections are accepted again even if the work has failed.
    write(0, last_port).and(outcome)
}

/// Gives older programs their ports back, if a daemon was killed while they were paused.
pub(super) fn end_abandoned(pins: &Pins, ports: &RangeInclusive<u16>) -> Result<(), Error> {
    let what = || "restore the port range in map CONFIG".to_owned();
    let Some(config) = sys::open_pin(&pins.map(&CONFIG)).context(what)? else {
        return Ok(());
    };
    let mut value = read(&config).context(what)?;
    // A map that no daemon has written has no first port either.
    if value[LAST_PORT..][..2] != [0; 2] || value[FIRST_PORT..][..2] == [0; 2] {
        return Ok(());
    }

    tracing::warn!("previous daemon ended during an upgrade; accepting new connections again");
    value[FIRST_PORT..][..2].copy_from_slice(&ports.start().to_ne_bytes());
    value[LAST_PORT..][..2].copy_from_slice(&ports.end().to_ne_bytes());
    sys::update(config.as_fd(), &0_u32, value.as_slice()).context(what)
}

/// Sets the end of the lease, or else the last port if the programs have no lease.
fn set_pause(config: &OwnedFd, until: u32, last_port: u16) -> io::Result<()> {
    let mut value = read(config)?;
    let version = value[ABI..].first_chunk().copied().map(u32::from_ne_bytes);
    if version >= Some(ABI_VERSION_WITH_LEASE) {
        value[PAUSED_UNTIL..][..8].copy_from_slice(&u64::from(until).to_ne_bytes());
    } else {
        value[LAST_PORT..][..2].copy_from_slice(&last_port.to_ne_bytes());
    }
    sys::update(config.as_fd(), &0_u32, value.as_slice())
}

/// The row of a `CONFIG` of any version.
fn read(config: &OwnedFd) -> io::Result<Vec<u8>> {
    let mut value = vec![0; sys::info::<sys::MapInfo>(config.as_fd())?.value_size as usize];
    sys::lookup(config.as_fd(), &0_u32, &mut value)?;
    Ok(value)
}
