//! Writes Services to the datapath.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;
use skep_bpf::Datapath;
use skep_netmodel::{Change, PortName, ServiceSpec};
use skep_observe::{Difference, Inspector, Verify};
use tokio::sync::Notify;

use super::tracker::TableUpdate;

/// The kernel's service tables.
pub(crate) struct ServiceTables {
    datapath: Arc<Datapath>,
    /// The Services of the last write, once all are known.
    desired: Mutex<Option<BTreeMap<PortName, Arc<ServiceSpec>>>>,
    gone: Arc<Notify>,
    /// Whether another component provides the pod network. Then the datapath learns the local
    /// endpoints from EndpointSlices.
    foreign_pods: bool,
}

impl ServiceTables {
    pub(crate) fn new(datapath: Arc<Datapath>) -> Self {
        ServiceTables { datapath, desired: Mutex::default(), gone: Arc::default(), foreign_pods: false }
    }

    /// For use beside the pod network of another component.
    pub(crate) fn beside(datapath: Arc<Datapath>) -> Self {
        ServiceTables { foreign_pods: true, ..ServiceTables::new(datapath) }
    }

    /// Notified after writes that may have left sockets stale.
    pub(crate) fn backends_removed(&self) -> Arc<Notify> {
        Arc::clone(&self.gone)
    }

    /// Applies `update` and returns the number of table operations. Blocks.
    ///
    /// # Errors
    /// A write fails, possibly partway. A later [`TableUpdate::Full`] repairs the tables.
    pub(super) fn apply(&self, update: &TableUpdate) -> Result<usize> {
        let mut desired = self.desired.lock().unwrap_or_else(PoisonError::into_inner);
        let applied = match update {
            TableUpdate::Full { specs, local } => {
                if self.foreign_pods {
                    self.datapath.sync_foreign_pods(local)?;
                }
                *desired = Some(specs.iter().map(|spec| (spec.name.clone(), Arc::clone(spec))).collect());
                self.datapath.sync_services(specs.iter().map(AsRef::as_ref))?
            }
            TableUpdate::Changes { changes, local } => {
                if self.foreign_pods {
                    self.datapath.change_foreign_pods(local)?;
                }
                for change in changes {
                    let held = desired.get_or_insert_default();
                    match change {
                        Change::Set(spec) => held.insert(spec.name.clone(), Arc::clone(spec)),
                        Change::Remove(name) => held.remove(name),
                    };
                }
                self.datapath.apply_services(changes)?
            }
        };
        self.gone.notify_one();
        Ok(applied.ops)
    }
}

impl Verify for ServiceTables {
    fn verify(&self, kernel: &Inspector) -> Result<Vec<Difference>, skep_bpf::Error> {
        let desired = self.desired.lock().unwrap_or_else(PoisonError::into_inner);
        match &*desired {
            Some(desired) => kernel.verify_services(desired.values().map(AsRef::as_ref)),
            None => Ok(vec![Difference::unknown("SVC")]),
        }
    }

    fn repair(&self) -> Result<(), skep_bpf::Error> {
        let desired = self.desired.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(desired) = &*desired else { return Ok(()) };
        self.datapath.repair_services(desired.values().map(AsRef::as_ref)).map(drop)
    }
}
