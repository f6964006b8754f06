//! The program at the `kfree_skb` tracepoint. The kernel can neither update nor detach such a link
//! through a pin, so the daemon holds it (ADR 345).

use std::os::fd::{AsFd as _, OwnedFd};

use skep_abi::KERNEL_LAYOUT;

use crate::error::Error;
use crate::kernel::drop_reasons::{DROP_REASONS, KernelBtfError};
use crate::kernel::pin::Pins;
use crate::kernel::sys;
use crate::kernel::table::Table;
use crate::loader::load::{DROP_TRACER, Programs};

/// Why the kernel's drops cannot be traced.
#[derive(Debug, thiserror::Error)]
enum TraceError {
    #[error("{0}")]
    Btf(&'static KernelBtfError),
    #[error("the kernel refused the program")]
    Refused,
    #[error("cannot attach to tracepoint kfree_skb: {0}")]
    Attach(std::io::Error),
}

/// Traces the kernel's drops until the link is closed. `None` if this kernel cannot.
pub(crate) fn trace_drops(pins: &Pins, programs: &Programs) -> Result<Option<OwnedFd>, Error> {
    let traced = attach(programs).inspect_err(|error| {
        tracing::warn!(
            %error,
            "failed to trace the kernel's drops; only Skep's are reported"
        );
    });

    // Other programs need the offsets, also without tracing.
    let known = DROP_REASONS.as_ref().map(|reasons| reasons.layout);
    let mut layout = known.unwrap_or_default();
    if traced.is_err() {
        layout.rows.fill(0);
    }
    Table::open(pins, KERNEL_LAYOUT)?.put(&0_u32, &layout)?;
    Ok(traced.ok())
}

fn attach(programs: &Programs) -> Result<OwnedFd, TraceError> {
    DROP_REASONS.as_ref().map_err(TraceError::Btf)?;
    let program = programs.find(DROP_TRACER).ok_or(TraceError::Refused)?;
    sys::raw_tracepoint_open(program.as_fd(), Some(c"kfree_skb")).map_err(TraceError::Attach)
}
