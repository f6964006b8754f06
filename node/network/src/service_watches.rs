//! Feeds the service loop from watches of the API server, in the modes that have no replica.

use std::future::ready;
use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::{once, select};
use k8s_openapi::api::core::v1::{Node, Service};
use kube::Client;
use kube::runtime::watcher::{Config, Event};
use skep_informer::{Events, watch};
use skep_netmodel::{Algorithm, NodeIdentity, Options};
use skep_netstream::Item;
use tokio_stream::wrappers::WatchStream;
use tokio_util::sync::CancellationToken;

use crate::foreign_pods::ForeignPods;
use crate::host_ports;
use crate::inputs::on_own_thread;
use crate::kube_proxy::DefaultAlgorithm;
use crate::own_node::{self, NodeState};
use crate::services::ServiceLoop;

/// Excludes headless Services and those of another proxy.
const SELECTOR: &str = "!service.kubernetes.io/service-proxy-name,!service.kubernetes.io/headless";

/// Serves Services for the node's zone until `stop`.
pub(crate) async fn run(
    name: String,
    client: Client,
    writer: ServiceLoop,
    default: Arc<DefaultAlgorithm>,
    pods: Arc<ForeignPods>,
    stop: CancellationToken,
) {
    let mut wanted = default.wanted.subscribe();
    loop {
        let algorithm = *wanted.borrow_and_update();
        default.applied.send_replace(algorithm);
        let round = stop.child_token();
        let serving = serve(
            name.clone(),
            client.clone(),
            writer.clone(),
            algorithm,
            Arc::clone(&pods),
            round.clone(),
        );
        let mut serving = std::pin::pin!(serving);
        tokio::select! {
            () = &mut serving => return,
            _ = wanted.changed() => round.cancel(),
        }

        // The model keeps no Services, so they are listed again.
        serving.await;
        writer.health.forget_sync();
    }
}

async fn serve(
    name: String,
    client: Client,
    writer: ServiceLoop,
    algorithm: Algorithm,
    pods: Arc<ForeignPods>,
    stop: CancellationToken,
) {
    let (watching, mut node_state) = own_node::watch(&client, &name, stop.clone());
    let writing = async {
        // The zone decides which backends are used, so nothing is written before it is known.
        let Ok(Some(own)) = node_state
            .wait_for(Option::is_some)
            .await
            .map(|own| own.clone())
        else {
            return;
        };
        writer.health.set_eligible(own.eligible);
        let identity = NodeIdentity {
            name: name.clone(),
            zone: own.zone,
            addresses: own.addresses,
            ..NodeIdentity::default()
        };

        let reported = Arc::clone(&writer.health);
        let zones = WatchStream::new(node_state)
            .filter_map(ready)
            .map(move |own: NodeState| {
                reported.set_eligible(own.eligible);
                own.zone
            });

        let selected = || Config::default().labels(SELECTOR);
        let (services, nodes) = with_nodes(watch(&client, selected()), client.clone());
        let items = select(
            services.map(move |event| Item::Service(with_default(event, algorithm))),
            watch(&client, selected())
                .inspect(move |event| pods.note_slice(event))
                .map(Item::Slice),
        );
        let inputs = writer.follow(items.boxed(), host_ports::none(), zones.boxed(), nodes);
        on_own_thread(writer.run(inputs, identity, stop)).await;
    };
    tokio::join!(watching, writing);
}

fn with_default(mut event: Event<Arc<Service>>, algorithm: Algorithm) -> Event<Arc<Service>> {
    if let Event::Apply(service) | Event::InitApply(service) = &mut event
        && algorithm != Algorithm::default()
    {
        algorithm.apply_as_default(Arc::make_mut(service));
    }
    event
}

/// Adds a watch of all Nodes, which begins with the first Service that has local tiers.
fn with_nodes(services: Events<Service>, client: Client) -> (Events<Service>, Events<Node>) {
    let needed = CancellationToken::new();
    let nodes = once(needed.clone().cancelled_owned())
        .flat_map(move |()| watch(&client, Config::default()));
    let services = services.inspect(move |event| {
        if let Event::Apply(service) | Event::InitApply(service) = event
            && service
                .metadata
                .annotations
                .as_ref()
                .map(|all| Options::parse(all).0)
                .is_some_and(|it| it.has_tiers() && !it.has_clusters)
        {
            needed.cancel();
        }
    });
    (services.boxed(), nodes.boxed())
}
