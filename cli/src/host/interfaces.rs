//! Configures the machine's network managers to leave a node's interfaces and sysctls alone.

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use skep_cni::HOST_PREFIX;

use super::daemon::is_active;
use super::plan::Plan;
use super::{output, remove, write};

/// The tunnel and the WireGuard devices.
const DEVICES: &str = "skep-*";

/// A configuration file of another service.
struct DropIn {
    path: &'static str,
    text: String,
    /// The unit that reads the file, and the command that makes it do so.
    reload: Option<(&'static str, &'static [&'static str])>,
}

pub(super) fn plan_install(plan: &mut Plan<'_>) {
    let is_installed = |file: &DropIn| Path::new(file.path).parent().is_some_and(Path::is_dir);
    for file in drop_ins().into_iter().filter(is_installed) {
        plan.add(
            format!(
                "write {}, for the interfaces {HOST_PREFIX}* and {DEVICES}",
                file.path
            ),
            move || {
                write(
                    file.path,
                    format!("# Written by `skep install`.\n{}", file.text).as_bytes(),
                    0o644,
                )?;
                file.reload()
            },
        );
    }
}

pub(super) fn plan_uninstall(plan: &mut Plan<'_>) {
    for file in drop_ins()
        .into_iter()
        .filter(|file| Path::new(file.path).exists())
    {
        plan.add(format!("delete {}", file.path), move || {
            remove(file.path).and_then(|()| file.reload())
        });
    }
}

fn drop_ins() -> [DropIn; 3] {
    [
        DropIn {
            path: "/etc/systemd/network/00-skep.network",
            text: format!("[Match]\nName={HOST_PREFIX}* {DEVICES}\n\n[Link]\nUnmanaged=yes\n"),
            reload: Some(("systemd-networkd", &["networkctl", "reload"])),
        },
        DropIn {
            path: "/etc/NetworkManager/conf.d/90-skep.conf",
            text: format!(
                "[keyfile]\nunmanaged-devices+=interface-name:{HOST_PREFIX}*;interface-name:{DEVICES}\n"
            ),
            reload: Some(("NetworkManager", &["nmcli", "general", "reload", "conf"])),
        },
        // udev applies the distribution's `rp_filter` to each new interface, after the node's.
        DropIn {
            path: "/etc/sysctl.d/90-skep.conf",
            text: format!(
                "-net.ipv4.conf.{HOST_PREFIX}*.rp_filter = 0\n-net.ipv4.conf.{DEVICES}.rp_filter = 0\n"
            ),
            reload: None,
        },
    ]
}

impl DropIn {
    fn reload(&self) -> Result<()> {
        match self.reload {
            Some((unit, [binary, arguments @ ..])) if is_active(unit) => {
                output(Command::new(binary).args(arguments)).map(drop)
            }
            _ => Ok(()),
        }
    }
}
