//! What the probes say about the path to one node.

use std::collections::VecDeque;
use std::time::Duration;

use skep_observe::v1;

/// The rounds from which loss and latency are computed.
const WINDOW_LEN: usize = 60;
/// The size of a small probe, in bytes.
const SMALL: u32 = 64;
/// A size is too large if this many packets are lost, while a small one arrives.
const ATTEMPTS: usize = 3;

pub(super) struct Path {
    full_size: u32,
    /// The round-trip time of each recent small probe; `None` if it was lost.
    window: VecDeque<Option<Duration>>,
    /// The rounds in a row in which only the small probe was answered.
    misses: usize,
    mtu: Option<u32>,
    /// While the MTU is searched: a size that arrives, and one that does not.
    search: Option<(u32, u32)>,
}

impl Path {
    pub(super) fn new(full_size: u32) -> Self {
        Self {
            full_size,
            window: VecDeque::new(),
            misses: 0,
            mtu: None,
            search: None,
        }
    }

    /// The sizes of the next round's probes.
    pub(super) fn sizes(&self) -> Vec<u32> {
        let mut sizes = vec![SMALL, self.full_size];
        if let Some((fits, too_large)) = self.search {
            sizes.extend([fits.midpoint(too_large); ATTEMPTS]);
        }
        sizes
    }

    /// Ends a round. `answer` returns the round-trip time for a size.
    pub(super) fn record(&mut self, answer: impl Fn(u32) -> Option<Duration>) {
        let small = answer(SMALL);
        if self.window.len() == WINDOW_LEN {
            self.window.pop_front();
        }
        self.window.push_back(small);

        if answer(self.full_size).is_some() {
            self.mtu = Some(self.full_size);
            self.misses = 0;
            self.search = None;
            return;
        }
        // A round in which all is lost says nothing about sizes.
        if small.is_none() {
            return;
        }

        self.misses += 1;
        if let Some((fits, too_large)) = &mut self.search {
            let tried = fits.midpoint(*too_large);
            match answer(tried) {
                Some(_) => *fits = tried,
                None => *too_large = tried,
            }
            if *too_large <= *fits + 1 {
                self.mtu = Some(*fits);
                self.search = None;
            }
        } else if self.misses % WINDOW_LEN == ATTEMPTS {
            // The path may change, so the search is repeated.
            self.search = Some((SMALL, self.full_size));
        }
    }

    /// The row without the peer. `known_mtu` returns the MTU of the kernel's route.
    pub(super) fn row(&self, known_mtu: impl FnOnce() -> Option<u32>) -> v1::Path {
        let mut rtts = Vec::from_iter(self.window.iter().flatten());
        rtts.sort_unstable();
        let too_small = self.mtu.filter(|mtu| *mtu < self.full_size);
        v1::Path {
            probes: self.window.len() as u32,
            lost: (self.window.len() - rtts.len()) as u32,
            rtt_ms: rtts.get(rtts.len() / 2).map(|it| it.as_secs_f64() * 1e3),
            mtu: self.mtu,
            full_size: self.full_size,
            is_black_hole: too_small.is_some_and(|mtu| known_mtu().is_some_and(|it| it > mtu)),
            ..v1::Path::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `arrives` gets the number of the round, and a size.
    fn run(path: &mut Path, rounds: u32, arrives: impl Fn(u32, u32) -> bool) -> v1::Path {
        for round in 0..rounds {
            let sent = path.sizes();
            let rtt = Duration::from_millis(2);
            path.record(|size| (sent.contains(&size) && arrives(round, size)).then_some(rtt));
        }
        path.row(|| Some(1_500))
    }

    #[test]
    fn the_mtu_is_found_to_the_byte_and_follows_the_path() {
        let mut path = Path::new(1_500);
        for (mtu, rounds) in [
            (1_500, 1),
            (1_399, 15),
            (1_280, 60),
            (1_499, 60),
            (1_500, 1),
        ] {
            let row = run(&mut path, rounds, |_, size| size <= mtu);
            assert_eq!((row.mtu, row.is_black_hole), (Some(mtu), mtu < 1_500));
            assert_eq!((row.lost, row.rtt_ms), (0, Some(2.0)));
        }
    }

    #[test]
    fn a_path_whose_router_reports_its_mtu_is_no_black_hole() {
        let mut path = Path::new(1_500);
        run(&mut path, 15, |_, size| size <= 1_400);
        assert!(!path.row(|| Some(1_400)).is_black_hole);
    }

    #[test]
    fn loss_is_not_taken_for_a_small_mtu_and_is_forgotten() {
        let mut path = Path::new(1_500);
        let row = run(&mut path, 60, |round, size| match size {
            SMALL => round % 4 != 0,
            _ => round % 6 == 0,
        });
        assert_eq!((row.probes, row.lost, row.mtu), (60, 15, Some(1_500)));
        assert_eq!(run(&mut path, 60, |_, _| true).lost, 0);

        let silent = run(&mut Path::new(1_500), 30, |_, _| false);
        assert_eq!((silent.lost, silent.rtt_ms, silent.mtu), (30, None, None));
    }
}
