//! Waits until a change is in the kernels of the nodes that it concerns.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use skep_clock::InstantExt as _;
use skep_netmodel::ObjectName;
use skep_netstream::hash;
use skep_netstream::v1::{Phase, WaitRequest};
use tokio::time::{Instant, timeout_at};

use crate::hub::Hub;
use crate::interest::NodeId;
use crate::state::State;

/// The nodes that have to acknowledge the current state.
pub(crate) enum Audience {
    /// All live nodes.
    All,
    /// These, which may be none.
    Only(HashSet<NodeId>),
}

/// Says who has to acknowledge a state, or why the state does not have the change yet.
pub(crate) type Plan = Result<Audience, String>;

impl Hub {
    /// Waits until the state has `revision`. The error is a sentence.
    pub(crate) async fn reach(&self, revision: u64, timeout: Duration) -> Result<(), String> {
        let mut revisions = self.revision.subscribe();
        let reached =
            tokio::time::timeout(timeout, revisions.wait_for(|own| *own >= revision.max(1))).await;
        reached
            .map(drop)
            .map_err(|_| format!("the API server has not reached revision {revision}"))
    }

    /// Waits until the state has `revision`, until `plan` accepts it, and until its audience has
    /// that state of `namespace`, or of all if it is empty. The state is read in `tenant`'s turns.
    ///
    /// # Errors
    /// After `timeout`: what had not happened, as a sentence.
    pub(crate) async fn wait(
        &self,
        (tenant, namespace): (&str, &str),
        revision: u64,
        timeout: Duration,
        mut plan: impl FnMut(&State) -> Plan,
    ) -> Result<(), String> {
        let deadline = Instant::now().plus(timeout);
        let mut evaluated = self.evaluated.subscribe();
        self.reach(revision, timeout).await?;
        let (mut audience, revision) = loop {
            let planned = self
                .read(tenant, |state| {
                    plan(state).map(|audience| (audience, state.changed))
                })
                .await;
            match planned {
                Ok(planned) => break planned,
                Err(problem) => timeout_at(deadline, evaluated.changed())
                    .await
                    .map(drop)
                    .map_err(|_| problem)?,
            }
        };
        let mut is_first = true;
        let namespace = (!namespace.is_empty()).then(|| hash(namespace));
        loop {
            let check = |state: &State| {
                let is_behind = |node: &NodeId| state.in_force_for(*node, namespace) < revision;
                // The floors say nothing about a namespace that any node is behind with.
                if state
                    .partial_floor
                    .behind
                    .iter()
                    .any(|it| Some(*it) == namespace)
                    && matches!(audience, Audience::All)
                {
                    audience = Audience::Only(state.live().collect());
                }
                if let Audience::Only(nodes) = &mut audience {
                    nodes.retain(is_behind);
                }
                match &audience {
                    Audience::All
                        if state.floor.max(state.partial_floor.revision_for(namespace))
                            >= revision =>
                    {
                        Some(None)
                    }
                    Audience::Only(nodes) if nodes.is_empty() => Some(None),
                    _ if Instant::now() < deadline => None,
                    Audience::All => Some(state.late(state.live().filter(is_behind), revision)),
                    Audience::Only(nodes) => Some(state.late(nodes.iter().copied(), revision)),
                }
            };
            if let Some(late) = self.read(tenant, check).await {
                return late.map_or(Ok(()), Err);
            }
            // The floor is not kept up to date while nobody waits.
            if std::mem::take(&mut is_first) {
                self.request_evaluation();
            }
            let _late = timeout_at(deadline, evaluated.changed()).await;
        }
    }
}

/// The plan for a phase of a pod on `node`. `services` are those that select it.
pub(crate) fn plan_pod(
    state: &State,
    node: NodeId,
    request: &WaitRequest,
    services: &[String],
) -> Plan {
    let uid = hash(&request.uid);
    let exists = |it: &&String| state.services.has_selector(&request.namespace, it);
    let mut services = services.iter().filter(exists).peekable();
    let (is_ready, change) = match request.phase() {
        Phase::Start => return plan_start(state, node, request),
        _ if services.peek().is_none() => return Ok(Audience::Only(HashSet::new())),
        Phase::Ready => (true, "do not have the pod as ready"),
        Phase::Stop | Phase::Unspecified => (false, "still have the pod as ready"),
    };
    match services
        .find(|service| state.services.is_ready_in(uid, &request.namespace, service) != is_ready)
    {
        Some(service) => Err(format!("the EndpointSlices of Service {service} {change}")),
        None => Ok(Audience::All),
    }
}

fn plan_start(state: &State, node: NodeId, request: &WaitRequest) -> Plan {
    let name = ObjectName::new(&request.namespace, &request.name);
    let pod = state
        .interest
        .pod(&name)
        .filter(|pod| pod.uid == hash(&request.uid) && pod.node == Some(node));
    // No policy concerns a pod in the host's network, or one that has ended.
    let Some(pod) = pod else {
        return Ok(Audience::Only(HashSet::new()));
    };
    let mut nodes = state.interest.peer_nodes(&name.namespace, &pod.labels);
    nodes.retain(|other| *other == node || state.is_live(*other));
    let mut addresses = request
        .addresses
        .iter()
        .filter_map(|text| text.parse::<IpAddr>().ok());
    if nodes.iter().any(|other| *other != node)
        && !addresses.all(|address| pod.addresses.contains(&address))
    {
        return Err("the pod's status does not have its addresses".to_owned());
    }
    // In a namespace with policies, the node isolates a pod until it has the pod's entry.
    nodes.extend(state.interest.has_policies(&name.namespace).then_some(node));
    Ok(Audience::Only(nodes))
}
