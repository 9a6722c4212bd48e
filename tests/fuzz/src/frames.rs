//! The repair of HTTP/2 frames changes only HEADERS, drops only empty DATA, and ignores how the bytes arrive.
//!
//! The first byte of an input is the length of each read. The rest comes from the client.
#![no_main]

// The server keeps both modules private.
#[path = "../../../server/member/src/net/authority.rs"]
mod authority;
#[path = "../../../server/member/src/net/frames.rs"]
#[allow(dead_code)]
mod frames;

use frames::{FRAME_HEAD_BYTES, Frames};
use tokio::io::ReadBuf;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEADERS: u8 = 1;

fn repair(sent: &[u8], piece_bytes: usize) -> Vec<u8> {
    let (mut frames, mut passed, mut buffer) =
        (Frames::default(), Vec::new(), vec![0; piece_bytes]);
    for piece in sent.chunks(piece_bytes) {
        frames.push(piece);
        while frames.is_ready() {
            let mut buffer = ReadBuf::new(&mut buffer);
            frames.take(&mut buffer);
            passed.extend_from_slice(buffer.filled());
        }
    }
    passed
}

fn complete_frames(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let &[a, b, c] = bytes.first_chunk()?;
        bytes.split_off(..FRAME_HEAD_BYTES + u32::from_be_bytes([0, a, b, c]) as usize)
    })
}

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let [piece_bytes, sent @ ..] = input else { return };
    let passed = repair(sent, input.len());
    assert_eq!(passed, repair(sent, usize::from(*piece_bytes) + 1));
    let Some(sent) = sent.strip_prefix(PREFACE) else {
        assert!(passed == sent || PREFACE.starts_with(sent));
        return;
    };
    let is_empty_data = |frame: &[u8]| frame[..4] == [0; 4] && frame[4] & 1 == 0;
    let mut passed = complete_frames(&passed[PREFACE.len()..]);
    for sent in complete_frames(sent).filter(|frame| !is_empty_data(frame)) {
        let passed = passed.next().expect("each complete frame passes");
        assert_eq!(passed[3..FRAME_HEAD_BYTES], sent[3..FRAME_HEAD_BYTES]);
        assert!(passed == sent || sent[3] == HEADERS && passed.len() - sent.len() <= 2);
    }
    assert_eq!(passed.next(), None);
});
