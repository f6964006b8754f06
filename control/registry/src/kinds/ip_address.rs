//! IPAddress.

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::IPAddress;

use crate::field::{Errors, Path};
use crate::kind::Kind;
use crate::names;
use crate::strategy::{Cell, Column};
use crate::table;

pub(crate) struct IpAddresses;

impl Kind for IpAddresses {
    type Object = IPAddress;

    const SHORT_NAMES: &'static [&'static str] = &["ip"];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("ParentRef", "Object that the address is allocated to."),
        table::AGE,
    ];

    fn validate(errors: &mut Errors, object: &IPAddress) {
        let path = Path::root("spec.parentRef");
        let parent = &object.spec.parent_ref;
        for (field, value) in [("resource", &parent.resource), ("name", &parent.name)] {
            errors.required_name(&path.child(field), value, names::path_segment);
        }
        errors.optional_name(
            &path.child("group"),
            parent.group.as_deref(),
            names::dns1123_subdomain,
        );
        errors.optional_name(
            &path.child("namespace"),
            parent.namespace.as_deref(),
            names::path_segment,
        );
    }

    fn validate_update(errors: &mut Errors, new: &IPAddress, old: &IPAddress) {
        Self::validate(errors, new);
        errors.immutable(
            &Path::root("spec.parentRef"),
            &new.spec.parent_ref,
            &old.spec.parent_ref,
        );
    }

    fn validate_name(name: &str, _prefix: bool) -> Vec<String> {
        match names::ip(name) {
            Ok(ip) if ip.to_string() == name => Vec::new(),
            Ok(_) => vec!["must be a canonical form IP address".to_owned()],
            Err(detail) => vec![detail.to_owned()],
        }
    }

    fn row(object: &IPAddress, now: Timestamp) -> Vec<Cell> {
        let parent = &object.spec.parent_ref;
        let part = |prefix: &str, value: Option<&str>, suffix: &str| match value.unwrap_or_default()
        {
            "" => String::new(),
            value => format!("{prefix}{value}{suffix}"),
        };
        let resource = format!(
            "{}{}",
            parent.resource,
            part(".", parent.group.as_deref(), "")
        )
        .to_lowercase();
        let namespace = part("", parent.namespace.as_deref(), "/");
        let shown = if parent.resource.is_empty() {
            "<none>".to_owned()
        } else {
            format!("{resource}/{namespace}{}", parent.name)
        };
        vec![
            table::name(&object.metadata),
            Cell::from(shown),
            table::age(&object.metadata, now),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn name_must_be_the_address() {
        assert!(IpAddresses::validate_name("2001:db8::1", false).is_empty());
        assert_eq!(
            IpAddresses::validate_name("2001:DB8::1", false),
            ["must be a canonical form IP address"]
        );
        assert_eq!(IpAddresses::validate_name("a", false).len(), 1);
        let value = json!({
            "metadata": {"name": "192.0.2.1"},
            "spec": {
                "parentRef": {
                    "group": "g",
                    "resource": "services",
                    "namespace": "n",
                    "name": "s",
                },
            },
        });
        let object: IPAddress = crate::decode::decode(value).unwrap().0;
        assert!(IpAddresses::create_errors(&object).is_empty());
        assert_eq!(
            IpAddresses::row(&object, Timestamp::UNIX_EPOCH)[1],
            "services.g/n/s"
        );
        let fields: Vec<String> = IpAddresses::create_errors(&IPAddress::default())
            .into_iter()
            .map(|e| e.field)
            .collect();
        assert_eq!(fields, ["spec.parentRef.resource", "spec.parentRef.name"]);
    }
}
