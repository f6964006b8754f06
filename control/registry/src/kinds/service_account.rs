//! ServiceAccount.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ObjectReference, ServiceAccount};

use crate::kind::Kind;
use crate::strategy::{Cell, Column, Subresource};
use crate::table;
use crate::warning;

pub(crate) struct ServiceAccounts;

impl Kind for ServiceAccounts {
    type Object = ServiceAccount;

    const RETURNS_DELETED: bool = true;
    const SHORT_NAMES: &'static [&'static str] = &["sa"];
    const SUBRESOURCES: &'static [Subresource] = &[Subresource::Token];
    const COLUMNS: &'static [Column] = &[
        table::NAME,
        table::number("Secrets", "Number of mountable secrets."),
        table::AGE,
    ];

    /// Only the names of the Secrets count.
    fn prepare_for_create(object: &mut ServiceAccount) {
        for secret in object.secrets.iter_mut().flatten() {
            *secret = ObjectReference {
                name: secret.name.take(),
                ..ObjectReference::default()
            };
        }
    }

    fn prepare_for_update(new: &mut ServiceAccount, _old: &ServiceAccount) {
        Self::prepare_for_create(new);
    }

    fn warnings(new: &ServiceAccount, old: Option<&ServiceAccount>) -> Vec<String> {
        warning::service_account(new, old)
    }

    fn row(object: &ServiceAccount, now: Timestamp) -> Vec<Cell> {
        let secrets = object.secrets.iter().flatten().count();
        vec![
            table::name(&object.metadata),
            Cell::from(secrets),
            table::age(&object.metadata, now),
        ]
    }
}
