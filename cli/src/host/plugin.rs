//! The links that make the installed binary a kubectl plugin.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::Context as _;
use skep_net::plugin::LINKS;

use super::plan::Plan;
use super::{BINARY, remove};

const LINK_DIR: &str = "/usr/local/bin";
/// Packages bring their own links.
const PACKAGE_DIR: &str = "/usr/bin";

pub(super) fn plan_install(plan: &mut Plan<'_>) {
    // Immutable systems have no such directory, or a read-only one.
    if nix::unistd::access(LINK_DIR, nix::unistd::AccessFlags::W_OK).is_err() {
        return;
    }
    for name in LINKS {
        let [link, packaged] = [LINK_DIR, PACKAGE_DIR].map(|dir| Path::new(dir).join(name));
        if link.symlink_metadata().is_err() && !packaged.exists() {
            plan.add(format!("link {} to {BINARY}", link.display()), move || {
                symlink(BINARY, &link).with_context(|| format!("create {}", link.display()))
            });
        }
    }
}

pub(super) fn plan_uninstall(plan: &mut Plan<'_>) {
    for link in LINKS.map(|name| Path::new(LINK_DIR).join(name)) {
        if fs::read_link(&link).is_ok_and(|target| target == Path::new(BINARY)) {
            plan.add(format!("delete {}", link.display()), move || remove(link));
        }
    }
}
