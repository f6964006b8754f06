//! Names the ends of flows beside another CNI plugin (ADR 417).
//!
//! A node there knows only its own pods and the backends of Services. One watch of the client costs
//! the API server less than one of each node.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use kube::Client;
use kube::runtime::watcher::{Config, Event};
use skep_inspect::v1;
use tokio::sync::watch;

use super::selection::{full_name, own_addresses};
use crate::output::printer::warn;

/// Flows wait this long for the first list.
const LIST_TIMEOUT: Duration = Duration::from_secs(10);

/// A pod as `namespace/name`, and when it was created.
type Owner = (String, Timestamp);

/// The pods of the cluster, by address.
#[derive(Clone, Default)]
pub(crate) struct PodNames(watch::Sender<HashMap<String, Owner>>);

impl PodNames {
    /// Watches all pods until the process ends.
    pub(crate) async fn watch(client: &Client) -> Self {
        let names = Self::default();
        let mut events = skep_informer::watch::<Pod>(client, Config::default());
        let list = async {
            while let Some(event) = events.next().await
                && !matches!(event, Event::InitDone)
            {
                names.note(&event);
            }
        };
        if tokio::time::timeout(LIST_TIMEOUT, list).await.is_err() {
            warn("failed to list all pods in time: some flows lack their names");
        }

        let followed = names.clone();
        tokio::spawn(async move {
            while let Some(event) = events.next().await {
                followed.note(&event);
            }
        });
        names
    }

    /// Adds the names that the nodes did not know, and removes those of pods that got their address
    /// after the flow.
    pub(crate) fn complete(&self, event: &mut v1::FlowEvent) {
        let names = self.0.borrow();
        let time = event.time().parse().unwrap_or(Timestamp::MAX);
        let ends = [&mut event.source, &mut event.destination];
        for end in ends.into_iter().flatten() {
            match names.get(end.ip()) {
                Some((name, created)) if time < *created => drop(end.pod.take_if(|it| it == name)),
                Some((name, _)) if end.pod.is_none() => end.pod = Some(name.clone()),
                _ => {}
            }
        }
    }

    fn note(&self, event: &Event<Arc<Pod>>) {
        self.0.send_modify(|names| match event {
            Event::Init => names.clear(),
            Event::InitDone => {}
            Event::Delete(pod) => remove(names, pod),
            Event::InitApply(pod) | Event::Apply(pod) => {
                remove(names, pod);
                let created = pod.metadata.creation_timestamp.as_ref();
                let owner = (full_name(&**pod), created.map_or(Timestamp::MIN, |it| it.0));
                names.extend(own_addresses(pod).map(|address| (address, owner.clone())));
            }
        });
    }
}

/// Removes the addresses of a pod, unless another pod has them by now.
fn remove(names: &mut HashMap<String, Owner>, pod: &Pod) {
    let name = full_name(pod);
    for address in pod.status.iter().flat_map(|it| it.pod_ips.iter().flatten()) {
        if names.get(&address.ip).is_some_and(|(it, _)| *it == name) {
            names.remove(&address.ip);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, phase: &str, host_network: bool) -> Arc<Pod> {
        let pod = json!({
            "metadata": {"namespace": "shop", "name": name, "creationTimestamp": "2026-01-02T00:00:00Z"},
            "spec": {"containers": [], "hostNetwork": host_network},
            "status": {"phase": phase, "podIPs": [{"ip": "10.0.0.1"}]},
        });
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn a_flow_is_not_named_after_a_younger_pod() {
        let names = PodNames::default();
        names.note(&Event::Apply(pod("web", "Running", false)));
        let source = json!({"ip": "10.0.0.1", "pod": "shop/web"});
        let flow = json!({"time": "2026-01-01T23:59:59Z", "source": source});
        let mut flow = serde_json::from_value(flow).unwrap();
        names.complete(&mut flow);
        assert_eq!(flow.source.unwrap().pod, None);
    }

    #[test]
    fn an_address_is_named_after_the_running_pod_that_owns_it() {
        let names = PodNames::default();
        let after = |change| {
            names.note(&change);
            let mut flow = serde_json::from_value(json!({"source": {"ip": "10.0.0.1"}})).unwrap();
            names.complete(&mut flow);
            flow.source.unwrap().pod.unwrap_or_default()
        };

        assert_eq!(after(Event::Apply(pod("agent", "Running", true))), "");
        assert_eq!(
            after(Event::Apply(pod("job", "Running", false))),
            "shop/job"
        );
        assert_eq!(after(Event::Apply(pod("job", "Succeeded", false))), "");
        assert_eq!(
            after(Event::Apply(pod("web", "Running", false))),
            "shop/web"
        );
        assert_eq!(
            after(Event::Delete(pod("job", "Succeeded", false))),
            "shop/web"
        );
        assert_eq!(after(Event::Delete(pod("web", "Running", false))), "");
    }
}
