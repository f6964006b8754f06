//! Removes a node's datapath from the kernel.

use std::path::Path;

use crate::error::Error;
use crate::kernel::pin::Pins;
use crate::loader::attach;

/// Removes the datapath of a node that has no daemon: detaches its programs and frees its maps.
/// Succeeds if there is none. Without tcx, call it in the node's network namespace.
///
/// # Errors
/// A pin cannot be removed, or a daemon serves the node.
pub fn detach_all(pin_dir: &Path) -> Result<(), Error> {
    if !pin_dir.exists() {
        return Ok(());
    }
    let pins = Pins::new(pin_dir);
    let _lock = pins.lock()?;

    // A daemon that was killed at its start may have no directory of links.
    for name in pins.links().unwrap_or_default() {
        attach::detach(&pins, &name)?;
    }
    pins.remove_all()
}
