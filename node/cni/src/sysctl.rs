//! Network sysctls, in the calling thread's network namespace.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// Sysctls that every node needs: forwarding on, and reverse path filtering off, because BPF
/// redirects make routing asymmetric.
const NODE: [(&str, &str); 5] = [
    ("ipv6/conf/all/forwarding", "1"),
    ("ipv4/ip_forward", "1"),
    // Without this, `bpf_fib_lookup` ignores a route's MTU unless it is locked.
    ("ipv4/ip_forward_use_pmtu", "1"),
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "0"),
];

/// The values of the sysctls that a node changes, by path.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sysctls(BTreeMap<PathBuf, String>);

impl Sysctls {
    /// Reads the current values.
    #[must_use]
    pub fn observe() -> Self {
        Self(
            NODE.iter()
                .filter_map(|(name, _)| Some((path(name), fs::read_to_string(path(name)).ok()?)))
                .collect(),
        )
    }

    /// Writes the values back, except where an administrator has since replaced the node's.
    ///
    /// # Errors
    /// A sysctl cannot be written.
    pub fn restore(&self) -> io::Result<()> {
        for (name, own) in NODE {
            if let Some(original) = self.0.get(&path(name))
                && fs::read_to_string(path(name)).is_ok_and(|current| current.trim() == own)
            {
                set(name, original.trim())?;
            }
        }
        Ok(())
    }
}

pub(crate) fn prepare_node(v6: bool) -> io::Result<()> {
    NODE.iter()
        .filter(|(name, _)| v6 || name.starts_with("ipv4"))
        .try_for_each(|(name, value)| set(name, value))
}

/// Makes an external interface accept router advertisements although the node forwards. Otherwise
/// its addresses and its default route would expire.
///
/// # Errors
/// The setting cannot be written.
pub fn accept_router_advertisements(interface: &str) -> io::Result<()> {
    let name = format!("ipv6/conf/{interface}/accept_ra");
    // 1 accepts advertisements only without forwarding, and 2 always. A 0 is the administrator's
    // choice.
    let accepts = fs::read_to_string(path(&name)).is_ok_and(|it| it.trim() == "1");
    if accepts { set(&name, "2") } else { Ok(()) }
}

/// The node's end of a pod's veth.
pub(crate) fn prepare_host_interface(ifname: &str, v6: bool) -> io::Result<()> {
    set(&format!("ipv4/conf/{ifname}/rp_filter"), "0")?;
    set(&format!("ipv4/conf/{ifname}/forwarding"), "1")?;
    set(&format!("ipv4/conf/{ifname}/send_redirects"), "0")?;
    if !v6 {
        return set_if_exists(&format!("ipv6/conf/{ifname}/disable_ipv6"), "1");
    }
    disable_autoconfiguration(ifname)?;
    set(&format!("ipv6/conf/{ifname}/forwarding"), "1")?;
    set(&format!("ipv6/conf/{ifname}/disable_ipv6"), "0")
}

/// For the tunnel and WireGuard devices. Reverse path filtering is off, because replies may
/// take another path.
pub(crate) fn prepare_overlay(name: &str) -> io::Result<()> {
    set(&format!("ipv4/conf/{name}/rp_filter"), "0")?;
    set(&format!("ipv4/conf/{name}/forwarding"), "1")?;
    disable_autoconfiguration(name)
}

/// For the pod's end of the veth pair. Its configuration comes from the node alone.
pub(crate) fn prepare_pod_interface(ifname: &str, v6: bool) -> io::Result<()> {
    disable_autoconfiguration(ifname)?;
    if v6 {
        set(&format!("ipv6/conf/{ifname}/disable_ipv6"), "0")
    } else {
        Ok(())
    }
}

/// Turns off generated addresses, duplicate address detection and router discovery on an interface.
fn disable_autoconfiguration(ifname: &str) -> io::Result<()> {
    const NO_ADDRESS: &str = "1";
    set_if_exists(&format!("ipv6/conf/{ifname}/addr_gen_mode"), NO_ADDRESS)?;
    for name in ["accept_ra", "accept_dad", "router_solicitations"] {
        set_if_exists(&format!("ipv6/conf/{ifname}/{name}"), "0")?;
    }
    Ok(())
}

fn path(name: &str) -> PathBuf {
    Path::new("/proc/sys/net").join(name)
}

fn set(name: &str, value: &str) -> io::Result<()> {
    let path = path(name);
    // Reads the value first: some hosts mount these files read-only, with the right value in them.
    if fs::read_to_string(&path).is_ok_and(|it| it.trim() == value) {
        return Ok(());
    }
    fs::write(&path, value)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// For settings that a kernel may have been built without.
fn set_if_exists(name: &str, value: &str) -> io::Result<()> {
    if path(name).exists() {
        set(name, value)
    } else {
        Ok(())
    }
}
