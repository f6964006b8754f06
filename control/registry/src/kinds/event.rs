//! Event (core/v1).

use std::borrow::Cow;
mod v1;

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::names;
use crate::strategy::{Cell, Column, ColumnType};
use crate::table::{self, since};

pub(crate) use v1::EventsV1;

const REPORTING_INSTANCE_BYTES_MAX: usize = 128;
const ACTION_BYTES_MAX: usize = 128;
const REASON_BYTES_MAX: usize = 128;

pub(crate) struct Events;

impl Kind for Events {
    type Object = Event;

    const CREATES_ON_UPDATE: bool = true;
    /// The default of upstream's `--event-ttl`.
    const TIME_TO_LIVE: Option<Duration> = Some(Duration::from_secs(3600));
    const SHORT_NAMES: &'static [&'static str] = &["ev"];
    const COLUMNS: &'static [Column] = &[
        table::text("Last Seen", "Time since the last occurrence."),
        table::text("Type", "Normal or Warning."),
        table::text("Reason", "Short, machine-readable reason."),
        table::text("Object", "Object that the event is about."),
        table::wide("Subobject", "Part of the object that the event is about."),
        table::wide("Source", "Component that reported the event."),
        table::text("Message", "Description of the event."),
        table::wide("First Seen", "Time since the first occurrence."),
        table::wide("Count", "Number of occurrences."),
        Column {
            name: Cow::Borrowed("Name"),
            kind: ColumnType::String,
            format: Cow::Borrowed("name"),
            description: Cow::Borrowed("Name of the event, unique in its namespace."),
            priority: 1,
        },
    ];
    const FIELDS: &'static [&'static str] = &[
        "metadata.name",
        "metadata.namespace",
        "involvedObject.kind",
        "involvedObject.namespace",
        "involvedObject.name",
        "involvedObject.uid",
        "involvedObject.apiVersion",
        "involvedObject.resourceVersion",
        "involvedObject.fieldPath",
        "reason",
        "reportingComponent",
        "source",
        "type",
    ];

    fn default(object: &mut Event) {
        object.source.get_or_insert_default();
        object.reporting_component.get_or_insert_default();
        object.reporting_instance.get_or_insert_default();
    }

    /// Recorders name an event after its object, whose name may have colons or capitals.
    fn validate_name(name: &str, _prefix: bool) -> Vec<String> {
        names::path_segment(name)
    }

    fn validate(errors: &mut Errors, object: &Event) {
        let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
        let about = object
            .involved_object
            .namespace
            .as_deref()
            .unwrap_or_default();
        // Events about cluster-scoped objects are in the namespace `default`.
        let fits = match (about, object.event_time.is_some()) {
            ("", false) => matches!(namespace, "" | "default"),
            ("", true) => matches!(namespace, "default" | "kube-system"),
            (about, is_new_form) => is_new_form || namespace == about,
        };
        if !fits {
            errors.invalid(
                &Path::root("involvedObject.namespace"),
                about,
                "does not match event.namespace",
            );
        }
        if object.event_time.is_some() {
            validate_reporter(errors, object);
        }
    }

    fn row(object: &Event, now: Timestamp) -> Vec<Cell> {
        let about = &object.involved_object;
        let kind = about.kind.as_deref().unwrap_or_default().to_lowercase();
        let target = match about.name.as_deref().unwrap_or_default() {
            "" => kind,
            name => format!("{kind}/{name}"),
        };
        let first = object
            .first_timestamp
            .clone()
            .or_else(|| object.event_time.as_ref().map(|t| Time(t.0)));
        let (last, count) = match &object.series {
            Some(series) => (
                series.last_observed_time.as_ref().map(|t| Time(t.0)),
                series.count.unwrap_or(0),
            ),
            None => (
                object.last_timestamp.clone(),
                object.count.filter(|count| *count != 0).unwrap_or(1),
            ),
        };
        let text = |value: Option<&String>| Cell::from(value.map_or("", String::as_str));
        vec![
            Cell::from(since(last.as_ref().or(first.as_ref()), now)),
            text(object.type_.as_ref()),
            text(object.reason.as_ref()),
            Cell::from(target),
            text(about.field_path.as_ref()),
            Cell::from(reporter(object)),
            Cell::from(object.message.as_deref().unwrap_or_default().trim()),
            Cell::from(since(first.as_ref(), now)),
            Cell::from(count),
            table::name(&object.metadata),
        ]
    }

    fn fields(object: &Event) -> Vec<(&'static str, String)> {
        let text = |value: Option<&String>| value.cloned().unwrap_or_default();
        let about = &object.involved_object;
        let reporting = text(object.reporting_component.as_ref());
        let source = text(
            object
                .source
                .as_ref()
                .and_then(|source| source.component.as_ref()),
        );
        vec![
            ("involvedObject.kind", text(about.kind.as_ref())),
            ("involvedObject.namespace", text(about.namespace.as_ref())),
            ("involvedObject.name", text(about.name.as_ref())),
            ("involvedObject.uid", text(about.uid.as_ref())),
            (
                "involvedObject.apiVersion",
                text(about.api_version.as_ref()),
            ),
            (
                "involvedObject.resourceVersion",
                text(about.resource_version.as_ref()),
            ),
            ("involvedObject.fieldPath", text(about.field_path.as_ref())),
            ("reason", text(object.reason.as_ref())),
            (
                "source",
                if source.is_empty() {
                    reporting.clone()
                } else {
                    source
                },
            ),
            ("reportingComponent", reporting),
            ("type", text(object.type_.as_ref())),
        ]
    }
}

fn reporter(event: &Event) -> String {
    let component = event
        .source
        .as_ref()
        .and_then(|source| source.component.as_deref())
        .unwrap_or_default();
    let (component, instance) = if component.is_empty() {
        (
            event.reporting_component.as_deref(),
            event.reporting_instance.as_deref(),
        )
    } else {
        (
            Some(component),
            event
                .source
                .as_ref()
                .and_then(|source| source.host.as_deref()),
        )
    };
    match (component.unwrap_or_default(), instance.unwrap_or_default()) {
        (component, "") => component.to_owned(),
        (component, instance) => format!("{component}, {instance}"),
    }
}

/// Newer clients set `eventTime`, and must name their controller.
fn validate_reporter(errors: &mut Errors, event: &Event) {
    let controller = Path::root("reportingController");
    errors.required_name(
        &controller,
        event.reporting_component.as_deref().unwrap_or_default(),
        names::qualified_name,
    );
    for (field, value, max) in [
        (
            "reportingInstance",
            &event.reporting_instance,
            REPORTING_INSTANCE_BYTES_MAX,
        ),
        ("action", &event.action, ACTION_BYTES_MAX),
        ("reason", &event.reason, REASON_BYTES_MAX),
    ] {
        let path = Path::root(field);
        match value.as_deref().unwrap_or_default() {
            "" => errors.required(&path, ""),
            value if value.len() > max => {
                errors.invalid(&path, "", &format!("can have at most {max} characters"));
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn event(value: Value) -> Event {
        crate::decode::decode(value).unwrap().0
    }

    #[test]
    fn table_row_matches_kubectl() {
        let object = event(json!({
            "metadata": {"name": "e"},
            "type": "Normal",
            "reason": "Pulled",
            "message": " ok\n",
            "involvedObject": {"kind": "Pod", "name": "p"},
            "source": {"component": "kubelet", "host": "n"},
            "firstTimestamp": "2024-01-01T00:00:00Z",
            "lastTimestamp": "2024-01-01T00:01:00Z",
            "count": 3,
        }));
        let row = Events::row(&object, "2024-01-01T00:01:30Z".parse().unwrap());
        let expected = json!([
            "30s",
            "Normal",
            "Pulled",
            "pod/p",
            "",
            "kubelet, n",
            "ok",
            "90s",
            3,
            "e"
        ]);
        assert_eq!(Value::from(row), expected);
    }

    #[test]
    fn namespace_must_be_that_of_the_object() {
        let object = |namespace: &str, about: &str| {
            event(json!({
                "metadata": {"namespace": namespace},
                "involvedObject": {"namespace": about},
            }))
        };
        assert!(Events::create_errors(&object("a", "a")).is_empty());
        assert!(Events::create_errors(&object("default", "")).is_empty());
        for errors in [
            Events::create_errors(&object("a", "b")),
            Events::create_errors(&object("a", "")),
        ] {
            assert_eq!(errors[0].field, "involvedObject.namespace");
        }
        let timed = event(
            json!({"metadata": {"namespace": "a"}, "involvedObject": {"namespace": "a"},
            "eventTime": "2024-01-01T00:00:00.000000Z"}),
        );
        assert_eq!(Events::create_errors(&timed).len(), 4);
    }
}
