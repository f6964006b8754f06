//! The model of network policy and the kernel's tables, which change together.

#![expect(
    clippy::disallowed_types,
    reason = "a model that a panic has poisoned is replaced"
)]

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{Namespace, Pod};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::ResourceExt as _;
use skep_bpf::Datapath;
use skep_fair::FairPool;
use skep_netmodel::{
    ClusterNetworkPolicy, Direction, Failsafe, ObjectName, PolicyDelta, PolicyModel, Problem,
};
use skep_netstream::Item;
use skep_observe::{Difference, Inspector, Verify};
use tokio_util::sync::CancellationToken;

use crate::directory::PodDirectory;
use crate::inputs::{Listing, Update};
use crate::quarantine::Quarantine;

/// The network policy of this node's pods. The watches and the pod network update it.
pub(crate) struct PolicyTables {
    datapath: Arc<Datapath>,
    state: Mutex<State>,
    /// Orders the changes of `state`: those of the watches, and those for each namespace's pods. A
    /// mutex alone would let a busy loop take it again and again.
    pub(super) turns: FairPool,
    /// For the pods that the model does not have.
    directory: OnceLock<PodDirectory>,
}

struct State {
    model: PolicyModel,
    /// A server of the node that policies select like a pod.
    server: Option<Arc<Pod>>,
    /// The failsafe ports and the local pods, for a new model.
    failsafe: Failsafe,
    attached: BTreeMap<IpAddr, ObjectName>,
    /// Canceled when this state is replaced after a panic.
    discarded: CancellationToken,
    problems: Vec<Problem>,
    lists: Lists,
    /// Whether the kernel matches the model, except for pending changes.
    synced: bool,
}

struct Lists {
    pods: Listing<Arc<Pod>>,
    namespaces: Listing<Arc<Namespace>>,
    policies: Listing<Arc<NetworkPolicy>>,
    cluster_policies: Listing<Arc<ClusterNetworkPolicy>>,
}

impl PolicyTables {
    /// Starts from what the kernel's tables hold. `server` is a server of the node that policies
    /// select like a pod. No policy closes the node's ports in `failsafe`.
    ///
    /// # Errors
    /// The tables cannot be read.
    pub(crate) fn open(
        datapath: Arc<Datapath>,
        server: Option<Pod>,
        failsafe: Failsafe,
    ) -> Result<Self> {
        let model = empty_model(&datapath).context("read the policy tables")?;
        let state = State::new(model, server.map(Arc::new), failsafe, BTreeMap::new());
        let turns = FairPool::new(skep_shares::POLICY_WRITES);
        Ok(Self {
            datapath,
            state: Mutex::new(state),
            turns,
            directory: OnceLock::new(),
        })
    }

    pub(crate) fn set_directory(&self, directory: PodDirectory) {
        self.directory.get_or_init(|| directory);
    }

    /// Blocks until it is the namespace's turn, and runs `change` during that turn.
    pub(crate) fn in_turn<T>(&self, namespace: &str, change: impl FnOnce(&Self) -> T) -> T {
        // Without `unconstrained`, an exhausted task budget would make this wait forever.
        let _turn =
            futures::executor::block_on(tokio::task::unconstrained(self.turns.acquire(namespace)));
        change(self)
    }

    /// Adds a pod on this node. When this returns, the pod is isolated if a policy selects it or
    /// may select it. If the pod is `known` from an earlier daemon, its old policy stays in force
    /// until all objects have been listed.
    ///
    /// # Errors
    /// The tables cannot be written.
    pub(crate) fn attach(
        &self,
        address: IpAddr,
        namespace: &str,
        name: &str,
        known: bool,
    ) -> Result<()> {
        let mut state = self.state();
        state.model.attach(address, namespace, name);
        state
            .attached
            .insert(address, ObjectName::new(namespace, name));
        if state.synced {
            return state.write(&self.datapath).map(drop);
        }

        // The model is incomplete, so only this pod's entry is written. The full write that follows
        // covers the rest.
        let delta = state.take_delta();
        if known {
            return Ok(());
        }
        let own = delta
            .endpoints
            .get(&address)
            .map(|enforced| (address, *enforced));
        // The kernel may still have the identity of an earlier pod at this address.
        let endpoints = own.into_iter().collect();
        let peers = [(address, None)].into();
        let delta = PolicyDelta {
            endpoints,
            peers,
            ..PolicyDelta::default()
        };
        self.datapath.apply_policy(&delta, state.model.state())?;
        Ok(())
    }

    /// Removes a pod's address.
    ///
    /// # Errors
    /// The tables cannot be written.
    pub(crate) fn detach(&self, address: IpAddr) -> Result<()> {
        let mut state = self.state();
        state.attached.remove(&address);
        state.model.detach(address);
        if state.synced {
            state.write(&self.datapath).map(drop)
        } else {
            Ok(())
        }
    }

    /// Whether all policies and pods have been listed.
    pub(crate) fn is_listed(&self) -> bool {
        self.state().lists.is_complete()
    }

    /// Canceled when a panic has discarded the model. The new one needs a relist.
    pub(crate) fn discarded(&self) -> CancellationToken {
        self.state().discarded.clone()
    }

    /// Updates the model, unless the events are for one that is `discarded`.
    pub(crate) fn handle(
        &self,
        events: Vec<Item>,
        quarantine: &Quarantine,
        discarded: &CancellationToken,
    ) {
        let mut state = self.state();
        let State {
            model,
            lists,
            server,
            ..
        } = &mut *state;
        let is_single = events.len() == 1;
        let events = events.into_iter().take_while(|_| !discarded.is_cancelled());
        let handle = |model: &mut _| {
            events.for_each(|event| lists.handle(event, model, server.as_ref(), quarantine));
        };
        // A single object is compiled while it is the suspect for a panic.
        if is_single {
            handle(model);
        } else {
            model.batch(handle);
        }
    }

    /// The problems that were found since the last call.
    pub(crate) fn take_problems(&self) -> Vec<Problem> {
        std::mem::take(&mut self.state().problems)
    }

    /// Writes pending changes, once all objects have been listed. Returns the number of operations.
    ///
    /// # Errors
    /// The tables cannot be written. The next call then writes everything.
    pub(crate) fn write(&self) -> Result<usize> {
        self.state().write(&self.datapath)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        State::lock(&self.state, || {
            empty_model(&self.datapath).unwrap_or_else(|_| PolicyModel::new([]))
        })
    }
}

/// A model that keeps the ids in the kernel's tables, and continues their sequence.
fn empty_model(datapath: &Datapath) -> Result<PolicyModel> {
    let kernel = datapath.inspect();
    Ok(PolicyModel::new(kernel.policy_ids()?).with_id_sequence(kernel.policy_id_sequence()?))
}

impl State {
    /// `model` is empty.
    fn new(
        model: PolicyModel,
        server: Option<Arc<Pod>>,
        failsafe: Failsafe,
        attached: BTreeMap<IpAddr, ObjectName>,
    ) -> Self {
        let mut model = model.with_failsafe(failsafe.clone());
        attached
            .iter()
            .for_each(|(address, pod)| model.attach(*address, &pod.namespace, &pod.name));

        Self {
            model,
            server,
            failsafe,
            attached,
            discarded: CancellationToken::new(),
            problems: Vec::new(),
            lists: Lists {
                pods: Listing::new(),
                namespaces: Listing::new(),
                policies: Listing::new(),
                cluster_policies: Listing::new(),
            },
            synced: false,
        }
    }

    /// After a panic, the model may be half updated. It is replaced by one like a new daemon's.
    fn lock(
        state: &Mutex<Self>,
        empty_model: impl FnOnce() -> PolicyModel,
    ) -> MutexGuard<'_, Self> {
        state.lock().unwrap_or_else(|poisoned| {
            let mut guard = poisoned.into_inner();
            guard.discarded.cancel();
            *guard = Self::new(
                empty_model(),
                guard.server.clone(),
                guard.failsafe.clone(),
                guard.attached.clone(),
            );
            state.clear_poison();
            guard
        })
    }

    fn take_delta(&mut self) -> PolicyDelta {
        let mut delta = self.model.take_delta();
        self.problems.append(&mut delta.problems);
        delta
    }

    fn write(&mut self, datapath: &Datapath) -> Result<usize> {
        // A partial model would remove an earlier daemon's policies.
        if !self.lists.is_complete() {
            return Ok(0);
        }
        if !self.synced {
            self.model.set_complete();
        }
        let delta = self.take_delta();
        if self.synced && delta.is_empty() {
            return Ok(0);
        }

        // Cleared during the write, so that a failure is followed by a full one.
        let synced = std::mem::replace(&mut self.synced, false);
        let applied = if synced {
            datapath.apply_policy(&delta, self.model.state())?
        } else {
            datapath.sync_policy(self.model.state())?
        };
        self.synced = true;
        Ok(applied.ops)
    }
}

impl Lists {
    fn handle(
        &mut self,
        event: Item,
        model: &mut PolicyModel,
        server: Option<&Arc<Pod>>,
        quarantine: &Quarantine,
    ) {
        match event {
            Item::Pod(event) => match self.pods.update(event) {
                Some(Update::Apply(pod)) => model.upsert_pod(&quarantine.suspect(pod)),
                Some(Update::Delete(pod)) => {
                    model.remove_pod(&pod.namespace().unwrap_or_default(), &pod.name_any());
                }
                Some(Update::Replace(all)) => {
                    model.replace_pods(
                        all.into_iter()
                            .chain(server.cloned())
                            .map(|pod| quarantine.suspect(pod)),
                    );
                }
                None => {}
            },
            Item::Namespace(event) => match self.namespaces.update(event) {
                Some(Update::Apply(namespace)) => {
                    model.upsert_namespace(&quarantine.suspect(namespace));
                }
                Some(Update::Delete(namespace)) => model.remove_namespace(&namespace.name_any()),
                Some(Update::Replace(all)) => {
                    model.replace_namespaces(
                        all.into_iter().map(|object| quarantine.suspect(object)),
                    );
                }
                None => {}
            },
            Item::Policy(event) => match self.policies.update(event) {
                Some(Update::Apply(policy)) => model.upsert_policy(&quarantine.suspect(policy)),
                Some(Update::Delete(policy)) => {
                    model
                        .remove_policy(&policy.namespace().unwrap_or_default(), &policy.name_any());
                }
                Some(Update::Replace(all)) => {
                    model
                        .replace_policies(all.into_iter().map(|object| quarantine.suspect(object)));
                }
                None => {}
            },
            Item::ClusterPolicy(event) => match self.cluster_policies.update(event) {
                Some(Update::Apply(policy)) => {
                    model.upsert_cluster_policy(&quarantine.suspect(policy));
                }
                Some(Update::Delete(policy)) => model.remove_cluster_policy(&policy.name_any()),
                Some(Update::Replace(all)) => {
                    model.replace_cluster_policies(
                        all.into_iter().map(|object| quarantine.suspect(object)),
                    );
                }
                None => {}
            },
            _ => {}
        }
    }

    fn is_complete(&self) -> bool {
        self.pods.is_complete()
            && self.namespaces.is_complete()
            && self.policies.is_complete()
            && self.cluster_policies.is_complete()
    }
}

impl Verify for PolicyTables {
    fn verify(&self, kernel: &Inspector) -> Result<Vec<Difference>, skep_bpf::Error> {
        let state = self.state();
        if !state.synced {
            return Ok(vec![Difference::unknown("POLICY")]);
        }
        kernel.verify_policy(state.model.state())
    }

    fn pod_at(&self, address: IpAddr) -> Option<String> {
        let known = self
            .state()
            .model
            .pod_at(address)
            .map(|pod| pod.to_string());
        known.or_else(|| self.directory.get()?.pod_at(address))
    }

    fn repair(&self) -> Result<(), skep_bpf::Error> {
        let state = self.state();
        if !state.synced {
            return Ok(());
        }
        self.datapath.sync_policy(state.model.state()).map(drop)
    }

    fn pod_addresses(&self, namespace: &str, name: &str) -> Vec<IpAddr> {
        let known = self.state().model.pod_addresses(namespace, name);
        self.directory
            .get()
            .filter(|_| known.is_empty())
            .map_or(known, |it| it.addresses(namespace, name))
    }

    fn policies_of(&self, pod: IpAddr, ingress: bool) -> Option<Vec<String>> {
        let direction = if ingress {
            Direction::Ingress
        } else {
            Direction::Egress
        };
        Some(self.state().model.policies_of(pod, direction))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_is_not_used_after_a_panic() {
        let address = IpAddr::from([10, 42, 0, 5]);
        let empty = || PolicyModel::new([]);
        let state = Mutex::new(State::new(
            empty(),
            None,
            Failsafe::default(),
            [(address, ObjectName::new("x", "web"))].into(),
        ));
        let discarded = State::lock(&state, empty).discarded.clone();
        let panicked = skep_supervisor::catch(|| {
            let mut state = State::lock(&state, empty);
            state.model.detach(address);
            state.synced = true;
            panic!("planted");
        });
        let fresh = State::lock(&state, empty);
        assert_eq!(panicked.unwrap_err().to_string(), "panicked: planted");
        assert!(discarded.is_cancelled() && !state.is_poisoned());
        assert!(!fresh.synced && !fresh.discarded.is_cancelled());
        assert_eq!(
            fresh.model.state().endpoints[&address],
            skep_netmodel::Enforcement::BOTH
        );
    }
}
