//! The history of client requests and responses.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::linearizable::{self, Effect, Operation};

/// A value, or that the key does not exist.
pub(crate) type Value = Option<String>;

/// The operations of all clients, by key.
#[derive(Default)]
pub(crate) struct History {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Moves on with each call and each answer.
    time: u64,
    operations: BTreeMap<&'static str, Vec<Operation>>,
}

impl State {
    fn tick(&mut self) -> u64 {
        self.time += 1;
        self.time
    }
}

/// A recorded call.
pub(crate) struct Call {
    key: &'static str,
    called: u64,
    /// The place among the operations on the key, if it can have an effect without an answer.
    at: Option<usize>,
}

impl History {
    /// Records a call. Without an answer, it may have its effect at any time, or never. `None` if
    /// it has none.
    pub(crate) fn called(&self, key: &'static str, effect: Option<Effect>) -> Call {
        let mut state = self.state.lock();
        let called = state.tick();
        let operations = state.operations.entry(key).or_default();
        let at = operations.len();
        if let Some(effect) = effect.clone() {
            operations.push(Operation {
                called,
                answered: None,
                effect,
            });
        }
        Call {
            key,
            called,
            at: effect.map(|_| at),
        }
    }

    /// Records the answer to a call.
    pub(crate) fn answered(&self, call: &Call, effect: Effect) {
        let mut state = self.state.lock();
        let answered = Some(state.tick());
        let operation = Operation {
            called: call.called,
            answered,
            effect,
        };
        let operations = state.operations.entry(call.key).or_default();
        match call.at.and_then(|at| operations.get_mut(at)) {
            Some(recorded) => *recorded = operation,
            None => operations.push(operation),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().operations.values().map(Vec::len).sum()
    }

    /// Checks every key by itself: linearizability is local.
    pub(crate) fn check(&self) -> Result<(), String> {
        for (key, operations) in &self.state.lock().operations {
            linearizable::check(operations).map_err(|reason| format!("key {key}: {reason}"))?;
        }
        Ok(())
    }
}
