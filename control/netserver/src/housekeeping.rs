//! Periodic work: metrics, the reports of servers that are gone, and the permissions that only
//! older nodes need.

use std::sync::Once;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::rbac::v1::ClusterRole;
use kube::api::{DeleteParams, PostParams};
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;
use skep_netreport::server::{Lag, NodeState};
use skep_telemetry::{Component, Sample, labels, write_metric};
use tokio::time::{Instant, sleep};

use crate::hub::Hub;
use crate::peers::NAMESPACE;

const INTERVAL: Duration = Duration::from_secs(5);
/// A report that has not changed for this long is deleted.
const REPORT_AGE_MAX: Duration = Duration::from_secs(60);
/// The role that lets nodes of Skep 0.2 and earlier watch all pods and Nodes.
const ROLE: &str = "skep:node-network";
/// The role loses these permissions when all nodes have followed the stream for this long. Until
/// then, a node's upgrade can be rolled back on its own.
const ROLLBACK_WINDOW: Duration = Duration::from_secs(3_600);
/// How long after a server's upgrade nodes may read all pods and Nodes, even if one says that it is
/// still too old for the network stream.
#[doc(alias = "limit")]
const OLDER_NODES_GRACE: Duration = Duration::from_secs(7 * 24 * 3_600);
/// The role's annotation with the end of that time, so that a restart does not extend it.
const DEADLINE: &str = "network.skep.io/older-nodes-until";
const ROLE_INTERVAL: Duration = Duration::from_secs(300);

/// The gauges in the text format, as of the last round.
static GAUGES: Mutex<String> = Mutex::new(String::new());

pub(crate) async fn run(hub: &Hub, client: &kube::Client) {
    static REGISTERED: Once = Once::new();
    let gauges = || GAUGES.lock();
    REGISTERED.call_once(|| {
        Component::ApiServer
            .registry()
            .add_source(move |text| text.push_str(&gauges()));
    });
    let mut upgraded_since = Instant::now();
    let mut checked = None::<Instant>;
    loop {
        sleep(INTERVAL).await;
        let state = hub.state.lock().await;
        let now = Instant::now();
        let lag = state.plan_lag(now);
        let stale = state
            .reports
            .iter()
            .filter(|(_, changed)| now - **changed > REPORT_AGE_MAX);
        let stale: Vec<String> = stale.map(|(name, _)| name.clone()).collect();
        if state
            .nodes
            .values()
            .any(|node| node.record.is_skep && !node.record.has_feature)
        {
            upgraded_since = now;
        }
        drop(state);
        *gauges() = encode(&lag);
        for name in stale {
            let leases = Api::<Lease>::namespaced(client.clone(), NAMESPACE);
            if let Err(error) = leases.delete(&name, &DeleteParams::default()).await {
                tracing::debug!(%error, name, "failed to delete a server's report");
            }
        }
        if checked.is_none_or(|last| now - last >= ROLE_INTERVAL) {
            checked = Some(now);
            if let Err(error) = restrict_nodes(
                client,
                now - upgraded_since >= ROLLBACK_WINDOW,
                skep_wallclock::now(),
            )
            .await
            {
                tracing::warn!(
                    %error,
                    role = ROLE,
                    "failed to remove pods and nodes from the ClusterRole; retrying later"
                );
            }
        }
    }
}

fn encode(lag: &Lag) -> String {
    use NodeState::{Behind, Current, Disconnected, NotReady, Unsupported};
    let count = |state: NodeState| {
        let count = lag.nodes.iter().filter(|node| node.state == state).count();
        Sample::new(
            labels([("state", format!("{state:?}").as_str())]),
            count as f64,
        )
    };
    let mut text = String::new();
    let states = [Current, Behind, Disconnected, NotReady, Unsupported].map(count);
    write_metric(
        &mut text,
        "skep_network_nodes",
        "gauge",
        "Nodes by their state in the network stream",
        states,
    );
    let slowest = lag
        .nodes
        .iter()
        .filter_map(|node| Some((node.lag_ms?, node)))
        .max_by(|a, b| a.0.total_cmp(&b.0));
    let slowest =
        slowest.map(|(ms, node)| Sample::new(labels([("node", node.name.as_str())]), ms / 1e3));
    let help = "Latency from a commit to its acknowledgement on the slowest node";
    write_metric(
        &mut text,
        "skep_network_slowest_node_lag_seconds",
        "gauge",
        help,
        slowest,
    );
    text
}

/// Removes the permissions if all nodes are upgraded or the deadline has passed, and otherwise sets
/// one. Leaves a role alone whose automatic updates an administrator has turned off.
async fn restrict_nodes(
    client: &kube::Client,
    is_upgraded: bool,
    now: Timestamp,
) -> kube::Result<()> {
    let roles = Api::<ClusterRole>::all(client.clone());
    let Some(before) = roles.get_opt(ROLE).await? else {
        return Ok(());
    };
    let automatic = before
        .metadata
        .annotations
        .as_ref()
        .and_then(|all| all.get("rbac.authorization.kubernetes.io/autoupdate"));
    let mut role = before.clone();
    for resources in role
        .rules
        .iter_mut()
        .flatten()
        .filter_map(|rule| rule.resources.as_mut())
    {
        resources.retain(|resource| resource != "pods" && resource != "nodes");
    }
    role.rules.iter_mut().for_each(|rules| {
        rules.retain(|rule| rule.resources.as_ref().is_none_or(|it| !it.is_empty()));
    });
    if role == before || automatic.is_some_and(|value| value == "false") {
        return Ok(());
    }
    let deadline = role
        .annotations_mut()
        .remove(DEADLINE)
        .and_then(|text| text.parse::<Timestamp>().ok());
    if is_upgraded || deadline.is_some_and(|deadline| deadline <= now) {
        roles.replace(ROLE, &PostParams::default(), &role).await?;
        tracing::info!(
            role = ROLE,
            is_upgraded,
            "nodes can no longer read other nodes' pods"
        );
    } else if deadline.is_none() {
        let mut role = before;
        let deadline = now.checked_add(OLDER_NODES_GRACE).unwrap_or(now);
        role.annotations_mut()
            .insert(DEADLINE.to_owned(), format!("{deadline:.0}"));
        roles.replace(ROLE, &PostParams::default(), &role).await?;
        tracing::warn!(
            role = ROLE,
            %deadline,
            "nodes of Skep 0.2 lose access to pods at the deadline; upgrade them"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests;
