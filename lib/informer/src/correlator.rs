//! Aggregates and rate-limits the events about an object, like client-go's `EventCorrelator`.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use skep_clock::InstantExt as _;
use tokio::time::Instant;

use crate::recorder::{EventType, KNOWN_LEN_MAX, REPEATED_WITHIN};

/// From this number on, events that differ only in their message are combined.
const SIMILAR_MAX: usize = 10;
/// The burst of events about one object, and the refill interval.
const BURST: u32 = 25;
const REFILL: Duration = Duration::from_secs(300);

/// The correlator's decision about an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disposition {
    /// The event is written.
    Alone,
    /// The event becomes the latest message of an aggregate of similar events.
    Combined,
    /// The event is dropped.
    Dropped,
}

/// The object's UID, or its name if there is none, and the field path.
type Subject = (Option<String>, Option<String>);

/// The recent events of one component.
#[derive(Default)]
pub(crate) struct Correlator {
    /// The time at which an object's burst is fully refilled. Each event type has its own, so that
    /// normal events do not suppress a warning.
    whole_at: HashMap<(Option<String>, EventType), Instant>,
    /// The messages of similar events, and the time of the last one.
    similar: HashMap<(Subject, EventType, &'static str), (HashSet<String>, Instant)>,
}

impl Correlator {
    pub(crate) fn correlate(
        &mut self,
        regarding: &ObjectReference,
        kind: EventType,
        reason: &'static str,
        message: &str,
        now: Instant,
    ) -> Disposition {
        if self.whole_at.len() >= KNOWN_LEN_MAX || self.similar.len() >= KNOWN_LEN_MAX {
            *self = Self::default();
        }
        let object = regarding.uid.clone().or_else(|| regarding.name.clone());
        let key = ((object.clone(), regarding.field_path.clone()), kind, reason);
        let (messages, last) = self
            .similar
            .entry(key)
            .or_insert_with(|| (HashSet::new(), now));
        if now.duration_since(*last) > REPEATED_WITHIN {
            messages.clear();
        }
        *last = now;
        let is_alone = messages.contains(message) || messages.len() + 1 < SIMILAR_MAX;
        if is_alone {
            messages.insert(message.to_owned());
        }
        let whole_at = self.whole_at.entry((object, kind)).or_insert(now);
        if whole_at.saturating_duration_since(now) > REFILL.saturating_mul(BURST - 1) {
            return Disposition::Dropped;
        }
        *whole_at = now.max(*whole_at).plus(REFILL);
        if is_alone {
            Disposition::Alone
        } else {
            Disposition::Combined
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_similar_events_are_combined_and_then_dropped() {
        let mut correlator = Correlator::default();
        let now = Instant::now();
        let object = |uid: &str| ObjectReference {
            uid: Some(uid.to_owned()),
            ..ObjectReference::default()
        };
        let mut disposition = |uid, message: &str, at| {
            correlator.correlate(
                &object(uid),
                EventType::Normal,
                "SuccessfulCreate",
                message,
                at,
            )
        };
        let fates: Vec<Disposition> = (0..500)
            .map(|number| disposition("a", &format!("Created pod: a-{number}"), now))
            .collect();
        assert!(
            fates[..9]
                .iter()
                .all(|disposition| *disposition == Disposition::Alone)
        );
        assert!(
            fates[9..25]
                .iter()
                .all(|disposition| *disposition == Disposition::Combined)
        );
        assert!(
            fates[25..]
                .iter()
                .all(|disposition| *disposition == Disposition::Dropped)
        );
        assert_eq!(
            disposition("b", "Created pod: b-1", now),
            Disposition::Alone,
            "another object"
        );
        assert_eq!(
            disposition("a", "Created pod: a-1", now + REFILL),
            Disposition::Alone,
            "a repeated message"
        );
        assert_eq!(
            disposition("a", "Created pod: a-2", now + REFILL),
            Disposition::Dropped
        );
        assert_eq!(
            disposition("a", "Created pod: a-99", now + REFILL * 4),
            Disposition::Alone,
            "after a long time"
        );
    }

    #[test]
    fn normal_events_do_not_suppress_a_warning() {
        let mut correlator = Correlator::default();
        let object = ObjectReference::default();
        let mut disposition =
            |kind| correlator.correlate(&object, kind, "Reason", "message", Instant::now());
        assert!((0..=BURST).any(|_| disposition(EventType::Normal) == Disposition::Dropped));
        assert_eq!(disposition(EventType::Warning), Disposition::Alone);
    }
}
