//! The `KV` service.

use std::cmp::Ordering;

use skep_store::{KeyValue, Op, OpResult, Range, RangeResult, Txn, TxnResult};
use tonic::{Request, Response, Status};

use super::Frontend;
use crate::convert::{end, error_status, size};
use crate::etcdserverpb::kv_server::Kv;
use crate::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::etcdserverpb::request_op::Request as Step;
use crate::etcdserverpb::response_op::Response as Done;
use crate::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
};

#[tonic::async_trait]
impl Kv for Frontend {
    async fn range(
        &self,
        request: Request<RangeRequest>,
    ) -> Result<Response<RangeResponse>, Status> {
        let request = request.into_inner();
        let result = self
            .store
            .range(range_of(&request)?)
            .await
            .map_err(|error| error_status(&error))?;
        Ok(Response::new(self.ranged(&request, result)))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        match self.step(Step::RequestPut(request.into_inner())).await? {
            Done::ResponsePut(response) => Ok(Response::new(response)),
            _ => Err(unexpected()),
        }
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        match self
            .step(Step::RequestDeleteRange(request.into_inner()))
            .await?
        {
            Done::ResponseDeleteRange(response) => Ok(Response::new(response)),
            _ => Err(unexpected()),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> Result<Response<TxnResponse>, Status> {
        let request = request.into_inner();
        let result = self
            .store
            .txn(Txn::try_from(&request)?)
            .await
            .map_err(|error| error_status(&error))?;
        Ok(Response::new(self.done(request, result)))
    }

    async fn compact(
        &self,
        request: Request<CompactionRequest>,
    ) -> Result<Response<CompactionResponse>, Status> {
        let revision = u64::try_from(request.into_inner().revision).unwrap_or_default();
        self.store
            .compact(revision)
            .await
            .map_err(|error| error_status(&error))?;
        Ok(Response::new(CompactionResponse {
            header: self.current(),
        }))
    }
}

fn unexpected() -> Status {
    Status::internal("unexpected response from the store")
}

/// The range to read for a request. Sorting or filtering requires the whole range.
pub(crate) fn range_of(request: &RangeRequest) -> Result<Range, Status> {
    if request.key.is_empty() {
        return Err(Status::invalid_argument("etcdserver: key is not provided"));
    }
    let known = SortOrder::try_from(request.sort_order).is_ok()
        && SortTarget::try_from(request.sort_target).is_ok();
    if !known {
        return Err(Status::invalid_argument("etcdserver: invalid sort option"));
    }
    let limit = usize::try_from(request.limit).unwrap_or_default();
    Ok(Range {
        start: request.key.clone(),
        end: end(&request.range_end),
        revision: u64::try_from(request.revision).unwrap_or_default(),
        limit: if order(request).is_some() || is_filtered(request) {
            0
        } else {
            limit
        },
        keys_only: request.keys_only && request.sort_target() != SortTarget::Value,
        count_only: request.count_only,
    })
}

fn is_filtered(request: &RangeRequest) -> bool {
    let RangeRequest {
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
        ..
    } = request;
    [
        min_mod_revision,
        max_mod_revision,
        min_create_revision,
        max_create_revision,
    ]
    .into_iter()
    .any(|bound| *bound > 0)
}

/// The sort order. `None` if the store's order is already right.
fn order(request: &RangeRequest) -> Option<(SortOrder, SortTarget)> {
    match (request.sort_order(), request.sort_target()) {
        (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => None,
        // As etcd does.
        (SortOrder::None, target) => Some((SortOrder::Ascend, target)),
        order => Some(order),
    }
}

fn compare(target: SortTarget, a: &KeyValue, b: &KeyValue) -> Ordering {
    match target {
        SortTarget::Key => a.key.cmp(&b.key),
        SortTarget::Version => a.version.cmp(&b.version),
        SortTarget::Create => a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => a.value.cmp(&b.value),
    }
}

/// Whether a revision is within the bounds. 0 means unbounded.
fn is_within(revision: u64, min: i64, max: i64) -> bool {
    let revision = revision.cast_signed();
    (min <= 0 || revision >= min) && (max <= 0 || revision <= max)
}

impl Frontend {
    /// Runs one step as a transaction.
    async fn step(&self, step: Step) -> Result<Done, Status> {
        let step = RequestOp {
            request: Some(step),
        };
        let txn = Txn {
            success: vec![Op::try_from(&step)?],
            ..Txn::default()
        };
        let mut result = self
            .store
            .txn(txn)
            .await
            .map_err(|error| error_status(&error))?;
        let revision = result.revision;
        let result = result.results.pop().ok_or_else(unexpected)?;
        self.step_done(step, result, revision)
            .ok_or_else(unexpected)
    }

    /// The response to a read, sorted and filtered as requested.
    fn ranged(&self, request: &RangeRequest, result: RangeResult) -> RangeResponse {
        let RangeResult {
            mut kvs,
            mut more,
            count,
            revision,
        } = result;
        if is_filtered(request) {
            kvs.retain(|kv| {
                is_within(
                    kv.mod_revision,
                    request.min_mod_revision,
                    request.max_mod_revision,
                ) && is_within(
                    kv.create_revision,
                    request.min_create_revision,
                    request.max_create_revision,
                )
            });
        }
        if let Some((order, target)) = order(request) {
            kvs.sort_by(|a, b| {
                if order == SortOrder::Descend {
                    compare(target, b, a)
                } else {
                    compare(target, a, b)
                }
            });
        }
        if let Some(limit) = usize::try_from(request.limit)
            .ok()
            .filter(|limit| *limit > 0 && kvs.len() > *limit)
        {
            kvs.truncate(limit);
            more = true;
        }
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        let kvs = kvs.into_iter().map(Into::into).collect();
        RangeResponse {
            header: self.header(revision),
            kvs,
            more,
            count: size(count),
        }
    }

    /// The response to a transaction.
    fn done(&self, request: TxnRequest, result: TxnResult) -> TxnResponse {
        let TxnResult {
            revision,
            succeeded,
            results,
        } = result;
        let steps = if succeeded {
            request.success
        } else {
            request.failure
        };
        let done = steps
            .into_iter()
            .zip(results)
            .map(|(step, result)| ResponseOp {
                response: self.step_done(step, result, revision),
            });
        TxnResponse {
            header: self.header(revision),
            succeeded,
            responses: done.collect(),
        }
    }

    fn step_done(&self, step: RequestOp, result: OpResult, revision: u64) -> Option<Done> {
        Some(match (step.request?, result) {
            (Step::RequestRange(request), OpResult::Range(result)) => {
                Done::ResponseRange(self.ranged(&request, result))
            }
            (Step::RequestPut(request), OpResult::Put { prev }) => {
                let prev_kv = prev.filter(|_| request.prev_kv).map(Into::into);
                Done::ResponsePut(PutResponse {
                    header: self.header(revision),
                    prev_kv,
                })
            }
            (Step::RequestDeleteRange(request), OpResult::Delete { prev }) => {
                let header = self.header(revision);
                let deleted = size(prev.len());
                let prev_kvs = if request.prev_kv {
                    prev.into_iter().map(Into::into).collect()
                } else {
                    Vec::new()
                };
                Done::ResponseDeleteRange(DeleteRangeResponse {
                    header,
                    deleted,
                    prev_kvs,
                })
            }
            (Step::RequestTxn(request), OpResult::Txn(result)) => {
                Done::ResponseTxn(self.done(request, result))
            }
            _ => return None,
        })
    }
}
