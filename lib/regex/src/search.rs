//! Pike's algorithm (<https://swtch.com/~rsc/regexp/regexp2.html>), at one step for each state that
//! it visits. The engines of `regex-automata` can neither count their work nor be stopped.

use std::cell::RefCell;
use std::ops::Range;

use regex_automata::nfa::thompson::{NFA, State};
use regex_automata::util::primitives::StateID;

use crate::budget::{Budget, Exhausted};
use crate::compile::Regex;

const GROUPS: usize = 10;
const SEARCH_STEPS: usize = 4;
/// A Unicode word boundary takes two table lookups.
const LOOK_STEPS: usize = 4;

/// The text of a match, and of its first nine groups. A group that took no part is empty.
pub type Groups<'t> = [&'t str; GROUPS];

thread_local! {
    /// Reused, so that a short search costs little however large the automaton is.
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

#[derive(Clone, Copy, PartialEq)]
enum Goal {
    AnyMatch,
    Range,
    Groups,
}

/// One way through the automaton.
#[derive(Clone, Copy)]
struct Thread {
    state: StateID,
    start: usize,
    /// The index of its last [`Boundary`], or `usize::MAX`.
    boundary: usize,
}

/// The start or the end of a group.
struct Boundary {
    slot: usize,
    at: usize,
    previous: usize,
}

#[derive(Default)]
struct Scratch {
    /// The threads at the current position, the preferred one last.
    stack: Vec<Thread>,
    /// The threads at the next position, the preferred one first.
    next: Vec<Thread>,
    /// The last round in which each state was visited. Each position is a round.
    visited: Vec<u64>,
    round: u64,
}

struct Search<'a> {
    nfa: &'a NFA,
    text: &'a [u8],
    goal: Goal,
    boundaries: Vec<Boundary>,
}

impl Regex {
    /// Whether the text has a match.
    ///
    /// # Errors
    /// The budget ends before the answer is known.
    pub fn is_match(&self, text: &[u8], budget: &mut Budget) -> Result<bool, Exhausted> {
        Ok(self.search(text, Goal::AnyMatch).run(0, budget)?.is_some())
    }

    /// The first `count_max` matches that do not overlap.
    ///
    /// # Errors
    /// The budget ends before the answer is known.
    pub fn find(
        &self,
        text: &str,
        count_max: usize,
        budget: &mut Budget,
    ) -> Result<Vec<Range<usize>>, Exhausted> {
        let mut search = self.search(text.as_bytes(), Goal::Range);
        let mut all = Vec::<Range<_>>::new();
        let mut from = 0;
        while all.len() < count_max
            && let Some((Thread { start, .. }, end)) = search.run(from, budget)?
        {
            // An empty match directly after another match does not count.
            if all.last().is_none_or(|last| last.end < end) {
                all.push(start..end);
            }
            from = end + usize::from(start == end);
        }
        Ok(all)
    }

    /// The groups of the first match.
    ///
    /// # Errors
    /// The budget ends before the answer is known.
    pub fn groups<'t>(
        &self,
        text: &'t str,
        budget: &mut Budget,
    ) -> Result<Option<Groups<'t>>, Exhausted> {
        let mut search = self.search(text.as_bytes(), Goal::Groups);
        let Some((thread, _)) = search.run(0, budget)? else {
            return Ok(None);
        };
        let mut slots = [[None; 2]; GROUPS];
        let all = &search.boundaries;
        for boundary in std::iter::successors(all.get(thread.boundary), |it| all.get(it.previous)) {
            slots[boundary.slot / 2][boundary.slot % 2].get_or_insert(boundary.at);
        }
        Ok(Some(
            slots
                .map(|[start, end]| text.get(start?..end?))
                .map(Option::unwrap_or_default),
        ))
    }

    fn search<'a>(&'a self, text: &'a [u8], goal: Goal) -> Search<'a> {
        Search {
            nfa: &self.0,
            text,
            goal,
            boundaries: Vec::new(),
        }
    }
}

impl Search<'_> {
    /// The preferred one of the leftmost matches, and its end.
    fn run(
        &mut self,
        from: usize,
        budget: &mut Budget,
    ) -> Result<Option<(Thread, usize)>, Exhausted> {
        budget.spend(SEARCH_STEPS)?;
        SCRATCH.with_borrow_mut(|scratch| {
            scratch
                .visited
                .resize(scratch.visited.len().max(self.nfa.states().len()), 0);
            scratch.next.clear();
            let mut found = None;
            for at in from..=self.text.len() {
                let may_start =
                    found.is_none() && (at == 0 || !self.nfa.is_always_start_anchored());
                if (!may_start && scratch.next.is_empty())
                    || (found.is_some() && self.goal == Goal::AnyMatch)
                {
                    break;
                }
                budget.spend(1)?;
                scratch.stack.clear();
                let splits_char =
                    self.nfa.is_utf8() && at > 0 && matches!(self.text.get(at), Some(0x80..0xC0));
                if may_start && !splits_char {
                    scratch.stack.push(Thread {
                        state: self.nfa.start_anchored(),
                        start: at,
                        boundary: usize::MAX,
                    });
                }
                scratch.stack.extend(scratch.next.drain(..).rev());
                found = self
                    .advance(scratch, at, budget)?
                    .map(|thread| (thread, at))
                    .or(found);
            }
            Ok(found)
        })
    }

    /// Moves the threads past the byte at `at`, up to the first one that has matched.
    fn advance(
        &mut self,
        scratch: &mut Scratch,
        at: usize,
        budget: &mut Budget,
    ) -> Result<Option<Thread>, Exhausted> {
        scratch.round += 1;
        let Scratch {
            stack,
            next,
            visited,
            round,
        } = scratch;
        let byte = self.text.get(at).copied();
        while let Some(thread) = stack.pop() {
            budget.spend(1)?;
            if std::mem::replace(&mut visited[thread.state.as_usize()], *round) == *round {
                continue;
            }
            let to = |state| Thread { state, ..thread };
            match self.nfa.state(thread.state) {
                State::ByteRange { trans } => {
                    next.extend(
                        byte.filter(|it| trans.matches_byte(*it))
                            .map(|_| to(trans.next)),
                    );
                }
                State::Sparse(sparse) => next.extend(byte.and_then(|byte| {
                    let trans = sparse
                        .transitions
                        .get(sparse.transitions.partition_point(|it| it.end < byte))?;
                    trans.matches_byte(byte).then(|| to(trans.next))
                })),
                State::Dense(dense) => {
                    next.extend(byte.and_then(|byte| dense.matches_byte(byte)).map(to));
                }
                State::Look { look, next } => {
                    budget.spend(LOOK_STEPS)?;
                    stack.extend(
                        self.nfa
                            .look_matcher()
                            .matches(*look, self.text, at)
                            .then(|| to(*next)),
                    );
                }
                State::Union { alternates } => {
                    budget.spend(alternates.len())?;
                    stack.extend(alternates.iter().rev().copied().map(to));
                }
                State::BinaryUnion { alt1, alt2 } => stack.extend([to(*alt2), to(*alt1)]),
                State::Capture { next, slot, .. }
                    if self.goal == Goal::Groups && slot.as_usize() < 2 * GROUPS =>
                {
                    stack.push(Thread {
                        boundary: self.boundaries.len(),
                        ..to(*next)
                    });
                    self.boundaries.push(Boundary {
                        slot: slot.as_usize(),
                        at,
                        previous: thread.boundary,
                    });
                }
                State::Capture { next, .. } => stack.push(to(*next)),
                State::Fail => {}
                State::Match { .. } => return Ok(Some(thread)),
            }
        }
        Ok(None)
    }
}
