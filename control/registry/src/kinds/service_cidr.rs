//! ServiceCIDR.

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::ServiceCIDR;

use crate::field::{Errors, Path};
use crate::kind::{Kind, with_status};
use crate::metadata::MetadataField;
use crate::names;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;

pub(crate) struct ServiceCidrs;

impl Kind for ServiceCidrs {
    type Object = ServiceCIDR;

    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const STATUS_RESETS: &'static [MetadataField] = MetadataField::ALL;
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text("CIDRs", "CIDRs, one per IP family."),
        table::AGE,
    ];

    with_status!(ServiceCIDR);

    fn validate(errors: &mut Errors, object: &ServiceCIDR) {
        let path = Path::root("spec.cidrs");
        let cidrs = cidrs(object);
        let value = || serde_json::to_value(&object.spec).unwrap_or_default();
        let families = cidrs
            .iter()
            .filter_map(|cidr| cidr.parse::<IpNet>().ok())
            .map(|net| net.addr().is_ipv4());
        let families: Vec<bool> = families.collect();
        match cidrs {
            [] => errors.required(&path, "at least one CIDR required"),
            [_] => {}
            [_, _] if families.contains(&true) && families.contains(&false) => {}
            [_, _] => {
                let detail = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/96";
                errors.invalid(&path, value(), detail);
                return;
            }
            _ => {
                errors.invalid(&path, value(), "may only hold up to 2 values");
                return;
            }
        }
        for (i, cidr) in cidrs.iter().enumerate() {
            match names::cidr(cidr) {
                Ok(net) if net.trunc() == net => {}
                Ok(net) => {
                    let detail =
                        format!("must be in canonical form ({:?})", net.trunc().to_string());
                    errors.invalid(&path.index(i), cidr.as_str(), &detail);
                }
                Err(detail) => errors.invalid(&path.index(i), cidr.as_str(), detail),
            }
        }
    }

    fn validate_update(errors: &mut Errors, new: &ServiceCIDR, old: &ServiceCIDR) {
        let now = cidrs(new);
        let before = cidrs(old);
        // A second family can be added.
        let grows = now.len() == 2 && before.len() == 1 && now.first() == before.first();
        if grows {
            Self::validate(errors, new);
        } else {
            errors.immutable(&Path::root("spec.cidrs"), &now, &before);
        }
    }

    fn row(object: &ServiceCIDR, now: Timestamp) -> Vec<Cell> {
        vec![
            table::name(&object.metadata),
            Cell::from(cidrs(object).join(",")),
            table::age(&object.metadata, now),
        ]
    }
}

fn cidrs(object: &ServiceCIDR) -> &[String] {
    object
        .spec
        .as_ref()
        .and_then(|spec| spec.cidrs.as_deref())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn ranges(cidrs: &[&str]) -> ServiceCIDR {
        crate::decode::decode(json!({"metadata": {"name": "r"}, "spec": {"cidrs": cidrs}}))
            .unwrap()
            .0
    }

    #[test]
    fn one_cidr_per_family_is_allowed() {
        let text = |cidrs: &[&str]| -> Vec<String> {
            ServiceCidrs::create_errors(&ranges(cidrs))
                .into_iter()
                .map(|error| error.message)
                .collect()
        };
        assert_eq!(
            text(&["10.0.0.0/24", "2001:db8::/64"]),
            Vec::<String>::new()
        );
        assert_eq!(text(&[]), ["Required value: at least one CIDR required"]);
        assert_eq!(
            text(&["10.0.0.1/24"]),
            ["Invalid value: \"10.0.0.1/24\": must be in canonical form (\"10.0.0.0/24\")"]
        );
        assert!(
            text(&["10.0.0.0/24", "10.1.0.0/24"])[0].contains("may specify no more than one IP")
        );
        assert!(
            ServiceCidrs::update_errors(
                &ranges(&["10.0.0.0/24", "fd00::/64"]),
                &ranges(&["10.0.0.0/24"])
            )
            .is_empty()
        );
        assert_eq!(
            ServiceCidrs::update_errors(&ranges(&["10.1.0.0/24"]), &ranges(&["10.0.0.0/24"])).len(),
            1
        );
    }
}
