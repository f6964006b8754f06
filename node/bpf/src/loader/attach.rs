//! Program attachments. Each is a pinned bpf link, so that a later daemon can replace its program.
//! Without tcx, tc programs are filters instead ([`Clsact`]).

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use skep_netmodel::WIREGUARD_DEVICES;

use crate::error::{Context as _, Error};
use crate::kernel::clsact::{Clsact, Filter};
use crate::kernel::interface::{interface_index, interface_name};
use crate::kernel::pin::Pins;
use crate::kernel::sys::{self, TCX_EGRESS, TCX_INGRESS};
use crate::kernel::virtio::with_detachable_mtu;
use crate::loader::load::Programs;

/// Programs at the node's cgroup, with their `bpf_attach_type`.
pub(crate) const AT_CGROUP: [(&str, u32); 11] = [
    ("connect4", 10),
    ("connect6", 11),
    ("post_bind4", 12),
    ("post_bind6", 13),
    ("sendmsg4", 14),
    ("sendmsg6", 15),
    ("recvmsg4", 19),
    ("recvmsg6", 20),
    ("getpeername4", 29),
    ("getpeername6", 30),
    ("sock_ops", SOCK_OPS),
];

pub(crate) const SOCK_OPS: u32 = 3;
const XDP: u32 = 37;
const NETKIT_PEER: u32 = 55;

/// Link types of the kernel.
pub(crate) const LINK_CGROUP: u32 = 3;
pub(crate) const LINK_XDP: u32 = 6;
pub(crate) const LINK_TCX: u32 = 11;
pub(crate) const LINK_NETKIT: u32 = 13;
/// Not a link type of the kernel: it marks a tc filter.
pub(crate) const LINK_CLSACT: u32 = u32::MAX;

/// Programs for a kind of interface, in attach order: pin name prefix (followed by the ifindex),
/// program and attach type.
pub(crate) type AtInterface<const N: usize = 2> = [(&'static str, &'static str, u32); N];

/// At the host side of a pod's veth. Packets to the pod are checked before the pod can send any.
pub(crate) static AT_POD: AtInterface = [
    ("podin_", "pod_ingress", TCX_EGRESS),
    ("pod_", "pod_egress", TCX_INGRESS),
];
/// Also at the pod's side of a netkit pair. This program is only an optimization.
pub(crate) static AT_NETKIT: AtInterface<1> = [("netkit_", "pod_netkit", NETKIT_PEER)];
/// At the host side of the veth of another CNI's pod. Only a service proxy loads them.
pub(crate) static AT_FOREIGN_POD: AtInterface = [
    ("foreign_ingress_", "foreign_ingress", TCX_EGRESS),
    ("foreign_egress_", "foreign_egress", TCX_INGRESS),
];
/// At external interfaces. Replies must be translated before the first request comes in.
pub(crate) static AT_UPLINK: AtInterface = [
    ("host_egress_", "host_egress", TCX_EGRESS),
    ("host_ingress_", "host_ingress", TCX_INGRESS),
];
/// At external interfaces without a link-layer header. At each hook they run in this order. They
/// add a temporary header, since a variable header length would slow down all interfaces.
pub(crate) static AT_L3_UPLINK: AtInterface<5> = [
    ("l3_egress_", "l3_egress", TCX_EGRESS),
    AT_UPLINK[0],
    ("l3_strip_", "l3_strip", TCX_EGRESS),
    ("l3_ingress_", "l3_ingress", TCX_INGRESS),
    AT_UPLINK[1],
];
/// At the tunnel's device. There is only one, so the pin names have no ifindex.
pub(crate) static AT_OVERLAY: AtInterface = [
    ("overlay_egress", "overlay_egress", TCX_EGRESS),
    ("overlay_ingress", "overlay_ingress", TCX_INGRESS),
];
/// At the device for the host's connections to sleeping Services.
pub(crate) static AT_WAIT: AtInterface<1> = [("host_wait_", "host_wait", TCX_INGRESS)];
/// At Skep's WireGuard devices.
pub(crate) static AT_WIREGUARD: AtInterface<1> = [("wireguard_", "wg_ingress", TCX_INGRESS)];

/// A veth pair. The route to the wait address leads into the first, and the second has the program.
pub(crate) const WAIT_DEVICES: [&str; 2] = ["skep-wait", "skep-wait-peer"];

/// In the drivers of external interfaces.
pub(crate) const IN_DRIVER: AtInterface<1> = [("xdp_", "host_xdp", XDP)];
/// `XDP_FLAGS_DRV_MODE`
const NATIVE: u32 = 1 << 2;

/// Attaches the socket programs. `recvmsg` and `getpeername` come first, so that no application
/// sees a backend's address.
pub(crate) fn attach_cgroup(pins: &Pins, programs: &Programs, cgroup: &Path) -> Result<(), Error> {
    let dir = File::open(cgroup).context(|| format!("open {}", cgroup.display()))?;
    let id = dir
        .metadata()
        .context(|| format!("inspect {}", cgroup.display()))?
        .ino();
    for (program, attach_type) in AT_CGROUP.into_iter().rev() {
        let target = Target {
            fd_or_ifindex: dir.as_raw_fd() as u32,
            id,
            attach_type,
            flags: 0,
        };
        attach(
            pins,
            &format!("cgroup_{program}"),
            programs.get(program).as_fd(),
            &target,
        )?;
    }
    Ok(())
}

/// Attaches the programs of an external interface.
pub(crate) fn attach_uplink(pins: &Pins, programs: &Programs, ifindex: u32) -> Result<(), Error> {
    attach_interface(pins, programs, &AT_UPLINK, ifindex)
}

/// Attaches the programs of an external interface without a link-layer header: all of them or none,
/// because a part of them would corrupt its packets.
pub(crate) fn attach_l3_uplink(
    pins: &Pins,
    programs: &Programs,
    ifindex: u32,
) -> Result<(), Error> {
    let detach_all = || retain_uplinks(pins, |other| other != ifindex);
    // A missing program would be appended, out of order.
    if !has_link(pins, &AT_L3_UPLINK, ifindex)? {
        detach_all()?;
    }
    attach_interface(pins, programs, &AT_L3_UPLINK, ifindex)
        .or_else(|error| detach_all().and(Err(error)))
}

/// Detaches the tc programs of external interfaces for which `is_kept` is false.
pub(crate) fn retain_uplinks(pins: &Pins, is_kept: impl Fn(u32) -> bool) -> Result<(), Error> {
    retain(pins, &AT_L3_UPLINK, is_kept)
}

/// Attaches the XDP program to a device.
pub(crate) fn attach_driver(pins: &Pins, programs: &Programs, ifindex: u32) -> Result<(), Error> {
    attach_interface(pins, programs, &IN_DRIVER, ifindex)
}

/// Detaches the XDP program from the devices for which `is_kept` is false.
pub(crate) fn retain_drivers(pins: &Pins, is_kept: impl Fn(u32) -> bool) -> Result<(), Error> {
    retain(pins, &IN_DRIVER, is_kept)
}

/// Whether any device has the XDP program, of any version.
pub(crate) fn has_drivers(pins: &Pins) -> Result<bool, Error> {
    let names = pins.links()?;
    Ok(names.iter().any(|name| find(&IN_DRIVER, name).is_some()))
}

/// Attaches the programs of the tunnel's device, or detaches them if `ifindex` is `None`.
pub(crate) fn attach_overlay(
    pins: &Pins,
    programs: &Programs,
    ifindex: Option<u32>,
) -> Result<(), Error> {
    AT_OVERLAY
        .into_iter()
        .try_for_each(|(pin, program, kind)| match ifindex {
            Some(ifindex) => attach(
                pins,
                pin,
                programs.get(program).as_fd(),
                &Target::interface(ifindex, kind),
            ),
            None => detach(pins, pin),
        })
}

/// Skep's WireGuard devices in the calling thread's network namespace.
pub(crate) fn wireguard_interfaces() -> Vec<u32> {
    WIREGUARD_DEVICES
        .iter()
        .filter_map(|name| interface_index(name).ok())
        .collect()
}

/// Attaches the program of a WireGuard device.
pub(crate) fn attach_wireguard(
    pins: &Pins,
    programs: &Programs,
    ifindex: u32,
) -> Result<(), Error> {
    attach_interface(pins, programs, &AT_WIREGUARD, ifindex)
}

/// The interface for `host_wait`, in the calling thread's network namespace.
pub(crate) fn wait_interface() -> Option<u32> {
    interface_index(WAIT_DEVICES[1]).ok()
}

/// Attaches the program of the wait device, unless it has that of any version.
pub(crate) fn ensure_wait_link(
    pins: &Pins,
    programs: &Programs,
    ifindex: u32,
) -> Result<(), Error> {
    if has_link(pins, &AT_WAIT, ifindex)? {
        Ok(())
    } else {
        attach_interface(pins, programs, &AT_WAIT, ifindex)
    }
}

/// Attaches the programs of a pod's veth or netkit pair, by its host side.
pub(crate) fn attach_pod(pins: &Pins, programs: &Programs, ifindex: u32) -> Result<(), Error> {
    attach_interface(pins, programs, &AT_POD, ifindex)?;
    match attach_interface(pins, programs, &AT_NETKIT, ifindex) {
        // The interface is a veth, or the kernel has no netkit.
        Err(Error::Sys { source, .. })
            if matches!(source.raw_os_error(), Some(libc::ENXIO | libc::EINVAL)) =>
        {
            Ok(())
        }
        attached => attached,
    }
}

/// Attaches the programs of another CNI's pod, unless it has those of any version.
pub(crate) fn ensure_foreign_pod(
    pins: &Pins,
    programs: &Programs,
    ifindex: u32,
) -> Result<(), Error> {
    if has_link(pins, &AT_FOREIGN_POD, ifindex)? {
        Ok(())
    } else {
        attach_interface(pins, programs, &AT_FOREIGN_POD, ifindex)
    }
}

/// Detaches the programs of another CNI's pods for which `is_kept` is false.
pub(crate) fn retain_foreign_pods(pins: &Pins, is_kept: impl Fn(u32) -> bool) -> Result<(), Error> {
    retain(pins, &AT_FOREIGN_POD, is_kept)
}

fn retain(
    pins: &Pins,
    all: &[(&str, &'static str, u32)],
    is_kept: impl Fn(u32) -> bool,
) -> Result<(), Error> {
    let is_stale = |name: &&String| find(all, name).is_some_and(|(ifindex, ..)| !is_kept(ifindex));
    pins.links()?
        .iter()
        .filter(is_stale)
        .try_for_each(|name| detach(pins, name))
}

fn attach_interface(
    pins: &Pins,
    programs: &Programs,
    all: &[(&str, &str, u32)],
    ifindex: u32,
) -> Result<(), Error> {
    for (prefix, program, attach_type) in all {
        let target = Target::interface(ifindex, *attach_type);
        attach(
            pins,
            &format!("{prefix}{ifindex}"),
            programs.get(program).as_fd(),
            &target,
        )?;
    }
    Ok(())
}

/// The pins of all programs but those of endpoints. Chained pods keep theirs in every phase.
pub(crate) fn proxy_links(pins: &Pins) -> Result<Vec<String>, Error> {
    let mut names = pins.links()?;
    names.retain(|name| find(&AT_POD, name).is_none());
    Ok(names)
}

/// Whether a pod's veth has its programs, of any version.
pub(crate) fn has_pod(pins: &Pins, ifindex: u32) -> Result<bool, Error> {
    has_link(pins, &AT_POD, ifindex)
}

fn has_link(pins: &Pins, all: &[(&str, &str, u32)], ifindex: u32) -> Result<bool, Error> {
    for (prefix, _, attach_type) in all {
        if !is_attached(
            pins,
            &format!("{prefix}{ifindex}"),
            &Target::interface(ifindex, *attach_type),
        )? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Detaches the programs of a pod's veth.
pub(crate) fn detach_pod(pins: &Pins, ifindex: u32) -> Result<(), Error> {
    AT_NETKIT
        .iter()
        .chain(&AT_POD)
        .try_for_each(|(prefix, _, _)| detach(pins, &format!("{prefix}{ifindex}")))
}

/// Interface index, program and attach type of a pin, by its name.
pub(crate) fn find(
    all: &[(&str, &'static str, u32)],
    name: &str,
) -> Option<(u32, &'static str, u32)> {
    all.iter().find_map(|&(prefix, program, attach_type)| {
        Some((
            name.strip_prefix(prefix)?.parse().ok()?,
            program,
            attach_type,
        ))
    })
}

/// Replaces the programs of all interfaces that an earlier daemon attached. Removes the pins of
/// interfaces that no longer exist.
pub(crate) fn adopt_links(pins: &Pins, programs: &Programs) -> Result<(), Error> {
    for name in pins.links()? {
        let known = [
            &AT_POD[..],
            &AT_NETKIT,
            &AT_WIREGUARD,
            &AT_WAIT,
            &AT_FOREIGN_POD,
            &AT_L3_UPLINK,
            &IN_DRIVER,
        ]
        .iter()
        .find_map(|all| find(all, &name));

        // The pins of the cgroup and the tunnel are replaced by their own functions.
        let Some((ifindex, program, attach_type)) = known else {
            continue;
        };
        let target = Target::interface(ifindex, attach_type);
        let is_replaced = match programs.find(program) {
            // A driver may refuse the new program, as virtio-net does after its MTU was raised. The
            // tc programs then take over, and the next sync reports why.
            Some(program) if attach_type == XDP => {
                replace(pins, &name, program.as_fd(), &target).unwrap_or(false)
            }
            Some(program) => replace(pins, &name, program.as_fd(), &target)?,
            // Only a service proxy loads the programs for the pods of another CNI.
            None => false,
        };
        if !is_replaced {
            detach(pins, &name)?;
        }
    }
    Ok(())
}

/// Detaches programs left by another build, which pinned them under names unknown to this one.
pub(crate) fn forget_others(pins: &Pins, programs: &Programs) -> Result<(), Error> {
    let own = programs.ids()?;
    for name in pins.links()? {
        let path = pins.link(&name);
        let what = || format!("inspect {}", path.display());
        if link_info(&path)
            .context(what)?
            .is_some_and(|info| !own.contains(&info.prog_id))
        {
            detach(pins, &name)?;
        }
    }
    Ok(())
}

struct Target {
    fd_or_ifindex: u32,
    /// The target as `bpf_link_info` has it.
    id: u64,
    attach_type: u32,
    flags: u32,
}

impl Target {
    fn interface(ifindex: u32, attach_type: u32) -> Self {
        // A driver has room for one program, and its link shows no attach type.
        let (shown, flags) = if attach_type == XDP {
            (0, NATIVE)
        } else {
            (attach_type, 0)
        };
        Self {
            fd_or_ifindex: ifindex,
            id: u64::from(ifindex) | u64::from(shown) << 32,
            attach_type,
            flags,
        }
    }
}

fn attach(pins: &Pins, name: &str, program: BorrowedFd<'_>, target: &Target) -> Result<(), Error> {
    // Replacing the program of an existing link leaves no gap for packets.
    if replace(pins, name, program, target)? {
        return Ok(());
    }

    // The pin may be that of an interface that no longer exists.
    detach(pins, name)?;
    if let Some(clsact) = pins
        .clsact
        .as_ref()
        .filter(|_| matches!(target.attach_type, TCX_INGRESS | TCX_EGRESS))
    {
        return attach_filter(clsact, pins, name, program, target);
    }

    let link = sys::link_create(
        program,
        target.fd_or_ifindex,
        target.attach_type,
        target.flags,
    );
    let link = link.context(|| format!("attach {name}"))?;
    sys::pin(link.as_fd(), &pins.link(name)).context(|| format!("pin link {name}"))
}

fn attach_filter(
    clsact: &Clsact,
    pins: &Pins,
    name: &str,
    program: BorrowedFd<'_>,
    target: &Target,
) -> Result<(), Error> {
    /// Early, as tcx would be, but not the 1 that other software hard-codes.
    const PRIORITY: usize = 20;
    let ifindex = target.fd_or_ifindex;
    let what = || format!("attach {name} as a tc filter");

    match clsact.ensure_qdisc(ifindex) {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => {
            return Err(Error::IngressQdisc {
                name: interface_name(ifindex),
            });
        }
        ensured => ensured.context(what)?,
    }

    // Filters run in the order of their priorities, which must be that of the list.
    let priority = PRIORITY
        + AT_L3_UPLINK
            .iter()
            .position(|(prefix, ..)| name.starts_with(prefix))
            .unwrap_or(0);
    let prog_id = sys::info::<sys::ProgInfo>(program).context(what)?.id;
    let filter = Filter {
        ifindex,
        is_ingress: target.attach_type == TCX_INGRESS,
        priority: priority as u32,
        prog_id,
    };

    clsact
        .attach(filter, program)
        .and_then(|()| filter.write(&pins.link(name)))
        .context(what)
}

/// Describes the pin of a link or a filter; `None` if there is no such pin.
pub(crate) fn link_info(path: &Path) -> io::Result<Option<sys::LinkInfo>> {
    let Some(Filter {
        ifindex,
        is_ingress,
        prog_id,
        ..
    }) = Filter::read(path)
    else {
        return sys::open_pin(path)?
            .map(|link| sys::info(link.as_fd()))
            .transpose();
    };

    let target = Target::interface(ifindex, if is_ingress { TCX_INGRESS } else { TCX_EGRESS }).id;
    Ok(Some(sys::LinkInfo {
        kind: LINK_CLSACT,
        prog_id,
        target,
        ..sys::LinkInfo::default()
    }))
}

/// Whether a pin's program is still attached to this target.
fn is_attached(pins: &Pins, name: &str, target: &Target) -> Result<bool, Error> {
    let path = pins.link(name);
    let what = || format!("inspect link {name}");
    Ok(
        match (
            link_info(&path).context(what)?,
            Filter::read(&path),
            &pins.clsact,
        ) {
            // A netkit link shows the index of the pod's side, which is 0 once that is gone.
            (Some(info), ..) if info.kind == LINK_NETKIT => info.target as u32 != 0,
            (Some(info), None, _) => info.target == target.id,
            (Some(info), Some(filter), Some(clsact)) => {
                info.target == target.id && clsact.has(filter).context(what)?
            }
            _ => false,
        },
    )
}

/// Replaces a pin's program; `false` if it is not attached to this target.
fn replace(
    pins: &Pins,
    name: &str,
    program: BorrowedFd<'_>,
    target: &Target,
) -> Result<bool, Error> {
    let path = pins.link(name);
    let what = || format!("replace the program of link {name}");

    if !is_attached(pins, name, target)? {
        return Ok(false);
    }
    let replaced = match pins.clsact.as_ref().filter(|_| path.is_symlink()) {
        Some(clsact) => attach_filter(clsact, pins, name, program, target),
        None => sys::open_pin(&path)
            .and_then(|link| {
                sys::link_update(link.ok_or(io::ErrorKind::NotFound)?.as_fd(), program)
            })
            .context(what),
    };

    match replaced {
        // The interface or the pin has disappeared since the check.
        Err(Error::Sys { source, .. })
            if matches!(
                source.raw_os_error(),
                Some(libc::ENOLINK | libc::ENODEV) | None
            ) =>
        {
            Ok(false)
        }
        replaced => replaced.map(|()| true),
    }
}

/// Detaches a program and removes its pin, if there is one. Removing the pin is not enough: the
/// kernel closes a link some time after its last pin is gone, and runs the program until then.
pub(crate) fn detach(pins: &Pins, name: &str) -> Result<(), Error> {
    let path = pins.link(name);
    // Only a daemon that attaches filters keeps a netlink socket open.
    let detached = match (Filter::read(&path), &pins.clsact) {
        (Some(filter), Some(clsact)) => clsact.detach(filter),
        (Some(filter), None) => Clsact::open().and_then(|clsact| clsact.detach(filter)),
        (None, _) => sys::open_pin(&path)
            .and_then(|link| link.map_or(Ok(()), |link| detach_link(link.as_fd()))),
    };
    match detached.and_then(|()| fs::remove_file(&path)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(error).context(|| format!("detach {}", path.display()))
        }
        _ => Ok(()),
    }
}

fn detach_link(link: BorrowedFd<'_>) -> io::Result<()> {
    let info: sys::LinkInfo = sys::info(link)?;
    if info.kind == LINK_XDP {
        with_detachable_mtu(info.target as u32, info.prog_id, || sys::link_detach(link))
    } else {
        sys::link_detach(link)
    }
}
