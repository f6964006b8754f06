//! Network sysctls, in the calling thread's network namespace.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

/// Sysctls that every node needs: forwarding on, and reverse path filtering off, because BPF
/// redirects make routing asymmetric.
pub(crate) fn prepare_node(v6: bool) -> io::Result<()> {
    if v6 {
        set("ipv6/conf/all/forwarding", "1")?;
    }
    set("ipv4/ip_forward", "1")?;
    // Without this, `bpf_fib_lookup` ignores a route's MTU unless it is locked.
    set("ipv4/ip_forward_use_pmtu", "1")?;
    set("ipv4/conf/all/rp_filter", "0")?;
    set("ipv4/conf/default/rp_filter", "0")
}

/// Makes an external interface accept router advertisements although the node forwards. Otherwise
/// its addresses and its default route would expire.
///
/// # Errors
/// The setting cannot be written.
pub fn accept_router_advertisements(link: &str) -> io::Result<()> {
    let name = format!("ipv6/conf/{link}/accept_ra");
    let listens = fs::read_to_string(path(&name)).is_ok_and(|held| held.trim() == "1");
    if listens { set(&name, "2") } else { Ok(()) }
}

/// The node's end of a pod's veth.
pub(crate) fn prepare_host_link(ifname: &str, v6: bool) -> io::Result<()> {
    set(&format!("ipv4/conf/{ifname}/rp_filter"), "0")?;
    set(&format!("ipv4/conf/{ifname}/forwarding"), "1")?;
    set(&format!("ipv4/conf/{ifname}/send_redirects"), "0")?;
    if !v6 {
        return set_if_there(&format!("ipv6/conf/{ifname}/disable_ipv6"), "1");
    }
    disable_autoconfiguration(ifname)?;
    set(&format!("ipv6/conf/{ifname}/forwarding"), "1")?;
    set(&format!("ipv6/conf/{ifname}/disable_ipv6"), "0")
}

/// For the tunnel and WireGuard devices. Reverse path filtering is off, because replies may
/// take another way.
pub(crate) fn prepare_overlay(name: &str) -> io::Result<()> {
    set(&format!("ipv4/conf/{name}/rp_filter"), "0")?;
    set(&format!("ipv4/conf/{name}/forwarding"), "1")?;
    disable_autoconfiguration(name)
}

/// For the pod's end of the veth pair. Its configuration comes from the node alone.
pub(crate) fn prepare_pod_link(ifname: &str, v6: bool) -> io::Result<()> {
    disable_autoconfiguration(ifname)?;
    if v6 { set(&format!("ipv6/conf/{ifname}/disable_ipv6"), "0") } else { Ok(()) }
}

/// Turns off generated addresses, duplicate address detection and router discovery on an interface.
fn disable_autoconfiguration(ifname: &str) -> io::Result<()> {
    const NO_ADDRESS: &str = "1";
    set_if_there(&format!("ipv6/conf/{ifname}/addr_gen_mode"), NO_ADDRESS)?;
    for name in ["accept_ra", "accept_dad", "router_solicitations"] {
        set_if_there(&format!("ipv6/conf/{ifname}/{name}"), "0")?;
    }
    Ok(())
}

fn path(name: &str) -> PathBuf {
    Path::new("/proc/sys/net").join(name)
}

fn set(name: &str, value: &str) -> io::Result<()> {
    let path = path(name);
    // Reads the value first: some hosts mount these files read-only, with the right value in them.
    if fs::read_to_string(&path).is_ok_and(|held| held.trim() == value) {
        return Ok(());
    }
    fs::write(&path, value).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
}

/// For settings that a kernel may have been built without.
fn set_if_there(name: &str, value: &str) -> io::Result<()> {
    if path(name).exists() { set(name, value) } else { Ok(()) }
}
