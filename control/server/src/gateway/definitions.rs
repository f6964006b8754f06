//! Definitions of the Gateway API's kinds, with the fields and defaults of its standard channel.
//! Upstream's have descriptions and check more, and are far larger.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use serde_json::{Value, json};

use crate::definition::{
    list, list_by, number, object, one_of, port, selector, strings, text, with,
};

pub(super) const GROUP: &str = "gateway.networking.k8s.io";
/// Definitions in Kubernetes' own groups must say where their API was approved.
const APPROVAL: &str = "https://github.com/kubernetes-sigs/gateway-api/pull/4530";
/// The release whose fields these definitions have. Other controllers check it.
const RELEASE: &str = "v1.6.1";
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
    let namespace =
        json!({"type": "string", "maxLength": 63, "pattern": "^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"});
    let fields = json!({
        "group": text_or(group),
        "kind": text_or(kind),
        "namespace": namespace,
        "name": text(),
    });
    object(
        &["name"],
        more.iter().fold(fields, |fields, (name, schema)| {
            with(fields, name, schema.clone())
        }),
    )
}

/// The first value of `from` is the default.
fn allowed(from: &[&str], more: Value) -> Value {
    let default = json!({"from": from[0]});
    let namespaces = with(
        object(&[], json!({"from": mode(from), "selector": selector()})),
        "default",
        default.clone(),
    );
    with(
        object(&[], with(more, "namespaces", namespaces)),
        "default",
        json!({"namespaces": default}),
    )
}

fn listeners() -> Value {
    let kinds = list(
        8,
        object(&["kind"], json!({"group": text_or(GROUP), "kind": text()})),
    );
    let secrets = list(64, reference("", "Secret", &[]));
    let tls = json!({
        "mode": mode(&["Terminate", "Passthrough"]),
        "certificateRefs": secrets,
        "options": strings(),
    });
    let listener = json!({
        "name": text(),
        "hostname": hostname(),
        "port": port(),
        "protocol": text(),
        "tls": object(&[], tls),
        "allowedRoutes": allowed(&["Same", "All", "Selector"], json!({"kinds": kinds})),
    });
    with(
        list_by("name", 64, object(&["name", "port", "protocol"], listener)),
        "minItems",
        1,
    )
}

/// A reference without defaults.
fn explicit_reference(more: Value) -> Value {
    object(
        &["group", "kind", "name"],
        ["group", "kind", "name"]
            .iter()
            .fold(more, |all, name| with(all, name, text())),
    )
}

fn gateway_tls() -> Value {
    let bundles = with(
        list(16, explicit_reference(json!({"namespace": text()}))),
        "minItems",
        1,
    );
    let validation = json!({
        "caCertificateRefs": bundles,
        "mode": mode(&["AllowValidOnly", "AllowInsecureFallback"]),
    });
    let tls = object(
        &[],
        json!({"validation": object(&["caCertificateRefs"], validation)}),
    );
    let per_port = list_by(
        "port",
        64,
        object(&["port", "tls"], json!({"port": port(), "tls": tls})),
    );
    let backend = object(
        &[],
        json!({"clientCertificateRef": reference("", "Secret", &[])}),
    );
    object(
        &[],
        json!({
            "frontend": object(&["default"], json!({"default": tls, "perPort": per_port})),
            "backend": backend,
        }),
    )
}

fn gateway() -> Value {
    let label = json!({"type": "string", "maxLength": 63, "pattern": format!("^({NAME})?$")});
    let infrastructure =
        json!({"labels": metadata(label), "annotations": metadata(text()), "parametersRef": any()});
    let addresses = list(
        16,
        object(&[], json!({"type": text_or("IPAddress"), "value": text()})),
    );
    let fields = json!({
        "gatewayClassName": text(),
        "listeners": listeners(),
        "addresses": addresses,
        "infrastructure": object(&[], infrastructure),
        "tls": gateway_tls(),
    });
    let mut sets = allowed(&["None", "Same", "All", "Selector"], json!({}));
    sets.as_object_mut().map(|schema| schema.remove("default"));
    let fields = with(fields, "allowedListeners", sets);
    object(&["gatewayClassName", "listeners"], fields)
}

fn filters() -> Value {
    let headers = list_by(
        "name",
        16,
        object(&["name", "value"], json!({"name": text(), "value": text()})),
    );
    let modifier = object(
        &[],
        json!({"set": headers, "add": headers, "remove": list(16, text())}),
    );
    let kinds = one_of(&["ReplaceFullPath", "ReplacePrefixMatch"]);
    let path = object(
        &["type"],
        json!({"type": kinds, "replaceFullPath": text(), "replacePrefixMatch": text()}),
    );
    let redirect = json!({
        "scheme": one_of(&["http", "https"]),
        "hostname": hostname(),
        "port": port(),
        "path": path,
        "statusCode": {"type": "integer", "enum": [301, 302, 303, 307, 308], "default": 302},
    });
    let fraction = json!({
        "numerator": number(0, 1 << 30),
        "denominator": with(number(1, 1 << 30), "default", 100),
    });
    let mirror = json!({
        "backendRef": reference("", "Service", &[("port", port())]),
        "percent": number(0, 100),
        "fraction": object(&["numerator"], fraction),
    });
    let names = list(64, text());
    let cors = json!({
        "allowOrigins": names,
        "allowMethods": names,
        "allowHeaders": names,
        "exposeHeaders": names,
        "allowCredentials": {"type": "boolean"},
        "maxAge": with(number(1, 1 << 30), "default", 5),
    });
    let fields = json!({
        "type": text(),
        "requestHeaderModifier": modifier,
        "responseHeaderModifier": modifier,
        "requestRedirect": object(&[], redirect),
        "urlRewrite": object(&[], json!({"hostname": hostname(), "path": path})),
        "requestMirror": object(&["backendRef"], mirror),
        "cors": object(&[], cors),
        "extensionRef": any(),
    });
    list(16, object(&["type"], fields))
}

fn value_matches() -> Value {
    let value =
        json!({"type": mode(&["Exact", "RegularExpression"]), "name": text(), "value": text()});
    list_by("name", 16, object(&["name", "value"], value))
}

fn backends(more: &[(&str, Value)]) -> Value {
    let usual = [
        ("port", port()),
        ("weight", with(number(0, 1_000_000), "default", 1)),
    ];
    list(16, reference("", "Service", &[&usual, more].concat()))
}

fn route(required: &[&str], fields: Value) -> Value {
    let parent = reference(
        GROUP,
        "Gateway",
        &[("sectionName", text()), ("port", port())],
    );
    object(required, with(fields, "parentRefs", list(32, parent)))
}

fn http_route() -> Value {
    let root = json!({"type": "PathPrefix", "value": "/"});
    let values = value_matches();
    let path = object(
        &[],
        json!({"type": mode(&["PathPrefix", "Exact", "RegularExpression"]), "value": text_or("/")}),
    );
    let method = one_of(&[
        "GET", "HEAD", "POST", "PUT", "DELETE", "CONNECT", "OPTIONS", "TRACE", "PATCH",
    ]);
    let fields = json!({
        "path": with(path, "default", root.clone()),
        "headers": values,
        "queryParams": values,
        "method": method,
    });
    let matches = with(
        list(64, object(&[], fields)),
        "default",
        json!([{"path": root}]),
    );
    let time = with(text(), "pattern", "^([0-9]{1,5}(ms|s|m|h)){1,4}$");
    let rule = json!({
        "name": text(),
        "matches": matches,
        "filters": filters(),
        "backendRefs": backends(&[("filters", filters())]),
        "timeouts": object(&[], json!({"request": time, "backendRequest": time})),
    });
    let rules = with(
        list(16, object(&[], rule)),
        "default",
        json!([{"matches": [{"path": root}]}]),
    );
    route(
        &[],
        json!({"hostnames": list(16, hostname()), "rules": rules}),
    )
}

fn grpc_route() -> Value {
    let mut filters = filters();
    let fields = &mut filters["items"]["properties"];
    fields["type"] = one_of(&[
        "RequestHeaderModifier",
        "ResponseHeaderModifier",
        "RequestMirror",
        "ExtensionRef",
    ]);
    if let Some(fields) = fields.as_object_mut() {
        fields
            .retain(|name, _| !["requestRedirect", "urlRewrite", "cors"].contains(&name.as_str()));
    }
    let method = object(
        &[],
        json!({"type": mode(&["Exact", "RegularExpression"]), "service": text(), "method": text()}),
    );
    let matches = list(
        64,
        object(&[], json!({"method": method, "headers": value_matches()})),
    );
    let rule = json!({
        "name": text(),
        "matches": matches,
        "backendRefs": backends(&[("filters", filters.clone())]),
        "filters": filters,
    });
    route(
        &[],
        json!({"hostnames": list(16, hostname()), "rules": list(16, object(&[], rule))}),
    )
}

/// The rules of a TLSRoute, a TCPRoute or a UDPRoute.
fn one_rule() -> Value {
    let rule = object(
        &["backendRefs"],
        json!({"name": text(), "backendRefs": with(backends(&[]), "minItems", 1)}),
    );
    with(list(1, rule), "minItems", 1)
}

fn backend_tls_policy() -> Value {
    let name = object(
        &["type"],
        json!({"type": one_of(&["Hostname", "URI"]), "hostname": hostname(), "uri": text()}),
    );
    let precise = json!({"type": "string", "maxLength": 253, "pattern": format!("^{DOMAIN}$")});
    let validation = json!({
        "hostname": precise,
        "caCertificateRefs": list(8, explicit_reference(json!({}))),
        "wellKnownCACertificates": text(),
        "subjectAltNames": list(5, name),
    });
    let targets = with(
        list(16, explicit_reference(json!({"sectionName": text()}))),
        "minItems",
        1,
    );
    let fields = json!({
        "targetRefs": targets,
        "validation": object(&["hostname"], validation),
        "options": strings(),
    });
    object(&["targetRefs", "validation"], fields)
}

fn grant() -> Value {
    let from = object(
        &["group", "kind", "namespace"],
        json!({"group": text(), "kind": text(), "namespace": text()}),
    );
    let name = with(text(), "minLength", 1);
    let to = object(
        &["group", "kind"],
        json!({"group": text(), "kind": text(), "name": name}),
    );
    object(
        &["from", "to"],
        json!({"from": list(16, from), "to": list(16, to)}),
    )
}

fn definition(
    [kind, plural]: [&str; 2],
    short: &[&str],
    spec: &Value,
    columns: &[[&str; 2]],
) -> Value {
    // Upstream's definition can replace this one only if it has the version that objects are stored
    // in.
    let stored = if kind == "ReferenceGrant" {
        "v1beta1"
    } else {
        "v1"
    };
    let columns = columns
        .iter()
        .map(|[name, path]| json!({"name": name, "type": "string", "jsonPath": path}));
    let age = json!({"name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp"});
    let mut version = json!({
        "served": true,
        "additionalPrinterColumns": columns.chain([age]).collect::<Value>(),
        "schema": {"openAPIV3Schema": object(&["spec"], json!({"spec": spec}))},
    });
    if kind != "ReferenceGrant" {
        let waiting = json!({
            "conditions": [{
                "type": "Accepted",
                "status": "Unknown",
                "reason": "Pending",
                "message": "Waiting for controller",
                "lastTransitionTime": "1970-01-01T00:00:00Z",
            }],
        });
        let has_conditions = ["GatewayClass", "Gateway", "ListenerSet"].contains(&kind);
        let status = if has_conditions {
            with(any(), "default", waiting)
        } else {
            any()
        };
        version["schema"]["openAPIV3Schema"]["properties"]["status"] = status;
        version["subresources"] = json!({"status": {}});
    }
    let has_beta = ["GatewayClass", "Gateway", "HTTPRoute", "ReferenceGrant"].contains(&kind);
    let names = ["v1"].into_iter().chain(has_beta.then_some("v1beta1"));
    let versions: Value = names
        .map(|name| {
            with(
                with(version.clone(), "name", name),
                "storage",
                name == stored,
            )
        })
        .collect();
    let annotations = json!({
        "api-approved.kubernetes.io": APPROVAL,
        format!("{GROUP}/bundle-version"): RELEASE,
        format!("{GROUP}/channel"): "standard",
    });
    json!({
        "metadata": {"name": format!("{plural}.{GROUP}"), "annotations": annotations},
        "spec": {
            "group": GROUP,
            "scope": if kind == "GatewayClass" { "Cluster" } else { "Namespaced" },
            "names": {
                "kind": kind,
                "plural": plural,
                "shortNames": short,
                "categories": ["gateway-api"],
            },
            "versions": versions,
        },
    })
}

/// # Errors
/// Never: they are constants.
pub(super) fn all() -> serde_json::Result<Vec<CustomResourceDefinition>> {
    let class = object(
        &["controllerName"],
        json!({"controllerName": text(), "description": text(), "parametersRef": any()}),
    );
    let class_columns = [
        ["Controller", ".spec.controllerName"],
        [
            "Accepted",
            r#".status.conditions[?(@.type=="Accepted")].status"#,
        ],
    ];
    let gateway_columns = [
        ["Class", ".spec.gatewayClassName"],
        ["Address", ".status.addresses[*].value"],
        [
            "Programmed",
            r#".status.conditions[?(@.type=="Programmed")].status"#,
        ],
    ];
    let set = object(
        &["parentRef", "listeners"],
        json!({"parentRef": reference(GROUP, "Gateway", &[]), "listeners": listeners()}),
    );
    let hostnames = [["Hostnames", ".spec.hostnames"]];
    let ports = route(&["rules"], json!({"rules": one_rule()}));
    let names = with(list(1_024, hostname()), "minItems", 1);
    let tls_route = route(
        &["hostnames", "rules"],
        json!({"hostnames": names, "rules": one_rule()}),
    );
    let all = [
        definition(
            ["GatewayClass", "gatewayclasses"],
            &["gc"],
            &class,
            &class_columns,
        ),
        definition(
            ["Gateway", "gateways"],
            &["gtw"],
            &gateway(),
            &gateway_columns,
        ),
        definition(
            ["ListenerSet", "listenersets"],
            &["lset"],
            &set,
            &[class_columns[1], gateway_columns[2]],
        ),
        definition(["HTTPRoute", "httproutes"], &[], &http_route(), &hostnames),
        definition(["GRPCRoute", "grpcroutes"], &[], &grpc_route(), &hostnames),
        definition(["TLSRoute", "tlsroutes"], &[], &tls_route, &hostnames),
        definition(["TCPRoute", "tcproutes"], &[], &ports, &[]),
        definition(["UDPRoute", "udproutes"], &[], &ports, &[]),
        definition(
            ["BackendTLSPolicy", "backendtlspolicies"],
            &["btlspolicy"],
            &backend_tls_policy(),
            &[],
        ),
        definition(
            ["ReferenceGrant", "referencegrants"],
            &["refgrant"],
            &grant(),
            &[],
        ),
    ];
    all.into_iter().map(skep_codec::from_value).collect()
}
