//! Generated objects and updates, as dry runs: compares defaults and validation.

use anyhow::Result;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use super::Options;
use super::difference::{self, Difference};
use super::operation::{Requests, Resource};
use super::servers::{Pair, Request, Servers};
use crate::generate::Generator;
use crate::schema::Schemas;

/// Each request changes one field. Objects that upstream accepts are changed further, so the
/// requests do not depend on Skep.
pub(super) async fn compare(
    servers: &Servers,
    resource: &Resource,
    requests: &Requests,
    schemas: &Schemas,
    options: &Options,
) -> Result<Vec<String>> {
    let Some(kind) = resource.kind(schemas) else {
        return Ok(Vec::new());
    };
    // Kinds that share types get different values for them.
    let seed = resource.name.bytes().fold(options.seed, |seed, byte| {
        seed.wrapping_mul(31).wrapping_add(byte.into())
    });
    let mut generator = Generator::new(schemas, seed);
    let mut lines = Vec::new();
    let mut accepted = resource.seeds(requests, schemas, "b1")?;
    let [_, mut stored] = resource
        .create(servers, &resource.seeds(requests, schemas, "b2")?[0])
        .await?;
    forget_transition_times(&mut stored);
    let collection = format!("{}?dryRun=All", resource.collection);
    let path = resource.path_of(&stored);
    for _ in 0..options.objects * if kind.name == "Pod" { 10 } else { 1 } {
        let Some(old) = accepted.choose(&mut generator.random) else {
            break;
        };
        let mut new = old.clone();
        generator.mutate(&kind.schema, "", &mut new);
        let change = difference::between("", [Some(old), Some(&new)])
            .first()
            .map(describe);
        if let Some(change) = change {
            let responses = servers.send(Request::post(&collection, &new)).await?;
            accepted.extend((responses[1]["code"] == 201).then_some(new));
            lines.extend(compare_case(
                &format!("{} generated post {change}", resource.name),
                responses,
                options,
            ));
        }
        for (subresource, field) in [("", ""), ("/status", "status")] {
            let mut new = stored.clone();
            match field {
                "" => generator.mutate(&kind.schema, "", &mut new),
                _ if resource.has_status() => {
                    generator.mutate(&kind.schema["properties"][field], field, &mut new[field]);
                }
                _ => continue,
            }
            let Some(change) = difference::between("", [Some(&stored), Some(&new)]).pop() else {
                continue;
            };
            let responses = servers
                .send(patch(&format!("{path}{subresource}?dryRun=All"), &change))
                .await?;
            let case = format!(
                "{}{subresource} generated patch {}",
                resource.name,
                describe(&change)
            );
            lines.extend(compare_case(&case, responses, options));
        }
    }
    Ok(lines)
}

/// A patch that replaces the conditions would have upstream's times. They would be a change for
/// Skep alone, and only if a second passed between the two creations.
fn forget_transition_times(object: &mut Value) {
    let conditions = object.pointer_mut("/status/conditions");
    for condition in conditions
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
    {
        if let Some(time) = condition.get_mut("lastTransitionTime") {
            *time = json!("2020-01-01T00:00:00Z");
        }
    }
}

fn describe(change: &Difference<'_>) -> String {
    format!("{}={}", change.pointer, difference::show(change.values[1]))
}

/// A JSON patch, because the stored objects differ in what the servers chose.
fn patch(path: &str, change: &Difference<'_>) -> Request {
    let operation = match change.values {
        [_, None] => json!({"op": "remove", "path": change.pointer}),
        [old, Some(new)] => {
            json!({
                "op": if old.is_some() { "replace" } else { "add" },
                "path": change.pointer,
                "value": new,
            })
        }
    };
    Request::patch(path, "application/json-patch+json", &json!([operation]))
}

fn compare_case(case: &str, mut responses: Pair, options: &Options) -> Vec<String> {
    for response in &mut responses {
        if !options.causes && response["body"]["kind"] == "Status" {
            response["body"]["details"] = Value::Null;
        }
    }
    difference::lines(case, responses)
}
