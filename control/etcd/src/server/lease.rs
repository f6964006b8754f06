//! The `Lease` service.

use futures::stream::{BoxStream, StreamExt};
use skep_store::{LeaseOp, Refusal, StoreError};
use tonic::{Request, Response, Status, Streaming};

use super::Frontend;
use crate::convert::error_status;
use crate::etcdserverpb::lease_server::Lease;
use crate::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};

/// The minimum and maximum TTL, as in etcd.
const TTL_S_MIN: i64 = 2;
const TTL_S_MAX: i64 = 9_000_000_000;

#[tonic::async_trait]
impl Lease for Frontend {
    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let LeaseGrantRequest { id, ttl } = request.into_inner();
        if ttl > TTL_S_MAX {
            return Err(Status::out_of_range("etcdserver: too large lease TTL"));
        }
        // Clients treat a negative ID as an error.
        let id = if id == 0 {
            rand::random_range(1..i64::MAX)
        } else {
            id
        };
        let ttl = ttl.max(TTL_S_MIN);
        self.change(LeaseOp::Grant {
            id,
            ttl_s: ttl.cast_unsigned(),
            renewal: rand::random(),
        })
        .await?;
        Ok(Response::new(LeaseGrantResponse {
            header: self.current(),
            id,
            ttl,
            error: String::new(),
        }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        self.change(LeaseOp::Revoke {
            id: request.into_inner().id,
        })
        .await?;
        Ok(Response::new(LeaseRevokeResponse {
            header: self.current(),
        }))
    }

    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let frontend = self.clone();
        let renew = move |request: Result<LeaseKeepAliveRequest, Status>| {
            let frontend = frontend.clone();
            async move {
                let id = request?.id;
                let ttl = match frontend
                    .store
                    .change_lease(LeaseOp::Renew {
                        id,
                        renewal: rand::random(),
                    })
                    .await
                {
                    Ok(lease) => lease.map_or(0, |lease| lease.ttl_s.cast_signed()),
                    Err(StoreError::InvalidTxn(Refusal::LeaseNotFound { .. })) => 0,
                    Err(error) => return Err(error_status(&error)),
                };
                Ok(LeaseKeepAliveResponse {
                    header: frontend.current(),
                    id,
                    ttl,
                })
            }
        };
        Ok(Response::new(request.into_inner().then(renew).boxed()))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let LeaseTimeToLiveRequest { id, keys } = request.into_inner();
        self.follow().await?;
        let header = self.current();
        Ok(Response::new(
            match self.store.lease(id).map_err(|error| error_status(&error))? {
                None => LeaseTimeToLiveResponse {
                    header,
                    id,
                    ttl: -1,
                    ..Default::default()
                },
                Some(found) => LeaseTimeToLiveResponse {
                    header,
                    id,
                    ttl: found.left.as_secs().cast_signed(),
                    granted_ttl: found.lease.ttl_s.cast_signed(),
                    keys: if keys { found.keys } else { Vec::new() },
                },
            },
        ))
    }

    async fn lease_leases(
        &self,
        _: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        self.follow().await?;
        let leases = self.store.leases().map_err(|error| error_status(&error))?;
        let leases = leases.into_iter().map(|id| LeaseStatus { id }).collect();
        Ok(Response::new(LeaseLeasesResponse {
            header: self.current(),
            leases,
        }))
    }
}

impl Frontend {
    async fn change(&self, op: LeaseOp) -> Result<(), Status> {
        self.store
            .change_lease(op)
            .await
            .map(|_| ())
            .map_err(|error| error_status(&error))
    }

    /// Waits until this member knows of all changes so far.
    async fn follow(&self) -> Result<(), Status> {
        self.store
            .read_index()
            .await
            .map(|_| ())
            .map_err(|error| error_status(&error))
    }
}
