//! SPDY/3.1 (draft-mbelshe-httpbis-spdy-00 with the changes of 3.1), to the extent that container
//! runtimes use it: streams with headers, data, half-close, reset and ping. There is no flow
//! control, because runtimes ignore window updates.
//!
//! [`Encoder`] and [`Decoder`] are the entry types. They are state machines over bytes in memory.
//! Because header compression continues across frames, each connection needs one of each, and each
//! must see all frames in order.
//!
//! Invariants: no input causes a panic. A [`Decoder`] restores exactly what an [`Encoder`] wrote. A
//! decoder buffers at most one frame, and refuses headers that decompress to more than 64 KiB.

mod dictionary;
mod frame;
mod header;

pub use frame::{Decoder, Encoder, Frame, STREAM_ID_MAX};

/// Names and values, in order. Names are lower case on the wire.
pub type Headers = Vec<(String, String)>;

/// Why bytes are not valid SPDY.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A control frame of another version.
    #[error("frame of SPDY version {0}, not 3")]
    Version(u16),
    /// A control frame that is too short or too long.
    #[error("frame of type {kind} with {len} bytes")]
    Length {
        /// Its type.
        kind: u16,
        /// The length in its header.
        len: usize,
    },
    /// A header block that cannot be decompressed or parsed.
    #[error("header block: {0}")]
    Headers(&'static str),
}
