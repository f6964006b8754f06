//! The order in which subjects are measured.

use std::ops::Range;

use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

/// One measurement of one subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Turn {
    /// The round, from 0; `None` for the warm-up, whose measurements do not count.
    pub round: Option<usize>,
    /// The subject's index in the benchmark's list.
    pub subject: usize,
}

/// The turns of all subjects: a warm-up, then rounds in which each has one turn, in random order. A
/// temporary disturbance of the host thus affects all subjects.
#[derive(Debug)]
pub struct Turns {
    subjects: usize,
    rounds: Range<usize>,
    order: Vec<usize>,
    round: Option<usize>,
    random: StdRng,
}

impl Turns {
    /// The turns of a number of subjects. The same seed makes the same order, with the same version
    /// of Skep.
    pub fn new(subjects: usize, rounds: usize, seed: u64) -> Turns {
        let mut turns = Turns {
            subjects,
            rounds: 0..rounds,
            order: Vec::new(),
            round: None,
            random: StdRng::seed_from_u64(seed),
        };
        turns.shuffle();
        turns
    }

    /// A seed, to be recorded in the results' settings.
    pub fn seed() -> u64 {
        // Short enough to be typed, and exact in JSON.
        rand::rng().random_range(0..1_000_000)
    }

    fn shuffle(&mut self) {
        self.order = (0..self.subjects).collect();
        self.order.shuffle(&mut self.random);
    }
}

impl Iterator for Turns {
    type Item = Turn;

    fn next(&mut self) -> Option<Turn> {
        if self.order.is_empty() {
            self.round = Some(self.rounds.next()?);
            self.shuffle();
        }
        let subject = self.order.pop()?;
        Some(Turn {
            round: self.round,
            subject,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::{Turn, Turns};

    #[test]
    fn each_subject_has_a_turn_in_each_round() {
        let turns: Vec<Turn> = Turns::new(4, 20, 7).collect();
        assert_eq!(turns.len(), 4 + 4 * 20);
        let rounds = [None].into_iter().chain((0..20).map(Some));
        let mut orders = Vec::new();
        for (round, turns) in rounds.zip(turns.chunks(4)) {
            assert!(turns.iter().all(|turn| turn.round == round));
            let order: Vec<usize> = turns.iter().map(|turn| turn.subject).collect();
            let mut sorted = order.clone();
            sorted.sort_unstable();
            assert_eq!(sorted, [0, 1, 2, 3]);
            orders.push(order);
        }
        orders.sort();
        orders.dedup();
        assert!(orders.len() > 5, "the order is random");
    }

    #[test]
    fn the_seed_decides() {
        assert!(Turns::new(9, 9, 1).eq(Turns::new(9, 9, 1)));
        assert!(!Turns::new(9, 9, 1).eq(Turns::new(9, 9, 2)));
        assert_eq!(Turns::new(0, 9, 1).next(), None);
    }
}
