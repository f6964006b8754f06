//! The default roles and bindings, which are reconciled at each startup.

use std::sync::Arc;

use skep_registry::Registry;

use super::restore::ensure_all;
use crate::options::Error;
use crate::write::Writer;

/// Creates missing objects, and adds missing rules and subjects to existing ones.
pub(crate) async fn ensure_policy(writer: &Writer, registry: &Arc<Registry>) -> Result<(), Error> {
    ensure_all(
        writer,
        registry,
        skep_rbac::cluster_roles(),
        skep_rbac::repair_cluster_role,
    )
    .await?;
    ensure_all(
        writer,
        registry,
        skep_rbac::cluster_role_bindings(),
        skep_rbac::repair_binding,
    )
    .await?;
    ensure_all(writer, registry, skep_rbac::roles(), skep_rbac::repair_role).await?;
    ensure_all(
        writer,
        registry,
        skep_rbac::role_bindings(),
        skep_rbac::repair_binding,
    )
    .await
}
