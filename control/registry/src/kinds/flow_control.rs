//! The kinds of API priority and fairness (KEP-1040).

mod flow_schema;
mod initial;
mod priority_level_configuration;

use crate::field::{Errors, Path};

pub(crate) use flow_schema::FlowSchemas;
pub use initial::{flow_schemas, priority_levels};
pub(crate) use priority_level_configuration::PriorityLevelConfigurations;

/// Requests that are never delayed, and the level for them.
const EXEMPT: &str = "exempt";
/// Requests that no other schema matches, and the level for them.
const CATCH_ALL: &str = "catch-all";

/// Validates the types of all conditions.
fn validate_conditions<'a>(errors: &mut Errors, types: impl Iterator<Item = &'a str>) {
    let path = Path::root("status.conditions");
    let mut seen = Vec::new();
    for (i, kind) in types.enumerate() {
        let path = path.index(i);
        if seen.contains(&kind) {
            errors.duplicate(&path.child("type"), kind);
        }
        errors.not_empty(&path.child("type"), kind);
        seen.push(kind);
    }
}
