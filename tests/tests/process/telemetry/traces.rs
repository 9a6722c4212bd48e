//! An OpenTelemetry collector receives the traces that clients ask for, from all members.

use std::collections::BTreeSet;
use std::net::TcpListener;

use anyhow::{Context as _, ensure};
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use quorate_harness::collector::{Collector, attribute};
use quorate_harness::load::connect;
use quorate_harness::login::{Login, password};
use quorate_harness::process::cluster::Cluster;
use quorate_harness::process::tls::TlsFiles;
use quorate_harness::process::{Kind, Program, START_DEADLINE, Server};
use quorate_harness::wait::until;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use quorate_proto::etcdserverpb::{self as pb, PutRequest};
use quorate_transport::{KeyFiles, PortSettings};
use tonic::{Code, Request, Status};

use crate::cluster::slow_disk::watch;
use crate::{Outcome, etcd, on_both, quorate, runtime};

const TRACE_ID: u128 = 0x0af7_6519_16cd_43dd_8448_eb21_1c80_319c;
const CLIENT_SPAN_ID: u64 = 0xb7ad_6b71_6920_3331;

#[test]
fn trace_shows_put_from_call_to_apply() -> Outcome {
    let collector = Collector::start()?;
    let address = format!("--distributed-tracing-address={}", collector.address());
    on_both(&["--enable-distributed-tracing", &address], |server| {
        runtime()?.block_on(async {
            let mut client = KvClient::new(connect(&server.url()).await?);
            let put = PutRequest { key: "a".into(), ..PutRequest::default() };
            client.put(put.clone()).await?;
            let mut traced = Request::new(put);
            let parent = format!("00-{TRACE_ID:032x}-{CLIENT_SPAN_ID:016x}-01").parse()?;
            traced.metadata_mut().insert("traceparent", parent);
            client.put(traced).await?;
            anyhow::Ok(())
        })?;
        // The end of the process sends the rest of the spans.
        server.terminate()?;
        let spans = collector.take();
        let find = |name: &str| {
            let found = spans.iter().find(|span| span.name == name);
            found.with_context(|| format!("no span {name} in {spans:?}"))
        };
        let call = find("etcdserverpb.KV/Put")?;
        assert_eq!(call.parent_span_id, CLIENT_SPAN_ID.to_be_bytes());
        let is_of_client = |span: &Span| span.trace_id == TRACE_ID.to_be_bytes();
        assert!(spans.iter().all(is_of_client), "{spans:?}");
        if server.kind() == Kind::Etcd {
            return Ok(());
        }
        let described = ["key", "response_revision", "member"].map(|key| attribute(call, key));
        assert_eq!(described, ["a", "3", "default"]);
        // The wait may also include the end of the first put's apply, or the start of a later sync.
        let named = |name: &'static str| spans.iter().filter(move |span| span.name == name);
        let propose = find("propose")?;
        let sync = named("sync").min_by_key(|span| span.end_time_unix_nano).context("no sync")?;
        let apply =
            named("apply").max_by_key(|span| span.end_time_unix_nano).context("no apply")?;
        assert_eq!(propose.parent_span_id, call.span_id);
        assert_eq!([&sync.parent_span_id, &apply.parent_span_id], [&propose.span_id; 2]);
        let times = [
            call.start_time_unix_nano,
            propose.start_time_unix_nano,
            sync.start_time_unix_nano,
            sync.end_time_unix_nano,
            apply.end_time_unix_nano,
            propose.end_time_unix_nano,
            call.end_time_unix_nano,
        ];
        assert!(times.is_sorted(), "{times:?}");
        Ok(())
    })
}

pub(crate) fn tracing_to(collector: &Collector) -> Program {
    let address = format!("--distributed-tracing-address={}", collector.address());
    quorate().patient().with(&["--enable-distributed-tracing", &address, "--bcrypt-cost=4"])
}

/// Returns the members that have recorded a span of this name.
fn members_with(spans: &[Span], name: &str) -> BTreeSet<String> {
    spans.iter().filter(|span| span.name == name).map(|span| attribute(span, "member")).collect()
}

/// Waits until a trace has a span of this name, and returns that span.
fn await_span(collector: &Collector, trace_id: u128, name: &str) -> anyhow::Result<Span> {
    let find = || collector.trace(trace_id).into_iter().find(|span| span.name == name);
    until(name, || Ok(find().is_some()))?;
    find().context("the collector keeps its spans")
}

/// Returns the gRPC code of a span, if that is an integer, and the span's own status.
fn outcome(span: &Span) -> (Option<Code>, StatusCode) {
    let code = span.attributes.iter().find(|attribute| attribute.key == "rpc.grpc.status_code");
    let code = match code.and_then(|code| code.value.as_ref()?.value.as_ref()) {
        Some(Value::IntValue(number)) => i32::try_from(*number).ok().map(Code::from_i32),
        _ => None,
    };
    (code, span.status.as_ref().map_or(StatusCode::Unset, |status| status.code()))
}

fn await_syncs(collector: &Collector, trace_id: u128, members: usize) -> Outcome {
    until("all syncs", || Ok(members_with(&collector.trace(trace_id), "sync").len() == members))
}

#[test]
fn put_through_a_follower_has_the_append_and_sync_of_each_member() -> Outcome {
    let collector = Collector::start()?;
    let cluster = Cluster::start_direct(&tracing_to(&collector), 3)?;
    let leader = cluster.leader()?;
    let follower = cluster.others(leader)[0];
    let mut client = Login::anonymous(&cluster[follower].url())?;
    let trace_id = client.begin_trace();
    client.metadata.push(("tracestate", "vendor=private".to_owned()));
    client.put("key", "secret value")?;

    await_syncs(&collector, trace_id, 3)?;
    let propose = await_span(&collector, trace_id, "propose")?;
    let round_trip = await_span(&collector, trace_id, "round trip")?;
    assert_eq!(attribute(&round_trip, "member"), format!("m{leader}"));
    assert!(attribute(&round_trip, "peer").starts_with('m'), "{round_trip:?}");
    let spans = collector.trace(trace_id);
    assert_eq!(members_with(&spans, "append").len(), 3, "{spans:?}");
    for span in &spans {
        let is_own = attribute(span, "member") == format!("m{follower}");
        assert_eq!(span.trace_state, if is_own { "vendor=private" } else { "" }, "{span:?}");
        assert!(span.name != "replicate" || span.parent_span_id == propose.span_id, "{span:?}");
    }
    assert!(!format!("{spans:?}").contains("secret value"));

    // The entry is on each disk by now, and it has no part of the trace.
    for segment in std::fs::read_dir(cluster[leader].data_dir().join("member/wal"))? {
        // The member may rename the segment that it prepares.
        let Ok(mut bytes) = std::fs::read(segment?.path()) else { continue };
        bytes.truncate(1 << 20);
        assert!(!bytes.windows(16).any(|window| window == trace_id.to_be_bytes()));
    }
    Ok(())
}

#[test]
fn denied_call_has_its_code_and_ends_on_its_member() -> Outcome {
    let collector = Collector::start()?;
    let cluster = Cluster::start_direct(&tracing_to(&collector), 3)?;
    let url = cluster[cluster.others(cluster.leader()?)[0]].url();
    Login::secure(&url)?;
    let mut shop = Login::of("shop", &url)?;
    let denied_id = shop.begin_trace();
    ensure!(shop.put(&"k".repeat(100_000), "v").is_err());
    let allowed_id = shop.begin_trace();
    shop.put("shop/a", "v")?;
    let login = pb::AuthenticateRequest { name: "shop".into(), password: password("shop") };
    shop.send("Auth/Authenticate", login)?;

    // Each member sends its spans in order, so those of the denied put would have arrived too.
    await_syncs(&collector, allowed_id, 3)?;
    await_span(&collector, allowed_id, "etcdserverpb.Auth/Authenticate")?;
    assert_eq!(members_with(&collector.trace(denied_id), "sync").len(), 1);
    let denied = await_span(&collector, denied_id, "etcdserverpb.KV/Put")?;
    assert_eq!(outcome(&denied), (Some(Code::PermissionDenied), StatusCode::Unset));
    assert_eq!(attribute(&denied, "key"), "k".repeat(1024));
    assert_eq!(attribute(&denied, "user"), "shop");
    let all = format!("{:?}", collector.take());
    assert!(!all.contains(&shop.token) && !all.contains(&password("shop")));
    Ok(())
}

#[test]
fn open_streams_hold_no_span_and_a_renewal_continues_on_the_leader() -> Outcome {
    let collector = Collector::start()?;
    let cluster = Cluster::start_direct(&tracing_to(&collector), 3)?;
    let leader = cluster.leader()?;
    let mut client = Login::anonymous(&cluster[cluster.others(leader)[0]].url())?;
    client.send("Lease/LeaseGrant", pb::LeaseGrantRequest { id: 7, ttl: 600 })?;
    let trace_id = client.begin_trace();
    let _open = watch(&client, "key")?;
    await_span(&collector, trace_id, "etcdserverpb.Watch/Watch")?;

    client.send("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 7 })?;
    let renewal = await_span(&collector, trace_id, "renew")?;
    let asked = await_span(&collector, trace_id, "quoratepb.Peer/Ask")?;
    assert_eq!(asked.parent_span_id, renewal.span_id);
    assert_eq!(attribute(&asked, "member"), format!("m{leader}"));
    Ok(())
}

#[test]
fn sampling_rate_traces_calls_but_no_internal_read() -> Outcome {
    let collector = Collector::start()?;
    let program = tracing_to(&collector).with(&["--distributed-tracing-sampling-rate=1000000"]);
    let mut cluster = Cluster::start_direct(&program, 3)?;
    ensure!(cluster[0].get("/readyz")?.0 == 200);
    let range = pb::RangeRequest { key: "a".into(), range_end: "b".into(), ..Default::default() };
    Login::anonymous(&cluster[0].url())?.send("KV/Range", range)?;
    let mut spans = Vec::new();
    let is_range = |span: &Span| attribute(span, "range_end") == "b";
    until("the range is traced", || {
        spans.extend(collector.take());
        Ok(spans.iter().any(is_range))
    })?;
    cluster.kill(0)?;
    let mut reads = spans.iter().filter(|span| span.name == "linearize").peekable();
    assert!(reads.peek().is_some() && reads.all(|span| !span.parent_span_id.is_empty()));
    Ok(())
}

const HEADERS: &str = "HEADERS=x-api-key=secret%20key";

/// Returns a program with these variables, whose names lack the prefix `OTEL_EXPORTER_OTLP_`.
fn with_variables(program: Program, variables: &[&str]) -> Program {
    let variables = variables.iter().map(|variable| format!("OTEL_EXPORTER_OTLP_{variable}"));
    program.wrapped(["env".to_owned()].into_iter().chain(variables).collect())
}

/// Sends a traced put to a new member, and returns the member with the ID of the trace.
fn traced_put(program: &Program) -> anyhow::Result<(Server, u128)> {
    let server = Server::start(program)?;
    let mut client = Login::anonymous(&server.url())?;
    let trace_id = client.begin_trace();
    client.put("key", "value")?;
    Ok((server, trace_id))
}

#[test]
fn variables_reach_a_collector_with_mutual_tls_and_headers() -> Outcome {
    let collector = Collector::start()?;
    let files = TlsFiles::new()?;
    let [ca, cert, key] = ["trusted-ca-file", "cert-file", "key-file"].map(|flag| files.path(flag));
    let mut variables = vec![
        format!("CERTIFICATE={}", ca.display()),
        format!("CLIENT_CERTIFICATE={}", cert.display()),
        format!("CLIENT_KEY={}", key.display()),
        HEADERS.to_owned(),
    ];
    let settings = PortSettings {
        files: Some(KeyFiles { cert, key }),
        ca: Some(ca),
        ..PortSettings::default()
    };
    variables.push(format!("ENDPOINT=https://{}", collector.listen_with_tls(settings)?));
    let variables: Vec<&str> = variables.iter().map(String::as_str).collect();
    let program = quorate().with(&["--enable-distributed-tracing", "--log-level=debug"]);
    let (server, trace_id) = traced_put(&with_variables(program.clone(), &variables))?;
    await_span(&collector, trace_id, "propose")?;
    assert_eq!(collector.header("x-api-key").as_deref(), Some("secret key"));
    assert!(!server.log().contains("secret"));

    // The plain port would accept the spans and the header.
    let plain = format!("TRACES_ENDPOINT=https://{}", collector.address());
    let variables = [&variables[..], &[&plain]].concat();
    let (mut server, trace_id) = traced_put(&with_variables(program, &variables))?;
    server.wait_log("cannot send spans to the collector", START_DEADLINE)?;
    assert_eq!(collector.trace(trace_id), []);
    assert!(!server.log().contains("secret"));
    Ok(())
}

#[test]
fn target_resource_and_statuses_are_those_of_etcd() -> Outcome {
    for program in [Some(quorate()), etcd()].into_iter().flatten() {
        println!("checking {}", program.name());
        let collector = Collector::start()?;
        let address = format!("--distributed-tracing-address=dns:///{}", collector.address());
        let variables = [
            "env",
            "OTEL_RESOURCE_ATTRIBUTES=site=Z%C3%BCrich%2C%20north,service.name=other",
            "OTEL_EXPORTER_OTLP_HEADERS=x-api-key=a%20b",
            "OTEL_EXPORTER_OTLP_TRACES_HEADERS=",
        ];
        let program = program.with(&["--enable-distributed-tracing", &address]);
        let mut server = Server::start(&program.wrapped(variables.map(str::to_owned).into()))?;
        let mut client = Login::anonymous(&server.url())?;
        let range = |revision| pb::RangeRequest { key: "a".into(), revision, ..Default::default() };
        client.begin_trace();
        client.send("KV/Range", range(0))?;
        ensure!(client.send("KV/Range", range(99)).is_err());
        // Both servers refuse an unknown action with the code `Unknown`.
        let unknown = pb::DowngradeRequest { action: 99, ..Default::default() };
        ensure!(client.send("Maintenance/Downgrade", unknown).is_err());
        drop(client);
        // The end of the process sends the rest of the spans.
        server.terminate()?;

        let mut calls = collector.take();
        calls.retain(|span| span.name.starts_with("etcdserverpb."));
        calls.sort_by_key(|span| span.start_time_unix_nano);
        let (codes, statuses): (Vec<_>, Vec<_>) = calls.iter().map(outcome).unzip();
        assert_eq!(
            statuses,
            [StatusCode::Unset, StatusCode::Unset, StatusCode::Error],
            "{calls:?}"
        );
        // etcd 3.7 has the name of the code in another attribute.
        if server.kind() == Kind::Quorate {
            assert_eq!(codes, [Code::Ok, Code::OutOfRange, Code::Unknown].map(Some));
        }
        assert_eq!(collector.resource_attribute("site"), "Zürich, north");
        assert_eq!(collector.resource_attribute("service.name"), "etcd");
        assert_eq!(collector.header("x-api-key").as_deref(), Some("a b"));
    }
    Ok(())
}

#[test]
fn log_has_the_reason_of_a_collector_but_not_the_key_that_it_quotes() -> Outcome {
    let collector = Collector::start()?;
    collector.refuse(Some(Status::unauthenticated("the plan of secret key has expired")));
    let (mut server, _) = traced_put(&with_variables(tracing_to(&collector), &[HEADERS]))?;
    server.wait_log("Unauthenticated: the plan of *** has expired", START_DEADLINE)?;
    assert!(!server.log().contains("secret"));

    collector.refuse(None);
    let mut client = Login::anonymous(&server.url())?;
    let trace_id = client.begin_trace();
    client.put("key", "value")?;
    await_span(&collector, trace_id, "propose").map(drop)
}

#[test]
fn flag_overrides_the_variable_which_alone_enables_nothing() -> Outcome {
    let [of_flag, of_variable] = [Collector::start()?, Collector::start()?];
    let endpoint = format!("ENDPOINT=http://{}", of_variable.address());
    traced_put(&with_variables(quorate(), &[&endpoint]))?.0.terminate()?;
    let (mut server, trace_id) = traced_put(&with_variables(tracing_to(&of_flag), &[&endpoint]))?;
    await_span(&of_flag, trace_id, "propose")?;
    server.terminate()?;
    assert_eq!(of_variable.take(), []);
    Ok(())
}

#[test]
fn hanging_collector_fails_no_request_and_loses_only_spans() -> Outcome {
    // The kernel accepts the connection, and the test never reads from it.
    let hanging = TcpListener::bind("127.0.0.1:0")?;
    let address = format!("--distributed-tracing-address={}", hanging.local_addr()?);
    let mut server = Server::start(&quorate().with(&["--enable-distributed-tracing", &address]))?;
    let mut client = Login::anonymous(&server.url())?;
    client.begin_trace();
    // Escaping makes each of these keys 4 KiB long, so the spans exceed the queue and a batch.
    let (key, range_end) = (vec![0xfe; 1024].into(), vec![0xff; 1024].into());
    let range = pb::RangeRequest { key, range_end, ..Default::default() };
    (0..1500).try_for_each(|_| client.send("KV/Range", range.clone()))?;
    server.wait_log("dropped spans", START_DEADLINE)?;
    client.put("key", "value")?;
    ensure!(server.terminate()? == Some(0), "{}", server.log());
    Ok(())
}

/// On an IPv6 node, the usual `http://$(HOST_IP):4317` becomes such a URL.
#[test]
fn invalid_endpoint_variable_stops_no_member_and_shows_no_password() -> Outcome {
    let variable = "OTEL_EXPORTER_OTLP_ENDPOINT=http://user:hidden@::1:4317";
    let program = quorate().with(&["--enable-distributed-tracing"]);
    let server = Server::start(&program.wrapped(vec!["env".to_owned(), variable.to_owned()]))?;
    let log = server.log();
    assert!(log.contains("this member sends no traces") && !log.contains("hidden"), "{log}");
    Ok(())
}
