//! Egress addresses: packets of some pods leave the cluster through a gateway node, with its
//! address for them.

use skep_abi::{CONFIG_EGRESS, Egress, Ip};
use skep_logic::{Frame, Malformed};

use crate::maps::EGRESS;
use crate::{Skb, config, remote};

/// The entry of a pod, or of an egress address that this node has.
#[inline(always)]
pub fn egress(addr: &Ip) -> Option<&'static Egress> {
    config().filter(|config| config.flags & CONFIG_EGRESS != 0)?;
    // SAFETY: the element is read at once, and the daemon replaces it as a whole.
    unsafe { EGRESS.get(addr) }
}

impl Skb {
    /// Forwards a pod's packet, to its gateway if it has one and the packet leaves the cluster.
    #[inline(always)]
    pub fn forward_for_pod(&self, frame: &Frame) -> Result<i32, Malformed> {
        match egress(&frame.ip.src) {
            Some(egress) if !egress.via.is_none() && remote(&frame.ip.dst).is_none() => self.send_via(frame, &egress.via),
            _ => self.forward(frame),
        }
    }
}
