//! The objects that a list, watch or collection deletion selects.

use skep_registry::{FieldSelector, LabelSelector};

use super::query::ListOptions;
use crate::cache::{Candidates, NODE_NAME};
use crate::object::{Cached, Served, relative_key};
use crate::response::status::ApiError;

/// A key prefix and selectors.
#[derive(Clone)]
pub(crate) struct Selection {
    /// All selected keys start with this.
    pub prefix: String,
    /// Whether `prefix` is a whole key.
    single: bool,
    /// The selected node, if the resource is indexed by it.
    node: Option<String>,
    labels: LabelSelector,
    fields: FieldSelector,
}

impl Selection {
    /// `name` is set for a watch of a single object by its path.
    pub(crate) fn new(
        served: &Served,
        namespace: Option<&str>,
        name: Option<&str>,
        options: &ListOptions,
    ) -> Result<Self, ApiError> {
        let labels = LabelSelector::parse(&options.label_selector).map_err(|error| {
            ApiError::bad_request(format!("unable to parse requirement: {error}"))
        })?;
        let fields = FieldSelector::parse(&options.field_selector)
            .map_err(|error| ApiError::bad_request(error.to_string()))?;
        if let Some(term) = fields
            .terms()
            .iter()
            .find(|t| !served.strategy.field_names().contains(&t.field.as_str()))
        {
            return Err(unknown_field(served, &term.field));
        }
        let name = name.or_else(|| fields.exact("metadata.name"));
        let (prefix, single) = match (namespace, name) {
            (None, None) => (String::new(), false),
            (Some(namespace), None) => (format!("{namespace}/"), false),
            // Without the namespace, the name does not give the key.
            (None, Some(_)) if served.scope == skep_registry::Scope::Namespaced => {
                (String::new(), false)
            }
            (namespace, Some(name)) => (relative_key(namespace, name).into_owned(), true),
        };
        // The fields of a custom resource may be unknown until a webhook has converted it.
        let node = fields
            .exact(NODE_NAME)
            .filter(|node| !node.is_empty() && served.definition.is_none());
        Ok(Self {
            prefix,
            single,
            node: node.map(str::to_owned),
            labels,
            fields,
        })
    }

    /// A superset of the selected objects that the watch cache finds by an index.
    pub(crate) fn candidates(&self) -> Candidates {
        Candidates {
            prefix: self.prefix.clone(),
            node: self.node.clone(),
        }
    }

    pub(crate) fn matches(&self, object: &Cached) -> bool {
        (!self.single || *object.key == *self.prefix)
            && self
                .labels
                .matches_by(|key| object.selectable.labels.get(key))
            && self.fields.matches_by(|name| object.field(name))
    }

    /// Whether every key with the prefix is selected. If so, counting need not read the objects.
    pub(crate) fn is_everything(&self) -> bool {
        !self.single && self.labels.is_everything() && self.fields.is_everything()
    }
}

/// Upstream's message. `kubectl` prefixes it with the resource.
fn unknown_field(served: &Served, field: &str) -> ApiError {
    let has_own = served
        .strategy
        .field_names()
        .iter()
        .any(|name| !name.starts_with("metadata."));
    ApiError::bad_request(if &*served.kind == "Job" {
        format!("field label {field:?} not supported for Job")
    } else if has_own || served.definition.is_some() {
        format!("field label not supported: {field}")
    } else {
        format!(
            "{field:?} is not a known field selector: only \"metadata.name\", \"metadata.namespace\""
        )
    })
}
