//! Ingress.

mod validate;

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{Ingress, IngressSpec};

use crate::endpoint::abridged;
use crate::field::{Errors, Path};
use crate::kind::{Kind, with_generations};
use crate::strategy::{Cell, Column, Subresource};
use crate::table;
use crate::warning;

/// The predecessor of `spec.ingressClassName`.
const CLASS_ANNOTATION: &str = "kubernetes.io/ingress.class";

pub(crate) struct Ingresses;

impl Kind for Ingresses {
    type Object = Ingress;

    const SHORT_NAMES: &'static [&'static str] = &["ing"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Status];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::text(
            "Class",
            "The name of the IngressClass resource that should be used for additional configuration",
        ),
        table::text(
            "Hosts",
            "Hosts that incoming requests are matched against before the ingress rule",
        ),
        table::text(
            "Address",
            "Address is a list containing ingress points for the load-balancer",
        ),
        table::text("Ports", "Ports of TLS configurations that open"),
        table::AGE,
    ];

    fn set_status(object: &mut Ingress, from: Option<&Ingress>) {
        object.status = from.and_then(|from| from.status.clone());
        object
            .status
            .get_or_insert_default()
            .load_balancer
            .get_or_insert_default();
    }

    with_generations!(Ingress);

    fn validate(errors: &mut Errors, object: &Ingress) {
        let spec = object.spec.clone().unwrap_or_default();
        let annotations = object.metadata.annotations.as_ref();
        if let Some(class) = annotations.and_then(|annotations| annotations.get(CLASS_ANNOTATION))
            && spec
                .ingress_class_name
                .as_ref()
                .is_some_and(|name| name != class)
        {
            let path = Path::root("annotations");
            errors.invalid(
                &path.key(CLASS_ANNOTATION),
                class.as_str(),
                "must match `ingressClassName` when both are specified",
            );
        }
        validate::spec(errors, &Path::root("spec"), &spec);
    }

    fn validate_update(errors: &mut Errors, new: &Ingress, _old: &Ingress) {
        validate::spec(
            errors,
            &Path::root("spec"),
            &new.spec.clone().unwrap_or_default(),
        );
    }

    fn validate_status_update(errors: &mut Errors, new: &Ingress, _old: &Ingress) {
        validate::status(
            errors,
            &Path::root("status"),
            &new.status.clone().unwrap_or_default(),
        );
    }

    fn warnings(new: &Ingress, old: Option<&Ingress>) -> Vec<String> {
        warning::ingress(new, old)
    }

    fn row(object: &Ingress, now: Timestamp) -> Vec<Cell> {
        let spec = object.spec.clone().unwrap_or_default();
        let balancer = object
            .status
            .clone()
            .and_then(|status| status.load_balancer)
            .unwrap_or_default();
        let points = balancer.ingress.unwrap_or_default().into_iter();
        let addresses: Vec<String> = points
            .filter_map(|point| point.ip.filter(|ip| !ip.is_empty()).or(point.hostname))
            .collect();
        vec![
            table::name(&object.metadata),
            table::or_none(spec.ingress_class_name.as_deref()),
            Cell::from(abridged(&hosts(&spec), "*")),
            Cell::from(addresses.join(",")),
            Cell::from(if spec.tls.is_some_and(|tls| !tls.is_empty()) {
                "80, 443"
            } else {
                "80"
            }),
            table::age(&object.metadata, now),
        ]
    }
}

fn hosts(spec: &IngressSpec) -> Vec<String> {
    let hosts = spec
        .rules
        .iter()
        .flatten()
        .filter_map(|rule| rule.host.clone());
    hosts.filter(|host| !host.is_empty()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn ingress(spec: &Value) -> Ingress {
        crate::decode::decode(json!({"metadata": {"name": "i"}, "spec": spec}))
            .unwrap()
            .0
    }

    fn problems(spec: &Value) -> Vec<String> {
        Ingresses::create_errors(&ingress(spec))
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    fn rule(path: &Value) -> Value {
        json!({"rules": [{"host": "a.example.com", "http": {"paths": [path]}}]})
    }

    #[test]
    fn errors_match_upstream() {
        let backend = json!({"service": {"name": "s", "port": {"number": 80}}});
        assert_eq!(
            problems(&json!({"defaultBackend": backend})),
            Vec::<String>::new()
        );
        assert_eq!(
            problems(&rule(
                &json!({"path": "/", "pathType": "Prefix", "backend": backend})
            )),
            Vec::<String>::new()
        );
        assert_eq!(
            problems(&json!({})),
            ["spec: Invalid value: []: either `defaultBackend` or `rules` must be specified"]
        );
        assert_eq!(
            problems(&rule(&json!({
                "path": "a/../b",
                "pathType": "Exact",
                "backend": {"service": {"name": "s"}},
            }))),
            [
                "spec.rules[0].http.paths[0].path: Invalid value: \"a/../b\": must be an absolute path",
                "spec.rules[0].http.paths[0].path: Invalid value: \"a/../b\": must not contain '/../'",
                "spec.rules[0].http.paths[0].backend: Required value: port name or number is required",
            ]
        );
        assert_eq!(
            problems(&rule(&json!({"pathType": "x", "backend": {}}))),
            [
                "spec.rules[0].http.paths[0].pathType: Unsupported value: \"x\": supported values: \"Exact\", \
                 \"ImplementationSpecific\", \"Prefix\"",
                "spec.rules[0].http.paths[0].backend: Invalid value: \"\": resource or service backend is required",
            ]
        );
        let tls = json!({
            "defaultBackend": backend,
            "tls": [{"hosts": ["*.a.b", "A"]}],
            "ingressClassName": "X",
        });
        assert_eq!(problems(&tls).len(), 2);
        let ip = json!({"rules": [{"host": "1.2.3.4"}]});
        assert_eq!(
            problems(&ip),
            [
                "spec.rules[0].host: Invalid value: \"1.2.3.4\": must be a DNS name, not an IP address"
            ]
        );
    }

    #[test]
    fn table_row_matches_kubectl() {
        let mut object = ingress(&json!({"ingressClassName": "c", "tls": [{}],
            "rules": [{"host": "a"}, {"host": "b"}, {"host": "c"}, {"host": "d"}]}));
        object.status = crate::decode::decode(
            json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}, {"hostname": "h"}]}}),
        )
        .unwrap()
        .0;
        let row = Ingresses::row(&object, Timestamp::UNIX_EPOCH);
        assert_eq!(
            Value::from(row),
            json!([
                "i",
                "c",
                "a,b,c + 1 more...",
                "192.0.2.1,h",
                "80, 443",
                "<unknown>"
            ])
        );
    }
}
