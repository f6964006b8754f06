//! Requests that webhooks have to see, made from their rules and selectors.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;

use anyhow::{Context, Result};
use http::Request;
use serde_json::{Value, json};
use skep_e2e::TestCluster;
use tokio::runtime::Runtime;

use super::project::Hook;
use super::sample;

/// The label with a namespace's name, which nobody can choose.
const NAMESPACE_NAME: &str = "kubernetes.io/metadata.name";

/// Sends requests to the API server.
pub(super) struct Api {
    runtime: Runtime,
    client: kube::Client,
    /// The answers to discovery, by path.
    discovered: RefCell<HashMap<String, Value>>,
    count: Cell<usize>,
}

/// The outcome of a request for a webhook.
pub(super) enum Outcome {
    /// The request was accepted, for an object of this name.
    Sent(String),
    /// The resource is not served.
    Absent,
    Refused(String),
}

/// A resource that a rule matches.
struct Target {
    api_version: String,
    kind: String,
    plural: String,
    namespaced: bool,
}

impl Target {
    fn root(&self) -> String {
        root(&self.api_version)
    }
}

fn root(api_version: &str) -> String {
    if api_version.contains('/') {
        format!("/apis/{api_version}")
    } else {
        format!("/api/{api_version}")
    }
}

fn texts(value: &Value) -> impl Iterator<Item = &str> {
    value
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
}

/// Labels that a selector selects. It may also need others to be absent.
fn labels(selector: &Value) -> BTreeMap<String, String> {
    let exact = selector["matchLabels"].as_object().into_iter().flatten();
    let exact = exact.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())));
    let expressions = selector["matchExpressions"]
        .as_array()
        .into_iter()
        .flatten();
    let wanted = expressions.filter_map(|expression| {
        let value = match expression["operator"].as_str()? {
            "In" => expression["values"][0].as_str()?,
            "Exists" => "yes",
            _ => return None,
        };
        Some((expression["key"].as_str()?.to_owned(), value.to_owned()))
    });
    exact.chain(wanted).collect()
}

impl Api {
    pub(super) fn connect(kubeconfig: &Path) -> Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let client = runtime.block_on(crate::client(kubeconfig))?;
        Ok(Self {
            runtime,
            client,
            discovered: RefCell::default(),
            count: Cell::new(0),
        })
    }

    /// The status code and the body.
    pub(super) fn call(&self, method: &str, path: &str, body: &Value) -> Result<(u16, Value)> {
        let bytes = if body.is_null() {
            Vec::new()
        } else {
            serde_json::to_vec(body)?
        };
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json");
        self.runtime.block_on(async {
            let answer = self
                .client
                .send(request.body(kube::client::Body::from(bytes))?)
                .await?;
            let code = answer.status().as_u16();
            let bytes = answer.into_body().collect_bytes().await?;
            Ok((
                code,
                serde_json::from_slice(&bytes)
                    .with_context(|| format!("the answer to {method} {path}"))?,
            ))
        })
    }

    /// Forgets which resources are served.
    pub(super) fn forget(&self) {
        self.discovered.borrow_mut().clear();
    }

    fn discover(&self, path: &str) -> Result<Value> {
        if let Some(known) = self.discovered.borrow().get(path) {
            return Ok(known.clone());
        }
        let (_, found) = self.call("GET", path, &Value::Null)?;
        self.discovered
            .borrow_mut()
            .insert(path.to_owned(), found.clone());
        Ok(found)
    }

    /// The served resources that a rule matches. One of them will do.
    fn find(&self, rule: &Value, plural: &str) -> Result<Vec<Target>> {
        let mut targets = Vec::new();
        let groups = self.discover("/apis")?;
        let mut versions = vec!["v1".to_owned()];
        let served = groups["groups"].as_array().into_iter().flatten();
        versions.extend(
            served
                .flat_map(|group| group["versions"].as_array().into_iter().flatten())
                .filter_map(|version| Some(version["groupVersion"].as_str()?.to_owned())),
        );
        for api_version in versions {
            let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
            let matches = |field: &str, own: &str| {
                texts(&rule[field]).any(|wanted| wanted == "*" || wanted == own)
            };
            if !matches("apiGroups", group) || !matches("apiVersions", version) {
                continue;
            }
            let list = self.discover(&root(&api_version))?;
            let creatable = |resource: &&Value| {
                texts(&resource["verbs"])
                    .filter(|v| ["create", "get"].contains(v))
                    .count()
                    == 2
            };
            // For all resources of the core group, a ConfigMap will do.
            let wanted = if plural == "*" && group.is_empty() {
                "configmaps"
            } else {
                plural
            };
            let resources = list["resources"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(creatable);
            let matching = resources.filter(|resource| wanted == "*" || resource["name"] == wanted);
            targets.extend(matching.map(|found| Target {
                kind: found["kind"].as_str().unwrap_or_default().to_owned(),
                plural: found["name"].as_str().unwrap_or_default().to_owned(),
                namespaced: found["namespaced"] == true,
                api_version: api_version.clone(),
            }));
        }
        Ok(targets)
    }

    /// Sends a request that a rule of a webhook matches: the creation, change or deletion of a
    /// small object whose labels, and whose namespace's labels, the webhook selects.
    pub(super) fn provoke(
        &self,
        hook: &Hook,
        rule: &Value,
        resource: &str,
        definitions: &[Value],
    ) -> Result<Outcome> {
        let (plural, subresource) = resource.split_once('/').unwrap_or((resource, ""));
        let mut outcome = Outcome::Absent;
        for target in self.find(rule, plural)? {
            outcome = self.send(hook, rule, &target, subresource, definitions)?;
            if matches!(outcome, Outcome::Sent(_)) {
                break;
            }
        }
        Ok(outcome)
    }

    fn send(
        &self,
        hook: &Hook,
        rule: &Value,
        target: &Target,
        subresource: &str,
        definitions: &[Value],
    ) -> Result<Outcome> {
        self.count.set(self.count.get() + 1);
        let name = format!("sample-{}", self.count.get());
        let namespace = labels(&hook.value["namespaceSelector"]);
        let mut object = sample_of(target, definitions);
        let mut own = labels(&hook.value["objectSelector"]);
        let mut path = target.root();
        if target.plural == "namespaces" {
            own.extend(namespace);
        } else if target.namespaced {
            let place = namespace.get(NAMESPACE_NAME).unwrap_or(&name).clone();
            let labels: BTreeMap<_, _> = namespace
                .into_iter()
                .filter(|(key, _)| key != NAMESPACE_NAME)
                .collect();
            self.call(
                "POST",
                "/api/v1/namespaces",
                &json!({"metadata": {"name": place, "labels": labels}}),
            )?;
            path = format!("{path}/namespaces/{place}");
        }
        object["metadata"] = json!({"name": name, "labels": own});
        let path = format!("{path}/{}", target.plural);
        let operation = texts(&rule["operations"]).next().unwrap_or_default();
        let (mut code, mut answer) = self.call("POST", &path, &object)?;
        let one = format!("{path}/{name}");
        if code == 201 && operation == "DELETE" {
            (code, answer) = self.call("DELETE", &one, &Value::Null)?;
        } else if code == 201
            && (operation == "UPDATE" || matches!(subresource, "status" | "scale"))
        {
            let one = if matches!(subresource, "status" | "scale") {
                format!("{one}/{subresource}")
            } else {
                one
            };
            (code, answer) = self.change(&one)?;
        }
        Ok(match code {
            200..=202 => Outcome::Sent(name),
            _ => Outcome::Refused(answer["message"].as_str().unwrap_or_default().to_owned()),
        })
    }

    /// Changes an object. Controllers may do so at the same time.
    fn change(&self, path: &str) -> Result<(u16, Value)> {
        loop {
            let (_, mut live) = self.call("GET", path, &Value::Null)?;
            live["metadata"]["annotations"]["example.com/changed"] = json!("yes");
            let (code, answer) = self.call("PUT", path, &live)?;
            if code != 409 {
                return Ok((code, answer));
            }
        }
    }
}

fn sample_of(target: &Target, definitions: &[Value]) -> Value {
    let (group, version) = target
        .api_version
        .split_once('/')
        .unwrap_or(("", &target.api_version));
    let own = |definition: &&Value| {
        definition["spec"]["group"] == group
            && definition["spec"]["names"]["plural"] == target.plural.as_str()
    };
    let versions = definitions
        .iter()
        .find(own)
        .and_then(|definition| definition["spec"]["versions"].as_array());
    let of_version = versions
        .into_iter()
        .flatten()
        .find(|known| known["name"] == version);
    let mut object = match of_version {
        Some(version) => sample::of_schema(&version["schema"]["openAPIV3Schema"]),
        None => sample::builtin(&target.plural),
    };
    object["apiVersion"] = json!(target.api_version);
    object["kind"] = json!(target.kind);
    object
}

/// The requests that the webhook servers received: host, path and object name.
pub(super) struct Asked(HashSet<(String, String, String)>);

impl Asked {
    pub(super) fn read(test: &TestCluster) -> Result<Self> {
        let logs = [
            "logs",
            "--namespace=hooks",
            "--selector=app=hooks",
            "--tail=-1",
        ];
        let lines = test.cluster.kubectl(&logs)?;
        let questions = lines
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let text =
            |question: &Value, field: &str| question[field].as_str().unwrap_or_default().to_owned();
        Ok(Self(
            questions
                .map(|q| (text(&q, "host"), text(&q, "path"), text(&q, "name")))
                .collect(),
        ))
    }

    pub(super) fn contains(&self, hook: &Hook, name: &str) -> bool {
        let address = hook.address();
        address
            .is_some_and(|(host, path)| self.0.contains(&(host, path.to_owned(), name.to_owned())))
    }
}
