//! Checks whether there is an order of the operations on one key in which each of them takes effect
//! at one moment between its call and its answer.
//!
//! This is the search of Wing and Gong with Lowe's memory of visited states. It is fast here,
//! because each value is written once, and every answer says which value was there before.

use std::collections::{BTreeSet, HashSet};

use crate::history::Value;

/// An operation of a client on a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Operation {
    pub(crate) called: u64,
    /// `None` if the client never got an answer.
    pub(crate) answered: Option<u64>,
    pub(crate) effect: Effect,
}

/// An operation's effect on the value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    /// The operation found one value and left another, or the same.
    Known { before: Value, after: Value },
    /// Writes a value, if it takes effect.
    Write(Value),
    /// Writes a value if it takes effect and finds the expected one.
    Swap { expected: Value, new: Value },
}

impl Effect {
    /// The value after the operation. `None` if the operation cannot happen now.
    fn apply(&self, value: &Value) -> Option<Value> {
        match self {
            Effect::Known { before, after } => (before == value).then(|| after.clone()),
            Effect::Write(new) => Some(new.clone()),
            // Without the expected value nothing happens, which is the same as never.
            Effect::Swap { expected, new } => (expected == value).then(|| new.clone()),
        }
    }

    fn written(&self) -> &Value {
        match self {
            Effect::Known { after, .. } => after,
            Effect::Write(new) | Effect::Swap { new, .. } => new,
        }
    }
}

/// A set of operations, by position.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Done(Vec<u64>);

impl Done {
    fn has(&self, at: usize) -> bool {
        self.0
            .get(at / 64)
            .is_some_and(|word| word & (1 << (at % 64)) != 0)
    }

    fn with(&self, at: usize) -> Done {
        let mut done = self.clone();
        done.0.resize(done.0.len().max(at / 64 + 1), 0);
        done.0[at / 64] |= 1 << (at % 64);
        done
    }
}

/// Checks the operations on one key, which does not exist at first. The error says where no order
/// leads on.
pub(crate) fn check(operations: &[Operation]) -> Result<(), String> {
    let operations = relevant(operations);
    let mut visited = HashSet::new();
    let mut open = vec![(Done::default(), None, 0)];
    let mut furthest = (0, None, None);
    while let Some((done, value, count)) = open.pop() {
        let waiting = || {
            operations
                .iter()
                .enumerate()
                .filter(|(at, _)| !done.has(*at))
                .map(|(_, operation)| operation)
        };
        // An operation can be the next one if no other one was answered before its call.
        let Some(first) = waiting()
            .filter(|operation| operation.answered.is_some())
            .min_by_key(|op| op.answered)
        else {
            return Ok(());
        };
        if count >= furthest.0 {
            furthest = (count, value.clone(), Some(first.clone()));
        }
        for (at, operation) in operations.iter().enumerate() {
            if done.has(at) || Some(operation.called) > first.answered {
                continue;
            }
            if let Some(after) = operation.effect.apply(&value) {
                let next = done.with(at);
                if visited.insert((next.clone(), after.clone())) {
                    open.push((next, after, count + 1));
                }
            }
        }
    }
    let (count, value, next) = furthest;
    Err(format!(
        "after {count} of {} operations, the value is {value:?}, and this does not fit: {next:?}",
        operations.len()
    ))
}

/// Leaves out writes without an answer whose value nobody ever found. They may not have happened,
/// and every answer would show them if they mattered.
fn relevant(operations: &[Operation]) -> Vec<Operation> {
    let found: BTreeSet<&Value> = operations
        .iter()
        .filter_map(|operation| match &operation.effect {
            Effect::Known { before, .. } => Some(before),
            Effect::Swap { expected, .. } => Some(expected),
            Effect::Write(_) => None,
        })
        .collect();
    let matters = |operation: &&Operation| {
        operation.answered.is_some() || found.contains(operation.effect.written())
    };
    operations.iter().filter(matters).cloned().collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::{Effect, Operation, check};

    fn operation(called: u64, answered: impl Into<Option<u64>>, effect: Effect) -> Operation {
        Operation {
            called,
            answered: answered.into(),
            effect,
        }
    }

    fn known(before: &str, after: &str) -> Effect {
        let value = |text: &str| (!text.is_empty()).then(|| text.to_owned());
        Effect::Known {
            before: value(before),
            after: value(after),
        }
    }

    #[test]
    fn concurrent_operations_have_any_order() {
        check(&[
            operation(1, 10, known("b", "a")),
            operation(2, 9, known("", "b")),
            operation(3, 4, known("", "")),
        ])
        .unwrap();
    }

    #[test]
    fn an_old_value_is_noticed() {
        let writes = [
            operation(1, 2, known("", "a")),
            operation(3, 4, known("a", "b")),
        ];
        let stale = operation(5, 6, known("a", "a"));
        assert!(
            check(&[writes.as_slice(), std::slice::from_ref(&stale)].concat())
                .unwrap_err()
                .contains("\"b\"")
        );
        check(&[writes.as_slice(), &[Operation { called: 3, ..stale }]].concat()).unwrap();
    }

    #[test]
    fn an_unanswered_write_may_happen_late_or_never() {
        let late = operation(1, None, Effect::Write(Some("a".to_owned())));
        let read = |called, value| operation(called, called + 1, known(value, value));
        check(&[late.clone(), read(2, ""), read(4, "")]).unwrap();
        check(&[late.clone(), read(2, ""), read(4, "a")]).unwrap();
        check(&[late, read(2, "a"), read(4, "")]).unwrap_err();
    }

    #[test]
    fn an_unanswered_swap_needs_the_expected_value() {
        let swap = |expected: &str| {
            operation(
                3,
                None,
                Effect::Swap {
                    expected: Some(expected.to_owned()),
                    new: Some("b".to_owned()),
                },
            )
        };
        let write = operation(1, 2, known("", "a"));
        let read = operation(4, 5, known("b", "b"));
        check(&[write.clone(), swap("a"), read.clone()]).unwrap();
        check(&[write, swap("c"), read]).unwrap_err();
    }
}
