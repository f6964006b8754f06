//! ComponentStatus. Objects are not stored: the API server checks the components on each request.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::ComponentStatus;

use crate::kind::Kind;
use crate::strategy::{Cell, Column};
use crate::table;

pub(crate) struct ComponentStatuses;

impl Kind for ComponentStatuses {
    type Object = ComponentStatus;

    const SHORT_NAMES: &'static [&'static str] = &["cs"];
    const VERBS: &'static [&'static str] = &["get", "list"];
    const DEPRECATION: Option<&'static str> = Some("v1 ComponentStatus is deprecated in v1.19+");
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("Status", "Health of the component."),
        table::text("Message", "Response to the health check."),
        table::text("Error", "Error from the health check."),
    ];

    fn row(object: &ComponentStatus, _: Timestamp) -> Vec<Cell> {
        let healthy = object
            .conditions
            .iter()
            .flatten()
            .find(|condition| condition.type_ == "Healthy");
        let status = match healthy.map(|condition| condition.status.as_str()) {
            Some("True") => "Healthy",
            Some(_) => "Unhealthy",
            None => "Unknown",
        };
        let text = |value: Option<&String>| Cell::from(value.cloned().unwrap_or_default());
        vec![
            table::name(&object.metadata),
            Cell::from(status),
            text(healthy.and_then(|condition| condition.message.as_ref())),
            text(healthy.and_then(|condition| condition.error.as_ref())),
        ]
    }
}
