//! Attaches the XDP program to the devices below the external interfaces (ADR 386).
//!
//! Generic XDP is never used. It copies every packet and runs before GRO, which slowed a stream of
//! 1,500-byte packets from 5.7 to 2.8 Gbit/s.

pub(crate) mod plan;
pub(crate) mod verdict;

use std::collections::BTreeMap;
use std::io;

use skep_abi::XDP_DEVICES;

use crate::error::{Context as _, Error};
use crate::kernel::device::list_devices;
use crate::kernel::driver::Driver;
use crate::kernel::pin::Pins;
use crate::kernel::table::Table;
use crate::loader::attach;
use crate::loader::load::Programs;
use crate::loader::xdp::plan::{Plan, XdpPolicy, plan_xdp};
use crate::loader::xdp::verdict::{XdpObstacle, XdpRow, XdpVerdict};
use crate::loader::xdp_mode::Xdp;

/// Attaches the program to the devices that should have it for the external `interfaces`, detaches
/// it from all others, and writes `XDP_DEVICES`. A driver that refuses it is no error, because the
/// tc programs do the same work. `previous` is the result of the last call.
pub(crate) fn sync(
    pins: &Pins,
    programs: &Programs,
    policy: &XdpPolicy,
    interfaces: &[u32],
    previous: &[XdpRow],
) -> Result<Vec<XdpRow>, Error> {
    if policy.mode == Xdp::Off {
        return apply(pins, programs, Plan::default());
    }
    let devices = list_devices().context(|| "list network devices".to_owned())?;
    let plan = plan_xdp(policy, interfaces, &devices, previous, Driver::observe);
    apply(pins, programs, plan)
}

fn apply(pins: &Pins, programs: &Programs, plan: Plan) -> Result<Vec<XdpRow>, Error> {
    let Plan { mut rows, entries } = plan;

    // The map comes first: a failover must not wait for a driver, which may take seconds.
    let table = Table::open(pins, XDP_DEVICES)?;
    let current: BTreeMap<_, _> = table.dump()?.into_iter().collect();
    for key in current.keys().filter(|key| !entries.contains_key(key)) {
        table.delete(key)?;
    }
    for (key, interface) in &entries {
        if current.get(key) != Some(interface) {
            table.put(key, interface)?;
        }
    }

    attach::retain_drivers(pins, |ifindex| {
        rows.iter()
            .any(|row| row.ifindex == ifindex && row.verdict.is_attached())
    })?;
    for row in rows.iter_mut().filter(|row| row.verdict.is_attached()) {
        match attach::attach_driver(pins, programs, row.ifindex) {
            Err(Error::Sys { source, .. }) => {
                // An earlier program must not stay, if the driver has refused to replace it.
                attach::retain_drivers(pins, |ifindex| ifindex != row.ifindex)?;
                row.verdict = XdpVerdict::NotAttached(refusal(&source));
            }
            attached => attached?,
        }
    }
    Ok(rows)
}

/// The kernel gives the driver's own message only to netlink, and not for a link.
fn refusal(error: &io::Error) -> XdpObstacle {
    match error.raw_os_error() {
        Some(libc::EBUSY | libc::EEXIST) => XdpObstacle::OtherProgram,
        Some(libc::EOPNOTSUPP) => XdpObstacle::Unsupported,
        _ => XdpObstacle::Failed(error.to_string()),
    }
}
