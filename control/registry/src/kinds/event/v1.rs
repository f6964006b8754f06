//! Event of `events.k8s.io/v1`, stored as the core Event.

use jiff::Timestamp;
use k8s_openapi::api::{core, events};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;

use super::Events;
use crate::decode::ZERO_TIME;
use crate::field::{Errors, Path};
use crate::kind::{Conversion, Kind};
use crate::names;
use crate::strategy::{Cell, Column};

const NOTE_BYTES_MAX: usize = 1024;
const UNSET: &str = "needs to be unset";

/// Field names in this version and in the stored one.
const RENAMED: [(&str, &str); 8] = [
    ("regarding.kind", "involvedObject.kind"),
    ("regarding.namespace", "involvedObject.namespace"),
    ("regarding.name", "involvedObject.name"),
    ("regarding.uid", "involvedObject.uid"),
    ("regarding.apiVersion", "involvedObject.apiVersion"),
    (
        "regarding.resourceVersion",
        "involvedObject.resourceVersion",
    ),
    ("regarding.fieldPath", "involvedObject.fieldPath"),
    ("reportingController", "reportingComponent"),
];

pub(crate) struct EventsV1;

impl Kind for EventsV1 {
    type Object = events::v1::Event;

    const SHORT_NAMES: &'static [&'static str] = Events::SHORT_NAMES;
    const COLUMNS: &'static [Column] = Events::COLUMNS;
    const FIELDS: &'static [&'static str] = &[
        "metadata.name",
        "metadata.namespace",
        "regarding.kind",
        "regarding.namespace",
        "regarding.name",
        "regarding.uid",
        "regarding.apiVersion",
        "regarding.resourceVersion",
        "regarding.fieldPath",
        "reason",
        "reportingController",
        "type",
    ];

    fn default(object: &mut events::v1::Event) {
        object.deprecated_source.get_or_insert_default();
    }

    fn validate(errors: &mut Errors, object: &events::v1::Event) {
        errors.optional_name(
            &Path::root("metadata.name"),
            object.metadata.name.as_deref(),
            names::dns1123_subdomain,
        );
        if object.event_time.is_none() {
            errors.required(&Path::root("eventTime"), "");
        }
        let kind = object.type_.as_deref().unwrap_or_default();
        if !matches!(kind, "Normal" | "Warning") {
            errors.invalid(
                &Path::root("type"),
                "",
                &format!("has invalid value: {kind}"),
            );
        }
        if object
            .note
            .as_ref()
            .is_some_and(|note| note.len() > NOTE_BYTES_MAX)
        {
            errors.invalid(
                &Path::root("message"),
                "",
                &format!("can have at most {NOTE_BYTES_MAX} characters"),
            );
        }
        for (field, is_set) in [
            (
                "firstTimestamp",
                object.deprecated_first_timestamp.is_some(),
            ),
            ("lastTimestamp", object.deprecated_last_timestamp.is_some()),
            ("count", object.deprecated_count.unwrap_or(0) != 0),
            (
                "source",
                object
                    .deprecated_source
                    .as_ref()
                    .is_some_and(|source| *source != Default::default()),
            ),
        ] {
            if is_set {
                errors.invalid(&Path::root(field), "", UNSET);
            }
        }
        validate_series(errors, object);
    }

    fn validate_update(errors: &mut Errors, new: &events::v1::Event, old: &events::v1::Event) {
        errors.immutable(
            &Path::root("involvedObject"),
            &new.regarding,
            &old.regarding,
        );
        for (field, new, old) in [
            ("reason", &new.reason, &old.reason),
            ("message", &new.note, &old.note),
            (
                "reportingController",
                &new.reporting_controller,
                &old.reporting_controller,
            ),
            (
                "reportingInstance",
                &new.reporting_instance,
                &old.reporting_instance,
            ),
            ("action", &new.action, &old.action),
            ("type", &new.type_, &old.type_),
        ] {
            errors.immutable(&Path::root(field), new, old);
        }
        errors.immutable(&Path::root("eventTime"), &new.event_time, &old.event_time);
        errors.immutable(&Path::root("related"), &new.related, &old.related);
        errors.immutable(
            &Path::root("count"),
            &new.deprecated_count,
            &old.deprecated_count,
        );
        errors.immutable(
            &Path::root("firstTimestamp"),
            &new.deprecated_first_timestamp,
            &old.deprecated_first_timestamp,
        );
        errors.immutable(
            &Path::root("lastTimestamp"),
            &new.deprecated_last_timestamp,
            &old.deprecated_last_timestamp,
        );
        let source =
            |event: &events::v1::Event| event.deprecated_source.clone().unwrap_or_default();
        errors.immutable(&Path::root("source"), &source(new), &source(old));
        if new.series != old.series {
            validate_series(errors, new);
        }
    }

    fn row(object: &events::v1::Event, now: Timestamp) -> Vec<Cell> {
        Events::row(&Self::to_stored(object.clone()), now)
    }

    fn fields(object: &events::v1::Event) -> Vec<(&'static str, String)> {
        let stored = Events::fields(&Self::to_stored(object.clone()));
        let here = |name: &'static str| {
            RENAMED
                .iter()
                .find(|(_, there)| *there == name)
                .map_or(name, |(here, _)| here)
        };
        stored
            .into_iter()
            .map(|(name, value)| (here(name), value))
            .filter(|(name, _)| *name != "source")
            .collect()
    }
}

fn validate_series(errors: &mut Errors, object: &events::v1::Event) {
    let Some(series) = &object.series else { return };
    if series.count < 2 {
        errors.invalid(&Path::root("series.count"), "", "should be at least 2");
    }
    if series.last_observed_time.0 == ZERO_TIME {
        errors.required(&Path::root("series.lastObservedTime"), "");
    }
}

impl Conversion for EventsV1 {
    type Stored = Events;

    fn to_stored(event: events::v1::Event) -> core::v1::Event {
        core::v1::Event {
            action: event.action,
            count: event.deprecated_count,
            event_time: event.event_time,
            first_timestamp: event.deprecated_first_timestamp,
            involved_object: event.regarding.unwrap_or_default(),
            last_timestamp: event.deprecated_last_timestamp,
            message: event.note,
            metadata: event.metadata,
            reason: event.reason,
            related: event.related,
            reporting_component: event.reporting_controller,
            reporting_instance: event.reporting_instance,
            series: event.series.map(|series| core::v1::EventSeries {
                count: Some(series.count),
                last_observed_time: Some(series.last_observed_time),
            }),
            source: event.deprecated_source,
            type_: event.type_,
        }
    }

    fn from_stored(stored: core::v1::Event) -> events::v1::Event {
        let about = stored.involved_object;
        events::v1::Event {
            action: stored.action,
            deprecated_count: stored.count,
            deprecated_first_timestamp: stored.first_timestamp,
            deprecated_last_timestamp: stored.last_timestamp,
            deprecated_source: stored.source,
            event_time: stored.event_time,
            metadata: stored.metadata,
            note: stored.message,
            reason: stored.reason,
            regarding: (about != Default::default()).then_some(about),
            related: stored.related,
            reporting_controller: stored.reporting_component.filter(|name| !name.is_empty()),
            reporting_instance: stored.reporting_instance.filter(|name| !name.is_empty()),
            series: stored.series.map(|series| events::v1::EventSeries {
                count: series.count.unwrap_or(0),
                last_observed_time: series.last_observed_time.unwrap_or(MicroTime(ZERO_TIME)),
            }),
            type_: stored.type_,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn conversion_keeps_all_fields() {
        let value = json!({
            "metadata": {"name": "e", "namespace": "n"},
            "type": "Normal",
            "reason": "R",
            "message": "m",
            "involvedObject": {"kind": "Pod", "name": "p", "namespace": "n"},
            "eventTime": "2024-01-01T00:00:00.000000Z",
            "reportingComponent": "c",
            "reportingInstance": "i",
            "action": "a",
            "series": {"count": 2, "lastObservedTime": "2024-01-01T00:00:01.000000Z"},
        });
        let stored: core::v1::Event = crate::decode::decode(value).unwrap().0;
        let event = EventsV1::from_stored(stored.clone());
        assert!(EventsV1::create_errors(&event).is_empty());
        assert!(EventsV1::fields(&event).contains(&("regarding.name", "p".to_owned())));
        assert_eq!(EventsV1::to_stored(event), stored);
    }

    #[test]
    fn events_v1_is_stricter() {
        let value = json!({
            "metadata": {"name": "e"},
            "type": "x",
            "deprecatedCount": 1,
            "series": {"count": 1, "lastObservedTime": null},
        });
        let event: events::v1::Event = crate::decode::decode(value).unwrap().0;
        let text: Vec<String> = EventsV1::create_errors(&event)
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            text,
            [
                "eventTime: Required value",
                "type: Invalid value: \"\": has invalid value: x",
                "count: Invalid value: \"\": needs to be unset",
                "series.count: Invalid value: \"\": should be at least 2",
                "series.lastObservedTime: Required value",
            ]
        );
    }
}
