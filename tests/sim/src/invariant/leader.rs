//! A majority follows at most one leader.
//!
//! Raft's term alone does not say who leads: in openraft, leaders of one term are ordered by their
//! IDs, and a later one replaces an earlier one.

use std::collections::BTreeMap;

use skep_raft::{MemberState, NodeId};

pub(super) fn check(members: &BTreeMap<NodeId, MemberState>) -> Result<(), String> {
    let mut leaders = members
        .iter()
        .filter(|(id, state)| state.is_leader && is_followed(**id, state, members));
    match (leaders.next(), leaders.next()) {
        (Some((first, a)), Some((second, b))) => Err(format!(
            "member {first} leads in term {} with voters {:?}, and member {second} in term {} with voters {:?}",
            a.vote.0, a.voters, b.vote.0, b.voters
        )),
        _ => Ok(()),
    }
}

/// Whether a majority of the voters accepts a leader, in each set of voters that it knows of.
fn is_followed(id: NodeId, leader: &MemberState, members: &BTreeMap<NodeId, MemberState>) -> bool {
    let follows = |voter: &&NodeId| {
        members.get(voter).is_some_and(|state| {
            state.is_elected && state.vote == leader.vote && state.vote.1 == id
        })
    };
    leader
        .voters
        .iter()
        .all(|voters| voters.iter().filter(follows).count() * 2 > voters.len())
}
