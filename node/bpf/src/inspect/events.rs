//! Names and times for flow events.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use skep_abi::{CONFIG, ENDPOINTS, FOREIGN_PODS, Ip, NAME_ENDPOINT, NAME_SERVICE, NAMES, NameKey};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::inspect::stats::port_name;
use crate::kernel::clock::now_ns;
use crate::kernel::probe;

impl Inspector {
    /// The service port with an id, as `namespace/name:port`.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn service_name(&self, id: u32) -> Result<Option<String>, Error> {
        let name = self.maps[NAMES].get(&NameKey {
            kind: NAME_SERVICE,
            id,
        })?;
        Ok(name.map(|name| port_name(name.as_str()).to_owned()))
    }

    /// The ids of a Service (`namespace/name`), or of one of its ports (`namespace/name:port`).
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn service_ids(&self, service: &str) -> Result<Vec<u32>, Error> {
        let is_named = |name: &str| {
            let name = port_name(name);
            name == service
                || name
                    .rsplit_once(':')
                    .is_some_and(|(name, _)| name == service)
        };
        let names = self.select_names(NAME_SERVICE, &is_named)?;
        let mut ids: Vec<u32> = names.into_keys().collect();
        ids.sort_unstable();
        Ok(ids)
    }

    /// The local pod that has an address, as `namespace/name`.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn pod_name(&self, address: IpAddr) -> Result<Option<String>, Error> {
        let Some(endpoint) = self.maps[ENDPOINTS].get(&Ip::from(address))? else {
            return Ok(None);
        };
        let name = self.maps[NAMES].get(&NameKey {
            kind: NAME_ENDPOINT,
            id: endpoint.id,
        })?;
        Ok(name.map(|name| name.as_str().to_owned()))
    }

    /// The addresses of another CNI's local pods, with the cookies of their network namespaces.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn foreign_namespaces(&self) -> Result<Vec<(IpAddr, u64)>, Error> {
        let rows = self.maps[FOREIGN_PODS].dump()?.into_iter();
        Ok(rows.map(|(addr, cookie)| (addr.into(), cookie)).collect())
    }

    /// The node's own network namespace, by its cookie, and its address of a family.
    ///
    /// # Errors
    /// The map cannot be read.
    pub fn own_netns(&self, v4: bool) -> Result<(u64, Option<IpAddr>), Error> {
        let config = self.maps[CONFIG].get(&0)?.unwrap_or_default();
        let address = if v4 { config.node_v4 } else { config.node_v6 };
        Ok((
            config.netns_cookie,
            (!address.is_none()).then(|| address.into()),
        ))
    }
}

/// The cookies of network namespaces; `None` for those that no longer exist.
pub fn netns_cookies(paths: &[PathBuf]) -> Vec<Option<u64>> {
    let read = |path: &PathBuf| {
        let file = std::fs::File::open(path).ok()?;
        nix::sched::setns(file, nix::sched::CloneFlags::CLONE_NEWNET).ok()?;
        probe::netns_cookie().ok()
    };
    // This runs on a thread of its own, because it does not return to the original namespace.
    let read_all = || paths.iter().map(read).collect();
    std::thread::scope(|scope| scope.spawn(read_all).join()).unwrap_or_default()
}

/// The time of an event, by the clock that programs use.
pub fn event_time(time_ns: u64) -> SystemTime {
    SystemTime::now()
        .checked_sub(Duration::from_nanos(now_ns().saturating_sub(time_ns)))
        .unwrap_or(SystemTime::UNIX_EPOCH)
}
