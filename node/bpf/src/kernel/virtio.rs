//! Keeps virtio-net from losing jumbo frames under an XDP program.
//!
//! Without multi-buffer support, as in Linux 6.1, the driver drops every frame that does not fit
//! into a page while it has a program. Other drivers refuse such an MTU, but this one accepts it,
//! and then refuses every change of the program. The kernel ignores that error when a link is
//! detached, so that the program stays in the driver, where no tool shows it.

use std::io;

use crate::kernel::device::{Device, list_devices, set_mtu};
use crate::kernel::driver::Driver;

pub(crate) const DRIVER: &str = "virtio_net";

/// The largest MTU with XDP on virtio-net before Linux 6.3. With a larger one, packets are
/// forwarded at tc.
#[doc(alias = "limit")]
pub(crate) const VIRTIO_XDP_MTU_MAX: u32 = 3_490;

/// Whether the driver drops frames above [`VIRTIO_XDP_MTU_MAX`] while it has a program.
pub(crate) fn drops_jumbo_frames(driver: &Driver) -> bool {
    driver.name == DRIVER && !driver.has_multi_buffer
}

/// Calls `detach` at an MTU at which the device's driver releases `program`.
pub(crate) fn with_detachable_mtu(
    ifindex: u32,
    program: u32,
    detach: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let devices = list_devices()?;
    let stuck = devices.iter().find(|device| {
        // The caller may be in another namespace, where the index is that of another device.
        (device.ifindex, device.xdp_program) == (ifindex, Some(program))
            && device.mtu > VIRTIO_XDP_MTU_MAX
            && drops_jumbo_frames(&Driver::observe(device))
    });
    let Some(device) = stuck else {
        return detach();
    };

    tracing::warn!(
        device = device.name,
        mtu = device.mtu,
        "MTU was raised under the XDP program, and the driver has dropped jumbo frames since; \
         lowering it for a moment to detach the program"
    );
    set_mtu(ifindex, VIRTIO_XDP_MTU_MAX)?;
    let detached = detach();

    // The kernel has also lowered the MTUs of VLAN interfaces, and does not raise them again.
    for lowered in stack(&devices, device) {
        if let Err(error) = set_mtu(lowered.ifindex, lowered.mtu) {
            tracing::error!(
                device = lowered.name,
                mtu = lowered.mtu,
                %error,
                "failed to restore the MTU after detaching the XDP program; set it again"
            );
        }
    }
    detached
}

/// A device and all that are stacked on it, each after the one below it.
fn stack<'a>(devices: &'a [Device], bottom: &'a Device) -> Vec<&'a Device> {
    let mut stack = vec![bottom];
    let mut next = 0;
    // The kernel allows no cycle among upper devices, and the bottom is not a veth.
    while let Some(lower) = stack.get(next).map(|device| device.ifindex) {
        let is_upper = |device: &&Device| device.lower == Some(lower) && device.ifindex != lower;
        stack.extend(devices.iter().filter(is_upper));
        next += 1;
    }
    stack
}
