//! Lets a test call the peer port of a member in the name of another member.

use anyhow::Context as _;
use prost::Message as _;
use quorate_proto::membershippb::Member;
use quorate_proto::quoratepb::peer_client::PeerClient;
use quorate_proto::quoratepb::{Greeting, ListMembersReply, ListMembersRequest};

use super::Server;
use crate::load::connect;

/// Returns the member list with which `member` responds to its peers.
pub async fn list_of(member: &Server) -> anyhow::Result<ListMembersReply> {
    let mut client = PeerClient::new(connect(&member.peer_url()).await?);
    Ok(client.list_members(ListMembersRequest {}).await?.into_inner())
}

/// Returns a greeting that `receiver` accepts as that of `sender`.
pub async fn greeting(sender: &Server, receiver: &Server) -> anyhow::Result<Greeting> {
    let list = list_of(sender).await?;
    let members = list.members.context("no list")?.members.into_iter();
    let members = members.map(Member::decode).collect::<Result<Vec<_>, _>>()?;
    let own = members.into_iter().find(|member| member.id == list.member_id);
    let attributes = own.and_then(|own| own.member_attributes).context("no attributes")?;
    Ok(Greeting {
        cluster_id: list.cluster_id,
        from: list.member_id,
        to: list_of(receiver).await?.member_id,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        incarnation: attributes.incarnation,
        process_id: list.process_id,
        ..Greeting::default()
    })
}
