//! A container's environment: `envFrom`, `env` with references and `$(VAR)`, and the service links.

mod expand;
mod fields;
mod file;
mod services;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    ConfigMap, Container, EnvVarSource, FileKeySelector, Pod, Secret,
};

use crate::budget::{Budget, Exceeded};

pub(crate) use expand::{by_name, expand};
pub(crate) use fields::{NodeInfo, field, resource};
pub(crate) use file::{EnvFile, EnvFiles};
pub(crate) use services::{ServiceLinks, Services};

/// The names and values of a container's environment variables after expansion, including those
/// that a later one replaces. Linux has the same default limit for `execve`. Beyond it, the
/// container is not created, and the pod gets an Event.
#[doc(alias = "limit")]
const ENVIRONMENT_BYTES_MAX: usize = 2 << 20;
/// The per-variable overhead in `execve`: `=`, a NUL and a pointer.
const VARIABLE_BYTES: usize = 10;

/// The ConfigMaps and Secrets that a pod refers to. `None` if the object does not exist.
#[derive(Debug, Default)]
pub(crate) struct Sources {
    pub(crate) config_maps: BTreeMap<String, Option<ConfigMap>>,
    pub(crate) secrets: BTreeMap<String, Option<Secret>>,
    /// The files of a container's `fileKeyRef`s.
    pub(crate) env_files: EnvFiles,
}

/// Why a container cannot be configured. The pod's status shows the text.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub(crate) enum Error {
    #[error("{kind} \"{name}\" not found")]
    Missing { kind: &'static str, name: String },
    #[error("couldn't find key {key} in {kind} {namespace}/{name}")]
    MissingKey {
        kind: &'static str,
        key: String,
        namespace: String,
        name: String,
    },
    #[error("env {name}: {kind} {object} key {key} is not UTF-8")]
    NotText {
        kind: &'static str,
        name: String,
        object: String,
        key: String,
    },
    #[error("environment variable key {key:?} not found in file {path:?}")]
    MissingFileKey { key: String, path: String },
    #[error("couldn't parse env file {path:?}: {why}")]
    File { path: String, why: String },
    #[error("unsupported fieldPath: {0}")]
    Field(String),
    #[error("unsupported container resource : {0}")]
    Resource(String),
    #[error("couldn't find container {0} of resourceFieldRef")]
    Container(String),
    #[error("unsupported source of env {0}")]
    Source(String),
    #[error("{field}: {exceeded}")]
    TooLarge { field: String, exceeded: Exceeded },
}

impl Sources {
    /// Names of the ConfigMaps and Secrets that a container's environment refers to.
    pub(crate) fn of(container: &Container) -> (Vec<String>, Vec<String>) {
        let mut config_maps = Vec::new();
        let mut secrets = Vec::new();
        for from in container.env_from.iter().flatten() {
            config_maps.extend(from.config_map_ref.iter().map(|it| it.name.clone()));
            secrets.extend(from.secret_ref.iter().map(|it| it.name.clone()));
        }
        for source in container
            .env
            .iter()
            .flatten()
            .filter_map(|var| var.value_from.as_ref())
        {
            config_maps.extend(source.config_map_key_ref.iter().map(|it| it.name.clone()));
            secrets.extend(source.secret_key_ref.iter().map(|it| it.name.clone()));
        }
        (config_maps, secrets)
    }

    fn file_key(&self, selector: &FileKeySelector) -> Result<Option<String>, Error> {
        let key = selector.key.clone();
        let path = selector.path.clone();
        let file = self
            .env_files
            .get(&(selector.volume_name.clone(), path.clone()));
        match file.map_or(Ok(None), |file| file.get(&key)) {
            Err(why) => Err(Error::File {
                path,
                why: why.to_owned(),
            }),
            Ok(None) if selector.optional != Some(true) => Err(Error::MissingFileKey { key, path }),
            Ok(value) => Ok(value.map(str::to_owned)),
        }
    }

    fn config_map(&self, name: &str) -> Option<&ConfigMap> {
        self.config_maps.get(name).and_then(Option::as_ref)
    }

    fn secret(&self, name: &str) -> Option<&Secret> {
        self.secrets.get(name).and_then(Option::as_ref)
    }
}

/// Builds the environment, in the order in which the runtime gets it.
pub(crate) fn build(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
    links: &BTreeMap<String, String>,
    node: &NodeInfo,
) -> Result<Vec<(String, String)>, Error> {
    let budget = Budget::new(ENVIRONMENT_BYTES_MAX, "a container's environment");
    let mut vars = Vars {
        order: Vec::new(),
        values: BTreeMap::new(),
        budget,
    };
    for (index, from) in container.env_from.iter().flatten().enumerate() {
        let prefix = from.prefix.as_deref().unwrap_or_default();
        let too_large = |exceeded| Error::TooLarge {
            field: format!("envFrom[{index}]"),
            exceeded,
        };
        if let Some(reference) = &from.config_map_ref {
            let object = sources.config_map(&reference.name);
            require(
                object.is_some(),
                reference.optional,
                "configmap",
                &reference.name,
            )?;
            for (key, value) in object
                .iter()
                .flat_map(|object| object.data.iter().flatten())
            {
                vars.copy(prefix, key, value.as_bytes())
                    .map_err(too_large)?;
            }
        }
        if let Some(reference) = &from.secret_ref {
            let object = sources.secret(&reference.name);
            require(
                object.is_some(),
                reference.optional,
                "secret",
                &reference.name,
            )?;
            for (key, value) in object
                .iter()
                .flat_map(|object| object.data.iter().flatten())
            {
                vars.copy(prefix, key, &value.0).map_err(too_large)?;
            }
        }
    }
    for (index, var) in container.env.iter().flatten().enumerate() {
        let set = match (&var.value, &var.value_from) {
            (Some(value), _) if !value.is_empty() => vars.expand(&var.name, value, links),
            (_, Some(source)) => {
                match value_from(pod, container, sources, node, &var.name, source)? {
                    Some(value) => vars.copy("", &var.name, value.as_bytes()),
                    None => Ok(()),
                }
            }
            _ => vars.copy("", &var.name, b""),
        };
        set.map_err(|exceeded| Error::TooLarge {
            field: format!("env[{index}]"),
            exceeded,
        })?;
    }
    // Service links have their own limit.
    for (name, value) in links {
        if !vars.values.contains_key(name) {
            vars.set(name.clone(), value.clone());
        }
    }
    Ok(vars
        .order
        .iter()
        .filter_map(|name| vars.values.remove_entry(name))
        .collect())
}

struct Vars {
    order: Vec<String>,
    values: BTreeMap<String, String>,
    budget: Budget,
}

impl Vars {
    /// Sets a variable, unless the value is not UTF-8.
    fn copy(&mut self, prefix: &str, name: &str, value: &[u8]) -> Result<(), Exceeded> {
        self.budget
            .take(prefix.len() + name.len() + value.len() + VARIABLE_BYTES)?;
        if let Ok(value) = str::from_utf8(value) {
            self.set([prefix, name].concat(), value.to_owned());
        }
        Ok(())
    }

    fn expand(
        &mut self,
        name: &str,
        text: &str,
        links: &BTreeMap<String, String>,
    ) -> Result<(), Exceeded> {
        self.budget.take(name.len() + VARIABLE_BYTES)?;
        let values = &self.values;
        let value = expand(
            text,
            |name| {
                values
                    .get(name)
                    .or_else(|| links.get(name))
                    .map(String::as_str)
            },
            &mut self.budget,
        )?;
        self.set(name.to_owned(), value);
        Ok(())
    }

    fn set(&mut self, name: String, value: String) {
        if self.values.insert(name.clone(), value).is_none() {
            self.order.push(name);
        }
    }
}

fn require(
    there: bool,
    optional: Option<bool>,
    kind: &'static str,
    name: &str,
) -> Result<(), Error> {
    if there || optional == Some(true) {
        Ok(())
    } else {
        Err(Error::Missing {
            kind,
            name: name.to_owned(),
        })
    }
}

/// The value of a `valueFrom`. `None` if it is optional and its object or key does not exist.
fn value_from(
    pod: &Pod,
    container: &Container,
    sources: &Sources,
    node: &NodeInfo,
    var: &str,
    source: &EnvVarSource,
) -> Result<Option<String>, Error> {
    let namespace = pod.metadata.namespace.clone().unwrap_or_default();
    if let Some(reference) = &source.field_ref {
        return field(pod, node, &reference.field_path).map(Some);
    }
    if let Some(reference) = &source.resource_field_ref {
        return resource(pod, container, node, reference).map(Some);
    }
    if let Some(selector) = &source.file_key_ref {
        return sources.file_key(selector);
    }
    let missing_key = |kind, key: &str, name: &str| Error::MissingKey {
        kind,
        key: key.to_owned(),
        namespace: namespace.clone(),
        name: name.to_owned(),
    };
    if let Some(reference) = &source.config_map_key_ref {
        let optional = reference.optional;
        let Some(object) = sources.config_map(&reference.name) else {
            return require(false, optional, "configmap", &reference.name).map(|()| None);
        };
        let value = object
            .data
            .as_ref()
            .and_then(|data| data.get(&reference.key))
            .cloned();
        return match value {
            None if optional != Some(true) => {
                Err(missing_key("ConfigMap", &reference.key, &reference.name))
            }
            value => Ok(value),
        };
    }
    if let Some(reference) = &source.secret_key_ref {
        let optional = reference.optional;
        let Some(object) = sources.secret(&reference.name) else {
            return require(false, optional, "secret", &reference.name).map(|()| None);
        };
        let Some(value) = object
            .data
            .as_ref()
            .and_then(|data| data.get(&reference.key))
        else {
            let error = missing_key("Secret", &reference.key, &reference.name);
            return if optional == Some(true) {
                Ok(None)
            } else {
                Err(error)
            };
        };
        return String::from_utf8(value.0.clone())
            .map(Some)
            .map_err(|_| Error::NotText {
                kind: "secret",
                name: var.to_owned(),
                object: reference.name.clone(),
                key: reference.key.clone(),
            });
    }
    Err(Error::Source(var.to_owned()))
}

#[cfg(test)]
mod tests;
