//! Conversions between etcd's messages and the store's types.

use bytes::Bytes;
use skep_store::{
    Compare, CompareOp, CompareTarget, Event, KeyValue, Op, OpResult, Range, RangeResult, Refusal,
    StoreError, Txn, TxnResult,
};
use tonic::{Code, Status};

use crate::etcdserverpb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use crate::etcdserverpb::request_op::Request;
use crate::etcdserverpb::response_op::Response;
use crate::etcdserverpb::{self as pb, RangeRequest, ResponseHeader};
use crate::mvccpb;

/// The end of a range: empty for a single key.
pub(crate) fn end(bytes: &Bytes) -> Option<Bytes> {
    (!bytes.is_empty()).then(|| bytes.clone())
}

/// The start and end of a range in etcd's form, where the smallest key is not empty.
pub(crate) fn bounds(start: &Bytes, end: Option<&Bytes>) -> (Bytes, Bytes) {
    let start = if start.is_empty() && end.is_some() {
        Bytes::from_static(b"\0")
    } else {
        start.clone()
    };
    (start, end.cloned().unwrap_or_default())
}

pub(crate) fn size(number: usize) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

pub(crate) fn revision(header: Option<&ResponseHeader>) -> u64 {
    header.map_or(0, |header| header.revision.cast_unsigned())
}

impl From<KeyValue> for mvccpb::KeyValue {
    fn from(kv: KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision.cast_signed(),
            mod_revision: kv.mod_revision.cast_signed(),
            version: kv.version.cast_signed(),
            lease: kv.lease,
        }
    }
}

impl From<mvccpb::KeyValue> for KeyValue {
    fn from(kv: mvccpb::KeyValue) -> Self {
        Self {
            key: kv.key,
            value: kv.value,
            create_revision: kv.create_revision.cast_unsigned(),
            mod_revision: kv.mod_revision.cast_unsigned(),
            version: kv.version.cast_unsigned(),
            lease: kv.lease,
        }
    }
}

impl From<Event> for mvccpb::Event {
    fn from(event: Event) -> Self {
        let (r#type, kv, prev) = match event {
            Event::Put { kv, prev } => (mvccpb::event::EventType::Put, kv.into(), prev),
            Event::Delete {
                key,
                revision,
                prev,
            } => {
                let kv = mvccpb::KeyValue {
                    key,
                    mod_revision: revision.cast_signed(),
                    ..Default::default()
                };
                (mvccpb::event::EventType::Delete, kv, prev)
            }
        };
        Self {
            r#type: r#type.into(),
            kv: Some(kv),
            prev_kv: prev.map(Into::into),
        }
    }
}

impl From<mvccpb::Event> for Event {
    fn from(event: mvccpb::Event) -> Self {
        let is_delete = event.r#type() == mvccpb::event::EventType::Delete;
        let kv = KeyValue::from(event.kv.unwrap_or_default());
        let prev = event.prev_kv.map(KeyValue::from);
        if is_delete {
            Event::Delete {
                key: kv.key,
                revision: kv.mod_revision,
                prev,
            }
        } else {
            Event::Put { kv, prev }
        }
    }
}

// Client side: requests and responses.

impl From<Range> for RangeRequest {
    fn from(range: Range) -> Self {
        let (key, range_end) = bounds(&range.start, range.end.as_ref());
        Self {
            key,
            range_end,
            revision: range.revision.cast_signed(),
            limit: size(range.limit),
            keys_only: range.keys_only,
            count_only: range.count_only,
            ..Self::default()
        }
    }
}

impl From<pb::RangeResponse> for RangeResult {
    fn from(response: pb::RangeResponse) -> Self {
        Self {
            revision: revision(response.header.as_ref()),
            more: response.more,
            count: usize::try_from(response.count).unwrap_or_default(),
            kvs: response.kvs.into_iter().map(Into::into).collect(),
        }
    }
}

impl From<Txn> for pb::TxnRequest {
    fn from(txn: Txn) -> Self {
        let ops = |ops: Vec<Op>| {
            ops.into_iter()
                .map(|op| pb::RequestOp {
                    request: Some(op.into()),
                })
                .collect()
        };
        Self {
            compare: txn.compare.into_iter().map(Into::into).collect(),
            success: ops(txn.success),
            failure: ops(txn.failure),
        }
    }
}

impl From<Op> for Request {
    fn from(op: Op) -> Self {
        match op {
            Op::Put { key, value, lease } => Request::RequestPut(pb::PutRequest {
                key,
                value,
                lease,
                prev_kv: true,
                ..Default::default()
            }),
            Op::Update { key, value, lease } => Request::RequestPut(pb::PutRequest {
                key,
                ignore_value: value.is_none(),
                ignore_lease: lease.is_none(),
                value: value.unwrap_or_default(),
                lease: lease.unwrap_or_default(),
                prev_kv: true,
            }),
            Op::Delete { start, end } => {
                let (key, range_end) = bounds(&start, end.as_ref());
                Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key,
                    range_end,
                    prev_kv: true,
                })
            }
            Op::Range(range) => Request::RequestRange(range.into()),
            Op::Txn(txn) => Request::RequestTxn((*txn).into()),
        }
    }
}

impl From<Compare> for pb::Compare {
    fn from(compare: Compare) -> Self {
        let (range_end, target) = match compare.target {
            CompareTarget::Each { end, target } => (end, *target),
            target => (Bytes::new(), target),
        };
        let (target, union) = match target {
            CompareTarget::Version(number) => {
                (Target::Version, TargetUnion::Version(number.cast_signed()))
            }
            CompareTarget::CreateRevision(number) => (
                Target::Create,
                TargetUnion::CreateRevision(number.cast_signed()),
            ),
            CompareTarget::ModRevision(number) => {
                (Target::Mod, TargetUnion::ModRevision(number.cast_signed()))
            }
            CompareTarget::Value(value) => (Target::Value, TargetUnion::Value(value)),
            CompareTarget::Lease(id) => (Target::Lease, TargetUnion::Lease(id)),
            // `Each` cannot be nested.
            CompareTarget::Each { .. } => (Target::Version, TargetUnion::Version(-1)),
        };
        let result = match compare.op {
            CompareOp::Equal => CompareResult::Equal,
            CompareOp::NotEqual => CompareResult::NotEqual,
            CompareOp::Greater => CompareResult::Greater,
            CompareOp::Less => CompareResult::Less,
        };
        Self {
            result: result.into(),
            target: target.into(),
            key: compare.key,
            range_end,
            target_union: Some(union),
        }
    }
}

impl From<pb::TxnResponse> for TxnResult {
    fn from(response: pb::TxnResponse) -> Self {
        let revision = revision(response.header.as_ref());
        let result = |op: pb::ResponseOp| match op.response {
            Some(Response::ResponsePut(put)) => OpResult::Put {
                prev: put.prev_kv.map(Into::into),
            },
            Some(Response::ResponseDeleteRange(deleted)) => OpResult::Delete {
                prev: deleted.prev_kvs.into_iter().map(Into::into).collect(),
            },
            Some(Response::ResponseRange(range)) => OpResult::Range(range.into()),
            // etcd omits the revision of a nested transaction.
            Some(Response::ResponseTxn(txn)) => OpResult::Txn(TxnResult {
                revision,
                ..txn.into()
            }),
            None => OpResult::Put { prev: None },
        };
        Self {
            revision,
            succeeded: response.succeeded,
            results: response.responses.into_iter().map(result).collect(),
        }
    }
}

// Server side: requests.

impl TryFrom<&pb::TxnRequest> for Txn {
    type Error = Status;

    fn try_from(request: &pb::TxnRequest) -> Result<Self, Status> {
        let ops = |ops: &[pb::RequestOp]| ops.iter().map(Op::try_from).collect::<Result<_, _>>();
        Ok(Self {
            compare: request
                .compare
                .iter()
                .map(Compare::try_from)
                .collect::<Result<_, _>>()?,
            success: ops(&request.success)?,
            failure: ops(&request.failure)?,
        })
    }
}

impl TryFrom<&pb::RequestOp> for Op {
    type Error = Status;

    fn try_from(op: &pb::RequestOp) -> Result<Self, Status> {
        match &op.request {
            Some(Request::RequestRange(range)) => Ok(Op::Range(crate::server::range_of(range)?)),
            Some(Request::RequestPut(put)) => put.try_into(),
            Some(Request::RequestDeleteRange(delete)) => Ok(delete.into()),
            Some(Request::RequestTxn(txn)) => Ok(Op::Txn(Box::new(txn.try_into()?))),
            None => Err(Status::invalid_argument("etcdserver: key not found")),
        }
    }
}

impl TryFrom<&pb::PutRequest> for Op {
    type Error = Status;

    fn try_from(put: &pb::PutRequest) -> Result<Self, Status> {
        if put.ignore_value && !put.value.is_empty() {
            return Err(Status::invalid_argument("etcdserver: value is provided"));
        }
        if put.ignore_lease && put.lease != 0 {
            return Err(Status::invalid_argument("etcdserver: lease is provided"));
        }
        // Copy, because the in-memory history would retain the request's whole 8 KiB buffer.
        let key = Bytes::copy_from_slice(&put.key);
        let value = Bytes::copy_from_slice(&put.value);
        let lease = put.lease;
        Ok(if put.ignore_value || put.ignore_lease {
            Op::Update {
                key,
                value: (!put.ignore_value).then_some(value),
                lease: (!put.ignore_lease).then_some(lease),
            }
        } else {
            Op::Put { key, value, lease }
        })
    }
}

impl From<&pb::DeleteRangeRequest> for Op {
    fn from(delete: &pb::DeleteRangeRequest) -> Self {
        Op::Delete {
            start: delete.key.clone(),
            end: end(&delete.range_end),
        }
    }
}

impl TryFrom<&pb::Compare> for Compare {
    type Error = Status;

    fn try_from(compare: &pb::Compare) -> Result<Self, Status> {
        if compare.key.is_empty() {
            return Err(error_status(&Refusal::EmptyKey.into()));
        }
        let number = match &compare.target_union {
            Some(
                TargetUnion::Version(number)
                | TargetUnion::CreateRevision(number)
                | TargetUnion::ModRevision(number)
                | TargetUnion::Lease(number),
            ) => *number,
            Some(TargetUnion::Value(_)) | None => 0,
        };
        let target = match (compare.target(), &compare.target_union) {
            (Target::Version, _) => CompareTarget::Version(number.cast_unsigned()),
            (Target::Create, _) => CompareTarget::CreateRevision(number.cast_unsigned()),
            (Target::Mod, _) => CompareTarget::ModRevision(number.cast_unsigned()),
            (Target::Lease, _) => CompareTarget::Lease(number),
            (Target::Value, Some(TargetUnion::Value(value))) => CompareTarget::Value(value.clone()),
            (Target::Value, _) => CompareTarget::Value(Bytes::new()),
        };
        Ok(Self {
            key: compare.key.clone(),
            target: match end(&compare.range_end) {
                Some(end) => CompareTarget::Each {
                    end,
                    target: Box::new(target),
                },
                None => target,
            },
            op: match compare.result() {
                // No stored number is negative.
                CompareResult::Greater if number < 0 && compare.target() != Target::Lease => {
                    CompareOp::NotEqual
                }
                CompareResult::Less if number < 0 && compare.target() != Target::Lease => {
                    CompareOp::Equal
                }
                CompareResult::Equal => CompareOp::Equal,
                CompareResult::Greater => CompareOp::Greater,
                CompareResult::Less => CompareOp::Less,
                CompareResult::NotEqual => CompareOp::NotEqual,
            },
        })
    }
}

// Errors. Clients identify etcd's errors by their text.

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
const FUTURE: &str = "etcdserver: mvcc: required revision is a future revision";
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const TOO_LARGE: &str = "etcdserver: request is too large";

/// The gRPC status for an etcd client.
pub(crate) fn error_status(error: &StoreError) -> Status {
    let (code, text) = match error {
        StoreError::Compacted { .. } => (Code::OutOfRange, COMPACTED),
        StoreError::FutureRevision { .. } => (Code::OutOfRange, FUTURE),
        StoreError::InvalidTxn(refusal) => match refusal {
            Refusal::EmptyKey => (Code::InvalidArgument, "etcdserver: key is not provided"),
            Refusal::DuplicateKey { .. } => (
                Code::InvalidArgument,
                "etcdserver: duplicate key given in txn request",
            ),
            Refusal::KeyNotFound { .. } => (Code::InvalidArgument, "etcdserver: key not found"),
            Refusal::LeaseNotFound { .. } => {
                (Code::NotFound, "etcdserver: requested lease not found")
            }
            Refusal::LeaseExists { .. } => {
                (Code::FailedPrecondition, "etcdserver: lease already exists")
            }
            Refusal::Compacted { .. } => (Code::OutOfRange, COMPACTED),
            Refusal::FutureRevision { .. } => (Code::OutOfRange, FUTURE),
        },
        StoreError::TooLarge { .. } => (Code::InvalidArgument, TOO_LARGE),
        StoreError::DiskFull { .. } | StoreError::QuotaExceeded { .. } => {
            (Code::ResourceExhausted, NO_SPACE)
        }
        StoreError::Stopped => (Code::Unavailable, "etcdserver: server stopped"),
        StoreError::Unavailable { .. } => (Code::Unavailable, "etcdserver: request timed out"),
        StoreError::Invalid { reason } => {
            return Status::failed_precondition(format!("etcdserver: {reason}"));
        }
        _ => return Status::data_loss(error.to_string()),
    };
    Status::new(code, text)
}

/// Converts etcd's gRPC status. The status carries no revisions, so they are 0.
pub(crate) fn status_error(status: &Status) -> StoreError {
    match status.message() {
        COMPACTED => StoreError::Compacted {
            compact_revision: 0,
        },
        FUTURE => StoreError::FutureRevision {
            revision: 0,
            current: 0,
        },
        NO_SPACE => StoreError::QuotaExceeded {
            reason: "etcd has raised the NOSPACE alarm".to_owned(),
        },
        TOO_LARGE => StoreError::TooLarge {
            bytes: 0,
            bytes_max: 0,
        },
        message => {
            let code = status.code();
            let reason = if message.is_empty() {
                code.to_string()
            } else {
                message.to_owned()
            };
            match code {
                Code::InvalidArgument
                | Code::PermissionDenied
                | Code::Unauthenticated
                | Code::Unimplemented => StoreError::Failed { reason },
                _ => StoreError::Unavailable { reason },
            }
        }
    }
}
