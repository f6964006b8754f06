//! The host's IPsec policies, as `ip xfrm policy` lists them. No maintained library describes these
//! messages of `linux/xfrm.h`.

use std::io;

use netlink_packet_core::{
    DecodeError, NetlinkDeserializable, NetlinkHeader, NetlinkSerializable, NlasIterator,
};

use crate::kernel::netlink::Netlink;

const XFRM_MSG_GETPOLICY: u16 = 0x15;
/// The size of `struct xfrm_userpolicy_info`, and the offset of its field `dir`.
const INFO_LEN: usize = 168;
const DIRECTION_OFFSET: usize = 160;
const XFRM_POLICY_OUT: u8 = 1;
const XFRMA_TMPL: u16 = 5;
const XFRMA_MARK: u16 = 21;
const XFRMA_IF_ID: u16 = 31;

struct ListPolicies;

/// Whether a policy transforms outgoing packets, whichever interface their route has.
struct Encrypts(bool);

/// Whether the calling thread's network namespace has a policy that encrypts forwarded packets.
/// Those of VTI and XFRM interfaces do not count, because routes lead to them.
pub(crate) fn has_outbound_policy() -> io::Result<bool> {
    let mut netlink = match Netlink::xfrm() {
        Err(error) if error.raw_os_error() == Some(libc::EPROTONOSUPPORT) => return Ok(false),
        opened => opened?,
    };
    let mut is_found = false;
    netlink.dump(ListPolicies, |Encrypts(encrypts)| is_found |= encrypts)?;
    Ok(is_found)
}

impl NetlinkSerializable for ListPolicies {
    fn message_type(&self) -> u16 {
        XFRM_MSG_GETPOLICY
    }

    fn buffer_len(&self) -> usize {
        0
    }

    fn serialize(&self, _: &mut [u8]) {}
}

impl NetlinkDeserializable for Encrypts {
    type Error = DecodeError;

    fn deserialize(_: &NetlinkHeader, payload: &[u8]) -> Result<Self, DecodeError> {
        let (info, attributes) = payload.split_at_checked(INFO_LEN).ok_or("a short policy")?;
        let kinds = NlasIterator::new(attributes).map(|it| Ok(it?.kind()));
        let kinds = kinds.collect::<Result<Vec<_>, DecodeError>>()?;
        let is_routed = kinds.contains(&XFRMA_MARK) || kinds.contains(&XFRMA_IF_ID);
        let is_outbound = info[DIRECTION_OFFSET] == XFRM_POLICY_OUT;
        Ok(Self(
            is_outbound && kinds.contains(&XFRMA_TMPL) && !is_routed,
        ))
    }
}
