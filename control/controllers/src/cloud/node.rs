//! Initializes nodes with the cloud's instance metadata, and deletes nodes whose instance is gone.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeAddress, Taint};
use kube::ResourceExt as _;
use kube::api::DeleteParams;
use skep_informer::{Recorder, reference};
use skep_reconcile::{Options, Reconciler, Requeue};

use super::client::v1::Instance;
use super::{Provider, capabilities};
use crate::context::{Context, normal, report, warning};
use crate::error::Error;
use crate::node::is_ready;
use crate::objects::{ObjectKey, Objects, with_keys_of};

const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";
const SHUT_DOWN: &str = "node.cloudprovider.kubernetes.io/shutdown";
/// The annotation with the addresses that the node itself uses.
const PROVIDED_IPS: &str = "alpha.kubernetes.io/provided-node-ip";
/// The label of a node whose provider ID the cloud has confirmed. A node cannot set it.
const CONFIRMED: &str = "node-restriction.kubernetes.io/provider-id-confirmed";
/// The polling intervals for ready and for unready nodes.
const READY_PERIOD: Duration = Duration::from_mins(5);
const UNREADY_PERIOD: Duration = Duration::from_secs(10);

pub(crate) async fn run<P: Provider>(context: Context, provider: P) {
    if !capabilities(&context, &provider).await.instances {
        return;
    }
    let nodes = Objects::<Node>::cluster(&context.informers);
    let queue = context.queue::<Controller<P>>("cloud_node");
    let keys = queue.clone();
    nodes.informer().on_change(move |change| {
        let facts = |node: &Node| {
            (
                is_ready(node),
                has_taint(node, UNINITIALIZED),
                provided_ips(node).join(","),
                node.spec.as_ref().and_then(|spec| spec.provider_id.clone()),
            )
        };
        if let Some(node) = change
            .new
            .as_deref()
            .filter(|new| change.old.as_deref().map(facts) != Some(facts(new)))
        {
            keys.add(ObjectKey::of(node), "Node");
        }
    });
    let controller = Controller {
        provider,
        nodes,
        recorder: context.recorder("cloud-node-controller"),
    };
    context
        .run_with(
            controller,
            queue,
            Options {
                backoff_max: READY_PERIOD,
                ..context.reconcile.clone()
            },
        )
        .await;
}

struct Controller<P> {
    provider: P,
    nodes: Objects<Node>,
    recorder: Recorder,
}

#[derive(Debug, PartialEq)]
enum Plan {
    Nothing,
    Delete,
    Become(Box<Node>),
}

fn has_taint(node: &Node, key: &str) -> bool {
    node.spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .any(|taint| taint.key == key)
}

pub(super) fn is_confirmed(node: &Node) -> bool {
    node.labels().contains_key(CONFIRMED)
}

fn provided_ips(node: &Node) -> Vec<&str> {
    node.annotations()
        .get(PROVIDED_IPS)
        .into_iter()
        .flat_map(|list| list.split(','))
        .collect()
}

/// The cloud's addresses, except that the internal ones are those the node uses: other nodes send
/// its pods' traffic there.
fn addresses(node: &Node, instance: &Instance) -> Vec<NodeAddress> {
    let address = |type_: &str, address: &str| NodeAddress {
        type_: type_.to_owned(),
        address: address.to_owned(),
    };
    let provided = provided_ips(node);
    let known = instance
        .addresses
        .iter()
        .filter(|one| provided.is_empty() || one.r#type != "InternalIP");
    let mut all: Vec<NodeAddress> = provided
        .iter()
        .map(|ip| address("InternalIP", ip))
        .collect();
    all.extend(known.map(|one| address(&one.r#type, &one.address)));
    let lacking = ["InternalIP", "Hostname"]
        .map(|kind| all.iter().all(|one| one.type_ != kind).then_some(kind));
    let addresses = node
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    all.extend(
        addresses
            .filter(|one| lacking.contains(&Some(one.type_.as_str())))
            .cloned(),
    );
    all
}

fn plan(node: &Node, instance: &Instance) -> Plan {
    let is_new = has_taint(node, UNINITIALIZED);
    let mut wanted = node.clone();
    let was_confirmed = wanted
        .metadata
        .labels
        .as_mut()
        .and_then(|labels| labels.remove(CONFIRMED))
        .is_some();
    if instance.gone {
        // A new instance may not be visible in the cloud's API yet.
        return match is_ready(node) || is_new {
            true if was_confirmed => Plan::Become(Box::new(wanted)),
            true => Plan::Nothing,
            false => Plan::Delete,
        };
    }
    wanted.status.get_or_insert_default().addresses =
        Some(addresses(node, instance)).filter(|all| !all.is_empty());
    let labels = [
        ("topology.kubernetes.io/zone", &instance.zone),
        ("topology.kubernetes.io/region", &instance.region),
        ("node.kubernetes.io/instance-type", &instance.instance_type),
    ];
    for (key, value) in labels
        .into_iter()
        .filter(|(_, value)| is_new && !value.is_empty())
    {
        wanted.labels_mut().insert(key.to_owned(), value.clone());
    }
    let spec = wanted.spec.get_or_insert_default();
    if *spec
        .provider_id
        .get_or_insert_with(|| instance.provider_id.clone())
        == instance.provider_id
    {
        wanted
            .metadata
            .labels
            .get_or_insert_default()
            .insert(CONFIRMED.to_owned(), "true".to_owned());
    }
    let is_down = instance.shut_down && !is_ready(node);
    let mut taints = spec.taints.take().unwrap_or_default();
    taints.retain(|taint| taint.key != UNINITIALIZED && (is_down || taint.key != SHUT_DOWN));
    if is_down && !has_taint(node, SHUT_DOWN) {
        taints.push(Taint {
            key: SHUT_DOWN.to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        });
    }
    spec.taints = Some(taints).filter(|taints| !taints.is_empty());
    if wanted == *node {
        Plan::Nothing
    } else {
        Plan::Become(Box::new(wanted))
    }
}

impl<P: Provider> Reconciler for Controller<P> {
    type Key = ObjectKey;
    type Observed = (Arc<Node>, Instance);
    type Plan = Plan;
    type Applied = ();
    type Error = Error;

    with_keys_of!(nodes);

    async fn observe(&self, key: &ObjectKey) -> Result<Option<Self::Observed>, Error> {
        // Other nodes of the cluster are not in the cloud.
        let is_in_cloud = |node: &Arc<Node>| {
            has_taint(node, UNINITIALIZED)
                || node
                    .spec
                    .as_ref()
                    .is_some_and(|spec| spec.provider_id.is_some())
        };
        let Some(node) = self.nodes.get(key).filter(is_in_cloud) else {
            return Ok(None);
        };
        let instance = self.provider.instance(&node).await.inspect_err(|error| {
            warning(
                &self.recorder,
                reference(node.as_ref()),
                "GetInstanceFailed",
                error.answer(),
            );
        })?;
        // The node may have changed during the call.
        let node = self
            .nodes
            .get(key)
            .filter(|now| now.metadata.uid == node.metadata.uid);
        Ok(node.map(|node| (node, instance)))
    }

    fn plan((node, instance): &Self::Observed) -> Plan {
        plan(node, instance)
    }

    async fn apply(
        &self,
        key: &ObjectKey,
        (node, _): &Self::Observed,
        plan: &Plan,
    ) -> Result<(), Error> {
        match plan {
            Plan::Nothing => {}
            Plan::Delete => {
                self.nodes
                    .delete_unchanged(node, DeleteParams::default())
                    .await?;
                let message =
                    format!("Deleting node {key} because its machine does not exist in the cloud");
                normal(
                    &self.recorder,
                    reference(node.as_ref()),
                    "DeletingNode",
                    message,
                );
            }
            // Write the addresses first: pods are scheduled as soon as the taint is gone.
            Plan::Become(wanted) if wanted.status != node.status => {
                self.nodes
                    .update_status(node, |node| node.status.clone_from(&wanted.status))
                    .await?;
            }
            Plan::Become(wanted) => drop(self.nodes.replace(wanted).await?),
        }
        Ok(())
    }

    async fn report(
        &self,
        _: &ObjectKey,
        (node, _): &Self::Observed,
        plan: &Plan,
        applied: &Result<(), Error>,
    ) -> Result<Requeue, Error> {
        if let Err(error) = applied {
            report(&self.recorder, node.as_ref(), "UpdateNodeFailed", error);
        }
        Ok(match plan {
            Plan::Delete => Requeue::No,
            Plan::Become(wanted) if wanted.status != node.status => {
                Requeue::RateLimited("the spec is next")
            }
            _ if is_ready(node) && !has_taint(node, UNINITIALIZED) => Requeue::After(READY_PERIOD),
            _ => Requeue::After(UNREADY_PERIOD),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cloud::client::{self, v1};
    use crate::cloud::plugin::with_backends;

    #[tokio::test]
    async fn an_unconfirmed_provider_id_does_not_fail_load_balancers() {
        let node = |id: &str| {
            let status = json!({"conditions": [{"type": "Ready", "status": "True"}]});
            let node =
                json!({"metadata": {"name": id}, "spec": {"providerID": id}, "status": status});
            Arc::new(skep_codec::from_value::<Node>(node).unwrap())
        };
        let checked = |node: Arc<Node>, id: &str, gone| match plan(
            &node,
            &Instance {
                provider_id: id.to_owned(),
                gone,
                ..Instance::default()
            },
        ) {
            Plan::Become(node) => Arc::from(node),
            _ => node,
        };
        let cloud = |nodes: Vec<v1::Node>| async move {
            let ids: String = nodes.into_iter().map(|node| node.provider_id).collect();
            if ids.contains('x') {
                Err(client::Error {
                    method: "test",
                    message: ids,
                })
            } else {
                Ok(ids)
            }
        };
        let good = checked(node("a"), "a", false);
        for bad in [
            node("x"),
            checked(node("x"), "b", false),
            checked(checked(node("x"), "x", false), "", true),
        ] {
            assert_eq!(
                with_backends(vec![bad, good.clone()], cloud).await.unwrap(),
                "a"
            );
        }
        // After an upgrade, nodes stay backends before they are confirmed.
        assert_eq!(
            with_backends(vec![node("b"), good], cloud).await.unwrap(),
            "ab"
        );
        assert!(
            with_backends(vec![node("b"), node("x")], cloud)
                .await
                .unwrap_err()
                .message
                .contains('x')
        );
    }
}
