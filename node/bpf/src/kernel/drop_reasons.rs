//! The running kernel's drop reasons and struct offsets, from its BTF (ADR 345).

use std::collections::BTreeMap;
use std::io;
use std::sync::LazyLock;

use skep_abi::{
    KERNEL_LISTEN_OVERFLOW, KERNEL_REASONS, KernelLayout, NETFILTER_TUPLE_LEN, REASON_KERNEL,
};

use crate::kernel::btf::{Btf, ENUM, STRUCT, Type};

/// Reason of [`FlowEvent::reason`]: policies would deny the connection, so it wakes nothing.
pub(crate) const REASON_WAKE_DENIED: u32 = 999;

const VMLINUX: &str = "/sys/kernel/btf/vmlinux";
const LISTEN_OVERFLOW: &str = "TCP_LISTEN_OVERFLOW";

/// Reasons that are not reported.
const IGNORED: [&str; 21] = [
    // Ordinary frees, and copies that nobody wanted.
    "NOT_SPECIFIED",
    "OTHERHOST",
    "QUEUE_PURGE",
    "SOCKET_CLOSE",
    "SOCKET_FILTER",
    "UNIX_DISCONNECT",
    "UNIX_SKIP_OOB",
    // Duplicates, keepalives and late segments, which healthy connections have.
    "TCP_ABORT_ON_DATA",
    "TCP_CLOSE",
    "TCP_INVALID_SEQUENCE",
    "TCP_OFOMERGE",
    "TCP_OFO_DROP",
    "TCP_OLD_ACK",
    "TCP_OLD_DATA",
    "TCP_OLD_SEQUENCE",
    "TCP_RESET",
    "TCP_RFC7323_PAWS_ACK",
    "TCP_TOO_OLD_ACK",
    // Skep's programs report their drops themselves.
    "TC_EGRESS",
    "TC_INGRESS",
    "XDP",
];

/// What the programs need to know of the kernel, and the name of each row of `KERNEL_DROPS`.
pub(crate) struct DropReasons {
    pub(crate) layout: KernelLayout,
    pub(crate) names: BTreeMap<u32, String>,
    /// The offset of `sk_buff._nfct`; `None` if the BTF does not describe netfilter's connections.
    pub(crate) skb_nfct: Option<u32>,
}

/// Why the kernel's drop reasons are unknown.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KernelBtfError {
    /// The file cannot be read. Users only see this message, so it includes the cause.
    #[error("cannot read the kernel's BTF in {VMLINUX}: {0}")]
    Read(io::Error),
    /// The file cannot be parsed.
    #[error("the kernel's BTF has an unknown format")]
    Format,
    /// A type or a member is missing.
    #[error("the kernel's BTF has no {0}")]
    Missing(String),
}

/// The running kernel's reasons, or why they are unknown.
pub(crate) static DROP_REASONS: LazyLock<Result<DropReasons, KernelBtfError>> =
    LazyLock::new(|| {
        let bytes = std::fs::read(VMLINUX).map_err(KernelBtfError::Read)?;
        decode(&Btf::parse(&bytes).ok_or(KernelBtfError::Format)?)
    });

/// The name of a [`skep_abi::FlowEvent::reason`] on this host; empty if it has none.
pub fn reason_name(reason: u32) -> &'static str {
    if reason == REASON_WAKE_DENIED {
        return "wake_denied";
    }
    let Some(row) = reason.checked_sub(REASON_KERNEL) else {
        return skep_abi::reason_name(reason);
    };
    DROP_REASONS
        .as_ref()
        .ok()
        .and_then(|reasons| reasons.names.get(&row))
        .map_or("", String::as_str)
}

fn decode(btf: &Btf<'_>) -> Result<DropReasons, KernelBtfError> {
    let lacks = |what: &str| KernelBtfError::Missing(what.to_owned());
    let reasons = btf
        .find(ENUM, "skb_drop_reason")
        .ok_or_else(|| lacks("enum skb_drop_reason"))?;
    // Each enumerator is two words: its name and its value.
    let values = (0..)
        .step_by(2)
        .map_while(|at| Some((btf.name(reasons.word(at)?)?, reasons.word(at + 1)?)));
    let mut rows = [0; KERNEL_REASONS];
    let mut no_socket = 0;
    let shown = |name: &str| format!("kernel_{}", name.to_ascii_lowercase());
    let mut names = BTreeMap::from([(u32::from(KERNEL_LISTEN_OVERFLOW), shown(LISTEN_OVERFLOW))]);

    for (name, value) in values.filter(|(_, value)| *value < u32::from(KERNEL_LISTEN_OVERFLOW)) {
        let Some(name) = name
            .strip_prefix("SKB_DROP_REASON_")
            .filter(|name| !IGNORED.contains(name))
        else {
            continue;
        };

        // Older kernels have no such reason, so it has a row of its own on all of them.
        let row = if name == LISTEN_OVERFLOW {
            KERNEL_LISTEN_OVERFLOW
        } else {
            value as u8
        };
        rows[value as usize] = row;
        names.insert(row.into(), shown(name));
        if name == "NO_SOCKET" {
            no_socket = value;
        }
    }

    let offset = |of: &str, member: &str| {
        btf.find(STRUCT, of)
            .and_then(|it| offset_of(btf, it, member))
            .ok_or_else(|| lacks(&format!("{of}.{member}")))
    };
    let netfilter = netfilter_layout(btf);
    let layout = KernelLayout {
        skb_head: offset("sk_buff", "head")?,
        skb_data: offset("sk_buff", "data")?,
        skb_csum_start: offset("sk_buff", "csum_start")?,
        skb_csum_offset: offset("sk_buff", "csum_offset")?,
        skb_tail: offset("sk_buff", "tail")?,
        skb_network_header: offset("sk_buff", "network_header")?,
        skb_protocol: offset("sk_buff", "protocol")?,
        skb_dev: offset("sk_buff", "dev")?,
        skb_dst: offset("sk_buff", "_skb_refdst")?,
        dst_dev: offset("dst_entry", "dev")?,
        dev_net: offset("net_device", "nd_net")?,
        net_cookie: offset("net", "net_cookie")?,
        sock_backlog: offset("sock", "sk_ack_backlog")?,
        sock_backlog_max: offset("sock", "sk_max_ack_backlog")?,
        no_socket,
        rows,
        ..netfilter.unwrap_or_default()
    };
    Ok(DropReasons {
        layout,
        names,
        skb_nfct: netfilter.and(offset("sk_buff", "_nfct").ok()),
    })
}

/// A layout with only the offsets of netfilter's connections. `None` if the kernel has none.
fn netfilter_layout(btf: &Btf<'_>) -> Option<KernelLayout> {
    let offset = |of, member| offset_of(btf, btf.find(STRUCT, of)?, member);
    let size = |of| Some(btf.find(STRUCT, of)?.size_or_type);
    if size("nf_conntrack_tuple")? != NETFILTER_TUPLE_LEN {
        return None;
    }

    let original = offset("nf_conn", "tuplehash")? + offset("nf_conntrack_tuple_hash", "tuple")?;
    Some(KernelLayout {
        conn_status: offset("nf_conn", "status")?,
        conn_tuples: [original, original + size("nf_conntrack_tuple_hash")?],
        ..KernelLayout::default()
    })
}

/// The offset of a member in bytes, also inside anonymous structs and unions.
fn offset_of<'a>(btf: &Btf<'a>, of: &Type<'a>, member: &str) -> Option<u32> {
    btf.members(of)
        .into_iter()
        .find_map(|(name, id, bits)| match name {
            "" => Some(bits / 8 + offset_of(btf, btf.get(id)?, member)?),
            _ => (name == member).then_some(bits / 8),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_program_uses_the_reason_of_a_denial() {
        assert_eq!(skep_abi::reason_name(REASON_WAKE_DENIED), "");
    }
}
