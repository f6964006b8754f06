//! The parts of an admission request that do not depend on its object.

use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::DeleteOptions;
use serde_json::{Value, json};

use super::Operation;
use crate::request::{Annotations, UserInfo};
use crate::response::Warnings;

/// The user and the options of a request.
#[derive(Clone)]
pub(crate) struct Request {
    pub user: Arc<UserInfo>,
    /// E.g. `status` or `scale`. Empty for the object itself.
    pub subresource: &'static str,
    /// If set, nothing is stored.
    pub dry_run: bool,
    pub options: Options,
    /// Warnings for the client.
    pub warnings: Warnings,
    pub annotations: Annotations,
    /// Whether the server itself makes the write, alone or as a part of a request that was
    /// admitted. Such writes skip webhooks.
    pub internal: bool,
}

/// The options as the client gave them, except for the dry run.
#[derive(Clone)]
pub(crate) enum Options {
    /// `CreateOptions` or `UpdateOptions`. A patch has these too.
    Write {
        field_manager: Option<String>,
        field_validation: Option<String>,
    },
    Delete(Box<DeleteOptions>),
}

impl Request {
    /// A request by the server itself.
    pub(crate) fn by_server() -> Self {
        Self {
            user: Arc::new(UserInfo::authenticated(
                "system:apiserver",
                &["system:masters"],
            )),
            subresource: "",
            dry_run: false,
            options: Options::Write {
                field_manager: None,
                field_validation: None,
            },
            warnings: Warnings::default(),
            annotations: Annotations::default(),
            internal: true,
        }
    }

    /// The options as an object of `meta.k8s.io/v1`. Connections have none.
    pub(crate) fn options(&self, operation: Operation) -> Option<Value> {
        let kind = match operation {
            Operation::Create => "CreateOptions",
            Operation::Update => "UpdateOptions",
            Operation::Delete => "DeleteOptions",
            Operation::Connect => return None,
        };
        let mut value = match &self.options {
            Options::Delete(options) => serde_json::to_value(options).unwrap_or_default(),
            Options::Write {
                field_manager,
                field_validation,
            } => {
                let given = [
                    ("fieldManager", field_manager),
                    ("fieldValidation", field_validation),
                ];
                given
                    .into_iter()
                    .filter_map(|(name, value)| {
                        Some((name.to_owned(), Value::from(value.clone()?)))
                    })
                    .collect()
            }
        };
        value["kind"] = kind.into();
        value["apiVersion"] = "meta.k8s.io/v1".into();
        if self.dry_run {
            value["dryRun"] = json!(["All"]);
        }
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_objects() {
        let given = Options::Write {
            field_manager: Some("kubectl".to_owned()),
            field_validation: None,
        };
        let request = Request {
            options: given,
            dry_run: true,
            ..Request::by_server()
        };
        let expected = json!({
            "kind": "UpdateOptions",
            "apiVersion": "meta.k8s.io/v1",
            "dryRun": ["All"],
            "fieldManager": "kubectl",
        });
        assert_eq!(request.options(Operation::Update), Some(expected));
        assert_eq!(request.options(Operation::Connect), None);
        let options = DeleteOptions {
            grace_period_seconds: Some(3),
            ..DeleteOptions::default()
        };
        let request = Request {
            options: Options::Delete(Box::new(options)),
            ..Request::by_server()
        };
        let expected = json!({
            "kind": "DeleteOptions",
            "apiVersion": "meta.k8s.io/v1",
            "gracePeriodSeconds": 3,
        });
        assert_eq!(request.options(Operation::Delete), Some(expected));
    }
}
