//! Entries that some members apply differently.
//!
//! The server has no hook for a wrong result. Instead, the network gives each member its own version of one command. The two
//! versions have the same length, so Raft cannot tell them apart, and only their effects differ.

use bytes::Bytes;
use prost::Message as _;
use quorate_logic::consensus::Message;
use quorate_proto::etcdserverpb as pb;
use quorate_seeds::Rng;

const LEASE_ID: i64 = 7;
const COMMAND_BYTES: usize = 100;
/// The tag of a field that no command has, for bytes of padding.
const PADDING_TAG: [u8; 2] = [0xfa, 0x7f];

pub(super) struct Mistake {
    pub(super) name: &'static str,
    right: Bytes,
    wrong: Bytes,
}

type Request = pb::InternalRaftRequest;

/// Returns the commands that create what the mistakes change.
pub(super) fn preparations() -> Vec<Bytes> {
    let requests =
        [grant(LEASE_ID, 9000), put("old", "value", 0), put("leased", "value", LEASE_ID)];
    requests.iter().map(|request| request.encode_to_vec().into()).collect()
}

impl Mistake {
    /// Draws a mistake that changes the keys.
    pub(super) fn of_keys(rng: &mut Rng) -> Self {
        Self::draw(key_mistakes(), rng)
    }

    pub(super) fn any(rng: &mut Rng) -> Self {
        let mut mistakes = key_mistakes();
        mistakes.extend([
            ("drops a grant", grant(8, 9000), nothing()),
            ("alters a grant", grant(8, 9000), grant(8, 9001)),
            ("drops a user", add_user("ann"), nothing()),
            ("alters a user", add_user("ann"), add_user("bob")),
        ]);
        Self::draw(mistakes, rng)
    }

    fn draw(mistakes: Vec<(&'static str, Request, Request)>, rng: &mut Rng) -> Self {
        let (name, right, wrong) = rng.pick(&mistakes);
        Self { name, right: padded(right), wrong: padded(wrong) }
    }

    pub(super) fn command(&self, is_wrong: bool) -> &Bytes {
        if is_wrong { &self.wrong } else { &self.right }
    }

    /// Returns `message` with its receiver's version of the command.
    pub(super) fn rewrite(&self, message: Message, is_wrong: bool) -> Message {
        let mut encoded = message.encode().to_vec();
        let other = self.command(!is_wrong);
        while let Some(at) = encoded.windows(COMMAND_BYTES).position(|part| part == &other[..]) {
            encoded[at..at + COMMAND_BYTES].copy_from_slice(self.command(is_wrong));
        }
        Message::decode(encoded.into()).expect("only the bytes of a command have changed")
    }
}

fn key_mistakes() -> Vec<(&'static str, Request, Request)> {
    let new = || put("new", "value", 0);
    let operation =
        || pb::RequestOp { request: new().put.map(pb::request_op::Request::RequestPut) };
    let twice = pb::TxnRequest { success: vec![operation(), operation()], ..Default::default() };
    let delete = pb::DeleteRangeRequest { key: "old".into(), ..Default::default() };
    let revoke = pb::LeaseRevokeRequest { id: LEASE_ID };
    vec![
        ("drops a put", new(), nothing()),
        ("doubles a put", new(), Request { txn: Some(twice), ..Default::default() }),
        ("alters a value", new(), put("new", "other", 0)),
        ("alters a key", new(), put("wen", "value", 0)),
        ("attaches no lease", put("new", "value", LEASE_ID), new()),
        ("drops a delete", Request { delete_range: Some(delete), ..Default::default() }, nothing()),
        (
            "drops a revocation",
            Request { lease_revoke: Some(revoke), ..Default::default() },
            nothing(),
        ),
    ]
}

pub(super) fn put(key: &str, value: &'static str, lease: i64) -> Request {
    let key = Bytes::copy_from_slice(key.as_bytes());
    let put = pb::PutRequest { key, value: value.into(), lease, ..Default::default() };
    Request { put: Some(put), ..Default::default() }
}

fn grant(id: i64, ttl: i64) -> Request {
    Request { lease_grant: Some(pb::LeaseGrantRequest { id, ttl }), ..Default::default() }
}

fn add_user(name: &str) -> Request {
    let options = Some(quorate_proto::authpb::UserAddOptions { no_password: true });
    let user = pb::AuthUserAddRequest { name: name.to_owned(), options, ..Default::default() };
    Request { auth_user_add: Some(user), ..Default::default() }
}

/// Returns a command that succeeds without an effect: it lists the alarms.
fn nothing() -> Request {
    Request { alarm: Some(pb::AlarmRequest::default()), ..Default::default() }
}

fn padded(request: &Request) -> Bytes {
    let mut command = request.encode_to_vec();
    command.extend(PADDING_TAG);
    command.push(u8::try_from(COMMAND_BYTES - command.len() - 1).expect("the padding is short"));
    command.resize(COMMAND_BYTES, b'.');
    command.into()
}
