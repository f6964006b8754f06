//! One watch of a resource for several parts of a process, without a cache.

use std::fmt::Debug;
use std::sync::Arc;

use futures::stream::BoxStream;
use futures::{StreamExt as _, future};
use kube::runtime::WatchStreamExt as _;
use kube::runtime::watcher::{Config, Event, watcher};
use kube::{Api, Client, Resource};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::Lenient;

/// Objects per page of a list. This limits memory, since an EndpointSlice holds up to a hundred
/// endpoints.
const PAGE: u32 = 100;
/// How many events a reader may lag. Beyond that, all readers wait for it.
const BEHIND_MAX: usize = 1_024;

/// The events of a watch, for one of its readers.
pub type Events<K> = BoxStream<'static, Event<Arc<K>>>;

/// Watches all objects of a type that `config` selects. The stream logs errors and retries with
/// backoff, and ends only when it is dropped.
pub fn watch<K>(client: &Client, config: Config) -> Events<K>
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
{
    // Later pages are read from the store, which has no index for a selected field.
    let config = Config {
        page_size: config.field_selector.is_none().then_some(PAGE),
        ..config
    };
    let events = watcher(Api::<Lenient<K>>::all(client.clone()), config).default_backoff();
    let shared = events.filter_map(|event| {
        let event = event.inspect_err(|error| {
            tracing::warn!(
                kind = %K::kind(&()),
                error = error as &dyn std::error::Error,
                "watch failed; retrying"
            );
        });
        future::ready(event.ok().map(share))
    });
    shared.boxed()
}

fn share<K>(event: Event<Lenient<K>>) -> Event<Arc<K>> {
    match event {
        Event::Apply(object) => Event::Apply(Arc::new(object.0)),
        Event::Delete(object) => Event::Delete(Arc::new(object.0)),
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(Arc::new(object.0)),
        Event::InitDone => Event::InitDone,
    }
}

/// A watch with several readers. All of them subscribe before it starts, so that nothing has to be
/// kept for later ones.
pub struct SharedWatch<K> {
    readers: Vec<mpsc::Sender<Event<Arc<K>>>>,
}

impl<K> Default for SharedWatch<K> {
    fn default() -> Self {
        Self {
            readers: Vec::new(),
        }
    }
}

impl<K: Send + Sync + 'static> SharedWatch<K> {
    /// The events of all objects.
    pub fn subscribe(&mut self) -> Events<K> {
        let (queue, events) = mpsc::channel(BEHIND_MAX);
        self.readers.push(queue);
        ReceiverStream::new(events).boxed()
    }

    /// Forwards the events until the stream ends.
    pub async fn run(self, mut events: Events<K>) {
        while let Some(event) = events.next().await {
            for reader in &self.readers {
                // An error means that the reader has ended.
                let _ended = reader.send(event.clone()).await;
            }
        }
    }
}

/// The events for a loop that may be restarted. A shared watch keeps no objects, so it serves only
/// the first run. Each later run gets a watch of its own, which begins with a list.
pub struct Feed<K> {
    shared: Mutex<Option<Events<K>>>,
    client: Client,
    config: Config,
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static>
    Feed<K>
{
    /// The object with a name. `shared` must watch only that one.
    pub fn named(client: &Client, shared: &mut SharedWatch<K>, name: &str) -> Self {
        Self::new(
            client,
            Some(shared.subscribe()),
            Config::default().fields(&format!("metadata.name={name}")),
        )
    }

    /// The objects that `config` selects. `shared` must have the same ones.
    pub fn new(client: &Client, shared: Option<Events<K>>, config: Config) -> Self {
        Self {
            shared: Mutex::new(shared),
            client: client.clone(),
            config,
        }
    }

    /// The events for one run. The stream never ends: if the shared watch does, a private one takes
    /// over.
    pub fn events(&self) -> Events<K> {
        let shared = self.shared.lock().take();
        futures::stream::iter(shared)
            .flatten()
            .chain(watch(&self.client, self.config.clone()))
            .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_reader_gets_all_events_in_order() {
        let mut watch = SharedWatch::<u32>::default();
        let [first, gone, last] = [(); 3].map(|()| watch.subscribe());
        drop(gone);
        let [one, two, three] = [1, 2, 3].map(Lenient);
        let events = [
            Event::Init,
            Event::InitApply(one),
            Event::InitApply(two),
            Event::InitDone,
            Event::Apply(three),
        ];
        watch
            .run(futures::stream::iter(events.map(share)).boxed())
            .await;
        let text = async |events: Events<u32>| {
            let events = events.map(|event| match event {
                Event::Init => "[".to_owned(),
                Event::InitDone => "]".to_owned(),
                Event::Apply(number) | Event::Delete(number) | Event::InitApply(number) => {
                    number.to_string()
                }
            });
            events.collect::<String>().await
        };
        assert_eq!([text(first).await, text(last).await], ["[12]3"; 2]);
    }
}
