//! Operators as published: their CRDs and webhook configurations are applied unchanged, and webhook
//! servers in pods count the requests.
//!
//! Without a setting, the operator in `operators/apiary.yaml` is tried, whose configurations have
//! the shapes of the real ones. `SKEP_OPERATORS` names a directory of others, with a directory of
//! manifests for each.

mod project;
mod request;
mod sample;

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use skep_e2e::TestCluster;
use skep_testkit::cluster::kubeconfig;

use self::project::{Hook, Project, Service};
use self::request::{Api, Asked, Outcome};
use crate::webhooks::{Certificate, ca_bundle, serve_hooks};

const NAME: &str = "e2e-operators";
const APIARY: &str = include_str!("operators/apiary.yaml");

/// The result for a project's manifests.
#[derive(Default)]
struct Report {
    definitions: usize,
    /// Rules of webhooks for which a request could be made, and those whose webhook was asked.
    tried: usize,
    asked: usize,
    /// Rules for resources that are not served here, such as other operators'.
    absent: usize,
    faults: Vec<String>,
}

#[test]
fn operators_are_installed_as_published() -> Result<()> {
    let projects = match std::env::var_os("SKEP_OPERATORS") {
        Some(directory) => project::read_all(Path::new(&directory))?,
        None => vec![Project::parse("apiary", &[APIARY.to_owned()])?],
    };
    let test = TestCluster::start_with(NAME, &["--ingress=false"])?;
    let services: BTreeSet<Service> = projects.iter().flat_map(Project::services).collect();
    let names = services
        .iter()
        .map(|service| format!("{}.{}.svc", service.name, service.namespace))
        .collect();
    let certificate = Certificate::new(names)?;
    serve_hooks(&test, &certificate)?;
    lead_to_hooks(&test, &services)?;
    let api = Api::connect(&kubeconfig(NAME))?;
    println!(
        "\n| project | definitions | rules of webhooks | asked | for absent resources | failures |"
    );
    println!("|---|---|---|---|---|---|");
    let mut is_well = true;
    for project in &projects {
        let Report {
            definitions,
            tried,
            asked,
            absent,
            faults,
        } = install(&test, &api, project, &ca_bundle(&[&certificate])?)?;
        println!(
            "| {} | {definitions} | {tried} | {asked} | {absent} | {} |",
            project.name,
            faults.join("; ")
        );
        is_well &= faults.is_empty() && definitions + tried > 0;
    }
    assert!(is_well, "the table lists the failures");
    Ok(())
}

/// Makes the test's webhook servers the endpoints of all Services that webhooks name.
fn lead_to_hooks(test: &TestCluster, services: &BTreeSet<Service>) -> Result<()> {
    let pods = [
        "get",
        "pods",
        "--namespace=hooks",
        "--output=jsonpath={.items[*].status.podIP}",
    ];
    let addresses = test.cluster.kubectl(&pods)?;
    let endpoints: Vec<Value> = addresses
        .split_whitespace()
        .map(|address| json!({"addresses": [address]}))
        .collect();
    for namespace in services
        .iter()
        .map(|service| &service.namespace)
        .collect::<BTreeSet<_>>()
    {
        test.cluster.kubectl(&["create", "namespace", namespace])?;
    }
    for Service {
        namespace,
        name,
        port,
    } in services
    {
        let metadata = json!({
            "name": name,
            "namespace": namespace,
            "labels": {"kubernetes.io/service-name": name},
        });
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
            "spec": {"ports": [{"name": "https", "port": port}]}});
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": metadata,
            "addressType": "IPv4",
            "ports": [{"name": "https", "port": 8443}],
            "endpoints": endpoints,
        });
        test.apply(&format!("{service}\n---\n{slice}"))?;
    }
    Ok(())
}

/// Installs a project, sends a request for each rule of its webhooks, and removes it.
fn install(test: &TestCluster, api: &Api, project: &Project, bundle: &Value) -> Result<Report> {
    let mut report = Report {
        definitions: project.definitions.len(),
        ..Report::default()
    };
    let mut fault =
        |what: &str, error: &anyhow::Error| report.faults.push(format!("{what}: {error}"));
    if !project.definitions.is_empty() {
        let list =
            json!({"apiVersion": "v1", "kind": "List", "items": project.definitions}).to_string();
        let applied = test.with_file("create", &list, &["--validate=strict"]);
        applied
            .map(drop)
            .unwrap_or_else(|error| fault("create", &error));
        let applied = test.with_file("apply", &list, &["--server-side", "--force-conflicts"]);
        applied
            .map(drop)
            .unwrap_or_else(|error| fault("apply", &error));
        let established = test.with_file(
            "wait",
            &list,
            &["--for=condition=Established", "--timeout=60s"],
        );
        established
            .map(drop)
            .unwrap_or_else(|error| fault("wait", &error));
    }
    for configuration in &project.configurations {
        let created = test.with_file("create", &configuration.to_string(), &["--validate=strict"]);
        created
            .map(drop)
            .unwrap_or_else(|error| fault("create", &error));
    }
    // Operators add their CA later.
    for object in project.definitions.iter().chain(&project.configurations) {
        let path = project::path(object).context("an object without a name")?;
        let (code, mut live) = api.call("GET", &path, &Value::Null)?;
        if code == 200 && project::set_bundle(&mut live, bundle) {
            let (code, status) = api.call("PUT", &path, &live)?;
            if code != 200 {
                report.faults.push(format!("{path}: {}", status["message"]));
            }
        }
    }
    let hooks: Vec<Hook> = project.configurations.iter().flat_map(Hook::all).collect();
    let mut expected = Vec::new();
    api.forget();
    for hook in &hooks {
        for (rule, resource) in hook.rules() {
            match api.provoke(hook, rule, resource, &project.definitions)? {
                Outcome::Sent(name) => expected.push((hook, resource.to_owned(), name)),
                Outcome::Absent => report.absent += 1,
                Outcome::Refused(why) => report
                    .faults
                    .push(format!("{} for {resource}: {why}", hook.name)),
            }
        }
    }
    report.tried = expected.len();
    // Objects are read in every version, which the webhook servers convert.
    for path in project.definitions.iter().flat_map(project::lists) {
        let (code, status) = api.call("GET", &path, &Value::Null)?;
        if code != 200 {
            report.faults.push(format!("{path}: {}", status["message"]));
        }
    }
    let asked = Asked::read(test)?;
    for (hook, resource, name) in expected {
        if asked.contains(hook, &name) {
            report.asked += 1;
        } else {
            report
                .faults
                .push(format!("{} was not asked about {resource}", hook.name));
        }
    }
    for object in &project.configurations {
        test.with_file("delete", &object.to_string(), &["--ignore-not-found"])?;
    }
    Ok(report)
}
