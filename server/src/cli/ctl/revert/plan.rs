//! Finds the keys that differ between two revisions, and keeps the changes until they are written.
//!
//! Two readers page through the range, each at its fixed revision. Both get the keys in order, so memory holds only
//! two pages and the start of the plan.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Seek as _, Write as _};

use bytes::Bytes;
use prost::Message;
use quorate_proto::etcdserverpb::RangeRequest;
use quorate_proto::mvccpb::KeyValue;
use tempfile::SpooledTempFile;

use super::super::Failure;
use super::super::client::{Client, Connection};
use super::super::replies::Keys;
use super::Scope;

/// The API limits a page by keys only. So pages begin with one key, and grow while they are smaller than this size.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_KEYS_MAX: i64 = 2048;
/// A reader refuses a larger page of several keys, and begins with one key again.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// The errors of this client and of a member for a reply that exceeds a limit.
const REPLY_TOO_LARGE: [&str; 2] = ["message length too large", "message larger than max"];
/// A larger plan moves to a temporary file.
const PLAN_MEMORY_BYTES_MAX: usize = 16 << 20;

/// The write that reverts one key.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Change {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The value to put, or `None` to delete the key.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(super) value: Option<Bytes>,
    #[prost(int64, tag = "3")]
    pub(super) lease: i64,
    /// The `mod_revision` that the key must still have. It is 0 for an absent key, as in a compare.
    #[prost(int64, tag = "4")]
    pub(super) read_mod_revision: i64,
    #[prost(int64, tag = "5")]
    pub(super) read_lease: i64,
}

impl Change {
    /// Returns whether a key, or its absence, already equals the result of this change.
    pub(super) fn is_met_by(&self, found: Option<&KeyValue>) -> bool {
        found.map(|kv| (&kv.value, kv.lease))
            == self.value.as_ref().map(|value| (value, self.lease))
    }
}

/// The changes of a scope, in the order of keys.
pub(super) struct Differences<'a> {
    read: Pages<'a>,
    wanted: Pages<'a>,
}

impl<'a> Differences<'a> {
    pub(super) fn new(client: &'a Client, scope: &Scope) -> Self {
        let pages = |revision| Pages::new(client, scope, revision);
        Self { read: pages(scope.from_revision), wanted: pages(scope.to_revision) }
    }

    pub(super) async fn next(&mut self) -> Result<Option<Change>, Failure> {
        loop {
            let (key, order) = match (self.wanted.peek().await?, self.read.peek().await?) {
                (None, None) => return Ok(None),
                (Some(wanted), None) => (wanted.clone(), Ordering::Less),
                (None, Some(read)) => (read.clone(), Ordering::Greater),
                (Some(wanted), Some(read)) => (wanted.min(read).clone(), wanted.cmp(read)),
            };
            let wanted = self.wanted.page.pop_front_if(|_| order.is_le());
            let read = self.read.page.pop_front_if(|_| order.is_ge());
            let change = Change {
                key,
                lease: wanted.as_ref().map_or(0, |kv| kv.lease),
                value: wanted.map(|kv| kv.value),
                read_mod_revision: read.as_ref().map_or(0, |kv| kv.mod_revision),
                read_lease: read.as_ref().map_or(0, |kv| kv.lease),
            };
            if !change.is_met_by(read.as_ref()) {
                return Ok(Some(change));
            }
        }
    }
}

/// The keys of a range at one revision.
struct Pages<'a> {
    client: &'a Client,
    /// The request for the next page, or `None` after the last page.
    request: Option<RangeRequest>,
    page: VecDeque<KeyValue>,
}

impl<'a> Pages<'a> {
    fn new(client: &'a Client, scope: &Scope, revision: i64) -> Self {
        let (key, range_end) = (scope.key.clone(), scope.range_end.clone());
        let request = RangeRequest { key, range_end, revision, limit: 1, ..Default::default() };
        Self { client, request: Some(request), page: VecDeque::new() }
    }

    /// Returns the next key, which is then the first of `page`.
    async fn peek(&mut self) -> Result<Option<&Bytes>, Failure> {
        while self.page.is_empty()
            && let Some(request) = self.request.take()
        {
            self.request = self.fetch(request).await?;
        }
        Ok(self.page.front().map(|kv| &kv.key))
    }

    /// Reads a page, and returns the next request.
    async fn fetch(&mut self, request: RangeRequest) -> Result<Option<RangeRequest>, Failure> {
        let bytes_max = if request.limit == 1 { usize::MAX } else { PAGE_BYTES_MAX };
        let bytes_max = bytes_max.min(self.client.options.dial.reply_bytes_max);
        let call = async |member: Connection| {
            member.kv().max_decoding_message_size(bytes_max).range(request.clone()).await
        };
        let is_too_large =
            |failure: &Failure| REPLY_TOO_LARGE.iter().any(|text| failure.is_caused_by(text));
        let reply = match self.client.call("get", call).await {
            Err(failure) if request.limit > 1 && is_too_large(&failure) => {
                return Ok(Some(RangeRequest { limit: 1, ..request }));
            }
            reply => reply?,
        };
        let limit = match reply.encoded_len() {
            ..PAGE_BYTES => request.limit * 2,
            _ => request.limit / 2,
        };
        let limit = limit.clamp(1, PAGE_KEYS_MAX);
        let Keys { kvs, more, .. } = reply.try_into()?;
        let next = kvs.last().filter(|_| more).map(|last| [&last.key[..], b"\0"].concat().into());
        self.page = kvs.into();
        Ok(next.map(|key| RangeRequest { key, limit, ..request }))
    }
}

/// Changes that wait to be written. Their temporary file has no name, so no value outlives the process.
pub(super) struct Plan(BufWriter<SpooledTempFile>);

impl Plan {
    pub(super) fn new() -> Self {
        Self(BufWriter::new(SpooledTempFile::new(PLAN_MEMORY_BYTES_MAX)))
    }

    pub(super) fn push(&mut self, change: &Change) -> Result<(), Failure> {
        let record = change.encode_to_vec();
        let length = record.len().to_ne_bytes();
        self.0.write_all(&length).and_then(|()| self.0.write_all(&record)).map_err(file_failure)
    }

    /// Returns the changes in the order of [`Plan::push`].
    pub(super) fn changes(self) -> Result<impl Iterator<Item = Result<Change, Failure>>, Failure> {
        let mut file = self.0.into_inner().map_err(|error| file_failure(error.into_error()))?;
        file.rewind().map_err(file_failure)?;
        let mut file = BufReader::new(file);
        Ok(std::iter::from_fn(move || next_change(&mut file).map_err(file_failure).transpose()))
    }
}

fn next_change(file: &mut BufReader<SpooledTempFile>) -> io::Result<Option<Change>> {
    if file.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; size_of::<usize>()];
    file.read_exact(&mut length)?;
    let mut record = vec![0; usize::from_ne_bytes(length)];
    file.read_exact(&mut record)?;
    Ok(Some(Change::decode(Bytes::from(record))?))
}

fn file_failure(error: io::Error) -> Failure {
    let directory = std::env::temp_dir();
    let reason = format!(
        "cannot keep the changes in {}: {error}; set TMPDIR to a directory with free space",
        directory.display()
    );
    Failure::new(Failure::ERROR, reason)
}
