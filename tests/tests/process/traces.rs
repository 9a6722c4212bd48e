//! A collector of OpenTelemetry receives the traces that clients ask for.

use anyhow::Context as _;
use opentelemetry_proto::tonic::trace::v1::Span;
use quorate_harness::collector::Collector;
use quorate_harness::load::connect;
use quorate_harness::process::Kind;
use quorate_proto::etcdserverpb::PutRequest;
use quorate_proto::etcdserverpb::kv_client::KvClient;
use tonic::Request;

use super::{Outcome, on_both, runtime};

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
        assert_eq!(spans.len(), 4, "{spans:?}");
        let [propose, sync, apply] = [find("propose")?, find("sync")?, find("apply")?];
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
