//! The Cluster service: who the store's members are.
//!
//! Watches nothing; removes and promotes members through the store, whose group reacts. Their names
//! and addresses are what the servers say of themselves ([`crate::Registration`]). Adding is refused
//! with words: a new member needs a certificate of the cluster too, which it gets when it joins by
//! itself.

use pintle_proto::etcd::etcdserverpb as pb;
use pintle_store::Member;
use tonic::{Request, Response, Status};

use super::Etcd;
use super::error::{from_store, member_not_found};

type Answer<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
#[pintle_macros::without_bounds]
impl pb::cluster_server::Cluster for Etcd {
    async fn member_add(
        &self,
        _request: Request<pb::MemberAddRequest>,
    ) -> Answer<pb::MemberAddResponse> {
        Err(Status::failed_precondition(
            "etcdserver: adding members through this API is not supported: servers join with a \
             join token",
        ))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Answer<pb::MemberRemoveResponse> {
        let id = request.into_inner().id;
        self.known(id)?;
        if self.store().members().len() == 1 {
            return Err(Status::failed_precondition(
                "etcdserver: re-configuration failed due to not enough started members",
            ));
        }
        let removed = self.store().remove_member(id).await;
        removed.map_err(|error| from_store(&error))?;
        Ok(Response::new(pb::MemberRemoveResponse {
            header: Some(self.header_now()),
            members: self.members().await?,
        }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Answer<pb::MemberUpdateResponse> {
        self.known(request.into_inner().id)?;
        Err(Status::failed_precondition(
            "etcdserver: updating members is not supported: each member advertises its peer \
             address at startup",
        ))
    }

    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Answer<pb::MemberListResponse> {
        if request.into_inner().linearizable {
            let current = self.store().linearizable().await;
            current.map_err(|error| from_store(&error))?;
        }
        Ok(Response::new(pb::MemberListResponse {
            header: Some(self.header_now()),
            members: self.members().await?,
        }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Answer<pb::MemberPromoteResponse> {
        let id = request.into_inner().id;
        self.known(id)?;
        let voter = |member: &Member| member.id == id && member.voter;
        if self.store().members().iter().any(voter) {
            return Err(Status::failed_precondition(
                "etcdserver: can only promote a learner member",
            ));
        }
        let promoted = self.store().promote(id).await;
        promoted.map_err(|error| from_store(&error))?;
        Ok(Response::new(pb::MemberPromoteResponse {
            header: Some(self.header_now()),
            members: self.members().await?,
        }))
    }
}

impl Etcd {
    /// The members. One that is not there now, or serves no etcd API to others, has no address for
    /// clients.
    async fn members(&self) -> Result<Vec<pb::Member>, Status> {
        let mut servers = self.servers().await?;
        let member = |member: Member| {
            let server = servers.remove(&member.id);
            let server = server.map(|server| (server.node, server.etcd));
            let (name, url) = server.unwrap_or_default();
            pb::Member {
                id: member.id,
                name: if name.is_empty() {
                    format!("member-{}", member.id)
                } else {
                    name
                },
                peer_ur_ls: peer_urls(&member.address),
                client_ur_ls: url.into_iter().collect(),
                is_learner: !member.voter,
            }
        };
        Ok(self.store().members().into_iter().map(member).collect())
    }

    fn known(&self, id: u64) -> Result<(), Status> {
        let mut members = self.store().members().into_iter();
        members
            .any(|member| member.id == id)
            .then_some(())
            .ok_or_else(member_not_found)
    }
}

fn peer_urls(address: &str) -> Vec<String> {
    // A member that is the whole group may have none.
    (!address.is_empty())
        .then(|| format!("https://{address}"))
        .into_iter()
        .collect()
}
