//! Definitions of the Gateway API's kinds, with the fields and defaults of its standard channel.
//! Upstream's have descriptions and check more, and are far larger.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Value, json};

use crate::definition::{list, list_by, number, object, one_of, port, selector, strings, text, with};

pub(super) const GROUP: &str = "gateway.networking.k8s.io";
/// Definitions in Kubernetes' own groups must say where their API was approved.
const APPROVAL: &str = "https://github.com/kubernetes-sigs/gateway-api/pull/4530";
const DOMAIN: &str = r"[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*";
/// The value of a label, or its key without the prefix.
const NAME: &str = "([A-Za-z0-9][-A-Za-z0-9_.]{0,61})?[A-Za-z0-9]";

fn text_or(default: &str) -> Value {
    with(text(), "default", default)
}

/// The first value is the default.
fn mode(values: &[&str]) -> Value {
    with(one_of(values), "default", values[0])
}

fn hostname() -> Value {
    json!({"type": "string", "maxLength": 253, "pattern": format!(r"^(\*\.)?{DOMAIN}$")})
}

/// Labels or annotations.
fn metadata(values: Value) -> Value {
    let rule = json!({"rule": format!("self.all(key, key.matches(r'^({DOMAIN}/)?{NAME}$'))"),
        "message": "keys must be names such as team or example.com/team"});
    let map = json!({"type": "object", "maxProperties": 16, "x-kubernetes-validations": [rule]});
    with(map, "additionalProperties", values)
}

/// Unsupported fields are preserved, so that the status can report them.
fn any() -> Value {
    json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true})
}

fn reference(group: &str, kind: &str, more: &[(&str, Value)]) -> Value {
    let fields = json!({"group": text_or(group), "kind": text_or(kind), "namespace": text(), "name": text()});
    object(&["name"], more.iter().fold(fields, |fields, (name, schema)| with(fields, name, schema.clone())))
}

fn gateway() -> Value {
    let namespaces = object(&[], json!({"from": mode(&["Same", "All", "Selector"]), "selector": selector()}));
    let kinds = list(8, object(&["kind"], json!({"group": text_or(GROUP), "kind": text()})));
    let allowed =
        object(&[], json!({"namespaces": with(namespaces, "default", json!({"from": "Same"})), "kinds": kinds}));
    let secrets = list(64, reference("", "Secret", &[]));
    let tls = json!({"mode": mode(&["Terminate", "Passthrough"]), "certificateRefs": secrets, "options": strings()});
    let listener = json!({"name": text(), "hostname": hostname(), "port": port(), "protocol": text(),
        "tls": object(&[], tls), "allowedRoutes": with(allowed, "default", json!({"namespaces": {"from": "Same"}}))});
    let listeners = list_by("name", 64, object(&["name", "port", "protocol"], listener));
    let label = json!({"type": "string", "maxLength": 63, "pattern": format!("^({NAME})?$")});
    let infrastructure = json!({"labels": metadata(label), "annotations": metadata(text()), "parametersRef": any()});
    let addresses = list(16, object(&[], json!({"type": text_or("IPAddress"), "value": text()})));
    let fields = json!({"gatewayClassName": text(), "listeners": with(listeners, "minItems", 1), "addresses": addresses,
        "infrastructure": object(&[], infrastructure), "allowedListeners": any(), "tls": any()});
    object(&["gatewayClassName", "listeners"], fields)
}

fn filters() -> Value {
    let headers = list_by("name", 16, object(&["name", "value"], json!({"name": text(), "value": text()})));
    let modifier = object(&[], json!({"set": headers, "add": headers, "remove": list(16, text())}));
    let kinds = one_of(&["ReplaceFullPath", "ReplacePrefixMatch"]);
    let path = object(&["type"], json!({"type": kinds, "replaceFullPath": text(), "replacePrefixMatch": text()}));
    let redirect = json!({"scheme": one_of(&["http", "https"]), "hostname": hostname(), "port": port(), "path": path,
        "statusCode": {"type": "integer", "enum": [301, 302, 303, 307, 308], "default": 302}});
    let fields = json!({"type": text(), "requestHeaderModifier": modifier, "responseHeaderModifier": modifier,
        "requestRedirect": object(&[], redirect), "urlRewrite": object(&[], json!({"hostname": hostname(), "path": path})),
        "requestMirror": any(), "cors": any(), "extensionRef": any()});
    list(16, object(&["type"], fields))
}

fn route() -> Value {
    let root = json!({"type": "PathPrefix", "value": "/"});
    let path = object(&[], json!({"type": mode(&["PathPrefix", "Exact", "RegularExpression"]), "value": text_or("/")}));
    let value = json!({"type": mode(&["Exact", "RegularExpression"]), "name": text(), "value": text()});
    let values = list_by("name", 16, object(&["name", "value"], value));
    let method = one_of(&["GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH"]);
    let fields = json!({"path": with(path, "default", root.clone()), "headers": values, "queryParams": values, "method": method});
    let matches = with(list(64, object(&[], fields)), "default", json!([{"path": root}]));
    let weight = with(number(0, 1_000_000), "default", 1);
    let backend = reference("", "Service", &[("port", port()), ("weight", weight), ("filters", filters())]);
    let time = with(text(), "pattern", "^([0-9]{1,5}(ms|s|m|h)){1,4}$");
    let rule = json!({"name": text(), "matches": matches, "filters": filters(), "backendRefs": list(16, backend),
        "timeouts": object(&[], json!({"request": time, "backendRequest": time}))});
    let rules = with(list(16, object(&[], rule)), "default", json!([{"matches": [{"path": root}]}]));
    let parent = reference(GROUP, "Gateway", &[("sectionName", text()), ("port", port())]);
    object(&[], json!({"parentRefs": list(32, parent), "hostnames": list(16, hostname()), "rules": rules}))
}

fn grant() -> Value {
    let from = object(&["group", "kind", "namespace"], json!({"group": text(), "kind": text(), "namespace": text()}));
    let name = with(text(), "minLength", 1);
    let to = object(&["group", "kind"], json!({"group": text(), "kind": text(), "name": name}));
    object(&["from", "to"], json!({"from": list(16, from), "to": list(16, to)}))
}

fn definition([kind, plural]: [&str; 2], short: &[&str], spec: &Value, columns: &[[&str; 2]]) -> Value {
    // Upstream's definition can replace this one only if it has the version that objects are stored
    // in.
    let stored = if kind == "ReferenceGrant" { "v1beta1" } else { "v1" };
    let columns = columns.iter().map(|[name, path]| json!({"name": name, "type": "string", "jsonPath": path}));
    let age = json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"});
    let mut version = json!({"served": true, "additionalPrinterColumns": columns.chain([age]).collect::<Value>(),
        "schema": {"openAPIV3Schema": object(&["spec"], json!({"spec": spec}))}});
    if kind != "ReferenceGrant" {
        let waiting = json!({"conditions": [{"type": "Accepted", "status": "Unknown", "reason": "Pending",
            "message": "Waiting for controller", "lastTransitionTime": "1970-01-01T00:00:00Z"}]});
        let status = if kind == "HTTPRoute" { any() } else { with(any(), "default", waiting) };
        version["schema"]["openAPIV3Schema"]["properties"]["status"] = status;
        version["subresources"] = json!({"status": {}});
    }
    let versions = ["v1", "v1beta1"].map(|name| with(with(version.clone(), "name", name), "storage", name == stored));
    json!({
        "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": {"api-approved.kubernetes.io": APPROVAL}},
        "spec": {
            "group": GROUP,
            "scope": if kind == "GatewayClass" { "Cluster" } else { "Namespaced" },
            "names": {"kind": kind, "plural": plural, "shortNames": short, "categories": ["gateway-api"]},
            "versions": versions,
        },
    })
}

/// # Errors
/// Never: they are constants.
pub(super) fn all() -> serde_json::Result<Vec<CustomResourceDefinition>> {
    let class =
        object(&["controllerName"], json!({"controllerName": text(), "description": text(), "parametersRef": any()}));
    let class_columns =
        [["Controller", ".spec.controllerName"], ["Accepted", r#".status.conditions[?(@.type=="Accepted")].status"#]];
    let gateway_columns = [
        ["Class", ".spec.gatewayClassName"],
        ["Address", ".status.addresses[*].value"],
        ["Programmed", r#".status.conditions[?(@.type=="Programmed")].status"#],
    ];
    let all = [
        definition(["GatewayClass", "gatewayclasses"], &["gc"], &class, &class_columns),
        definition(["Gateway", "gateways"], &["gtw"], &gateway(), &gateway_columns),
        definition(["HTTPRoute", "httproutes"], &[], &route(), &[["Hostnames", ".spec.hostnames"]]),
        definition(["ReferenceGrant", "referencegrants"], &["refgrant"], &grant(), &[]),
    ];
    all.into_iter().map(serde_json::from_value).collect()
}
