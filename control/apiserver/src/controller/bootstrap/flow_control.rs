//! The default flow schemas and priority levels.

use std::sync::Arc;

use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, FlowSchemaCondition, PriorityLevelConfiguration,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use skep_rbac::Repair;
use skep_registry::{Object, Registry, TypedObject, typed_ref};

use super::restore::ensure_all;
use crate::object::Served;
use crate::options::Error;
use crate::storage::Target;
use crate::write::{self, Part, WriteOptions, Writer};

const AUTO_UPDATE: &str = "apf.kubernetes.io/autoupdate-spec";
const DANGLING: &str = "Dangling";

pub(super) async fn ensure(writer: &Writer, registry: &Arc<Registry>) -> Result<(), Error> {
    ensure_all(
        writer,
        registry,
        skep_registry::priority_levels(),
        repair_level,
    )
    .await?;
    ensure_all(
        writer,
        registry,
        skep_registry::flow_schemas(),
        repair_schema,
    )
    .await?;
    report_missing_levels(writer, registry).await
}

/// Records in each schema whether its priority level exists.
async fn report_missing_levels(writer: &Writer, registry: &Registry) -> Result<(), Error> {
    let find = |plural| Served::find(registry, "flowcontrol.apiserver.k8s.io", "v1", plural);
    let Some((schemas, levels)) = find("flowschemas").zip(find("prioritylevelconfigurations"))
    else {
        return Ok(());
    };
    let options = WriteOptions::by_server().with_subresource("status");
    for item in writer.storage.cache.list(&schemas, "").items {
        let report = |schema: &FlowSchema| {
            let level = &schema.spec.priority_level_configuration.name;
            with_dangling(schema, writer.storage.cache.get(&levels, level).is_none())
        };
        if item.typed::<FlowSchema>().and_then(report).is_none() {
            continue;
        }
        let mut change = |_: &_, old: &dyn Object| {
            let schema = typed_ref::<FlowSchema>(old).and_then(report);
            let mut new = schema.map_or_else(
                || old.clone_object(),
                |schema| Box::new(TypedObject(schema)) as _,
            );
            new.meta_mut().resource_version = None;
            Ok(new)
        };
        let target = Target::of(&schemas, &item.key);
        match write::update(writer, &options, &target, Part::Status, &mut change).await {
            Err(error) if error.code() != http::StatusCode::NOT_FOUND => {
                return Err(Error::Bootstrap {
                    kind: "flowschemas",
                    name: target.name,
                    reason: error.to_string(),
                });
            }
            _ => {}
        }
    }
    Ok(())
}

/// The schema with the condition `Dangling`. `None` if it is already up to date.
fn with_dangling(schema: &FlowSchema, dangling: bool) -> Option<FlowSchema> {
    let level = &schema.spec.priority_level_configuration.name;
    let (status, reason, what) = match dangling {
        true => ("True", "NotFound", "but there is no such object"),
        false => ("False", "Found", "and it exists"),
    };
    let message = format!(
        "This FlowSchema references the PriorityLevelConfiguration object named \"{level}\" {what}"
    );
    let mut new = schema.clone();
    let conditions = new
        .status
        .get_or_insert_default()
        .conditions
        .get_or_insert_default();
    let current = conditions
        .iter()
        .position(|condition| condition.type_ == DANGLING);
    if current.is_some_and(|i| conditions[i].message.as_ref() == Some(&message)) {
        return None;
    }
    current.map(|i| conditions.remove(i));
    conditions.push(FlowSchemaCondition {
        type_: DANGLING.to_owned(),
        status: Some(status.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message),
        last_transition_time: Some(Time(jiff::Timestamp::now())),
    });
    Some(new)
}

/// Whether the object is auto-updated to its default. Without the annotation, it is until someone
/// changes it.
fn is_kept(meta: &ObjectMeta) -> bool {
    match meta
        .annotations
        .as_ref()
        .and_then(|annotations| annotations.get(AUTO_UPDATE))
        .map(String::as_str)
    {
        Some("true") => true,
        Some("false") => false,
        _ => meta.generation == Some(1),
    }
}

fn repair_schema(current: &FlowSchema, wanted: &FlowSchema) -> Repair<FlowSchema> {
    if current.spec == wanted.spec || !is_kept(&current.metadata) {
        return Repair::Nothing;
    }
    Repair::Update(FlowSchema {
        spec: wanted.spec.clone(),
        ..current.clone()
    })
}

fn repair_level(
    current: &PriorityLevelConfiguration,
    wanted: &PriorityLevelConfiguration,
) -> Repair<PriorityLevelConfiguration> {
    let mut spec = wanted.spec.clone();
    // Administrators can change how much of the exempt level others can borrow.
    if spec.exempt.is_some() && current.spec.exempt.is_some() {
        spec.exempt.clone_from(&current.spec.exempt);
    }
    if current.spec == spec || !is_kept(&current.metadata) {
        return Repair::Nothing;
    }
    Repair::Update(PriorityLevelConfiguration {
        spec,
        ..current.clone()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_stay_if_the_annotation_says_so() {
        let wanted = skep_registry::flow_schemas().pop().unwrap_or_default();
        let mut current = wanted.clone();
        assert_eq!(repair_schema(&current, &wanted), Repair::Nothing);
        current.spec.matching_precedence = Some(7);
        assert!(
            matches!(repair_schema(&current, &wanted), Repair::Update(repaired) if repaired.spec == wanted.spec)
        );
        current.metadata.annotations = Some([(AUTO_UPDATE.to_owned(), "false".to_owned())].into());
        assert_eq!(repair_schema(&current, &wanted), Repair::Nothing);
        current.metadata.annotations = None;
        current.metadata.generation = Some(2);
        assert_eq!(repair_schema(&current, &wanted), Repair::Nothing);
    }

    #[test]
    fn a_condition_is_written_when_it_changes() {
        let schema = skep_registry::flow_schemas().pop().unwrap_or_default();
        let found = with_dangling(&schema, false).unwrap_or_default();
        assert_eq!(with_dangling(&found, false), None);
        let missing = with_dangling(&found, true)
            .and_then(|schema| schema.status?.conditions)
            .unwrap_or_default();
        assert_eq!(
            (missing.len(), missing[0].status.as_deref()),
            (1, Some("True"))
        );
    }
}
