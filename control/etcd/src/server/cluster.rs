//! The `Cluster` service.

use tonic::{Request, Response, Status};

use super::Frontend;
use crate::convert::error_status;
use crate::etcdserverpb::cluster_server::Cluster;
use crate::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};

#[tonic::async_trait]
impl Cluster for Frontend {
    async fn member_list(
        &self,
        _: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        Ok(Response::new(MemberListResponse {
            header: self.current(),
            members: self.members().await?,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        let id = request.into_inner().id;
        if self.members().await?.iter().all(|member| member.id != id) {
            return Err(Status::not_found("etcdserver: member not found"));
        }
        self.store
            .remove_member(id)
            .await
            .map_err(|error| error_status(&error))?;
        Ok(Response::new(MemberRemoveResponse {
            header: self.current(),
            members: self.members().await?,
        }))
    }

    async fn member_add(
        &self,
        request: Request<MemberAddRequest>,
    ) -> Result<Response<MemberAddResponse>, Status> {
        let urls = request.into_inner().peer_urls;
        let [url] = &urls[..] else {
            return Err(Status::invalid_argument(
                "etcdserver: exactly one peer URL is required",
            ));
        };
        let address = url
            .split_once("://")
            .map_or(url.as_str(), |(_, address)| address)
            .to_owned();
        let id = rand::random::<u32>().max(2).into();
        self.store
            .add_member(id, address)
            .await
            .map_err(|error| error_status(&error))?;
        let members = self.members().await?;
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(MemberAddResponse {
            header: self.current(),
            member,
            members,
        }))
    }

    async fn member_promote(
        &self,
        _: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        Err(Status::unimplemented(
            "etcdserver: learners are promoted automatically once they have caught up",
        ))
    }

    async fn member_update(
        &self,
        _: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        Err(Status::unimplemented(
            "etcdserver: members advertise their own address at startup",
        ))
    }
}

impl Frontend {
    async fn members(&self) -> Result<Vec<Member>, Status> {
        let status = self
            .store
            .status()
            .await
            .map_err(|error| error_status(&error))?;
        let member = |member: skep_store::Member| Member {
            id: member.id,
            name: format!("skep-{:x}", member.id),
            peer_urls: Some(member.address)
                .filter(|address| !address.is_empty())
                .map(|address| format!("https://{address}"))
                .into_iter()
                .collect(),
            // Members do not know each other's client URLs.
            client_urls: if member.id == self.member_id {
                vec![self.url.to_string()]
            } else {
                Vec::new()
            },
            is_learner: member.is_learner,
        };
        Ok(status.members.into_iter().map(member).collect())
    }
}
