//! Keeps a route in the cloud's network for each pod CIDR of a node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, NodeCondition, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use skep_informer::{Recorder, reference};
use skep_reconcile::{Options, Reconciler};

use super::client::v1::Route;
use super::{Provider, capabilities, describe};
use crate::context::{Context, now, warning};
use crate::error::Error;
use crate::objects::{ObjectKey, Objects, name};

/// The only key: a cloud lists all routes at once.
const ALL: &str = "routes";
const CONDITION: &str = "NetworkUnavailable";
/// The resync interval.
const PERIOD: Duration = Duration::from_mins(5);
const CALLS_AT_ONCE: usize = 16;

pub(crate) async fn run<P: Provider>(context: Context, provider: P) {
    if !capabilities(&context, &provider).await.routes {
        return;
    }
    let nodes = Objects::<Node>::cluster(&context.informers);
    let queue = context.queue::<Controller<P>>("node_route");
    let keys = queue.clone();
    nodes.informer().on_change(move |change| {
        if change.old.as_deref().map(routes) != change.new.as_deref().map(routes) {
            keys.add(ALL, "Node");
        }
    });
    let controller = Controller {
        provider,
        nodes,
        recorder: context.recorder("node-route-controller"),
    };
    let options = Options {
        resync: PERIOD,
        backoff_max: Duration::from_mins(1),
        ..context.reconcile.clone()
    };
    context.run_with(controller, queue, options).await;
}

struct Controller<P> {
    provider: P,
    nodes: Objects<Node>,
    recorder: Recorder,
}

struct Plan {
    delete: Vec<Route>,
    /// Each node of the cloud, with the routes that it lacks.
    create: Vec<(ObjectKey, Vec<Route>)>,
}

/// The routes that a node needs, once it has a provider ID.
fn routes(node: &Node) -> Vec<Route> {
    let described = describe(node);
    let ranges = node
        .spec
        .iter()
        .flat_map(|spec| spec.pod_cidrs.iter().flatten());
    let ranges = ranges.filter(|_| !described.provider_id.is_empty());
    ranges
        .map(|range| Route {
            destination: range.clone(),
            node: Some(described.clone()),
        })
        .collect()
}

fn identity(route: &Route) -> (&str, &str) {
    (
        &route.destination,
        route.node.as_ref().map_or("", |node| &node.name),
    )
}

fn plan(nodes: &[Arc<Node>], current: &[Route]) -> Plan {
    let mut create: Vec<_> = nodes
        .iter()
        .map(|node| (ObjectKey::new("", name(node.as_ref())), routes(node)))
        .collect();
    create.retain(|(_, routes)| !routes.is_empty());
    let wanted: BTreeSet<_> = create
        .iter()
        .flat_map(|(_, routes)| routes)
        .map(identity)
        .collect();
    let delete = current
        .iter()
        .filter(|route| !wanted.contains(&identity(route)))
        .cloned()
        .collect();
    let current: BTreeSet<_> = current.iter().map(identity).collect();
    create
        .iter_mut()
        .for_each(|(_, routes)| routes.retain(|route| !current.contains(&identity(route))));
    Plan { delete, create }
}

fn set_condition(node: &mut Node, is_routed: bool) {
    let (status, reason, message) = match is_routed {
        true => (
            "False",
            "RouteCreated",
            "the cloud routes the node's pod CIDRs",
        ),
        false => (
            "True",
            "NoRouteCreated",
            "the cloud has not created a route",
        ),
    };
    let conditions = node
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    if !conditions
        .iter()
        .any(|condition| condition.type_ == CONDITION && condition.status == status)
    {
        conditions.retain(|condition| condition.type_ != CONDITION);
        conditions.push(NodeCondition {
            type_: CONDITION.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()),
            message: Some(message.to_owned()),
            last_transition_time: Some(Time(now())),
            last_heartbeat_time: Some(Time(now())),
        });
    }
}

impl<P: Provider> Controller<P> {
    async fn create(&self, key: &ObjectKey, routes: &[Route]) -> Result<(), Error> {
        let mut created = Ok(());
        for route in routes {
            created = created.and(self.provider.create_route(route).await);
        }
        let Some(node) = self.nodes.get(key) else {
            return created;
        };
        if let Err(error) = &created {
            warning(
                &self.recorder,
                reference(node.as_ref()),
                "FailedToCreateRoute",
                error.answer(),
            );
        }
        let is_routed = created.is_ok();
        created.and(
            self.nodes
                .update_status(&node, |node| set_condition(node, is_routed))
                .await,
        )
    }
}

impl<P: Provider> Reconciler for Controller<P> {
    type Key = &'static str;
    type Observed = (Vec<Arc<Node>>, Vec<Route>);
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    fn keys(&self) -> Vec<&'static str> {
        vec![ALL]
    }

    fn regarding(&self, _: &&'static str) -> Option<ObjectReference> {
        None
    }

    async fn observe(&self, _: &&'static str) -> Result<Option<Self::Observed>, Error> {
        let routes = self.provider.routes().await?;
        Ok(Some((self.nodes.all(), routes)))
    }

    fn plan((nodes, routes): &Self::Observed) -> Plan {
        plan(nodes, routes)
    }

    /// Deletes first, since a pod CIDR may have moved to another node. Continues after failures.
    async fn apply(&self, _: &&'static str, _: &Self::Observed, plan: &Plan) -> Result<(), Error> {
        let deleted = all(plan
            .delete
            .iter()
            .map(|route| self.provider.delete_route(route))
            .collect())
        .await;
        deleted.and(
            all(plan
                .create
                .iter()
                .map(|(key, routes)| self.create(key, routes))
                .collect())
            .await,
        )
    }
}

async fn all(calls: Vec<impl Future<Output = Result<(), Error>>>) -> Result<(), Error> {
    let results: Vec<_> = futures::stream::iter(calls)
        .buffer_unordered(CALLS_AT_ONCE)
        .collect()
        .await;
    results.into_iter().collect()
}
