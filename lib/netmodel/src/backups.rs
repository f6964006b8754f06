//! Which Services are the backups of which. A Service that uses linked clusters has the derived
//! Service of its own name in that role.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Service;
use skep_balancing::{Clusters, derived_name, is_derived_name, parse_backup};

use crate::ObjectName;

/// The Services that share one backup. Those whose names sort after these have no backup, and get
/// an Event.
#[doc(alias = "limit")]
pub(crate) const BACKUP_USERS_MAX: usize = 256;

/// The backups that Services name, in both directions.
#[derive(Debug, Default)]
pub struct Backups {
    named: BTreeMap<ObjectName, ObjectName>,
    users: BTreeMap<ObjectName, BTreeSet<ObjectName>>,
}

impl Backups {
    /// Records a Service, or with `None` its removal. Returns the Services whose backups may have
    /// changed.
    pub fn set(&mut self, name: &ObjectName, service: Option<&Service>) -> Vec<ObjectName> {
        let annotations = service.and_then(|service| service.metadata.annotations.as_ref());
        let backup = annotations.and_then(|all| match Clusters::parse(all) {
            Ok(Some(_)) => (!is_derived_name(&name.name)).then(|| derived_name(&name.name)),
            _ => parse_backup(all).ok()?.map(str::to_owned),
        });
        let backup = backup
            .filter(|backup| *backup != name.name)
            .map(|it| ObjectName::new(&name.namespace, it));
        if self.named.get(name) == backup.as_ref() {
            return Vec::new();
        }

        // The user just beyond the limit moves up if this one leaves, and is displaced if this one
        // joins.
        let mut changed = vec![name.clone()];
        if let Some(former) = self.named.remove(name)
            && let Some(mut users) = self.users.remove(&former)
        {
            changed.extend(users.iter().nth(BACKUP_USERS_MAX).cloned());
            users.remove(name);
            self.users
                .extend((!users.is_empty()).then_some((former, users)));
        }
        if let Some(backup) = backup {
            let users = self.users.entry(backup.clone()).or_default();
            users.insert(name.clone());
            changed.extend(users.iter().nth(BACKUP_USERS_MAX).cloned());
            self.named.insert(name.clone(), backup);
        }
        changed
    }

    /// A Service's backup.
    pub fn of(&self, service: &ObjectName) -> Option<&ObjectName> {
        self.named
            .get(service)
            .filter(|backup| self.users(backup).any(|user| user == service))
    }

    /// The Services that have this backup.
    pub fn users(&self, backup: &ObjectName) -> impl Iterator<Item = &ObjectName> + use<'_> {
        self.users
            .get(backup)
            .into_iter()
            .flatten()
            .take(BACKUP_USERS_MAX)
    }

    /// The Services that name a backup.
    pub fn services(&self) -> impl Iterator<Item = &ObjectName> {
        self.named.keys()
    }

    /// Whether a Service names a backup that has too many users.
    pub(crate) fn is_refused(&self, service: &ObjectName) -> bool {
        self.named.contains_key(service) && self.of(service).is_none()
    }
}
