//! Reads a replica as watch events.

use std::sync::Arc;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::runtime::watcher::Event;
use prost::Message as _;
use skep_informer::Events;
use skep_netmodel::ClusterNetworkPolicy;
use skep_netmodel::slice::Slice;

use crate::object::Streamed;
use crate::object::slice::decode_slice;
use crate::replica::{Batch, Replica, SharedSlice};
use crate::v1::{Entry, Kind, Partial};
use crate::{BEHIND_NAMESPACES_MAX, hash};

/// An event of one kind, or the end of an update.
pub enum Item {
    /// An event of a Namespace.
    Namespace(Event<Arc<Namespace>>),
    /// An event of a Node.
    Node(Event<Arc<Node>>),
    /// An event of a Service.
    Service(Event<Arc<Service>>),
    /// An event of an EndpointSlice.
    Slice(Event<Arc<Slice>>),
    /// An event of a Pod, or of a tombstone if the reader has both kinds.
    Pod(Event<Arc<Pod>>),
    /// An event of a NetworkPolicy.
    Policy(Event<Arc<NetworkPolicy>>),
    /// An event of a ClusterNetworkPolicy.
    ClusterPolicy(Event<Arc<ClusterNetworkPolicy>>),
    /// The events so far are a consistent state.
    End(Mark),
}

/// Decodes an entry for the node with a name. `None` if it is malformed.
type Read<K> = fn(&Undecoded, &str) -> Option<Arc<K>>;

/// An entry whose value is not decoded yet.
struct Undecoded {
    entry: Entry,
    slice: Option<SharedSlice>,
}

/// The end of an update for one reader.
pub struct Mark {
    reader: Reader,
    number: u64,
    revision: u64,
}

/// A loop whose writes the node acknowledges. While it exists, the node acknowledges no revision
/// that the loop has not marked, also while the loop restarts. Clones are the same reader.
#[derive(Clone)]
pub struct Reader(Arc<Registration>);

struct Registration {
    replica: Replica,
    kinds: Vec<Kind>,
    id: u64,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.replica.change(|state| state.cursors.remove(&self.id));
    }
}

impl Mark {
    /// Records that the events before this mark are in force.
    pub fn done(self) {
        let Registration { replica, id, .. } = &*self.reader.0;
        replica.change(|state| state.mark(*id, self.number, self.revision));
    }

    /// Records that they are in force, except for those of some namespaces.
    pub fn done_except<'a>(&self, namespaces: impl ExactSizeIterator<Item = &'a String>) {
        if namespaces.len() <= BEHIND_NAMESPACES_MAX {
            let Registration { replica, id, .. } = &*self.reader.0;
            let partial = Partial {
                revision: self.revision,
                behind: namespaces.map(hash).collect(),
            };
            replica.change(|state| state.mark_partial(*id, self.number, partial));
        }
    }
}

impl Replica {
    /// A reader of some kinds that marks revisions.
    pub fn reader(&self, kinds: &[Kind]) -> Reader {
        self.register(kinds.to_vec(), true)
    }

    /// The events of one kind, beginning with a list. Acknowledgements do not wait for them. The
    /// stream never ends.
    pub fn events<K: Streamed>(&self) -> Events<K> {
        self.unmarked(K::STREAM_KIND, object)
    }

    /// Like [`Replica::events`], for EndpointSlices.
    pub fn slices(&self) -> Events<Slice> {
        self.unmarked(Kind::Slice, slice)
    }

    fn unmarked<K: Send + Sync + 'static>(&self, kind: Kind, read: Read<K>) -> Events<K> {
        let batches = self.register(vec![kind], false).batches();
        let events = move |(reader, batch): (Reader, Batch)| {
            let replica = reader.0.replica.clone();
            let events = steps(batch, vec![kind]);
            stream::iter(events.filter_map(move |(_, event)| decode(event, replica.node(), read)))
        };
        batches.flat_map(events).boxed()
    }

    fn register(&self, mut kinds: Vec<Kind>, marks: bool) -> Reader {
        kinds.sort_unstable();
        let id = self.change(|state| state.add_cursor(kinds.clone(), marks));
        Reader(Arc::new(Registration {
            replica: self.clone(),
            kinds,
            id,
        }))
    }
}

impl Reader {
    /// The items for one run of the loop, beginning with a list of each kind. Within an update,
    /// deletions come last. The stream never ends; drop it before the next call.
    pub fn items(&self) -> BoxStream<'static, Item> {
        let items = |(reader, batch): (Reader, Batch)| {
            let number = batch.number;
            let revision = batch.revision;
            let replica = reader.0.replica.clone();
            let events = steps(batch, reader.0.kinds.clone());
            let events = events.filter_map(move |(kind, event)| item(kind, event, replica.node()));
            stream::iter(events.chain([Item::End(Mark {
                reader,
                number,
                revision,
            })]))
        };
        self.clone().batches().flat_map(items).boxed()
    }

    fn batches(self) -> BoxStream<'static, (Self, Batch)> {
        let wake = self.0.replica.change(|state| {
            let cursor = state.cursors.get_mut(&self.0.id)?;
            cursor.pending = None;
            Some(Arc::clone(&cursor.wake))
        });
        let next = |(reader, wake): (Self, Arc<tokio::sync::Notify>)| async move {
            loop {
                let batch = reader.0.replica.state().take(reader.0.id);
                match batch {
                    Some(batch) => return Some(((reader.clone(), batch), (reader, wake))),
                    None => wake.notified().await,
                }
            }
        };
        stream::unfold((self, wake.unwrap_or_default()), next).boxed()
    }
}

/// The events of a batch, with their kinds. Entries are decoded on demand, because all objects of a
/// list would dominate the daemon's memory.
fn steps(batch: Batch, kinds: Vec<Kind>) -> impl Iterator<Item = (i32, Event<Undecoded>)> + Send {
    let Batch {
        is_list,
        mut applied,
        deleted,
        revision,
        ..
    } = batch;
    // In a list, Services come after their slices, so that each is computed only once.
    applied.sort_by_key(|it| is_list && it.kind == i32::from(Kind::Service));
    let listed: Vec<i32> = kinds
        .into_iter()
        .filter(|_| is_list)
        .map(i32::from)
        .collect();
    let apply = if is_list {
        Event::InitApply
    } else {
        Event::Apply
    };
    let applied = applied.into_iter().filter_map(move |it| {
        let entry = Entry::decode(it.encoded).ok()?;
        Some((
            it.kind,
            apply(Undecoded {
                entry,
                slice: it.slice,
            }),
        ))
    });
    let deleted = deleted.into_iter().map(move |key| {
        let entry = key.entry(None, revision);
        (key.kind, Event::Delete(Undecoded { entry, slice: None }))
    });
    let begun = listed.clone().into_iter().map(|kind| (kind, Event::Init));
    begun
        .chain(applied)
        .chain(deleted)
        .chain(listed.into_iter().map(|kind| (kind, Event::InitDone)))
}

fn item(kind: i32, event: Event<Undecoded>, node: &str) -> Option<Item> {
    match Kind::try_from(kind).ok()? {
        Kind::Unspecified => None,
        Kind::Namespace => decode(event, node, object).map(Item::Namespace),
        Kind::Node => decode(event, node, object).map(Item::Node),
        Kind::Service => decode(event, node, object).map(Item::Service),
        Kind::Slice => decode(event, node, slice).map(Item::Slice),
        // Tombstones are a part of the list of pods.
        Kind::Tombstone if matches!(event, Event::Init | Event::InitDone) => None,
        Kind::Pod | Kind::Tombstone => decode(event, node, object).map(Item::Pod),
        Kind::Policy => decode(event, node, object).map(Item::Policy),
        Kind::ClusterPolicy => decode(event, node, object).map(Item::ClusterPolicy),
    }
}

fn object<K: Streamed>(undecoded: &Undecoded, node: &str) -> Option<Arc<K>> {
    K::from_entry(&undecoded.entry, node).map(Arc::new)
}

fn slice(undecoded: &Undecoded, _node: &str) -> Option<Arc<Slice>> {
    let decode = || decode_slice(&undecoded.entry).map(Arc::new);
    match &undecoded.slice {
        Some(shared) => shared.get_or_init(decode).clone(),
        None => decode(),
    }
}

fn decode<K>(event: Event<Undecoded>, node: &str, read: Read<K>) -> Option<Event<Arc<K>>> {
    let object = |undecoded: Undecoded| {
        let object = read(&undecoded, node);
        if object.is_none() {
            let entry = undecoded.entry;
            tracing::error!(
                kind = ?entry.kind(),
                namespace = entry.namespace,
                name = entry.name,
                "failed to decode an entry of the network stream; ignoring it"
            );
        }
        object
    };
    match event {
        Event::Apply(entry) => object(entry).map(Event::Apply),
        Event::Delete(entry) => object(entry).map(Event::Delete),
        Event::Init => Some(Event::Init),
        Event::InitApply(entry) => object(entry).map(Event::InitApply),
        Event::InitDone => Some(Event::InitDone),
    }
}
