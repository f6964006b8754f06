//! API validation of static pods, which the kubelet reads from manifests.

use serde_json::Value;

use crate::kinds::Pods;
use crate::metadata::validate_metadata;
use crate::strategy::{Scope, Strategy};
use crate::typed::Typed;

/// Checks a pod as if it were created. Returns the paths of fields that pods do not have.
///
/// # Errors
/// A message that lists all invalid fields with their errors.
pub fn check_pod(pod: Value) -> Result<Vec<String>, String> {
    let strategy: &dyn Strategy = &Typed::<Pods>::new();
    let mut decoded = strategy.decode(pod).map_err(|error| error.to_string())?;
    strategy.default(&mut *decoded.object);
    let mut errors = validate_metadata(decoded.object.meta(), Scope::Namespaced, strategy);
    errors.extend(strategy.validate(&*decoded.object));
    let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
    if errors.is_empty() {
        Ok(decoded.strict_errors.unknown)
    } else {
        Err(errors.join("; "))
    }
}
