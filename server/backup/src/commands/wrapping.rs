//! Recognizes a snapshot that another tool has compressed, packed or encoded, so that it is not called corrupt.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use quorate_proto::shell::shell_word;

/// Enough for a gzip header and the first block of its content.
const HEAD_BYTES: u64 = 64 << 10;

/// A format around a snapshot.
pub(super) struct Wrapping {
    pub(super) name: &'static str,
    /// The command that unpacks the file `FILE`.
    command: &'static str,
    offset: usize,
    magics: &'static [&'static [u8]],
}

const fn wrapping(
    name: &'static str,
    command: &'static str,
    magics: &'static [&'static [u8]],
) -> Wrapping {
    Wrapping { name, command, offset: 0, magics }
}

const GZIP: Wrapping = wrapping("gzip", "gzip -dc < FILE > unpacked.db", &[b"\x1f\x8b"]);
const TAR: Wrapping = Wrapping { offset: 257, ..wrapping("tar", "tar -xf FILE", &[b"ustar"]) };
const TAR_GZIP: Wrapping = wrapping("tar and gzip", "tar -xzf FILE", &[]);
const BASE64: Wrapping = wrapping("base64", "base64 -d < FILE > unpacked.db", &[]);
const KNOWN: [Wrapping; 15] = [
    TAR,
    GZIP,
    wrapping("zip", "unzip FILE", &[b"PK\x03\x04"]),
    // `pzstd` begins with a frame that readers skip.
    wrapping("zstd", "zstd -dc < FILE > unpacked.db", &[b"\x28\xb5\x2f\xfd", b"\x50\x2a\x4d\x18"]),
    wrapping("xz", "xz -dc < FILE > unpacked.db", &[b"\xfd7zXZ\0"]),
    wrapping("lzma", "xz -dc --format=lzma < FILE > unpacked.db", &[b"\x5d\0\0"]),
    wrapping("bzip2", "bzip2 -dc < FILE > unpacked.db", &[b"BZh"]),
    wrapping("lz4", "lz4 -dc < FILE > unpacked.db", &[b"\x04\x22\x4d\x18", b"\x02\x21\x4c\x18"]),
    wrapping("lzip", "lzip -dc < FILE > unpacked.db", &[b"LZIP"]),
    wrapping("compress", "gzip -dc < FILE > unpacked.db", &[b"\x1f\x9d"]),
    wrapping("7z", "7z x FILE", &[b"7z\xbc\xaf\x27\x1c"]),
    wrapping("rar", "unrar x FILE", &[b"Rar!\x1a\x07"]),
    wrapping(
        "age's ASCII armor",
        "age -d -i KEY_FILE FILE > unpacked.db",
        &[b"-----BEGIN AGE ENCRYPTED FILE-----"],
    ),
    // A binary message begins with a packet for a passphrase, or for a public key.
    wrapping(
        "OpenPGP",
        "gpg -d FILE > unpacked.db",
        &[
            b"-----BEGIN PGP MESSAGE-----",
            b"\x8c\x0d\x04",
            b"\x84\x5e\x03",
            b"\x85\x01",
            b"\x85\x02",
        ],
    ),
    wrapping(
        "OpenSSL's encryption",
        "openssl enc -d -CIPHER -in FILE > unpacked.db",
        &[b"Salted__"],
    ),
];

impl Wrapping {
    /// Returns the outermost wrapping of a file.
    pub(super) fn of_file(path: &Path) -> io::Result<Option<&'static Self>> {
        let mut head = Vec::new();
        File::open(path)?.take(HEAD_BYTES).read_to_end(&mut head)?;
        Ok(Self::of(&head))
    }

    fn of(head: &[u8]) -> Option<&'static Self> {
        // A value in a snapshot may look like anything.
        if is_bbolt(head) {
            return None;
        }
        if GZIP.matches(head) {
            let mut content = Vec::new();
            // The head may end within a block.
            let _ = GzDecoder::new(head).take(512).read_to_end(&mut content);
            return Some(if TAR.matches(&content) { &TAR_GZIP } else { &GZIP });
        }
        let known = |bytes: &[u8]| KNOWN.iter().find(|wrapping| wrapping.matches(bytes));
        known(head).or_else(|| {
            let decoded = STANDARD.decode(head.get(..32)?).ok()?;
            let is_encrypted = crate::encryption::is_encrypted(&decoded);
            (is_bbolt(&decoded) || is_encrypted || known(&decoded).is_some()).then_some(&BASE64)
        })
    }

    fn matches(&self, head: &[u8]) -> bool {
        let start = head.get(self.offset..).unwrap_or_default();
        self.magics.iter().any(|magic| start.starts_with(magic))
    }

    /// Returns the shell command that unpacks a file.
    pub(super) fn command(&self, file: &str) -> String {
        let file = shell_word(file.as_bytes()).unwrap_or_default();
        let command = self.command.replace(" FILE", &format!(" {file}"));
        // The shell would empty the file before the command reads it.
        match file.contains("unpacked.db") {
            true => command.replace("> unpacked.db", &format!("> {file}.db")),
            false => command,
        }
    }
}

/// Whether the first page has bbolt's magic number.
fn is_bbolt(head: &[u8]) -> bool {
    head.get(16..20) == Some(&0xED0C_DAED_u32.to_le_bytes())
}
