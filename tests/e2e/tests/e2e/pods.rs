//! Pod features: one cluster runs many pods, each with its expected result.

mod containers;
mod volumes;

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use skep_e2e::TestCluster;

/// A pod with one container `c`, which runs a shell script and then ends, unless the case says
/// otherwise.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Case {
    name: String,
    script: Option<String>,
    /// Additional fields of the container, of the pod's metadata and of its spec.
    container: Map<String, Value>,
    metadata: Map<String, Value>,
    spec: Map<String, Value>,
    /// The container's expected output. `{/status/podIP}` stands for that field of the pod.
    prints: Option<String>,
    /// Expected values in the pod, by JSON pointer. `2+` means two or more.
    shows: BTreeMap<String, Value>,
}

impl Case {
    fn pod(&self) -> Value {
        let mut container = json!({"name": "c", "image": "busybox:1"});
        if let Some(script) = &self.script {
            container["command"] = json!(["sh", "-c", script]);
        }
        extend(&mut container, &self.container);
        let mut spec = json!({
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "containers": [container],
        });
        extend(&mut spec, &self.spec);
        let mut metadata = json!({"name": self.name});
        extend(&mut metadata, &self.metadata);
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec})
    }

    /// The first expected value that the pod does not have yet.
    fn lacks(&self, pod: &Value) -> Option<String> {
        let ended = BTreeMap::from([("/status/phase".to_owned(), json!("Succeeded"))]);
        let shows = if self.shows.is_empty() {
            &ended
        } else {
            &self.shows
        };
        shows.iter().find_map(|(pointer, wanted)| {
            let value = pod.pointer(pointer).unwrap_or(&Value::Null);
            let least = wanted
                .as_str()
                .and_then(|text| text.strip_suffix('+'))
                .and_then(|text| text.parse().ok());
            let enough = least.is_some_and(|least: u64| value.as_u64() >= Some(least));
            (value != wanted && !enough)
                .then(|| format!("{} has {pointer} {value}, not {wanted}", self.name))
        })
    }
}

fn extend(object: &mut Value, more: &Map<String, Value>) {
    for (key, value) in more {
        object[key] = value.clone();
    }
}

/// Replaces the placeholders in a text with the fields of `object`.
fn filled(text: &str, object: &Value) -> String {
    let mut parts = text.split("{/");
    let mut filled = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (pointer, rest) = part.split_once('}').unwrap_or((part, ""));
        let value = object
            .pointer(&format!("/{pointer}"))
            .and_then(Value::as_str)
            .unwrap_or("?");
        filled.push_str(value);
        filled.push_str(rest);
    }
    filled
}

fn create(test: &TestCluster, cases: &[Case]) -> Result<()> {
    let pods: Vec<Value> = cases.iter().map(Case::pod).collect();
    test.with_file(
        "create",
        &json!({"apiVersion": "v1", "kind": "List", "items": pods}).to_string(),
        &[],
    )?;
    Ok(())
}

fn pods(test: &TestCluster) -> Result<BTreeMap<String, Value>> {
    let list: Value = serde_json::from_str(&test.cluster.kubectl(&["get", "pods", "-o", "json"])?)?;
    let named = |pod: &Value| Some((pod["metadata"]["name"].as_str()?.to_owned(), pod.clone()));
    Ok(list["items"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(named)
        .collect())
}

/// Waits until all pods have their expected values, and compares their output.
fn check(test: &TestCluster, cases: &[Case]) -> Result<()> {
    let mut last = String::new();
    let mut restarts = BTreeMap::new();
    test.wait_until("all pods to reach their expected state", || {
        let Ok(pods) = pods(test) else { return false };
        for (name, pod) in &pods {
            let count = pod
                .pointer("/status/containerStatuses/0/restartCount")
                .and_then(Value::as_u64)
                .unwrap_or(0);
            let before = restarts.insert(name.clone(), count).unwrap_or(0);
            assert!(
                before <= count,
                "{name} was restarted {before} times, and then {count}"
            );
        }
        let lacking = cases
            .iter()
            .filter_map(|case| case.lacks(pods.get(&case.name).unwrap_or(&Value::Null)));
        last = lacking.collect::<Vec<_>>().join("\n");
        last.is_empty()
    })
    .with_context(|| last.clone())?;

    let pods = pods(test)?;
    let mut wrong = Vec::new();
    for case in cases {
        let Some(prints) = &case.prints else { continue };
        let said = test.cluster.kubectl(&["logs", &case.name, "-c", "c"])?;
        let said = said.trim_end();
        let wanted = filled(prints, &pods[&case.name]);
        if said != wanted.trim_end() {
            wrong.push(format!("{} wrote:\n{said}\nexpected:\n{wanted}", case.name));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}
