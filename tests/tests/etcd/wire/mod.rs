//! The bytes around the messages, compared with those of etcd: settings, frames, headers and trailers.
//!
//! Each case runs on both servers, and yields a *transcript* with one line for each frame, field or chunk. The two
//! transcripts must be equal, apart from the lines that a [`Difference`] explains.
//!
//! The cases run without TLS. On a port with TLS, etcd passes gRPC through Go's HTTP server unless it has
//! `--listen-client-http-urls`. Its clients must work with both, so the simpler form is the model.

mod http1;
mod http2;

use quorate_harness::process::Server;

use super::{etcd, quorate};

type Transcript = Vec<String>;

/// Lines that only one server sends in some cases. Each line is given by its beginning.
#[derive(Clone, Copy)]
struct Difference {
    reason: &'static str,
    cases: &'static [&'static str],
    etcd: &'static [&'static str],
    ours: &'static [&'static str],
}

/// The name of a case, and its transcript.
type Recorded = (&'static str, Transcript);

/// Records the cases on etcd and on Quorate. Fails for a difference without a reason, and for a reason without a difference.
fn compare(
    record: impl Fn(&Server) -> anyhow::Result<Vec<Recorded>>,
    differences: &[Difference],
) -> anyhow::Result<()> {
    // Only etcd allows all origins by default.
    let flags = ["--bcrypt-cost=4", "--cors=*"];
    let of_etcd = record(&with_data(Server::start(&etcd()?.with(&flags))?)?)?;
    let ours = record(&with_data(Server::start(&quorate().with(&flags))?)?)?;
    for name in differences.iter().flat_map(|difference| difference.cases) {
        assert!(ours.iter().any(|(case, _)| case == name), "there is no case {name:?}");
    }
    let mut faults = Vec::new();
    for ((case, mut of_etcd), (_, mut ours)) in of_etcd.into_iter().zip(ours) {
        let both = format!("\n     etcd: {of_etcd:?}\n  quorate: {ours:?}");
        println!("{case}{both}");
        for difference in differences.iter().filter(|known| known.cases.contains(&case)) {
            if !(remove(&mut of_etcd, difference.etcd) && remove(&mut ours, difference.ours)) {
                faults.push(format!("{case} lacks the difference {:?}{both}", difference.reason));
            }
        }
        if of_etcd != ours {
            faults.push(format!("{case} differs without a reason{both}"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}

/// Removes one line for each of `beginnings`, and returns whether the transcript had them all.
fn remove(transcript: &mut Transcript, beginnings: &[&str]) -> bool {
    beginnings.iter().all(|beginning| {
        let found = transcript.iter().position(|line| line.starts_with(beginning));
        found.map(|at| transcript.remove(at)).is_some()
    })
}

/// Adds the key `a`, the key `b` with 90,000 bytes, the lease 1, and a leader of the election `e`.
fn with_data(server: Server) -> anyhow::Result<Server> {
    let large = format!(r#"{{"key":"Yg==","value":"{}"}}"#, "dnZ2".repeat(30_000));
    http1::perform(&server, "kv/put", r#"{"key":"YQ=="}"#)?;
    http1::perform(&server, "kv/put", &large)?;
    http1::perform(&server, "lease/grant", r#"{"ID":1,"TTL":9000}"#)?;
    http1::perform(&server, "election/campaign", r#"{"name":"ZQ==","lease":1}"#)?;
    Ok(server)
}

fn enable_auth(server: &Server) -> anyhow::Result<()> {
    http1::perform(server, "auth/user/add", r#"{"name":"root","password":"secret"}"#)?;
    http1::perform(server, "auth/role/add", r#"{"name":"root"}"#)?;
    http1::perform(server, "auth/user/grant", r#"{"user":"root","role":"root"}"#)?;
    http1::perform(server, "auth/enable", "{}")
}
