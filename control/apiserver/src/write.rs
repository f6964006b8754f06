//! Writes: turn an object from a client into one transaction in the store.
//!
//! Creations and updates share one loop ([`attempt`]), which admission takes part in.

use std::sync::Arc;

use skep_registry::Object;

use crate::admission::{self, Admission, Options};
use crate::object::Cached;
use crate::request::Call;
use crate::response::status::ApiError;
use crate::storage::{Storage, Target};

mod attempt;
mod bounds;
mod create;
mod delete;
mod managed_fields;
mod pacing;
mod precedence;
mod share;
mod update;

pub(crate) use create::{create, ensure_namespace};
pub(crate) use delete::{DeleteOptions, Deletion, delete};
pub(crate) use managed_fields::{FieldManager, encode_managers, with_kind, without_managed_fields};
pub(crate) use update::{Part, update};

/// Maximum attempts of a write that conflicts with others.
const ATTEMPTS_MAX: usize = 32;

/// The server state that writes need.
pub(crate) struct Writer {
    pub storage: Arc<Storage>,
    pub admission: Admission,
    pub pacing: pacing::Pacing,
    pub precedence: precedence::Precedence,
}

/// The field manager of a write, and the request that it belongs to.
#[derive(Clone)]
pub(crate) struct WriteOptions {
    pub request: admission::Request,
    /// The manager that takes ownership of changed fields.
    pub field_manager: FieldManager,
}

impl WriteOptions {
    /// Options for writes by the server itself.
    pub(crate) fn by_server() -> Self {
        let field_manager = FieldManager::Named("kube-apiserver".to_owned());
        Self {
            request: admission::Request::by_server(),
            field_manager,
        }
    }

    /// The same for a subresource.
    pub(crate) fn with_subresource(mut self, subresource: &'static str) -> Self {
        self.request.subresource = subresource;
        self
    }
}

impl Call {
    /// Options for a write by the caller. `subresource` is empty for the object itself.
    pub(crate) fn write_options(&self, subresource: &'static str, dry_run: bool) -> WriteOptions {
        let given = |name| self.query.get(name).map(str::to_owned);
        WriteOptions {
            request: admission::Request {
                user: Arc::clone(&self.user),
                subresource,
                dry_run,
                options: Options::Write {
                    field_manager: given("fieldManager"),
                    field_validation: given("fieldValidation"),
                },
                warnings: self.warnings.clone(),
                annotations: self.annotations.clone(),
                internal: false,
            },
            field_manager: FieldManager::Named(self.field_manager()),
        }
    }
}

fn decoded(target: &Target, cached: &Cached) -> Result<Box<dyn Object>, ApiError> {
    let why = || {
        ApiError::internal(&format!(
            "{} \"{}\" cannot be decoded",
            target.served.plural, target.name
        ))
    };
    cached.decode(&target.served).ok_or_else(why)
}
