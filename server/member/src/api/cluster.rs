//! The Cluster service: the list of members, and its changes, which the leader checks and proposes.

use std::time::{SystemTime, UNIX_EPOCH};

use futures_util::future::join_all;
use quorate_logic::state_machine::{ConfChangeKind, Member};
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
use crate::config::{Schemes, Url, added_member_id, is_tls};
use crate::net::confirm_caller;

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

    /// Refuses new peer URLs for the member `id` if another member could then no longer dial that member.
    ///
    /// In etcd, peers move to TLS one at a time, because a member without TLS flags dials `https` too. Here such a member
    /// does not, so the first updated member would be cut off, and the second one would cost the quorum.
    ///
    /// Only a report refuses. A member that is down or of release 0.8 gives none, and the update may be part of its repair.
    /// The updated member is not asked, because it never dials itself, and may get its new flags afterwards.
    async fn check_schemes(&self, id: u64, new_urls: &[String]) -> Result<(), Status> {
        let handle = self.context.handle();
        let members = handle.members();
        let Some(updated) = members.iter().find(|member| member.id == id) else { return Ok(()) };
        let Some(outdated) = schemes_that_lose(&updated.peer_urls, new_urls) else { return Ok(()) };
        let others = || members.iter().filter(|member| member.id != id);
        let reports =
            join_all(others().map(|member| handle.peers().dialed_schemes(member.id))).await;
        let unable = others().zip(reports).filter(|(_, report)| *report == Some(outdated));
        let unable: Vec<_> =
            unable.map(|(member, _)| format!("{:x} ({})", member.id, member.label())).collect();
        if unable.is_empty() {
            return Ok(());
        }
        let transport = if outdated == Schemes::Tls { "plaintext" } else { "TLS" };
        Err(Status::failed_precondition(format!(
            "the new peer URLs would cut off member {id:x}, because these members cannot dial with {transport}: {}; \
             first restart each member with the peer TLS flags, and with both http:// and https:// in \
             --listen-peer-urls, as \"Switch a running cluster to TLS\" in the manual describes",
            unable.join(", ")
        )))
    }

    /// Returns the header of a reply. As in etcd, it has no revision.
    fn header(&self) -> Option<ResponseHeader> {
        Some(self.context.header(0))
    }
}

/// Returns the one scheme, if any, with which a member can dial one of `old_urls`, but none of `new_urls`.
fn schemes_that_lose(old_urls: &[String], new_urls: &[String]) -> Option<Schemes> {
    let uses_tls = is_tls(new_urls.first()?);
    let has_other_scheme = |urls: &[String]| urls.iter().any(|url| is_tls(url) != uses_tls);
    let lost = if uses_tls { Schemes::Plaintext } else { Schemes::Tls };
    (has_other_scheme(old_urls) && !has_other_scheme(new_urls)).then_some(lost)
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

    /// Accepts any text as a URL, as etcd does. Only [`Self::member_add`] checks their form.
    pub(super) async fn member_update(
        &self,
        _: &Caller,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, Status> {
        let MemberUpdateRequest { id, peer_ur_ls: peer_urls } = request;
        self.check_schemes(id, &peer_urls).await?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_update_that_drops_a_scheme_can_cut_a_member_off() {
        let urls = |list: &str| Vec::from_iter(list.split_whitespace().map(str::to_owned));
        for (old, new, expected) in [
            ("http://a:1", "https://a:1", Some(Schemes::Plaintext)),
            ("http://a:1", "https://b:2 unixs://c", Some(Schemes::Plaintext)),
            ("http://a:1 https://a:1", "https://a:1", Some(Schemes::Plaintext)),
            ("https://a:1", "http://a:1", Some(Schemes::Tls)),
            ("http://a:1", "https://a:2 http://a:1", None),
            ("http://a:1", "http://b:1", None),
            ("https://a:1", "https://b:1", None),
            ("https://a:1", "", None),
            ("", "https://a:1", None),
        ] {
            assert_eq!(schemes_that_lose(&urls(old), &urls(new)), expected, "{old} to {new}");
        }
    }
}
