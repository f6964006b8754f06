use std::collections::BTreeSet;

use proptest::prelude::*;
use serde_json::json;
use skep_codec::from_value;

use super::*;

const SEATS: u32 = 20;

fn level(
    shares: i32,
    lendable: i32,
    borrowing: Option<i32>,
    queuing: Option<(i32, i32, i32)>,
) -> PriorityLevelConfiguration {
    let response = match queuing {
        Some((queues, hand, len)) => {
            json!({
                "type": "Queue",
                "queuing": {"queues": queues, "handSize": hand, "queueLengthLimit": len},
            })
        }
        None => json!({"type": "Reject"}),
    };
    let mut limited = json!({
        "nominalConcurrencyShares": shares,
        "lendablePercent": lendable,
        "limitResponse": response,
    });
    if let Some(percent) = borrowing {
        limited["borrowingLimitPercent"] = json!(percent);
    }
    from_value(json!({"metadata": {"name": "l"}, "spec": {"type": "Limited", "limited": limited}}))
        .unwrap()
}

/// Starts all requests whose turn it is.
fn started(levels: &mut Levels) -> BTreeSet<u64> {
    std::iter::from_fn(|| levels.start()).collect()
}

fn enter(levels: &mut Levels, level: &str, flow: u64) -> Result<Ticket, Refusal> {
    levels.enter(level, flow, 1).map(Option::unwrap)
}

#[test]
fn seats_are_lent_but_not_those_that_a_level_keeps() {
    let mut levels = Levels::new(SEATS);
    levels.set("busy", Some(&level(10, 0, None, Some((4, 1, 50)))));
    levels.set("idle", Some(&level(10, 50, None, Some((4, 1, 50)))));
    assert_eq!(
        levels.nominal_seats().collect::<Vec<_>>(),
        [("busy", 10), ("idle", 10)]
    );
    let busy: Vec<Ticket> = (0..40)
        .map(|flow| enter(&mut levels, "busy", flow).unwrap())
        .collect();
    assert_eq!(started(&mut levels).len(), 15);
    // The idle level gets what it keeps at once, and the rest when others end.
    let idle: Vec<Ticket> = (0..10)
        .map(|flow| enter(&mut levels, "idle", flow).unwrap())
        .collect();
    let ids = |tickets: &[Ticket]| {
        tickets
            .iter()
            .map(|ticket| ticket.id)
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(started(&mut levels), ids(&idle[..5]));
    for (ended, next) in busy.iter().zip(&idle[5..]) {
        levels.leave(ended, 0.1);
        assert_eq!(started(&mut levels), [next.id].into());
    }
    levels.leave(&idle[0], 0.1);
    assert_eq!(
        started(&mut levels).len(),
        1,
        "now both have ten, and the busy one may borrow again"
    );
}

#[test]
fn a_level_without_queues_refuses_and_full_queues_do() {
    let mut levels = Levels::new(2);
    levels.set("a", Some(&level(1, 0, Some(0), None)));
    levels.set("b", Some(&level(1, 0, Some(0), Some((1, 1, 2)))));
    let first = enter(&mut levels, "a", 1).unwrap();
    assert_eq!(levels.start(), Some(first.id));
    assert_eq!(enter(&mut levels, "a", 1), Err(Refusal::ConcurrencyLimit));
    levels.leave(&first, 1.0);
    assert!(enter(&mut levels, "a", 1).is_ok());
    for _ in 0..3 {
        enter(&mut levels, "b", 1).unwrap();
        started(&mut levels);
    }
    assert_eq!(enter(&mut levels, "b", 2), Err(Refusal::QueueFull));
    assert_eq!(levels.enter("none", 1, 1), Ok(None));
}

#[test]
fn a_noisy_flow_delays_only_itself() {
    let mut levels = Levels::new(1);
    levels.set("a", Some(&level(1, 0, None, Some((64, 8, 50)))));
    let noisy: Vec<Ticket> = (0..100)
        .map(|_| enter(&mut levels, "a", 12_345).unwrap())
        .collect();
    assert_eq!(levels.start(), Some(noisy[0].id));
    let quiet = enter(&mut levels, "a", 67_890_123).unwrap();
    assert_eq!(levels.start(), None);
    levels.leave(&noisy[0], 1.0);
    // At most the other queues of the noisy flow, which have used no time either, go first.
    let mut before = 0;
    while let Some(id) = levels.start().filter(|id| *id != quiet.id) {
        before += 1;
        levels.leave(noisy.iter().find(|ticket| ticket.id == id).unwrap(), 1.0);
    }
    assert!(before < 8, "{before}");
}

#[test]
fn a_deleted_level_ends_with_its_last_request() {
    let mut levels = Levels::new(4);
    levels.set("a", Some(&level(1, 0, None, Some((1, 1, 5)))));
    let [first, second] = [1, 2].map(|flow| enter(&mut levels, "a", flow).unwrap());
    assert_eq!(levels.start(), Some(first.id));
    levels.set("a", None);
    assert_eq!(levels.uid("a"), None);
    assert_eq!(levels.start(), Some(second.id));
    levels.leave(&first, 0.0);
    assert_eq!(levels.levels.len(), 1);
    levels.leave(&second, 0.0);
    assert_eq!(levels.levels.len(), 0);
}

proptest! {
    #[test]
    fn hands_have_different_queues(hash: u64, queues in 1_usize..100, size in 1_usize..9) {
        let hand = hand(hash, queues, size.min(queues));
        let cards: BTreeSet<usize> = hand.iter().copied().collect();
        prop_assert_eq!(cards.len(), size.min(queues));
        prop_assert!(cards.iter().all(|card| *card < queues));
    }

    /// Requests come and end in any order: nobody waits while there is a seat, the seats are never
    /// exceeded by more than what levels keep, and at the end nothing is left.
    #[test]
    fn no_seat_is_lost(steps in prop::collection::vec((0_usize..3, any::<u64>(), 1_u32..12, any::<bool>()), 1..200)) {
        let mut levels = Levels::new(SEATS);
        for (name, shares, lendable) in [("a", 5, 0), ("b", 10, 50), ("c", 5, 90)] {
            levels.set(name, Some(&level(shares, lendable, None, Some((4, 2, 50)))));
        }
        let mut waiting = Vec::new();
        let mut running = Vec::<Ticket>::new();
        for (name, flow, seats, ends) in steps {
            if ends && !running.is_empty() {
                let ended = running.swap_remove(usize::try_from(flow % running.len() as u64).unwrap());
                levels.leave(&ended, 0.01);
            } else if let Ok(Some(ticket)) = levels.enter(["a", "b", "c"][name], flow, seats) {
                waiting.push(ticket);
            }
            for id in started(&mut levels) {
                let position = waiting.iter().position(|ticket| ticket.id == id).unwrap();
                running.push(waiting.remove(position));
            }
            let taken: u32 = running.iter().map(|ticket| ticket.seats).sum();
            prop_assert!(taken <= SEATS, "{} seats", taken);
            prop_assert!(waiting.is_empty() || !running.is_empty());
        }
        while let Some(ended) = running.pop() {
            levels.leave(&ended, 0.01);
            for id in started(&mut levels) {
                let position = waiting.iter().position(|ticket| ticket.id == id).unwrap();
                running.push(waiting.remove(position));
            }
        }
        prop_assert_eq!(waiting, []);
        prop_assert!(levels.levels.values().all(|level| level.running == 0));
    }
}
