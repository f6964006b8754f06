//! The informers of one process, by type.

use std::any::{Any, TypeId};
use std::collections::HashMap;
use std::sync::Arc;

use futures::future::BoxFuture;
use kube::Client;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::informer::{Informer, Watchable};
use crate::list_watch::{ListWatch, Representation, list_and_watch};

/// One informer per type, as client-go's `SharedInformerFactory`. Clones share the informers.
#[derive(Clone)]
pub struct Informers {
    client: Client,
    stop: CancellationToken,
    known: Arc<Mutex<Known>>,
}

#[derive(Default)]
struct Known {
    /// By type and selector.
    informers: HashMap<(TypeId, &'static str), Box<dyn Any + Send + Sync>>,
    waits: Vec<Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>>,
}

impl Informers {
    /// Starts without informers. All watches end when `stop` is cancelled.
    pub fn new(client: Client, stop: CancellationToken) -> Self {
        Self {
            client,
            stop,
            known: Arc::default(),
        }
    }

    /// The client that the watches use.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The informer for all objects of a type. The first call starts its watch.
    pub fn get<K>(&self) -> Informer<K>
    where
        K: Watchable,
        K::DynamicType: Default,
    {
        self.selected("")
    }

    /// The informer for the objects of a type that match a field selector. Every call returns the
    /// same one.
    pub fn selected<K>(&self, selector: &'static str) -> Informer<K>
    where
        K: Watchable,
        K::DynamicType: Default,
    {
        let mut known = self.known.lock();
        let key = (TypeId::of::<K>(), selector);
        if let Some(informer) = known
            .informers
            .get(&key)
            .and_then(|any| any.downcast_ref::<Informer<K>>())
        {
            return informer.clone();
        }
        let informer = Informer::<K>::new();
        known.informers.insert(key, Box::new(informer.clone()));
        let waits = informer.clone();
        known.waits.push(Arc::new(move || {
            let informer = waits.clone();
            Box::pin(async move { informer.synced().await })
        }));
        let watch = ListWatch {
            path: K::url_path(&K::DynamicType::default(), None),
            selector,
            representation: Representation::Object,
        };
        let runs = informer.clone();
        let watch = list_and_watch(self.client.clone(), watch);
        let stop = self.stop.clone();
        tokio::spawn(async move {
            stop.run_until_cancelled(runs.run(watch)).await;
            runs.stop();
        });
        informer
    }

    /// Waits until every informer has its first list. Returns false if the process stops before
    /// that.
    pub async fn synced(&self) -> bool {
        let waits = self.known.lock().waits.clone();
        let all = futures::future::join_all(waits.iter().map(|wait| wait()));
        tokio::select! {
            () = self.stop.cancelled() => false,
            _ = all => true,
        }
    }
}
