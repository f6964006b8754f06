//! The operations of upstream's OpenAPI document, with the variants in `requests.yaml`.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::servers::{Pair, Request, Servers};
use super::{difference, globs};
use crate::api::{MERGE_PATCH, eventually};
use crate::schema::{Kind, Schemas};

/// Resources to which the API server itself adds a status, some time after their creation.
const SELF_UPDATING: [&str; 3] = ["apiservices.", "customresourcedefinitions.", "flowschemas."];

/// The content of `requests.yaml`, which describes its fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Requests {
    definition: Value,
    objects: BTreeMap<String, Value>,
    variants: Vec<Variants>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Variants {
    of: String,
    request: Vec<String>,
    query: Vec<String>,
    header: Vec<String>,
    body: Vec<Value>,
}

struct Variant<'a> {
    request: &'a str,
    query: &'a str,
    header: &'a str,
    body: &'a Value,
}

/// A version of a resource, with the operations of its subresources.
pub(super) struct Resource {
    /// `PLURAL` in the core group, else `PLURAL.VERSION.GROUP`.
    pub(super) name: String,
    /// A namespace that no other resource uses.
    pub(super) namespace: String,
    /// The path at which objects are created. Empty if there is none.
    pub(super) collection: String,
    operations: Vec<Operation>,
}

struct Operation {
    /// The subresource or the path, if any, and the action: `/status patch`, ` list`.
    name: String,
    method: Method,
    path: String,
}

impl Resource {
    /// Installs the custom resource, and reads upstream's document.
    pub(super) async fn discover(servers: &Servers, requests: &Requests) -> Result<Vec<Self>> {
        servers
            .create(
                "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
                &requests.definition,
            )
            .await?;
        let upstream = servers.upstream();
        let mut document = Value::Null;
        let is_published = async || {
            document = upstream.get("/openapi/v2").await?;
            let has_schema = upstream
                .get("/openapi/v3/apis/example.test/v1")
                .await
                .is_ok();
            Ok(has_schema
                && document["paths"]
                    .get("/apis/example.test/v1/widgets")
                    .is_some())
        };
        eventually(
            "the custom resource in upstream's OpenAPI documents",
            is_published,
        )
        .await?;
        let mut resources = BTreeMap::new();
        for (path, item) in document["paths"]
            .as_object()
            .context("the document has no paths")?
        {
            for (method, operation) in item
                .as_object()
                .into_iter()
                .flatten()
                .filter(|(key, _)| *key != "parameters")
            {
                let parameters = [item, operation]
                    .into_iter()
                    .filter_map(|of| of["parameters"].as_array());
                parameters
                    .flatten()
                    .try_for_each(|parameter| requests.require(&document, parameter))?;
                let action = operation["x-kubernetes-action"].as_str();
                let (name, rest) = if action.is_some() {
                    split(path)
                } else {
                    ("paths".to_owned(), path.clone())
                };
                let namespace = format!("{:.50}", name.replace('.', "-"));
                let path = path
                    .replace("{namespace}", &namespace)
                    .replace("{path}", "a");
                let new = Self {
                    name: name.clone(),
                    namespace,
                    collection: String::new(),
                    operations: Vec::new(),
                };
                let resource = resources.entry(name).or_insert(new);
                if method == "post" && rest.is_empty() {
                    resource.collection.clone_from(&path);
                }
                let name = format!("{rest} {}", action.unwrap_or(method));
                resource.operations.push(Operation {
                    name,
                    method: method.to_uppercase().parse()?,
                    path,
                });
            }
        }
        Ok(resources.into_values().collect())
    }

    /// The kind, if its objects are stored.
    pub(super) fn kind<'a>(&self, schemas: &'a Schemas) -> Option<&'a Kind> {
        schemas
            .kinds
            .iter()
            .find(|kind| kind.path(&self.namespace) == self.collection)
    }

    pub(super) fn operation_count(&self) -> usize {
        self.operations.len()
    }

    pub(super) fn has_status(&self) -> bool {
        self.operations
            .iter()
            .any(|operation| operation.name == "/status patch")
    }

    /// Valid objects, labeled so that a list can select one. `name` is also a hexadecimal number.
    pub(super) fn seeds(
        &self,
        requests: &Requests,
        schemas: &Schemas,
        name: &str,
    ) -> Result<Vec<Value>> {
        let kind = self.kind(schemas);
        let own = requests
            .object(&self.name)
            .map(|object| vec![object.clone()]);
        let seeds = own
            .or_else(|| kind.map(|kind| kind.seeds.clone()))
            .filter(|seeds| !seeds.is_empty());
        let complete = |seed: &Value| -> Result<Value> {
            let mut object =
                json!({"metadata": {"name": name, "labels": {"case": "$NAMESPACE.$NAME"}}});
            if let Some(kind) = kind {
                json_patch::merge(
                    &mut object,
                    &json!({"apiVersion": kind.api_version, "kind": kind.name}),
                );
            }
            json_patch::merge(&mut object, seed);
            Ok(serde_json::from_str(
                &object
                    .to_string()
                    .replace("$NAMESPACE", &self.namespace)
                    .replace("$NAME", name),
            )?)
        };
        seeds
            .unwrap_or_else(|| vec![json!({})])
            .iter()
            .map(complete)
            .collect()
    }

    /// Creates an object, and waits until the servers no longer change it.
    pub(super) async fn create(&self, servers: &Servers, object: &Value) -> Result<Pair> {
        let mut stored = servers.create(&self.collection, object).await?;
        if self.is_self_updating() {
            let has_status = async || {
                stored = servers
                    .send(Request::get(&self.path_of(object)))
                    .await?
                    .map(|mut got| got["body"].take());
                let is_final = |condition: &Value| {
                    condition["type"] != "Established" || condition["status"] == "True"
                };
                let is_done = |all: &Vec<Value>| !all.is_empty() && all.iter().all(is_final);
                let done = stored
                    .each_ref()
                    .map(|got| got["status"]["conditions"].as_array().is_some_and(is_done));
                // Skep would take up to ten seconds to write the same status.
                if self.name.starts_with("flowschemas.") && done == [false, true] {
                    let path = format!(
                        "{}/status?fieldManager=kube-apiserver",
                        self.path_of(object)
                    );
                    let patch = json!({"status": stored[1]["status"]});
                    servers
                        .send(Request::patch(&path, MERGE_PATCH, &patch))
                        .await?;
                }
                Ok(done == [true, true])
            };
            eventually(&format!("the status of {object}"), has_status).await?;
        }
        Ok(stored)
    }

    pub(super) fn path_of(&self, object: &Value) -> String {
        format!(
            "{}/{}",
            self.collection,
            object["metadata"]["name"].as_str().unwrap_or_default()
        )
    }

    fn is_self_updating(&self) -> bool {
        SELF_UPDATING
            .iter()
            .any(|prefix| self.name.starts_with(prefix))
    }

    /// Sends every variant of every operation. Each has a new object.
    pub(super) async fn compare(
        &self,
        servers: &Servers,
        requests: &Requests,
        schemas: &Schemas,
    ) -> Result<Vec<String>> {
        servers
            .create(
                "/api/v1/namespaces",
                &json!({"metadata": {"name": self.namespace}}),
            )
            .await?;
        let accounts = format!("/api/v1/namespaces/{}/serviceaccounts", self.namespace);
        servers
            .create(&accounts, &json!({"metadata": {"name": "default"}}))
            .await?;
        let patterns = globs(
            &requests
                .variants
                .iter()
                .map(|variants| &variants.of)
                .collect::<Vec<_>>(),
        )?;
        let mut lines = Vec::new();
        let mut count = 0;
        for operation in &self.operations {
            let title = format!("{}{}", self.name, operation.name);
            let matching: Vec<usize> = patterns.matches(&title).into_iter().collect();
            ensure!(
                !matching.is_empty(),
                "requests.yaml has no variant of {title}"
            );
            for variant in matching
                .into_iter()
                .flat_map(|index| requests.variants[index].all())
            {
                count += 1;
                let seed = self
                    .seeds(requests, schemas, &format!("a{count}"))?
                    .swap_remove(0);
                let posted = title
                    .split(' ')
                    .next()
                    .and_then(|name| requests.objects.get(name));
                let posted = posted.filter(|_| operation.name.starts_with('/'));
                let is_stored = self.kind(schemas).is_some();
                let (responses, stored) = self
                    .send(servers, operation, &variant, &seed, posted, is_stored)
                    .await?;
                let is_same_code = responses[0]["code"] == responses[1]["code"];
                lines.extend(difference::lines(&format!("{title}{variant}"), responses));
                let stored = stored.filter(|_| is_same_code);
                lines.extend(
                    stored.into_iter().flat_map(|pair| {
                        difference::lines(&format!("{title}{variant} stored"), pair)
                    }),
                );
            }
        }
        Ok(lines)
    }

    /// Returns the responses, and after a write the stored objects. `posted` is the body for a
    /// subresource.
    async fn send(
        &self,
        servers: &Servers,
        operation: &Operation,
        variant: &Variant<'_>,
        seed: &Value,
        posted: Option<&Value>,
        is_stored: bool,
    ) -> Result<(Pair, Option<Pair>)> {
        let exists = is_stored && operation.name != " post";
        let objects = if exists {
            self.create(servers, seed).await?
        } else {
            [seed.clone(), seed.clone()]
        };
        let name = seed["metadata"]["name"].as_str().unwrap_or_default();
        let path = operation.path.replace("{name}", name);
        let bodies = match posted {
            Some(posted) => [posted.clone(), posted.clone()],
            None if operation.name == "/scale put" => servers
                .send(Request::get(&path))
                .await?
                .map(|mut scale| scale["body"].take()),
            None => objects.clone(),
        };
        let mut request = Request {
            method: operation.method.clone(),
            ..Request::get(&path)
        };
        if let Some((method, other)) = variant.request.split_once(' ') {
            (request.method, request.path) = (method.parse()?, other.replace("$PATH", &path));
        }
        // The first value of a parameter counts, so a variant can replace these.
        let is_list = operation.name.ends_with("list") || operation.name.ends_with("collection");
        let selector = if is_list && is_stored {
            "labelSelector=case%3D$CASE"
        } else {
            ""
        };
        let timeout = if is_list || operation.name == " watch" {
            "timeoutSeconds=1"
        } else {
            ""
        };
        let query: Vec<_> = [variant.query, selector, timeout]
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect();
        if !query.is_empty() {
            request.path = format!("{}?{}", request.path, query.join("&"));
        }
        request.headers = variant.header.lines().map(str::to_owned).collect();
        let each = [0, 1].map(|side| {
            let body = variant.body(&operation.method, &bodies[side]);
            Request {
                path: expand(&request.path, &objects[side]),
                body: expand(&body, &objects[side]),
                ..request.clone()
            }
        });
        let responses = servers.send_each(each).await?;
        let is_written = is_stored && request.method != Method::GET && !self.is_self_updating();
        let stored = if is_written {
            Some(servers.send(Request::get(&self.path_of(seed))).await?)
        } else {
            None
        };
        Ok((responses, stored))
    }
}

impl Requests {
    /// The object for a resource, by its name or its plural.
    fn object(&self, resource: &str) -> Option<&Value> {
        self.objects
            .get(resource)
            .or_else(|| self.objects.get(resource.split('.').next()?))
    }

    /// Fails if no variant has this query parameter.
    fn require(&self, document: &Value, parameter: &Value) -> Result<()> {
        let shared = parameter["$ref"]
            .as_str()
            .and_then(|reference| document.pointer(reference.strip_prefix('#')?));
        let parameter = shared.unwrap_or(parameter);
        let mut pairs = self
            .variants
            .iter()
            .flat_map(|variants| &variants.query)
            .flat_map(|query| query.split('&'));
        let is_sent = parameter["in"] != "query"
            || pairs.any(|pair| pair.split('=').next() == parameter["name"].as_str());
        ensure!(
            is_sent,
            "requests.yaml has no variant with the parameter {}",
            parameter["name"]
        );
        Ok(())
    }
}

impl Variants {
    /// Every combination.
    fn all(&self) -> Vec<Variant<'_>> {
        fn or_empty(texts: &[String]) -> Vec<&str> {
            if texts.is_empty() {
                vec![""]
            } else {
                texts.iter().map(String::as_str).collect()
            }
        }
        static NO_BODY: [Value; 1] = [Value::Null];
        let bodies = if self.body.is_empty() {
            &NO_BODY[..]
        } else {
            &self.body[..]
        };
        let mut all = Vec::new();
        for request in or_empty(&self.request) {
            for query in or_empty(&self.query) {
                for header in or_empty(&self.header) {
                    all.extend(bodies.iter().map(|body| Variant {
                        request,
                        query,
                        header,
                        body,
                    }));
                }
            }
        }
        all
    }
}

impl Variant<'_> {
    /// Text is sent as it is. For POST and PUT, anything else is a merge patch for the object.
    fn body(&self, method: &Method, object: &Value) -> String {
        let mut object = object.clone();
        match (self.body, method == Method::POST || method == Method::PUT) {
            (Value::String(text), _) => text.clone(),
            (Value::Null, false) => String::new(),
            (Value::Null, true) => object.to_string(),
            (body, false) => body.to_string(),
            (patch, true) => {
                json_patch::merge(&mut object, patch);
                object.to_string()
            }
        }
    }
}

impl std::fmt::Display for Variant<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let body = if self.body.is_null() {
            String::new()
        } else {
            self.body.to_string()
        };
        let parts = [self.request, self.query, self.header, &body];
        parts
            .iter()
            .filter(|part| !part.is_empty())
            .try_for_each(|part| write!(f, " {}", part.replace('\n', " ")))
    }
}

/// Replaces the variables of `requests.yaml` with the values of one server's object.
fn expand(text: &str, object: &Value) -> String {
    let variables = [
        ("$CASE", "/metadata/labels/case"),
        ("$NAME", "/metadata/name"),
        ("$UID", "/metadata/uid"),
        ("$RV", "/metadata/resourceVersion"),
        ("$VERSION", "/apiVersion"),
        ("$KIND", "/kind"),
    ];
    variables
        .iter()
        .fold(text.to_owned(), |text, (variable, pointer)| {
            text.replace(
                variable,
                object
                    .pointer(pointer)
                    .and_then(Value::as_str)
                    .unwrap_or("a"),
            )
        })
}

/// The name of a path's resource, and the part of the path after the object's name.
fn split(path: &str) -> (String, String) {
    let path = path
        .replace("/watch/", "/")
        .replace("/namespaces/{namespace}", "");
    let (collection, rest) = path.split_once("/{name}").unwrap_or((&path, ""));
    let name = match collection.split('/').collect::<Vec<_>>()[..] {
        [_, "apis", group, version, plural] => format!("{plural}.{version}.{group}"),
        _ => collection.rsplit('/').next().unwrap_or_default().to_owned(),
    };
    (name, rest.to_owned())
}
