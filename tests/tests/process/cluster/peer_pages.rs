//! The pages `/members` and `/version` of the peer port, beside those of etcd.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use anyhow::Context as _;
use quorate_harness::login::Login;
use quorate_harness::process::{Ports, START_DEADLINE, Server, get_plain};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb::{MemberAddRequest, MemberAddResponse};
use serde_json::Value;

use crate::{Outcome, on_both, quorate};

fn connect(server: &Server) -> anyhow::Result<TcpStream> {
    let socket = TcpStream::connect(server.peer_url().trim_start_matches("http://"))?;
    socket.set_read_timeout(Some(START_DEADLINE))?;
    Ok(socket)
}

/// Sends a request by HTTP/1.1, and returns the head and the body of the response.
fn exchange(server: &Server, request: &str, rest: &str) -> anyhow::Result<(String, String)> {
    let mut socket = connect(server)?;
    let request = format!("{request} HTTP/1.1\r\nHost: peer\r\nConnection: close\r\n{rest}");
    socket.write_all(request.as_bytes())?;
    let mut response = String::new();
    socket.read_to_string(&mut response)?;
    let (head, body) = response.split_once("\r\n\r\n").context("the response has no head")?;
    Ok((format!("{head}\r\n"), body.to_owned()))
}

fn send(server: &Server, request: &str) -> anyhow::Result<(String, String)> {
    exchange(server, request, "\r\n")
}

#[test]
fn peer_port_lists_members_and_versions_as_etcd_does() -> Outcome {
    on_both(&[], |server| {
        let learner_url = Ports::free()?.peer_url();
        let add = MemberAddRequest { peer_ur_ls: vec![learner_url.clone()], is_learner: true };
        let added: MemberAddResponse =
            Login::anonymous(&server.url())?.call("Cluster/MemberAdd", add)?;
        let header = added.header.context("no header")?;
        let (own_id, learner_id) = (header.member_id, added.member.context("no member")?.id);
        let (peer_url, client_url) = (server.peer_url(), server.url());
        let own = format!(
            r#"{{"id":{own_id},"peerURLs":["{peer_url}"],"name":"default","clientURLs":["{client_url}"]}}"#
        );
        let learner =
            format!(r#"{{"id":{learner_id},"peerURLs":["{learner_url}"],"isLearner":true}}"#);
        let by_id = if own_id < learner_id { [own, learner] } else { [learner, own] };

        let (head, body) = send(server, "GET /members")?;
        assert_eq!(body, format!("[{}]\n", by_id.join(",")));
        for line in [
            "HTTP/1.1 200 OK".to_owned(),
            "Content-Type: application/json".to_owned(),
            format!("Content-Length: {}", body.len()),
            format!("X-Etcd-Cluster-Id: {:x}", header.cluster_id),
        ] {
            assert!(head.contains(&format!("{line}\r\n")), "{line}: {head}");
        }

        let versions: Value = serde_json::from_str(&send(server, "GET /version")?.1)?;
        let of_client_port: Value = serde_json::from_str(&server.get("/version")?.1)?;
        assert_eq!(versions["etcdserver"], of_client_port["etcdserver"]);
        assert!(versions["etcdcluster"].is_string() && versions["storage"].is_string());

        for request in ["POST /members", "DELETE /version"] {
            let (head, _) = send(server, request)?;
            assert!(head.starts_with("HTTP/1.1 405") && head.contains("Allow: GET\r\n"), "{head}");
        }
        for request in ["GET /health", "GET /members/1"] {
            assert!(send(server, request)?.0.starts_with("HTTP/1.1 404"), "{request}");
        }
        Ok(())
    })
}

#[test]
fn peer_port_takes_no_rpc_by_http1() -> Outcome {
    let server = Server::start(&quorate())?;
    let rest = "Content-Type: application/grpc\r\nContent-Length: 5\r\n\r\n\0\0\0\0\0";
    let (head, body) = exchange(&server, "POST /quoratepb.Peer/ListMembers", rest)?;
    assert!(head.starts_with("HTTP/1.1 404"), "{head}");
    assert!(body.contains("clients use --listen-client-urls"), "{body}");
    Ok(())
}

#[test]
fn host_whitelist_covers_the_pages_of_the_peer_port() -> Outcome {
    let server = Server::start(&quorate().with(&["--host-whitelist=127.0.0.1"]))?;
    let address = server.peer_url().trim_start_matches("http://").parse()?;
    for path in ["/members", "/version"] {
        assert_eq!(get_plain(address, path, START_DEADLINE)?.0, 200);
        let (head, body) = send(&server, &format!("GET {path}"))?;
        assert!(head.starts_with("HTTP/1.1 421") && body.contains("--host-whitelist"), "{head}");
    }
    Ok(())
}

#[test]
fn member_without_a_cluster_has_no_list() -> Outcome {
    let join = format!("--join={}", Ports::free()?.peer_url());
    let mut server = Server::spawn(&quorate().with(&[&join]), Ports::free()?)?;
    server.wait_log("waiting for a cluster", START_DEADLINE)?;
    let (head, body) = send(&server, "GET /members")?;
    assert!(head.starts_with("HTTP/1.1 503"), "{head}");
    assert_eq!(body, "this member is starting\n");
    Ok(())
}

#[test]
fn unfinished_requests_are_closed_and_keep_no_caller_from_the_list() -> Outcome {
    let mut server = Server::start(&quorate())?;
    let unfinished = format!("GET /members HTTP/1.1\r\nx: {}", "v".repeat(15_000));
    let mut strangers = Vec::new();
    // The peer port keeps 48 connections of unknown callers.
    for _ in 0..100 {
        let mut socket = connect(&server)?;
        // Fails if the member closes the connection first.
        let _ = socket.write_all(unfinished.as_bytes());
        strangers.push(socket);
    }
    let is_listed = |(_, body): (String, String)| body.contains(r#""name":"default""#);
    until("the list is served", || Ok(send(&server, "GET /members").is_ok_and(is_listed)))?;
    server.wait_log("closing the oldest connections of unknown callers", START_DEADLINE)
}
