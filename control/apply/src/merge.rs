//! The effect of updates and applied configurations on an object and its managed fields.

use std::fmt::Write as _;
use std::sync::LazyLock;

use jiff::Timestamp;
use serde_json::{Map, Value};
use skep_schema::ObjectShape;

use crate::element::{Element, path_text};
use crate::managers::{ManagerId, Managers, Operation, Owned};
use crate::set::Set;
use crate::typed::{self, Changes, ValidationError};

/// Fields that have no owner: those that identify the object, and those that the server maintains.
static UNOWNED: LazyLock<Set> = LazyLock::new(|| {
    Set::of_fields(&[
        "apiVersion",
        "kind",
        "metadata",
        "metadata.name",
        "metadata.namespace",
        "metadata.creationTimestamp",
        "metadata.selfLink",
        "metadata.uid",
        "metadata.clusterName",
        "metadata.generation",
        "metadata.managedFields",
        "metadata.resourceVersion",
    ])
});

/// The owner of existing fields when an object is first applied.
const BEFORE_FIRST_APPLY: &str = "before-first-apply";

/// Once the conflicts that server-side apply reports have this length, further ones are left out.
#[doc(alias = "limit")]
const CONFLICTS_BYTES_MAX: usize = 256 << 10;

/// A kind of object.
#[derive(Clone, Copy)]
pub struct Kind<'a> {
    /// The shape of the objects.
    pub shape: &'a ObjectShape,
    /// The version of the request, e.g. `apps/v1`.
    pub api_version: &'a str,
    /// Fields that the resource or subresource does not write.
    pub reset: &'a Set,
    /// Whether a version is served. Managers of other versions are removed.
    pub is_served: &'a dyn Fn(&str) -> bool,
}

/// The manager that writes.
#[derive(Clone, Copy, Debug)]
pub struct Writer<'a> {
    /// The manager's name.
    pub name: &'a str,
    /// The written subresource. Empty for the object itself.
    pub subresource: &'a str,
    /// The time of the write.
    pub now: Timestamp,
}

/// A field that another manager owns with a different value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Conflict {
    /// The owner.
    pub manager: ManagerId,
    /// The path of the field.
    pub path: Vec<Element>,
}

impl Conflict {
    /// The field, e.g. `.spec.replicas`.
    #[must_use]
    pub fn field(&self) -> String {
        path_text(&self.path)
    }
}

/// Why a configuration cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The configuration does not match the kind's shape.
    Invalid(Vec<ValidationError>),
    /// Other managers own fields that the configuration changes.
    Conflicts(Vec<Conflict>),
}

/// Formats all conflicts, grouped by manager.
#[must_use]
pub fn conflicts_text(conflicts: &[Conflict]) -> String {
    if let [one] = conflicts {
        return format!(
            "Apply failed with 1 conflict: conflict with {}: {}",
            one.manager,
            one.field()
        );
    }
    let mut text = format!("Apply failed with {} conflicts:", conflicts.len());
    let mut last = None;
    for conflict in conflicts {
        if last != Some(&conflict.manager) {
            let space = if last.is_none() { " " } else { "\n" };
            // Writing to a string cannot fail.
            let _ = write!(text, "{space}conflicts with {}:", conflict.manager);
            last = Some(&conflict.manager);
        }
        let _ = write!(text, "\n- {}", conflict.field());
    }
    text
}

impl Writer<'_> {
    fn id(&self, operation: Operation, api_version: &str) -> ManagerId {
        ManagerId {
            name: if self.name.is_empty() {
                "unknown".to_owned()
            } else {
                self.name.to_owned()
            },
            operation,
            api_version: if operation == Operation::Apply {
                String::new()
            } else {
                api_version.to_owned()
            },
            subresource: self.subresource.to_owned(),
        }
    }

    /// Timestamps are written in whole seconds.
    fn time(&self) -> Option<Timestamp> {
        Timestamp::from_second(self.now.as_second()).ok()
    }
}

impl Managers {
    /// Tracks an update from `old` to `new`. The writer becomes the only owner of the fields that
    /// changed.
    pub fn update(&mut self, kind: &Kind<'_>, writer: &Writer<'_>, old: &Value, new: &Value) {
        self.change(kind, writer, typed::compare(kind.shape, old, new));
    }

    /// Tracks a creation. The writer owns the fields that the JSON text sets. For `built_in`, see
    /// [`typed::created`].
    pub fn create(&mut self, kind: &Kind<'_>, writer: &Writer<'_>, new: &[u8], built_in: bool) {
        let added = typed::created(kind.shape, new, built_in);
        self.change(
            kind,
            writer,
            Changes {
                added,
                ..Changes::default()
            },
        );
    }

    fn change(&mut self, kind: &Kind<'_>, writer: &Writer<'_>, changes: Changes) {
        self.reconcile_versions(kind);
        let changes = changes.without(kind.reset);
        if changes.is_empty() {
            return;
        }
        self.disown(&changes, None);
        let mut set = match changes {
            Changes {
                added, modified, ..
            } if modified.is_empty() => added,
            Changes {
                added, modified, ..
            } => modified.union(&added),
        };
        set.subtract(&UNOWNED);
        if !set.is_empty() {
            let id = writer.id(Operation::Update, kind.api_version);
            if let Some(current) = self.0.remove(&id) {
                set = current.set.union(&set);
            }
            let owned = Owned {
                api_version: kind.api_version.to_owned(),
                set,
                time: writer.time(),
            };
            self.0.insert(id, owned);
        }
        self.cap_updates();
    }

    /// Merges a configuration into the live object. The manager then owns exactly the fields in it.
    /// Fields that it owned before and that no manager owns now are removed.
    ///
    /// # Errors
    /// [`Refusal::Invalid`] if the configuration does not match the kind's shape. Without `force`,
    /// [`Refusal::Conflicts`] if it changes fields that other managers own.
    pub fn apply(
        &mut self,
        kind: &Kind<'_>,
        writer: &Writer<'_>,
        live: &Value,
        config: &Value,
        force: bool,
    ) -> Result<Value, Refusal> {
        self.apply_allowing(kind, writer, live, config, (!force).then(Set::new).as_ref())
    }

    /// `allowed` has the fields that can be taken from other managers. `None` stands for all.
    pub(crate) fn apply_allowing(
        &mut self,
        kind: &Kind<'_>,
        writer: &Writer<'_>,
        live: &Value,
        config: &Value,
        allowed: Option<&Set>,
    ) -> Result<Value, Refusal> {
        let errors = typed::check(kind.shape, config);
        if !errors.is_empty() {
            return Err(Refusal::Invalid(errors));
        }
        self.reconcile_versions(kind);
        if self.is_empty() {
            let before = Writer {
                name: BEFORE_FIRST_APPLY,
                subresource: "",
                now: writer.now,
            };
            self.update(kind, &before, &Value::Object(Map::new()), live);
        }
        let id = writer.id(Operation::Apply, kind.api_version);
        let last = self
            .0
            .remove(&id)
            .map(|owned| owned.set)
            .unwrap_or_default();
        let mut set = typed::fields(kind.shape, config);
        set.prune(kind.reset);
        let owned = Owned {
            api_version: kind.api_version.to_owned(),
            set,
            time: writer.time(),
        };
        self.0.insert(id.clone(), owned);
        let mut merged = typed::merge(kind.shape, live, config);
        if !last.is_empty() {
            // Lists and maps that the configuration sets to empty must stay even if pruning emptied
            // them.
            merged = typed::merge(kind.shape, &self.pruned(kind, &merged, &last), config);
        }
        let changes = typed::compare(kind.shape, live, &merged).without(kind.reset);
        let conflicts = allowed
            .map(|allowed| self.conflicts(&changes, &id, allowed))
            .unwrap_or_default();
        if !conflicts.is_empty() {
            return Err(Refusal::Conflicts(conflicts));
        }
        self.disown(&changes, Some(&id));
        if let Some(owned) = self.0.get_mut(&id) {
            owned.set.subtract(&UNOWNED);
        }
        self.0.retain(|_, owned| !owned.set.is_empty());
        Ok(merged)
    }

    /// Removes managers of versions that are not served, and adapts the others to a changed schema.
    fn reconcile_versions(&mut self, kind: &Kind<'_>) {
        self.0.retain(|_, owned| {
            owned.api_version == kind.api_version || (kind.is_served)(&owned.api_version)
        });
        for owned in self.0.values_mut() {
            owned.set.reconcile(&kind.shape.shapes, kind.shape.root);
        }
    }

    fn conflicts(&self, changes: &Changes, applier: &ManagerId, allowed: &Set) -> Vec<Conflict> {
        let mut set = changes.modified.union(&changes.added);
        set.subtract(allowed);
        let mut conflicts = Vec::new();
        let mut bytes = 0;
        for (id, owned) in self.0.iter().filter(|(id, _)| *id != applier) {
            owned.set.intersection(&set).each(&mut |path| {
                if bytes < CONFLICTS_BYTES_MAX {
                    bytes += id.to_string().len() + path_text(path).len();
                    conflicts.push(Conflict {
                        manager: id.clone(),
                        path: path.to_vec(),
                    });
                }
            });
        }
        conflicts
    }

    /// Removes changed and deleted fields from all other managers.
    fn disown(&mut self, changes: &Changes, except: Option<&ManagerId>) {
        if self.is_empty() {
            return;
        }
        let gone = changes
            .modified
            .union(&changes.added)
            .union(&changes.removed);
        for (_, owned) in self.0.iter_mut().filter(|(id, _)| Some(*id) != except) {
            owned.set.subtract(&gone);
        }
        self.0.retain(|_, owned| !owned.set.is_empty());
    }

    /// Removes from `merged` the fields that the applier set last time and no manager owns now.
    fn pruned(&self, kind: &Kind<'_>, merged: &Value, last: &Set) -> Value {
        let named = |set: &Set| set.with_named(&kind.shape.shapes, Some(kind.shape.root));
        let fields = |value: &Value| named(&typed::fields(kind.shape, value));
        let last = named(last);
        let all = fields(merged);
        let pruned = typed::remove(kind.shape, merged, &last);
        // Keep fields that other managers own, and their parents.
        let owned = self
            .0
            .values()
            .fold(Set::new(), |set, owned| set.union(&owned.set));
        let gone = all.difference(&fields(&pruned).union(&named(&owned)));
        let pruned = typed::remove(kind.shape, merged, &gone);
        // Also keep fields that were removed only with a parent that stays.
        let gone = all.difference(&fields(&pruned)).intersection(&last);
        typed::remove(kind.shape, merged, &gone)
    }
}
