//! The APIService of each version of each group that this server serves.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec};
use skep_rbac::Repair;
use skep_registry::Registry;

use super::restore::ensure_all;
use crate::discovery;
use crate::object::Served;
use crate::options::Error;
use crate::resource::resource_metrics;
use crate::storage::Target;
use crate::write::{self, DeleteOptions, WriteOptions, Writer};

const GROUP: &str = "apiregistration.k8s.io";
/// Objects with this label are maintained here.
const MANAGED: &str = "kube-aggregator.kubernetes.io/automanaged";
/// The label's values for custom resources and for built-in ones.
const CUSTOM: &str = "true";
const BUILT_IN: &str = "onstart";

/// Creates, updates and deletes APIServices to match the served resources.
pub(crate) async fn ensure_api_services(writer: &Writer) -> Result<(), Error> {
    ensure(writer, &[CUSTOM]).await
}

/// The same at startup. APIServices of built-in versions are deleted only then: during a rolling
/// upgrade, older servers do not know all versions that newer ones serve.
pub(crate) async fn ensure_api_services_at_start(writer: &Writer) -> Result<(), Error> {
    ensure(writer, &[CUSTOM, BUILT_IN]).await
}

async fn ensure(writer: &Writer, deletable: &[&str]) -> Result<(), Error> {
    let registry = writer.storage.cache.registry();
    let wanted = api_services(&registry);
    let Some(served) = Served::find(&registry, GROUP, "v1", "apiservices") else {
        return Ok(());
    };
    let is_wanted = |name: &str| {
        wanted
            .iter()
            .any(|service| service.metadata.name.as_deref() == Some(name))
    };
    let current = writer.storage.cache.list(&served, "").items;
    let managed = current.iter().filter(|service| {
        service
            .selectable
            .labels
            .get(MANAGED)
            .is_some_and(|kind| deletable.contains(&kind))
    });
    for service in managed.filter(|service| !is_wanted(&service.key)) {
        let target = Target::of(&served, &service.key);
        match write::delete(
            writer,
            &WriteOptions::by_server(),
            &target,
            &DeleteOptions::default(),
        )
        .await
        {
            Err(error) if error.code() != http::StatusCode::NOT_FOUND => {
                let reason = error.to_string();
                return Err(Error::Bootstrap {
                    kind: "apiservices",
                    name: target.name,
                    reason,
                });
            }
            _ => {}
        }
    }
    ensure_all(writer, &registry, wanted, repair).await
}

fn api_services(registry: &Arc<Registry>) -> Vec<APIService> {
    let mut all = Vec::new();
    for (group, versions) in discovery::groups(registry, &[]) {
        // The group of APIServices itself needs none. The metrics group is left to metrics-server:
        // Helm refuses to replace an object that it did not create.
        for version in versions
            .into_iter()
            .filter(|_| ![GROUP, resource_metrics::GROUP].contains(&group))
        {
            let custom = registry
                .resources()
                .iter()
                .any(|r| r.group == group && r.definition.is_some());
            let (group_priority_minimum, version_priority) = discovery::priorities(group, version);
            let managed = if custom { CUSTOM } else { BUILT_IN };
            let metadata = ObjectMeta {
                name: Some(format!("{version}.{group}")),
                labels: Some([(MANAGED.to_owned(), managed.to_owned())].into()),
                ..ObjectMeta::default()
            };
            let spec = APIServiceSpec {
                group: Some(group.to_owned()).filter(|group| !group.is_empty()),
                version: Some(version.to_owned()),
                group_priority_minimum,
                version_priority,
                ..APIServiceSpec::default()
            };
            all.push(APIService {
                metadata,
                spec: Some(spec),
                status: None,
            });
        }
    }
    all
}

fn repair(current: &APIService, wanted: &APIService) -> Repair<APIService> {
    let managed = current
        .metadata
        .labels
        .as_ref()
        .is_some_and(|labels| labels.contains_key(MANAGED));
    if !managed || current.spec == wanted.spec {
        return Repair::Nothing;
    }
    Repair::Update(APIService {
        spec: wanted.spec.clone(),
        ..current.clone()
    })
}
