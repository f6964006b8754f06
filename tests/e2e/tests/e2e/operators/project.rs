//! A project's definitions and webhook configurations.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

/// A Service that webhooks lead to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Service {
    pub namespace: String,
    pub name: String,
    pub port: u64,
}

pub(super) struct Project {
    pub name: String,
    pub definitions: Vec<Value>,
    pub configurations: Vec<Value>,
}

/// Reads a directory that has a directory of manifests for each project.
pub(super) fn read_all(directory: &Path) -> Result<Vec<Project>> {
    let entries = |directory: &Path| -> Result<Vec<_>> {
        let entries =
            fs::read_dir(directory).with_context(|| format!("read {}", directory.display()))?;
        let mut paths = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<Result<Vec<_>>>()?;
        paths.sort();
        Ok(paths)
    };
    let read = |directory: &Path| {
        let files = entries(directory)?;
        let texts = files
            .iter()
            .map(|path| fs::read_to_string(path).with_context(|| path.display().to_string()));
        let name = directory.file_name().unwrap_or_default().to_string_lossy();
        Project::parse(&name, &texts.collect::<Result<Vec<_>>>()?)
    };
    entries(directory)?
        .iter()
        .filter(|path| path.is_dir())
        .map(|path| read(path))
        .collect()
}

impl Project {
    /// Other kinds in the manifests are left out: their containers have no images here.
    pub(super) fn parse(name: &str, manifests: &[String]) -> Result<Self> {
        let mut project = Self {
            name: name.to_owned(),
            definitions: Vec::new(),
            configurations: Vec::new(),
        };
        for document in manifests.iter().flat_map(|text| text.split("\n---")) {
            let kind = document
                .lines()
                .find_map(|line| line.strip_prefix("kind:"))
                .unwrap_or_default()
                .trim();
            let list = match kind {
                "CustomResourceDefinition" => &mut project.definitions,
                "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => {
                    &mut project.configurations
                }
                _ => continue,
            };
            list.push(
                serde_saphyr::from_str(document).with_context(|| format!("a {kind} of {name}"))?,
            );
        }
        Ok(project)
    }

    pub(super) fn services(&self) -> Vec<Service> {
        let mut all: Vec<Value> = self
            .definitions
            .iter()
            .chain(&self.configurations)
            .cloned()
            .collect();
        all.iter_mut()
            .flat_map(clients)
            .filter_map(|client| service(client))
            .collect()
    }
}

fn service(client: &Value) -> Option<Service> {
    let service = client.get("service")?;
    let text = |field: &str| Some(service.get(field)?.as_str()?.to_owned());
    let port = service.get("port").and_then(Value::as_u64).unwrap_or(443);
    Some(Service {
        namespace: text("namespace")?,
        name: text("name")?,
        port,
    })
}

/// The `clientConfig` of each webhook in an object.
fn clients(object: &mut Value) -> Vec<&mut Value> {
    if object["kind"] == "CustomResourceDefinition" {
        return object
            .pointer_mut("/spec/conversion/webhook/clientConfig")
            .into_iter()
            .collect();
    }
    let hooks = object["webhooks"].as_array_mut();
    hooks
        .into_iter()
        .flatten()
        .filter_map(|hook| hook.get_mut("clientConfig"))
        .collect()
}

/// Gives all webhooks of an object a CA bundle. Returns whether there are any.
pub(super) fn set_bundle(object: &mut Value, bundle: &Value) -> bool {
    let mut clients = clients(object);
    clients
        .iter_mut()
        .for_each(|client| client["caBundle"] = bundle.clone());
    !clients.is_empty()
}

/// The path of a definition or a webhook configuration.
pub(super) fn path(object: &Value) -> Option<String> {
    let kind = object["kind"].as_str()?.to_lowercase();
    Some(format!(
        "/apis/{}/{kind}s/{}",
        object["apiVersion"].as_str()?,
        object["metadata"]["name"].as_str()?
    ))
}

/// The paths of a definition's objects in all served versions.
pub(super) fn lists(definition: &Value) -> Vec<String> {
    let spec = &definition["spec"];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let group = text(&spec["group"]);
    let plural = text(&spec["names"]["plural"]);
    let served = spec["versions"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|version| version["served"] == true);
    served
        .map(|version| format!("/apis/{group}/{}/{plural}", text(&version["name"])))
        .collect()
}

/// A webhook of a configuration.
pub(super) struct Hook<'a> {
    pub name: &'a str,
    pub value: &'a Value,
}

impl<'a> Hook<'a> {
    pub(super) fn all(configuration: &'a Value) -> Vec<Self> {
        let hooks = configuration["webhooks"].as_array();
        hooks
            .into_iter()
            .flatten()
            .map(|value| Self {
                name: value["name"].as_str().unwrap_or("?"),
                value,
            })
            .collect()
    }

    /// The rules, one for each resource in them. Subresources other than `status` and `scale` need
    /// requests of their own, and are left out.
    pub(super) fn rules(&self) -> Vec<(&'a Value, &'a str)> {
        let rules = self.value["rules"].as_array().into_iter().flatten();
        let each = rules.flat_map(|rule| {
            let resources = rule["resources"].as_array().into_iter().flatten();
            resources
                .filter_map(Value::as_str)
                .map(move |resource| (rule, resource))
        });
        let known = |resource: &str| {
            let subresource = resource.split_once('/').map(|(_, subresource)| subresource);
            matches!(subresource, None | Some("*" | "status" | "scale"))
        };
        each.filter(|(_, resource)| known(resource)).collect()
    }

    /// The Service's name in certificates, and the path.
    pub(super) fn address(&self) -> Option<(String, &'a str)> {
        let client = &self.value["clientConfig"];
        let Service {
            namespace,
            name,
            port,
        } = service(client)?;
        Some((
            format!("{name}.{namespace}.svc:{port}"),
            client["service"]["path"].as_str().unwrap_or("/"),
        ))
    }
}
