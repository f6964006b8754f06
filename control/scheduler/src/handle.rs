//! The handle that a plugin gets when it is created.

use std::any::Any;
use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use skep_informer::{Informer, Informers, Watchable};

use crate::framework::ClusterEvent;

type Listener = Box<dyn Fn(ClusterEvent<'_>) + Send + Sync>;

/// The informers, and state shared by the plugins of all profiles. The default has no cluster: its
/// informers hold only recorded objects.
#[derive(Default)]
pub struct Handle {
    informers: Option<Informers>,
    shared: Mutex<Vec<Arc<dyn Any + Send + Sync>>>,
    listener: Arc<OnceLock<Listener>>,
}

/// Marks a type whose changes already produce events.
struct Watched<K>(PhantomData<K>);

impl Handle {
    /// A handle for a cluster.
    pub fn new(informers: Informers) -> Self {
        Self {
            informers: Some(informers),
            ..Self::default()
        }
    }

    /// The informer of a type. It syncs before any pod is scheduled.
    pub fn informer<K: Watchable<DynamicType = ()>>(&self) -> Informer<K> {
        match &self.informers {
            Some(informers) => informers.get(),
            None => self.shared(Informer::new).as_ref().clone(),
        }
    }

    /// Like [`Handle::informer`], and each change is a [`ClusterEvent::Object`]. Handlers that the
    /// plugin added earlier run before the event.
    pub fn watch<K: Watchable<DynamicType = ()> + k8s_openapi::Resource>(&self) -> Informer<K> {
        let informer = self.informer::<K>();
        self.shared(|| {
            let listener = Arc::clone(&self.listener);
            informer.on_change(move |change| {
                let Some((listener, object)) = listener.get().zip(change.latest()) else {
                    return;
                };
                let meta = object.meta();
                let [namespace, name] =
                    [&meta.namespace, &meta.name].map(|text| text.as_deref().unwrap_or_default());
                listener(ClusterEvent::Object {
                    kind: K::KIND,
                    namespace,
                    name,
                });
            });
            Watched::<K>(PhantomData)
        });
        informer
    }

    /// The singleton of a type, created by the first call. Each profile has its own plugins, so
    /// their reservations must be kept here.
    pub fn shared<T: Any + Send + Sync>(&self, make: impl FnOnce() -> T) -> Arc<T> {
        let all = || self.shared.lock();
        let known = all().iter().find_map(|it| Arc::clone(it).downcast().ok());
        known.unwrap_or_else(|| {
            let made = Arc::new(make());
            all().push(Arc::clone(&made) as _);
            made
        })
    }

    /// Forwards the events to the queue.
    pub(crate) fn listen(&self, listener: impl Fn(ClusterEvent<'_>) + Send + Sync + 'static) {
        self.listener.get_or_init(|| Box::new(listener));
    }
}
