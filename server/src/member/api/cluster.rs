//! The Cluster service: the list of members, and its changes, which the leader checks and proposes.

use std::time::{SystemTime, UNIX_EPOCH};

use quorate_proto::etcdserverpb::{
    Member as WireMember, MemberAddRequest, MemberAddResponse, MemberListRequest,
    MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
    MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use quorate_proto::member_metadata;
use tonic::metadata::MetadataMap;
use tonic::{Response, Status};

use super::caller::Caller;
use super::context::Context;
use super::errors::Refusal;
use crate::config::{Url, added_member_id};
use crate::logic::state_machine::{ConfChangeKind, Member};
use crate::member::net::confirm_caller;

pub(crate) struct ClusterService {
    pub(super) context: Context,
}

impl ClusterService {
    pub(crate) fn new(context: Context) -> Self {
        Self { context }
    }

    fn members(&self) -> Vec<WireMember> {
        self.context.handle().members().iter().map(wire).collect()
    }

    /// Has the leader change the member list, and returns the new list.
    async fn change(
        &self,
        kind: ConfChangeKind,
        member: Member,
    ) -> Result<Vec<WireMember>, Refusal> {
        confirm_caller().await;
        let members = self.context.handle().change_members(kind, member).await;
        Ok(members.map_err(Refusal::from)?.iter().map(wire).collect())
    }

    /// Returns the header of a reply. As in etcd, it has no revision.
    fn header(&self) -> Option<ResponseHeader> {
        Some(self.context.header(0))
    }
}

/// Returns a new member with these peer URLs.
fn added_member(urls: &[String], is_learner: bool) -> Result<Member, Refusal> {
    let urls = urls.iter().map(|url| Url::parse(url.trim()));
    let mut urls = urls.collect::<Result<Vec<_>, _>>().map_err(|_| Refusal::MEMBER_BAD_URLS)?;
    if urls.is_empty() {
        return Err(Refusal::MEMBER_BAD_URLS);
    }
    urls.sort();
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(Member {
        id: added_member_id(&urls, since_epoch),
        peer_urls: urls.iter().map(ToString::to_string).collect(),
        is_learner,
        ..Member::default()
    })
}

fn wire(member: &Member) -> WireMember {
    WireMember {
        id: member.id,
        name: member.name.clone(),
        peer_ur_ls: member.peer_urls.clone(),
        client_ur_ls: member.client_urls.clone(),
        is_learner: member.is_learner,
    }
}

/// The methods, which `methods` calls once it has admitted the caller.
impl ClusterService {
    pub(super) async fn member_list(
        &self,
        _: &Caller,
        request: MemberListRequest,
    ) -> Result<MemberListResponse, Status> {
        if request.linearizable {
            self.context.linearize().await?;
        }
        let members = self.members();
        Ok(MemberListResponse { header: self.header(), members })
    }

    pub(super) fn seen_members(metadata: &MetadataMap) -> Vec<u64> {
        member_metadata::read(metadata, member_metadata::SEEN)
    }

    /// Reads the removed IDs after the list, so a concurrent removal makes no member unknown.
    pub(super) fn name_unknown(
        &self,
        _: &Caller,
        mut seen: Vec<u64>,
        mut response: Response<MemberListResponse>,
    ) -> Response<MemberListResponse> {
        seen.retain(|id| response.get_ref().members.iter().all(|member| member.id != *id));
        let unknown = seen.into_iter().filter(|id| !self.context.handle().is_removed(*id));
        member_metadata::write(response.metadata_mut(), member_metadata::UNKNOWN, unknown);
        response
    }

    pub(super) async fn member_add(
        &self,
        _: &Caller,
        request: MemberAddRequest,
    ) -> Result<MemberAddResponse, Status> {
        let MemberAddRequest { peer_ur_ls: urls, is_learner } = request;
        let member = added_member(&urls, is_learner)?;
        let members = self.change(ConfChangeKind::Add, member.clone()).await?;
        let member = Some(wire(&member));
        Ok(MemberAddResponse { header: self.header(), member, members })
    }

    pub(super) async fn member_remove(
        &self,
        _: &Caller,
        request: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, Status> {
        let member = Member { id: request.id, ..Member::default() };
        let members = self.change(ConfChangeKind::Remove, member).await?;
        Ok(MemberRemoveResponse { header: self.header(), members })
    }

    /// Accepts any text as a URL, as etcd does. Only [`Self::member_add`] checks them.
    pub(super) async fn member_update(
        &self,
        _: &Caller,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, Status> {
        let MemberUpdateRequest { id, peer_ur_ls: peer_urls } = request;
        let member = Member { id, peer_urls, ..Member::default() };
        let members = self.change(ConfChangeKind::Update, member).await?;
        Ok(MemberUpdateResponse { header: self.header(), members })
    }

    pub(super) async fn member_promote(
        &self,
        _: &Caller,
        request: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse, Status> {
        let member = Member { id: request.id, ..Member::default() };
        let members = self.change(ConfChangeKind::Promote, member).await;
        let metrics = &self.context.metrics().raft;
        match &members {
            Ok(_) => metrics.promotions.inc(),
            Err(refusal) => metrics.failed_promotions.with_label_values(&[refusal.text]).inc(),
        }
        Ok(MemberPromoteResponse { header: self.header(), members: members? })
    }
}
