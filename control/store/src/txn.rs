//! Validation of transactions, and evaluation of their comparisons.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::{Compare, CompareOp, CompareTarget, KeyValue, Op, Refusal, Txn};

/// How much of the store's reserve a write may use, when the disk or the quota is nearly full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Urgency {
    /// None of it.
    Ordinary,
    /// Half: the writes of controllers and nodes, which keep existing workloads running.
    System,
    /// As much as a deletion: Leases and revocations.
    Vital,
}

impl Urgency {
    /// A key that is never written.
    const fn key(self) -> Option<&'static [u8]> {
        match self {
            Self::Ordinary => None,
            Self::System => Some(b"/skep/urgency/system"),
            Self::Vital => Some(b"/skep/urgency/vital"),
        }
    }
}

impl Txn {
    /// Checks that the transaction is valid, whatever the store contains.
    ///
    /// # Errors
    /// [`Refusal::DuplicateKey`] (deletes may overlap) or [`Refusal::EmptyKey`].
    pub fn check(&self) -> Result<(), Refusal> {
        check_branch(&self.success)?;
        check_branch(&self.failure)
    }

    /// The steps after the comparisons.
    pub(crate) fn branch(&self, succeeded: bool) -> &[Op] {
        if succeeded {
            &self.success
        } else {
            &self.failure
        }
    }

    /// Whether the transaction can add data. If not, it is allowed on a nearly full disk.
    #[must_use]
    pub fn puts(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|op| match op {
            Op::Put { .. } | Op::Update { .. } => true,
            Op::Txn(txn) => txn.puts(),
            Op::Delete { .. } | Op::Range(_) => false,
        })
    }

    /// Marks the transaction as one that may use the store's reserve. The mark is a condition that
    /// always holds, so it passes through etcd's protocol, and older members ignore it.
    #[must_use]
    pub fn with_urgency(mut self, urgency: Urgency) -> Self {
        self.compare.extend(urgency.key().map(|key| Compare {
            key: Bytes::from_static(key),
            target: CompareTarget::ModRevision(0),
            op: CompareOp::Equal,
        }));
        self
    }

    /// The mark of [`Txn::with_urgency`].
    #[must_use]
    pub fn urgency(&self) -> Urgency {
        let last = self.compare.last().map(|compare| &compare.key[..]);
        [Urgency::Vital, Urgency::System]
            .into_iter()
            .find(|urgency| urgency.key() == last)
            .unwrap_or(Urgency::Ordinary)
    }

    /// The total size of the keys and values.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let ops = self.success.iter().chain(&self.failure).map(|op| match op {
            Op::Put { key, value, .. } => key.len() + value.len() + size_of::<i64>(),
            Op::Update { key, value, .. } => key.len() + len(value) + size_of::<i64>(),
            Op::Delete { start, end } => start.len() + len(end),
            Op::Range(range) => range.start.len() + len(&range.end),
            Op::Txn(txn) => txn.bytes(),
        });
        self.compare.iter().map(Compare::bytes).sum::<usize>() + ops.sum::<usize>()
    }
}

impl Compare {
    fn bytes(&self) -> usize {
        let value = |target: &CompareTarget| match target {
            CompareTarget::Value(value) => value.len(),
            _ => size_of::<u64>(),
        };
        self.key.len()
            + match &self.target {
                CompareTarget::Each { end, target } => end.len() + value(target),
                target => value(target),
            }
    }
}

fn check_branch(ops: &[Op]) -> Result<(), Refusal> {
    // Most branches have one step, which cannot conflict.
    if let [
        Op::Put { key, .. }
        | Op::Delete {
            start: key,
            end: None,
        },
    ] = ops
    {
        return if key.is_empty() {
            Err(Refusal::EmptyKey)
        } else {
            Ok(())
        };
    }
    writes(ops).map(|_| ())
}

/// The possible writes of a branch, each with the index of its step.
#[derive(Default)]
struct Writes<'a> {
    puts: BTreeMap<&'a Bytes, usize>,
    deletes: Vec<(&'a Bytes, Option<&'a Bytes>, usize)>,
}

fn writes(ops: &[Op]) -> Result<Writes<'_>, Refusal> {
    let is_empty = |op: &Op| match op {
        Op::Put { key, .. } | Op::Update { key, .. } => key.is_empty(),
        Op::Delete { start, end } => end.is_none() && start.is_empty(),
        Op::Range(_) | Op::Txn(_) => false,
    };
    if ops.iter().any(is_empty) {
        return Err(Refusal::EmptyKey);
    }
    let mut all = Writes::default();
    for (step, op) in ops.iter().enumerate() {
        match op {
            Op::Put { key, .. } | Op::Update { key, .. } => all.put(key, step)?,
            Op::Delete { start, end } => all.deletes.push((start, end.as_ref(), step)),
            Op::Range(_) => {}
            // Only one branch runs, so the two may write the same keys.
            Op::Txn(txn) => {
                for branch in [writes(&txn.success)?, writes(&txn.failure)?] {
                    branch
                        .puts
                        .into_keys()
                        .try_for_each(|key| all.put(key, step))?;
                    all.deletes.extend(
                        branch
                            .deletes
                            .into_iter()
                            .map(|(start, end, _)| (start, end, step)),
                    );
                }
            }
        }
    }
    match all
        .deletes
        .iter()
        .find(|(start, end, step)| all.has_other_put(start, *end, *step))
    {
        Some((start, ..)) => Err(Refusal::DuplicateKey {
            key: (*start).clone(),
        }),
        None => Ok(all),
    }
}

impl<'a> Writes<'a> {
    fn put(&mut self, key: &'a Bytes, step: usize) -> Result<(), Refusal> {
        match self.puts.insert(key, step) {
            Some(other) if other != step => Err(Refusal::DuplicateKey { key: key.clone() }),
            _ => Ok(()),
        }
    }

    /// Whether another step puts a key of a range.
    fn has_other_put(&self, start: &Bytes, end: Option<&Bytes>, step: usize) -> bool {
        let other = |(_, by): (&&Bytes, &usize)| *by != step;
        match end {
            None => self.puts.get_key_value(start).is_some_and(other),
            Some(end) if end.as_ref() == b"\0" => self.puts.range::<Bytes, _>(start..).any(other),
            Some(end) => start < end && self.puts.range::<Bytes, _>(start..end).any(other),
        }
    }
}

impl CompareOp {
    fn holds<T: Ord>(self, stored: &T, given: &T) -> bool {
        match self {
            CompareOp::Equal => stored == given,
            CompareOp::NotEqual => stored != given,
            CompareOp::Greater => stored > given,
            CompareOp::Less => stored < given,
        }
    }
}

impl CompareTarget {
    /// Compares with the stored version. `stored` needs its value only if the value is compared.
    pub(crate) fn holds(&self, op: CompareOp, stored: Option<&KeyValue>) -> bool {
        match self {
            CompareTarget::Version(given) => op.holds(&stored.map_or(0, |kv| kv.version), given),
            CompareTarget::CreateRevision(given) => {
                op.holds(&stored.map_or(0, |kv| kv.create_revision), given)
            }
            CompareTarget::ModRevision(given) => {
                op.holds(&stored.map_or(0, |kv| kv.mod_revision), given)
            }
            CompareTarget::Lease(given) => op.holds(&stored.map_or(0, |kv| kv.lease), given),
            CompareTarget::Value(given) => stored.is_some_and(|kv| op.holds(&kv.value, given)),
            CompareTarget::Each { target, .. } => target.holds(op, stored),
        }
    }
}
