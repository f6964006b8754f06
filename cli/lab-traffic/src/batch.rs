//! Frames that reach a node together.

/// The most frames in a batch. It is below the budget of a NAPI poll, which is 64.
pub const BATCH_FRAMES: usize = 32;

/// Up to [`BATCH_FRAMES`] Ethernet frames of one length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batch {
    /// The length of each frame, in bytes.
    pub frame_len: usize,
    /// The frames, one after the other.
    pub bytes: Vec<u8>,
}

impl Batch {
    /// The number of frames.
    pub fn frames(&self) -> usize {
        self.bytes.len() / self.frame_len
    }
}

/// Adds a frame to the last batch if it fits, or else to a new one.
pub(crate) fn enqueue(queue: &mut Vec<Batch>, frame: &[u8]) {
    match queue.last_mut() {
        Some(last) if last.frame_len == frame.len() && last.frames() < BATCH_FRAMES => {
            last.bytes.extend_from_slice(frame);
        }
        _ => {
            let mut bytes = Vec::with_capacity(BATCH_FRAMES * frame.len());
            bytes.extend_from_slice(frame);
            queue.push(Batch {
                frame_len: frame.len(),
                bytes,
            });
        }
    }
}
