//! Egress gateway: traffic of selected pods leaves the cluster through a gateway node, with an
//! egress IP as its source.

use skep_abi::{CONFIG_EGRESS, CONFIG_MASQUERADE, Egress, Ip, REMOTE_PODS};
use skep_logic::{Frame, Malformed};

use crate::maps::EGRESS;
use crate::{Skb, TcVerdict, config, remote};

/// The entry of a pod, or of an egress address that this node has.
#[inline(always)]
pub fn egress(addr: &Ip) -> Option<&'static Egress> {
    config().filter(|config| config.flags & CONFIG_EGRESS != 0)?;
    // SAFETY: the element is read at once, and the daemon replaces it as a whole.
    unsafe { EGRESS.get(addr) }
}

/// Whether a transit packet that the host stack would forward must be dropped. Pod traffic that
/// leaves the cluster through a node other than its gateway would keep the pod's address.
#[inline(never)]
pub fn lacks_gateway(frame: &Frame) -> bool {
    config().is_some_and(|config| config.flags & CONFIG_MASQUERADE != 0)
        && remote(&frame.ip.src).is_some_and(|remote| remote.flags & REMOTE_PODS != 0)
        && remote(&frame.ip.dst).is_none()
        && egress(&frame.ip.src).is_none()
}

impl Skb {
    /// Forwards a pod's packet, to its gateway if it has one and the packet leaves the cluster.
    #[inline(always)]
    pub fn forward_for_pod(&self, frame: &Frame) -> Result<TcVerdict, Malformed> {
        // Packets for the host stack are for the node itself, such as its DNS server.
        let verdict = self.forward(frame)?;
        match egress(&frame.ip.src) {
            Some(egress) if verdict != TcVerdict::Next && !egress.via.is_none() && remote(&frame.ip.dst).is_none() => {
                self.send_via(frame, &egress.via).map(|sent| if sent == TcVerdict::Next { verdict } else { sent })
            }
            _ => Ok(verdict),
        }
    }
}
