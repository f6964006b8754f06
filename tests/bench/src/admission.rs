//! Measures the overhead of unrelated webhooks and policies on ConfigMap creation.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::Result;
use bytes::Bytes;
use http::Method;
use serde_json::{Value, json};
use skep_benchmark::Unit;

use crate::api::{config_maps, wait_until_idle};
use crate::connection::Connection;
use crate::load;
use crate::report::row;
use crate::server::Server;

const ROUNDS: usize = 7;
const CREATES: usize = 5_000;
const POLICIES: usize = 1_000;
const GROUP: &str = "/apis/admissionregistration.k8s.io/v1";

/// The setups, in the order of each round.
const SETUPS: [Setup; 3] = [
    Setup { name: "no_admission", objects: || Vec::new() },
    Setup { name: "webhook_for_others", objects: webhook },
    Setup { name: "1000_policies_for_others", objects: policies },
];

struct Setup {
    name: &'static str,
    /// The objects, with the plural name of their resource.
    objects: fn() -> Vec<(&'static str, Value)>,
}

fn rules(resource: &str) -> Value {
    json!([{"apiGroups": [""], "apiVersions": ["v1"], "resources": [resource], "operations": ["*"]}])
}

/// A webhook that has no server.
fn webhook() -> Vec<(&'static str, Value)> {
    let hook = json!({"name": "bench.example.com", "clientConfig": {"url": "https://127.0.0.1:1/"},
        "rules": rules("secrets"), "sideEffects": "None", "admissionReviewVersions": ["v1"]});
    vec![("validatingwebhookconfigurations", json!({"metadata": {"name": "bench"}, "webhooks": [hook]}))]
}

fn policies() -> Vec<(&'static str, Value)> {
    let policy = |number: usize| {
        let metadata = json!({"name": format!("bench-{number}")});
        let validation = json!({"expression": "object.metadata.name.startsWith('bench')"});
        let spec = json!({"matchConstraints": {"resourceRules": rules("secrets")}, "validations": [validation]});
        let binding = json!({"policyName": metadata["name"], "validationActions": ["Deny"]});
        [
            ("validatingadmissionpolicies", json!({"metadata": metadata, "spec": spec})),
            ("validatingadmissionpolicybindings", json!({"metadata": metadata, "spec": binding})),
        ]
    };
    (0..POLICIES).flat_map(policy).collect()
}

/// Creates ConfigMaps with each setup, in turns.
pub(crate) async fn run(skep: &Path, connections: usize) -> Result<()> {
    let server = Server::start(skep).await?;
    let mut connections = server.endpoint()?.connect_all(connections).await?;
    wait_until_idle(&mut connections[0]).await?;
    let (mut costs, mut created) = (BTreeMap::<_, Vec<f64>>::new(), 0);
    // The first round finds cold caches.
    for round in 0..=ROUNDS {
        for setup in &SETUPS {
            let objects = (setup.objects)();
            configure(&server, &connections, &objects, Method::POST).await?;
            // New policies are type-checked once, which must not count towards a creation.
            wait_until_idle(&mut connections[0]).await?;
            let create = |number: usize| config_maps().write(Method::POST, number, "");
            let load = load::run(&server, &connections, (created, created + CREATES), create).await?;
            created += CREATES;
            configure(&server, &connections, &objects, Method::DELETE).await?;
            if round > 0 {
                costs.entry(setup.name).or_default().push(load.cpu.as_secs_f64() * 1e6 / CREATES as f64);
            }
        }
    }
    for (setup, cost) in &costs {
        row(setup, "create_cpu", Unit::Microseconds, cost);
    }
    Ok(())
}

/// Creates or deletes all of the objects.
async fn configure(
    server: &Server,
    connections: &[Connection],
    objects: &[(&'static str, Value)],
    method: Method,
) -> Result<()> {
    let requests: Vec<(String, Bytes)> = objects
        .iter()
        .map(|(plural, object)| match method == Method::POST {
            true => (format!("{GROUP}/{plural}"), object.to_string().into()),
            false => {
                let name = object["metadata"]["name"].as_str().unwrap_or_default();
                (format!("{GROUP}/{plural}/{name}"), Bytes::new())
            }
        })
        .collect();
    let request = move |number: usize| {
        let (path, body) = requests[number].clone();
        (method.clone(), path, body)
    };
    load::run(server, connections, (0, objects.len()), request).await.map(drop)
}
