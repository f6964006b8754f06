//! Merges the flow events of several nodes in time order.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use futures::StreamExt as _;
use futures::stream::{BoxStream, SelectAll, select_all};
use skep_inspect::v1;

use crate::output::printer::warn;
use crate::transport::flows::Batches;

/// How long an event is buffered to wait for earlier events from other nodes.
const REORDER_DELAY: Duration = Duration::from_millis(500);
const INTERVAL: Duration = Duration::from_millis(100);

/// Merges the events of several nodes in time order. A node that stops is reported and skipped.
pub(crate) struct Merged {
    events: SelectAll<BoxStream<'static, (String, Result<Vec<v1::FlowEvent>>)>>,
    waiting: Waiting,
    tick: tokio::time::Interval,
}

impl Merged {
    pub(crate) fn new(nodes: Vec<(String, Batches)>) -> Self {
        let named = nodes.into_iter().map(|(name, batches)| {
            let end =
                futures::stream::once(std::future::ready(Err(anyhow::anyhow!("the stream ended"))));
            batches
                .chain(end)
                .map(move |batch| (name.clone(), batch))
                .boxed()
        });
        Self {
            events: select_all(named),
            waiting: Waiting::default(),
            tick: tokio::time::interval(INTERVAL),
        }
    }

    /// Returns the next events. Cancel safe.
    ///
    /// # Errors
    /// The last node has stopped.
    pub(crate) async fn next(&mut self) -> Result<Vec<v1::FlowEvent>> {
        loop {
            tokio::select! {
                _ = self.tick.tick() => {
                    let due = self.waiting.take_due(Instant::now());
                    if !due.is_empty() {
                        return Ok(due);
                    }
                }
                batch = self.events.next() => match batch {
                    Some((_, Ok(batch))) => self.waiting.add(batch, Instant::now()),
                    Some((node, Err(error))) => warn(&format!("node {node}: {}", crate::describe(&error))),
                    None => bail!("lost the connection to all nodes"),
                },
            }
        }
    }
}

/// The reorder buffer for events from several nodes.
#[derive(Default)]
struct Waiting(Vec<(Instant, v1::FlowEvent)>);

impl Waiting {
    fn add(&mut self, events: Vec<v1::FlowEvent>, arrived: Instant) {
        self.0
            .extend(events.into_iter().map(|event| (arrived, event)));
    }

    /// Removes the events that are due, and all earlier ones, in time order.
    fn take_due(&mut self, now: Instant) -> Vec<v1::FlowEvent> {
        let old = self
            .0
            .iter()
            .filter(|(arrived, _)| now.duration_since(*arrived) >= REORDER_DELAY);
        let Some(until) = old.map(|(_, event)| event.time.clone()).max() else {
            return Vec::new();
        };
        let (due, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.0)
            .into_iter()
            .partition(|(_, event)| event.time <= until);
        self.0 = waiting;
        let mut due: Vec<v1::FlowEvent> = due.into_iter().map(|(_, event)| event).collect();
        due.sort_by(|a, b| a.time.cmp(&b.time));
        due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(time: &str, node: &str) -> v1::FlowEvent {
        v1::FlowEvent {
            time: Some(format!("2026-01-02T{time}Z")),
            node: Some(node.to_owned()),
            ..v1::FlowEvent::default()
        }
    }

    #[test]
    fn events_of_several_nodes_are_sorted_by_time() {
        let mut waiting = Waiting::default();
        let start = Instant::now();
        waiting.add(
            vec![event("00:00:02.000000", "a"), event("00:00:03.000000", "a")],
            start,
        );
        waiting.add(
            vec![event("00:00:01.000000", "b"), event("00:00:04.000000", "b")],
            start + REORDER_DELAY / 2,
        );
        assert!(waiting.take_due(start + REORDER_DELAY / 2).is_empty());
        let nodes = |events: Vec<v1::FlowEvent>| {
            events
                .iter()
                .filter_map(|one| one.node.clone())
                .collect::<String>()
        };
        assert_eq!(nodes(waiting.take_due(start + REORDER_DELAY)), "baa");
        assert_eq!(nodes(waiting.take_due(start + REORDER_DELAY * 2)), "b");
    }
}
