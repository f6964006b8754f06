//! Peer requests, encoded like log entries. Members of two versions must interoperate, so new
//! variants go at the end.

use std::fmt;

use bytes::Bytes;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use serde::{Deserialize, Serialize};
use skep_store::StoreError;

use crate::NodeId;
use crate::config::{Command, Config, LogId, Response, Vote};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// New entries from the leader, or a heartbeat. The response is an [`Appended`].
    Append(AppendEntriesRequest<Config>),
    /// A candidate's vote and its last entry. The response is a `VoteResponse`.
    Vote(Vote, Option<LogId>),
    /// Asks whether the member would vote for a candidate whose log ends with this entry. The
    /// response is a `bool`.
    PreVote(Option<LogId>),
    /// The response is a [`Received`].
    Snapshot(Chunk),
    /// Starts an election immediately, for a leadership transfer. The response is `()`.
    Campaign,
    /// The response is the index of the member's last applied entry.
    Applied,
    /// The response is a `Result<Done, Failure>`.
    Lead(Order),
}

/// The response to [`Request::Append`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Appended {
    /// The member has all entries.
    Success,
    /// The follower has the entries up to this one.
    PartialSuccess(Option<LogId>),
    /// The follower lacks the preceding entry.
    Conflict,
    /// The follower has a higher vote.
    HigherVote(Vote),
}

impl Appended {
    /// `last` is the last entry of the request.
    pub(crate) fn of(result: AppendResult<Config>, last: Option<LogId>) -> Self {
        match result {
            Ok(matched) if matched == last => Self::Success,
            Ok(matched) => Self::PartialSuccess(matched),
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// The result for a request with the entries after `previous` up to `last`. `None` for a
    /// conflict at the start of the log, which cannot be.
    pub(crate) fn into_result(
        self,
        previous: Option<LogId>,
        last: Option<LogId>,
    ) -> Option<AppendResult<Config>> {
        Some(match self {
            Self::Success => Ok(last),
            Self::PartialSuccess(matched) => Ok(matched),
            Self::Conflict => Err(AppendError::Conflict {
                log_id: previous?,
                hint: None,
            }),
            Self::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

/// A chunk of a snapshot file.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Chunk {
    /// The leader's vote.
    pub(crate) vote: Vote,
    /// The last entry that the snapshot includes, which identifies the snapshot.
    pub(crate) last_log_id: Option<LogId>,
    /// The size of the whole file.
    pub(crate) size: u64,
    pub(crate) offset: u64,
    /// Empty to ask how much of the file the member has.
    pub(crate) data: Bytes,
}

/// The response to a [`Chunk`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Received {
    /// The member's vote. If it is higher than the sender's, the sender is no longer the leader.
    pub(crate) vote: Vote,
    /// How much of the file the member has.
    pub(crate) len: u64,
    /// Whether the member's state includes the snapshot.
    pub(crate) is_installed: bool,
}

/// An operation that only the leader can execute.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Order {
    /// Apply a command.
    Write(Command),
    /// Find the last entry that a linearizable read must include.
    ReadIndex,
    /// Change the membership.
    Change(Change),
}

/// An idempotent membership change.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Change {
    /// Adds a member, or updates its address.
    Add(NodeId, String),
    /// Updates the address of an existing member.
    Move(NodeId, String),
    Remove(NodeId),
    /// Transfers leadership to this member, or to the most up-to-date one.
    HandOver(Option<NodeId>),
}

/// The result of an [`Order`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Done {
    /// The index of the entry. The result is visible on members that have applied it.
    pub(crate) index: u64,
    pub(crate) response: Response,
}

/// Why an order was not executed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Failure {
    /// The order had no effect and can be retried, possibly on another member.
    Retry(String),
    Final(StoreError),
}

/// The error for a write whose outcome is unknown.
pub(crate) fn unknown(reason: impl fmt::Display) -> StoreError {
    StoreError::Unavailable {
        reason: format!("{reason}; the write may have been stored"),
    }
}
