//! Follows the ready nodes, for the Services that have tiers.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use k8s_openapi::api::core::v1::Node;
use kube::runtime::watcher::Event;
use skep_clock::InstantExt as _;
use skep_informer::Events;
use skep_netmodel::Census;
use tokio::time::{Instant, sleep_until};

/// However often Nodes change, a node recomputes the Services that prefer near backends at most
/// once in this time.
#[doc(alias = "limit")]
const CENSUS_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Counter {
    census: Census,
    /// The nodes of a list in progress.
    listed: Census,
}

/// The census after the first list, and after changes.
pub(super) fn follow(nodes: Events<Node>) -> BoxStream<'static, Arc<Census>> {
    let next = |(mut nodes, mut counter, due): (Events<Node>, Counter, Instant)| async move {
        let mut has_changed = false;
        // Collects changes until the interval since the last census has passed.
        while !has_changed || Instant::now() < due {
            tokio::select! {
                () = sleep_until(due), if has_changed => {}
                event = nodes.next() => has_changed |= counter.observe(event?),
            }
        }
        Some((
            Arc::new(counter.census.clone()),
            (nodes, counter, Instant::now().plus(CENSUS_INTERVAL)),
        ))
    };
    stream::unfold((nodes, Counter::default(), Instant::now()), next).boxed()
}

impl Counter {
    /// Returns whether the census has changed.
    fn observe(&mut self, event: Event<Arc<Node>>) -> bool {
        match event {
            Event::Apply(node) => return self.census.upsert(&node),
            Event::Delete(node) => return self.census.remove(&node),
            Event::Init => self.listed = Census::default(),
            Event::InitApply(node) => _ = self.listed.upsert(&node),
            Event::InitDone => {
                return std::mem::replace(&mut self.census, std::mem::take(&mut self.listed))
                    != self.census;
            }
        }
        false
    }
}
