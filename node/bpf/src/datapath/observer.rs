//! Reports on a node whose pods, and maybe Services, are another component's (ADR 417).

use std::collections::HashMap;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::Duration;

use skep_abi::{ConfigFlags, FOREIGN_PODS};

use crate::datapath::Datapath;
use crate::datapath::state::State;
use crate::error::{Context as _, Error};
use crate::inspect::programs::{ProgramRow, describe_link, sample_programs};
use crate::loader::observer::Observer;

impl Datapath {
    /// Sets the cookie of the network namespace of each address of another CNI's local pods.
    ///
    /// # Errors
    /// The map cannot be written.
    pub fn set_foreign_namespaces(&self, cookies: &HashMap<IpAddr, u64>) -> Result<(), Error> {
        let kernel = self.inspect();
        let table = &kernel.maps[FOREIGN_PODS];
        table.retain(|address| cookies.contains_key(&(*address).into()))?;
        cookies
            .iter()
            .try_for_each(|(&address, cookie)| table.put(&address.into(), cookie))
    }

    /// Why a datapath that observes sees only the TCP sockets of its node, and none of their
    /// backends. `None` if it sees netfilter's connections, or does not observe.
    pub fn observer_limitation(&self) -> Option<String> {
        let state = self.state();
        let error = state.observer.as_ref()?.packets.as_ref().err()?;
        Some(error.to_string())
    }

    /// All attached programs. With an interval, as [`crate::Inspector::sample_programs`].
    ///
    /// # Errors
    /// The kernel does not describe a link.
    pub fn all_programs(&self, interval: Option<Duration>) -> Result<Vec<ProgramRow>, Error> {
        let list = || Ok([self.inspect().programs()?, self.unpinned_programs()?].concat());
        interval.map_or_else(list, |interval| sample_programs(interval, list))
    }

    /// The programs that end with the daemon. [`crate::Inspector::programs`] lists the others.
    ///
    /// # Errors
    /// The kernel does not describe a link.
    pub fn unpinned_programs(&self) -> Result<Vec<ProgramRow>, Error> {
        let state = self.state();
        let observer = state.observer.as_ref();
        let links: [(&str, Option<&OwnedFd>); 3] = [
            ("tracepoint kfree_skb", state.tracer.as_ref()),
            ("cgroup sock_ops", observer.map(|it| &it.sockets)),
            (
                "tracepoint net_dev_queue",
                observer.and_then(|it| it.packets.as_ref().ok()),
            ),
        ];

        let describe = |(hook, link): (&str, Option<&OwnedFd>)| {
            let row = describe_link(link?.as_fd(), hook).transpose()?;
            Some(row.context(|| format!("inspect the link at {hook}")))
        };
        links.into_iter().filter_map(describe).collect()
    }

    /// Attaches the current programs of the observer if the datapath is detached, and otherwise
    /// none.
    pub(super) fn sync_observer(&self, state: &mut State) -> Result<(), Error> {
        state.observer = None;
        let observes = ConfigFlags::FOREIGN | ConfigFlags::DETACHED;
        if !state.config.flags.contains(observes) {
            return Ok(());
        }

        let observer = Observer::attach(&state.programs, &self.attach_points.cgroup)?;
        if let Err(error) = &observer.packets {
            tracing::warn!(
                %error,
                "failed to trace netfilter's connections; flows lack backends, UDP and outside \
                 clients"
            );
        }
        state.observer = Some(observer);
        Ok(())
    }
}
