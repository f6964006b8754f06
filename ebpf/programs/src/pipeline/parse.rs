//! Stage 1: reads the headers.

use skep_abi::Metric;
use skep_global::global;
use skep_logic::{Flow, IpHeader, Part, Transport};

use crate::context::Context;
use crate::kernel::skb::Skb;
use crate::rare::fragment::{is_release, release_fragment, share_ports};
use crate::step::{Step, Stop};

/// Reads the packet's headers into its context. `false` if it is not IP.
#[inline(always)]
pub fn headers(skb: Skb, cx: &mut Context) -> Result<bool, Stop> {
    match parse_headers(skb, &mut cx.ip, &mut cx.flow) {
        Err(Stop::PASS) => Ok(false),
        parsed => parsed.map(|()| true),
    }
}

/// Completes the flow of a fragment. Only call it once the source address is validated.
#[inline(always)]
pub fn fragment(skb: Skb, cx: &mut Context) -> Step {
    if cx.ip.part != Part::Whole {
        if cx.is_inbound() && is_release(skb) {
            release_fragment(skb, &cx.ip)?;
            headers(skb, cx)?;
        }
        share_ports(skb, cx);
    }
    Ok(())
}

/// Passes a frame that is not IP. Without a valid header, `ip` is zero.
#[global]
pub fn parse_headers(skb: Skb, ip: &mut IpHeader, flow: &mut Flow) -> Step {
    let is_ip = ip.read(&skb);
    if is_ip != Ok(true) {
        (*ip, flow.transport) = (IpHeader::default(), Transport::Truncated);
        return Err(if is_ip.is_ok() {
            Stop::PASS
        } else {
            Metric::DropMalformed.into()
        });
    }
    if !flow.read(&skb, ip) {
        parse_rare(skb, ip, flow);
    }
    Ok(())
}

#[global]
fn parse_rare(skb: Skb, ip: &IpHeader, flow: &mut Flow) {
    flow.read_rare(&skb, ip);
}
