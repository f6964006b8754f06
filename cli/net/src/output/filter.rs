//! Row filters that apply to every table.

use std::collections::HashSet;
use std::net::IpAddr;

use anyhow::{Result, ensure};
use ipnet::IpNet;
use serde_json::Value;
use skep_inspect::{port_name, v1};

use crate::name::is_service;

const SERVICE_FIELDS: [&str; 2] = ["service", "name"];
const POD_FIELDS: [&str; 5] = ["pod", "receiver", "workload", "client", "server"];
/// Fields that may have a pod's workload in its place.
const WORKLOAD_FIELDS: [&str; 3] = ["workload", "client", "server"];

/// A row must match all filters. Nested fields count, such as the backends of a Service.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Filters")]
pub(crate) struct Filter {
    /// Filter by Service: [NAMESPACE/]NAME, or NAMESPACE/NAME:PORT with a port name.
    #[arg(long, global = true, value_name = "SERVICE")]
    pub(crate) service: Option<String>,
    /// Filter by pod: [NAMESPACE/]NAME, or a workload such as deploy/NAME.
    #[arg(long, global = true, value_name = "POD")]
    pub(crate) pod: Option<String>,
    /// Filter by address. Also matches prefixes that contain it.
    #[arg(long, global = true, value_name = "IP")]
    pub(crate) address: Option<IpAddr>,
    /// Filter by port.
    #[arg(long, global = true, value_name = "PORT")]
    pub(crate) port: Option<u16>,
    /// From the namespace, the label selector and the workloads that the user named.
    #[arg(skip)]
    pub(crate) selections: Vec<Selection>,
}

/// Matches the rows that mention the namespace, or one of the names.
#[derive(Clone, Debug)]
pub(crate) struct Selection {
    pub(crate) namespace: Option<String>,
    /// Objects as `NAMESPACE/NAME`, addresses, and the labels of identities.
    pub(crate) names: HashSet<String>,
}

impl Selection {
    fn has(&self, field: &str, text: &str) -> bool {
        let object = port_name(text).split(':').next().unwrap_or(text);
        let namespace = match text.strip_prefix("pods ") {
            Some(identity) => identity.split('{').next(),
            None if field.ends_with("namespace") => Some(text),
            None => text
                .strip_prefix("namespace ")
                .or_else(|| Some(text.split_once('/')?.0)),
        };
        (WORKLOAD_FIELDS.contains(&field) && self.names.iter().any(|pod| is_workload(text, pod)))
            || self.names.contains(text)
            || self.names.contains(object)
            || (namespace.is_some() && namespace == self.namespace.as_deref())
    }
}

impl Filter {
    pub(crate) fn is_empty(&self) -> bool {
        self.service.is_none()
            && self.pod.is_none()
            && self.address.is_none()
            && self.port.is_none()
            && self.selections.is_empty()
    }

    /// Whether a row matches the selections.
    pub(crate) fn selects(&self, row: &Value) -> bool {
        self.selections.iter().all(|one| {
            any(row, &|field, value| {
                value.as_str().is_some_and(|text| one.has(field, text))
            })
        })
    }

    /// Converts the filter to a flow request, which the kernel evaluates.
    pub(crate) fn flows(&self, verdicts: &[String]) -> v1::WatchFlowsRequest {
        let address = self.address.map(|address| address.to_string());
        v1::WatchFlowsRequest {
            pod: self.pod.clone().or(address).unwrap_or_default(),
            service: self.service.clone().unwrap_or_default(),
            port: self.port.unwrap_or_default().into(),
            verdict: verdicts.join(","),
            since_s: 0,
        }
    }

    /// Fails if no row has the field that a filter needs, because an empty result would mislead.
    pub(crate) fn check(&self, rows: &[Value]) -> Result<()> {
        let is_address =
            |text: &str| text.parse::<IpAddr>().is_ok() || text.parse::<IpNet>().is_ok();
        let filters: [(&str, bool, &dyn Fn(&str, &Value) -> bool); 4] = [
            ("service", self.service.is_some(), &|field, _| {
                SERVICE_FIELDS.contains(&field)
            }),
            ("pod", self.pod.is_some(), &|field, _| {
                POD_FIELDS.contains(&field)
            }),
            ("address", self.address.is_some(), &|_, value| {
                value.as_str().is_some_and(is_address)
            }),
            ("port", self.port.is_some(), &|field, _| {
                field.ends_with("port")
            }),
        ];

        for (name, is_given, fits) in filters {
            let applies = !is_given || rows.is_empty() || rows.iter().any(|row| any(row, fits));
            ensure!(
                applies,
                "this table has no {name} field: omit --{name}, or use `get`"
            );
        }
        Ok(())
    }

    pub(crate) fn matches(&self, row: &Value) -> bool {
        let has_service = |service: &str| {
            any(row, &|field, value| {
                SERVICE_FIELDS.contains(&field)
                    && value.as_str().is_some_and(|it| is_service(it, service))
            })
        };

        let has_pod = |pod: &str| {
            any(row, &|field, value| {
                value.as_str().is_some_and(|name| {
                    (POD_FIELDS.contains(&field) && name == pod)
                        || (WORKLOAD_FIELDS.contains(&field) && is_workload(name, pod))
                })
            })
        };

        let has_address = |address| {
            any(row, &|_, value| {
                value.as_str().is_some_and(|it| is_address(it, address))
            })
        };

        let has_port = |port: u16| {
            any(row, &|field, value| {
                field.ends_with("port") && value.as_u64() == Some(port.into())
            })
        };

        self.service.as_deref().is_none_or(has_service)
            && self.pod.as_deref().is_none_or(has_pod)
            && self.address.is_none_or(has_address)
            && self.port.is_none_or(has_port)
            && self.selects(row)
    }
}

/// Whether any field of a value matches, at any depth.
fn any(value: &Value, fits: &dyn Fn(&str, &Value) -> bool) -> bool {
    match value {
        Value::Object(fields) => fields
            .iter()
            .any(|(name, value)| fits(name, value) || any(value, fits)),
        Value::Array(parts) => parts.iter().any(|part| fits("", part) || any(part, fits)),
        _ => false,
    }
}

fn is_workload(name: &str, pod: &str) -> bool {
    pod.starts_with(name) && skep_netmodel::workload(pod) == name
}

fn is_address(text: &str, wanted: IpAddr) -> bool {
    text.parse() == Ok(wanted)
        || text
            .parse::<IpNet>()
            .is_ok_and(|prefix| prefix.contains(&wanted))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_filter_that_cannot_select_is_refused() {
        let filter = Filter {
            port: Some(80),
            ..Filter::default()
        };
        let difference = json!({"key": "10.96.0.5:80/TCP", "desired": "a/web", "held": ""});
        assert!(
            filter
                .check(&[difference])
                .is_err_and(|error| error.to_string().contains("--port"))
        );
        assert!(
            filter
                .check(&[json!({"backends": [{"port": 8080}]})])
                .is_ok()
        );
        assert!(filter.check(&[]).is_ok());
    }

    #[test]
    fn a_selection_matches_whole_names() {
        let selection = Selection {
            namespace: Some("a".to_owned()),
            names: ["b/web", "fd00::5"].map(String::from).into(),
        };
        for text in [
            "a/db:sql",
            "pods a{x.io/app=db}",
            "namespace a",
            "b/web:http (external)",
            "fd00::5",
        ] {
            assert!(selection.has("name", text), "{text}");
        }
        for text in ["a", "ab/db", "pods b{a/app=db}", "b/web2", "fd00::50"] {
            assert!(!selection.has("name", text), "{text}");
        }
    }

    #[test]
    fn filters_match_nested_fields() {
        let row = json!({"name": "a/web:http", "address": "10.96.0.5", "port": 80,
            "backends": [{"address": "10.42.0.7", "port": 8080, "pod": "a/web-0"}]});
        let filter = |service: &str, pod: &str, address: &str, port: u16| Filter {
            service: (!service.is_empty()).then(|| service.to_owned()),
            pod: (!pod.is_empty()).then(|| pod.to_owned()),
            address: address.parse().ok(),
            port: (port != 0).then_some(port),
            selections: Vec::new(),
        };
        for (fits, found) in [
            (filter("a/web", "", "", 0), true),
            (filter("a/web:http", "a/web-0", "10.42.0.7", 8080), true),
            (filter("a/we", "", "", 0), false),
            (filter("a/web", "a/web-1", "", 0), false),
            (filter("", "", "10.42.0.8", 0), false),
            (filter("", "", "", 443), false),
        ] {
            assert_eq!(fits.matches(&row), found, "{fits:?}");
        }
        assert!(filter("", "", "10.42.1.9", 0).matches(&json!({"prefix": "10.42.1.0/24"})));
    }
}
