//! The two HTTP pages that etcd has on its peer port: `/members` and `/version`.
//!
//! Patroni reads `/members` to find the client URLs of a cluster whose SRV records name only the peers. `port` has checked
//! the caller's certificate before. The list leaves out the incarnations, which a caller would need to pose as a member.

use http::header::{ALLOW, CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Method, Response, StatusCode};
use quorate_logic::state_machine::Member;
use quorate_storage::data_dir::APPLY_LEVEL;
use serde::Serialize;

use super::service::Service;
use crate::config::versions_json;

/// The response to a client that has mistaken the port.
pub(super) const WRONG_PORT: &str =
    "this port is for other members; clients use --listen-client-urls";
pub(super) const FOREIGN_HOST: &str = "--host-whitelist lacks the name in the Host header";
const JSON: &str = "application/json";

/// A member with etcd's fields, in etcd's order.
#[derive(Serialize)]
struct ListedMember<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[String]>::is_empty")]
    client_urls: &'a [String],
}

/// Answers a request that is no RPC. As in etcd, the list is the one that this member has applied, also without a leader.
pub(super) fn answer(service: &Service, method: &Method, path: &str) -> Response<String> {
    if !["/members", "/version"].contains(&path) {
        return error(StatusCode::NOT_FOUND, WRONG_PORT);
    }
    if method != Method::GET {
        let mut refusal = error(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
        refusal.headers_mut().insert(ALLOW, HeaderValue::from_static("GET"));
        return refusal;
    }
    let member = match service.member() {
        Ok(member) => member,
        Err(starting) => return error(StatusCode::SERVICE_UNAVAILABLE, starting.message()),
    };
    if path == "/version" {
        return page(StatusCode::OK, JSON, versions_json(APPLY_LEVEL));
    }
    let mut members = page(StatusCode::OK, JSON, members_json(&member.handle.members()));
    let cluster_id = format!("{:x}", member.peers.shared.cluster_id);
    let cluster_id = cluster_id.parse().expect("the text is ASCII");
    members.headers_mut().insert("x-etcd-cluster-id", cluster_id);
    members
}

fn members_json(members: &[Member]) -> String {
    let listed = members.iter().map(|member| ListedMember {
        id: member.id,
        peer_urls: &member.peer_urls,
        is_learner: member.is_learner,
        name: &member.name,
        client_urls: &member.client_urls,
    });
    serde_json::to_string(&Vec::from_iter(listed)).expect("all keys are strings") + "\n"
}

pub(super) fn error(status: StatusCode, reason: &str) -> Response<String> {
    page(status, "text/plain; charset=utf-8", format!("{reason}\n"))
}

fn page(status: StatusCode, content_type: &'static str, body: String) -> Response<String> {
    // `port` wraps the body in order to count it, which hides its length from hyper.
    let length = body.len().into();
    let mut page = Response::new(body);
    *page.status_mut() = status;
    page.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    page.headers_mut().insert(CONTENT_LENGTH, length);
    page
}
