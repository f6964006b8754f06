//! Turns on the bypass of the host stack for chained pods (ADR 405).

use std::path::PathBuf;
use std::{fs, io};

use skep_abi::ConfigFlags;

use crate::Bypass;
use crate::datapath::takeover::Phase;
use crate::datapath::{Datapath, bypass_flags};
use crate::error::{Context as _, Error};

/// Without it, netfilter takes a segment for invalid if it has not seen the ones before, and
/// kube-proxy's rules drop those.
const BE_LIBERAL: &str = "/proc/sys/net/netfilter/nf_conntrack_tcp_be_liberal";

impl Datapath {
    /// The configured bypass. It is in effect in [`Phase::Serving`].
    pub const fn bypass(&self) -> Bypass {
        self.pods.bypass()
    }

    /// Whether another CNI's pods are endpoints.
    pub fn is_chained(&self) -> bool {
        self.state().config.flags.contains(ConfigFlags::CHAINED)
    }

    /// Prepares netfilter for the bypass, and then turns that on. Call it repeatedly, in turn with
    /// [`Datapath::serve`], because netfilter's module may be loaded later.
    ///
    /// # Errors
    /// The sysctl or a map cannot be written, or netfilter's flows cannot be listed.
    pub fn sync_bypass(&self, pods: &[PathBuf]) -> Result<(), Error> {
        let wanted = bypass_flags(self.bypass());
        if wanted.is_empty() {
            return Ok(());
        }
        if self.phase() == Phase::Serving {
            make_conntrack_liberal().context(|| format!("write {BE_LIBERAL}"))?;
        }
        if self.state().config.flags.contains(wanted) {
            return Ok(());
        }
        if self.phase() != Phase::Serving {
            return self.set_flag(wanted, true);
        }

        // Nothing is bypassed until the flows that netfilter translates are listed.
        self.set_flag(wanted | ConfigFlags::JOINING | ConfigFlags::INHERITS, true)?;
        self.finish_joining(pods)
    }

    /// Lists netfilter's flows for the last time. The programs then act on all others.
    pub(super) fn finish_joining(&self, pods: &[PathBuf]) -> Result<(), Error> {
        if self.bypass() != Bypass::Off {
            make_conntrack_liberal().context(|| format!("write {BE_LIBERAL}"))?;
        }
        self.inspect().inherit(pods)?;
        self.set_flag(ConfigFlags::JOINING, false)
    }
}

fn make_conntrack_liberal() -> io::Result<()> {
    match fs::read_to_string(BE_LIBERAL) {
        Ok(value) if value.trim() == "0" => fs::write(BE_LIBERAL, "1"),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
