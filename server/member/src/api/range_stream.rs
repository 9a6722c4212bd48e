//! `RangeStream`: a range in several messages, which the server sends while it still reads.
//!
//! The client concatenates the messages. Each has keys; only the last one has the header, `count` and `more`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{self, Poll};

use bytes::Bytes;
use quorate_logic::mvcc::read::{CLIENT_STEP_BYTES_MAX, Pin, RangeRead, RangeSummary, RowsSize};
use quorate_logic::mvcc::{Revision, Rows};
use quorate_proto::etcdserverpb::{
    RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader,
};
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tonic::Status;

use super::caller::Caller;
use super::context::Context;
use super::kv::header_revision;
use super::request;
use super::rows::renew_while_waiting;
use crate::net::{
    SMALL_BYTES_MAX, fit_read_reservation, reserve_for_read, reserve_for_unmeasured_read,
};
use crate::telemetry::stages::{self, Stage, Stopwatch};

/// A message is sent when it has this many bytes of rows.
const CHUNK_BYTES: usize = 512 * 1024;
/// A longer row gets a message of its own. Together with other rows, it could exceed gRPC's default limit of 4 MiB.
const JOINED_ROW_BYTES_MAX: usize = 2 << 20;
/// Messages that are read ahead of the client.
const MESSAGES_AHEAD: usize = 1;

type Message = Result<RangeStreamResponse, Status>;

/// The messages of one range. The range is read whenever the stream is polled, so a client that cancels its call also
/// ends the read.
pub(crate) struct RangeStream {
    /// `None` once everything was read.
    read: Option<std::pin::Pin<Box<dyn Future<Output = ()> + Send>>>,
    messages: mpsc::Receiver<Message>,
}

impl Stream for RangeStream {
    type Item = Message;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        context: &mut task::Context<'_>,
    ) -> Poll<Option<Message>> {
        if self.read.as_mut().is_some_and(|read| read.as_mut().poll(context).is_ready()) {
            self.read = None;
        }
        self.messages.poll_recv(context)
    }
}

/// Starts to read a range, as fast as the client receives it. The caller has validated and linearized the request.
///
/// # Errors
/// The revision cannot be read.
pub(super) fn start(
    context: Context,
    caller: &Caller,
    request: RangeRequest,
) -> Result<RangeStream, Status> {
    let pin = Arc::new(context.pin_for_stream(request.revision)?);
    pin.name_client(format!("RangeStream for {}", caller.account));
    renew_while_waiting(&pin);
    let header = context.header(header_revision(&context, request.revision, &pin));
    let at = Revision::end_of(pin.revision());
    let begin = || context.handle().view().range(request::query(&request), at, pin.clone());
    let read = begin();
    // A measurement walks the index a second time, which pays only if the range may have to wait behind large ones.
    let measured = caller.account.must_ask_before_encoding().then(begin);
    context.count_reads(1);
    let (sender, messages) = mpsc::channel(MESSAGES_AHEAD);
    stages::describe(|| super::attributes::of_response(Some(header), None));
    let stopwatch = Stopwatch::current();
    let read = async move {
        let small_bytes = match measured {
            Some(measured) => small_bytes(measured).await,
            None => None,
        };
        let sending = std::pin::pin!(send(&context, header, (read, pin), small_bytes, &sender));
        if let Err(status) = stages::within(stopwatch.as_ref(), sending).await {
            // The receiver lives as long as this future.
            let _ = sender.send(Err(status)).await;
        }
    };
    Ok(RangeStream { read: Some(Box::pin(read)), messages })
}

/// Returns the bytes of all rows of a range, if they make a small response. The real read reports any error.
async fn small_bytes(mut read: RangeRead) -> Option<usize> {
    let mut size = RowsSize::default();
    while !read.is_sorting() {
        let is_complete = read.measure(&mut size).ok()?.is_some();
        if is_complete || size.bytes > SMALL_BYTES_MAX {
            return Some(size.bytes).filter(|bytes| *bytes <= SMALL_BYTES_MAX);
        }
        tokio::task::yield_now().await;
    }
    None
}

async fn send(
    context: &Context,
    header: ResponseHeader,
    (mut read, pin): (RangeRead, Arc<Pin>),
    small_bytes: Option<usize>,
    messages: &mpsc::Sender<Message>,
) -> Result<(), Status> {
    // The last step of a chunk may end with a row of any size.
    let bytes_max = CHUNK_BYTES + CLIENT_STEP_BYTES_MAX + context.limits().request_bytes_max;
    loop {
        // A reservation needs timers, which the simulator lacks.
        if context.has_threads() {
            match small_bytes {
                Some(bytes) => reserve_for_read(bytes, bytes).await,
                None => reserve_for_unmeasured_read(CHUNK_BYTES, bytes_max).await,
            }
        }
        let mut unsent = Unsent::default();
        let summary;
        (read, summary) = read_chunk(context, (read, &pin), &mut unsent).await?;
        fit_read_reservation(unsent.bytes);

        // All rows leave under this reservation, because no reservation would cover a rest.
        loop {
            let kvs = unsent.take_chunk();
            let is_last = summary.is_some() && unsent.kvs.is_empty();
            let response = match summary.filter(|_| is_last) {
                Some(RangeSummary { count, more }) => {
                    RangeResponse { header: Some(header), kvs, more, count }
                }
                None => RangeResponse { kvs, ..RangeResponse::default() },
            };
            let message = RangeStreamResponse { range_response: Some(response) };
            if messages.send(Ok(message)).await.is_err() || is_last {
                return Ok(());
            }
            // The message takes the current reservation along, so the next reservation must not begin before the stream has
            // passed it on.
            drop(messages.reserve().await);
            if unsent.kvs.is_empty() {
                break;
            }
        }
        tokio::task::yield_now().await;
    }
}

/// Reads rows until `unsent` has a chunk. Returns the summary if the range has ended.
async fn read_chunk(
    context: &Context,
    (mut read, pin): (RangeRead, &Pin),
    unsent: &mut Unsent,
) -> Result<(RangeRead, Option<RangeSummary>), Status> {
    let _stage = stages::during(Stage::Read);
    loop {
        // The client may read as slowly as it likes, until the revision is compacted.
        pin.renew();
        let step = |read: &mut RangeRead, rows: &dyn Rows| {
            let mut kvs = Vec::new();
            read.step(rows, &mut kvs).map(|summary| (kvs, summary))
        };
        let result;
        (read, result) = context.repeatable_step(read, step).await?;
        let (kvs, summary) = result.map_err(|error| context.refuse_read(error))?;
        unsent.add(kvs);
        if unsent.bytes >= CHUNK_BYTES || summary.is_some() {
            return Ok((read, summary));
        }
        tokio::task::yield_now().await;
    }
}

/// Rows that were read and not sent.
#[derive(Default)]
struct Unsent {
    kvs: VecDeque<Bytes>,
    bytes: usize,
}

impl Unsent {
    fn add(&mut self, kvs: Vec<Bytes>) {
        self.bytes += kvs.iter().map(Bytes::len).sum::<usize>();
        self.kvs.extend(kvs);
    }

    /// Takes the rows of one message.
    fn take_chunk(&mut self) -> Vec<Bytes> {
        let (mut kvs, mut bytes) = (Vec::new(), 0);
        while bytes < CHUNK_BYTES
            && let Some(kv) =
                self.kvs.pop_front_if(|kv| bytes == 0 || kv.len() <= JOINED_ROW_BYTES_MAX)
        {
            bytes += kv.len();
            kvs.push(kv);
        }
        self.bytes -= bytes;
        kvs
    }
}

#[cfg(test)]
mod tests {
    use quorate_logic::mvcc::read::PIN_MS_MAX;
    use tokio_stream::StreamExt as _;

    use super::*;
    use crate::api::context::tests::{context, put};

    /// Reads a stream of 2 MB in 20 keys. Before each message the pin expires, and then `between` runs.
    async fn read_slowly(mut between: impl FnMut(&Context, usize)) -> Result<usize, Status> {
        let context = context();
        for key in 0..20 {
            put(&context, &format!("k{key:04}"), &"v".repeat(100_000));
        }
        let request =
            RangeRequest { key: "k".into(), range_end: "l".into(), ..RangeRequest::default() };
        let mut stream = start(context.clone(), &Caller::default(), request).unwrap();
        let (mut count, mut messages) = (0, 0);
        loop {
            context.handle().view().advance_clock(PIN_MS_MAX + 1);
            between(&context, messages);
            let Some(message) = stream.next().await else { return Ok(count) };
            count += message?.range_response.map_or(0, |part| part.kvs.len());
            messages += 1;
        }
    }

    #[tokio::test]
    async fn slow_stream_lasts_until_its_revision_is_compacted() {
        assert_eq!(read_slowly(|_, _| {}).await.unwrap(), 20);
        let compacted = read_slowly(|context, messages| {
            if messages == 1 {
                put(context, "z", "v");
                let view = context.handle().view();
                let current = view.current_revision();
                view.write().compact(current).unwrap();
            }
        });
        assert_eq!(compacted.await.unwrap_err().code(), tonic::Code::OutOfRange);
    }

    #[test]
    fn chunks_keep_order_and_size() {
        for (count, len) in [(0, 1), (1, 1), (1000, 1000), (5, 700_000), (3, CHUNK_BYTES)] {
            let row = |n: usize| Bytes::from(vec![u8::try_from(n % 251).unwrap(); len]);
            let rows: Vec<Bytes> = (0..count).map(row).collect();
            let mut unsent = Unsent::default();
            unsent.add(rows.clone());
            let mut sent = Vec::new();
            while !unsent.kvs.is_empty() {
                let kvs = unsent.take_chunk();
                let bytes: usize = kvs.iter().map(Bytes::len).sum();
                assert!(bytes < CHUNK_BYTES + len, "{bytes}");
                sent.extend(kvs);
            }
            assert_eq!((sent, unsent.bytes), (rows, 0));
        }
    }
}
