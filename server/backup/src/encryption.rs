//! Encrypts backups in the format of [age](https://c2sp.org/age), so that `age -d` opens them too.
//!
//! The header of an age file has one *stanza* for each recipient, but does not say who the recipients are. So a
//! corrupt stanza looks like the stanza of another key. Retention must tell the two apart: it may delete a corrupt
//! object, but never one whose key is only missing. Therefore our header has another stanza with the public key.
//! Other tools skip a stanza that they do not know.
//!
//! ```text
//! age-encryption.org/v1
//! -> X25519 ...                   the file key, encrypted to the public key
//! -> quorate-recipient age1...    the public key, which ends with a checksum
//! --- ...                         a MAC over the header
//! ```
//!
//! If no key opens a file, that stanza gives the cause:
//!
//! | the stanza | cause |
//! |---|---|
//! | names a key of the keyring, or fails its checksum | the file is corrupt |
//! | names another key | that key is missing |
//! | is absent, as after `age -e` | a key is missing, because nothing proves corruption |

use std::cell::OnceCell;
use std::collections::HashSet;
use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read as _, Write};
use std::path::Path;
use std::sync::Arc;

use age::{Decryptor, EncryptError, Encryptor, pq, x25519};
use age_core::format::{FileKey, Stanza};

/// The first bytes of an age file of any version.
const MAGIC: &[u8] = b"age-encryption.org/";
const RECIPIENT_TAG: &str = "quorate-recipient";
/// Enough for 40 post-quantum recipients. The parser of `age` has no limit of its own.
const HEADER_BYTES_MAX: u64 = 64 << 10;
/// The size in which age encrypts.
const BUFFER_BYTES: usize = 64 << 10;
/// The length of an X25519 public key. Errors show only so much of a post-quantum key, which has 1,959 characters.
const SHOWN_CHARACTERS_MAX: usize = 62;

/// A key is invalid or missing. No text has any part of a secret key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    #[error("it has no line that begins with AGE-SECRET-KEY-; `age-keygen` makes a key")]
    Empty,
    #[error(
        "line {line} is a public key; give the secret key, which begins with AGE-SECRET-KEY-, because \
         backups are also read and checked"
    )]
    Public { line: usize },
    #[error("line {line} is an incomplete or mistyped key; copy the key again")]
    Mistyped { line: usize },
    #[error(
        "line {line} is neither a comment nor a key that begins with AGE-SECRET-KEY-; give the output of \
         `age-keygen`, without a passphrase"
    )]
    Unknown { line: usize },
    /// `needed` describes the key of a file.
    #[error(
        "it is encrypted to {needed}, but no key is given; give the secret key with --backup-key-file or in \
         QUORATE_BACKUP_KEY"
    )]
    Missing { needed: String },
    /// `given` lists the public keys of the keyring.
    #[error(
        "it is encrypted to {needed}, but the given keys are for {given}; add the missing secret key to \
         --backup-key-file or QUORATE_BACKUP_KEY"
    )]
    Wrong { needed: String, given: String },
}

/// Why a file was not decrypted. Only `Corrupt` says anything about the state of the file.
#[derive(Debug, thiserror::Error)]
pub enum DecryptError {
    #[error(transparent)]
    Key(KeyError),
    #[error("it is corrupt: {0}")]
    Corrupt(String),
    #[error(transparent)]
    Io(io::Error),
}

impl DecryptError {
    fn corrupt(reason: &str) -> Self {
        Self::Corrupt(reason.to_owned())
    }

    /// `age` reports corruption as an I/O error. No error of the operating system has one of these kinds.
    fn of_stream(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof => {
                Self::corrupt("its encrypted content was changed or truncated")
            }
            _ => Self::Io(error),
        }
    }
}

/// The secret keys of backups. The first key encrypts, and all keys decrypt.
#[derive(Clone, Default)]
pub struct Keyring(Arc<[Key]>);

impl Keyring {
    /// Reads an identity file of age, which must have a key.
    pub fn parse(text: &str) -> Result<Self, KeyError> {
        let mut keys = Vec::new();
        for (index, line) in text.replace("\r\n", "\n").split(['\n', '\r']).enumerate() {
            let content = line.split_once('#').map_or(line, |(content, _comment)| content);
            // Joined files have a byte order mark in the middle. It follows a key if the first file lacks its last line break.
            let content = content.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
            if !content.is_empty() {
                keys.push(Key::parse(content, index + 1)?);
            }
        }
        if keys.is_empty() { Err(KeyError::Empty) } else { Ok(Self(keys.into())) }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// # Panics
    /// If the keyring is empty.
    pub fn encrypt(&self, bytes: &[u8]) -> Vec<u8> {
        let mut encrypted = Vec::new();
        self.encrypt_stream(bytes, &mut encrypted).expect("memory has no I/O errors");
        encrypted
    }

    pub fn decrypt(&self, bytes: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let mut plain = Vec::with_capacity(bytes.len());
        self.decrypt_stream(bytes, &mut plain).map(|()| plain)
    }

    /// Writes at the position of `to`, and does not sync it.
    ///
    /// # Panics
    /// If the keyring is empty.
    pub(crate) fn encrypt_file(&self, from: &Path, to: &File) -> io::Result<()> {
        let from = BufReader::with_capacity(BUFFER_BYTES, File::open(from)?);
        self.encrypt_stream(from, BufWriter::new(to))
    }

    /// Writes at the position of `to`. After an error, `to` may have a part of the plaintext.
    pub(crate) fn decrypt_file(&self, from: &Path, to: &File) -> Result<(), DecryptError> {
        let from = BufReader::new(File::open(from).map_err(DecryptError::Io)?);
        self.decrypt_stream(from, BufWriter::with_capacity(BUFFER_BYTES, to))
    }

    fn encrypt_stream(&self, mut from: impl BufRead, to: impl Write) -> io::Result<()> {
        let key: &dyn age::Recipient = self.0.first().expect("callers encrypt only with a key");
        let encryptor = Encryptor::with_recipients(std::iter::once(key));
        let mut writer = encryptor.expect("one native recipient is valid").wrap_output(to)?;
        io::copy(&mut from, &mut writer)?;
        writer.finish()?.flush()
    }

    fn decrypt_stream(
        &self,
        mut from: impl BufRead,
        mut to: impl Write,
    ) -> Result<(), DecryptError> {
        let unreadable = || DecryptError::corrupt("its age header cannot be read");
        // Bound the header, whose last line is the MAC.
        let mut head = Vec::new();
        from.by_ref().take(HEADER_BYTES_MAX).read_to_end(&mut head).map_err(DecryptError::Io)?;
        let is_mac = |line: &[u8]| line.starts_with(b"--- ") && line.ends_with(b"\n");
        if !head.split_inclusive(|byte| *byte == b'\n').any(is_mac) {
            return Err(unreadable());
        }
        let decryptor = match Decryptor::new_buffered(head.as_slice().chain(from)) {
            Ok(decryptor) => decryptor,
            Err(age::DecryptError::Io(error)) => return Err(DecryptError::of_stream(error)),
            Err(_) => return Err(unreadable()),
        };

        // Open the header.
        let search = KeySearch { keyring: self, failure: OnceCell::new() };
        let opened = decryptor.decrypt(std::iter::once(&search as &dyn age::Identity));
        let mut reader = opened.map_err(|_| {
            let failure = search.failure.into_inner();
            failure.unwrap_or_else(|| DecryptError::corrupt("its age header was changed"))
        })?;

        io::copy(&mut reader, &mut to).map_err(DecryptError::of_stream)?;
        to.flush().map_err(DecryptError::Io)
    }

    /// Returns why no key opens a header. The top of this file has the rules.
    fn explain(&self, stanzas: &[Stanza]) -> DecryptError {
        // Search the arguments of all stanzas, and not only of ours, because the corruption may have hit our tag.
        let mut arguments = stanzas.iter().flat_map(|stanza| &stanza.args);
        if arguments.any(|argument| self.0.iter().any(|key| key.public == *argument)) {
            return DecryptError::corrupt("its age header names a given key, but does not open");
        }
        let named = stanzas.iter().find(|stanza| stanza.tag == RECIPIENT_TAG);
        let needed = match named.map(|stanza| stanza.args.first()) {
            None => "a key that it does not name".to_owned(),
            Some(Some(public)) if is_public_key(public) => format!("the key {}", shorten(public)),
            Some(_) => return DecryptError::corrupt("its age header names no valid key"),
        };
        DecryptError::Key(match self.is_empty() {
            true => KeyError::Missing { needed },
            false => KeyError::Wrong { needed, given: self.public_keys().join(", ") },
        })
    }

    fn public_keys(&self) -> Vec<String> {
        self.0.iter().map(|key| shorten(&key.public)).collect()
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.public_keys()).finish()
    }
}

/// Whether a file that begins with `head` is encrypted. The first 19 bytes decide.
pub(crate) fn is_encrypted(head: &[u8]) -> bool {
    head.starts_with(MAGIC)
}

/// Whether `head` begins an age file whose header has Quorate's own stanza.
pub(crate) fn is_encrypted_by_quorate(head: &[u8]) -> bool {
    let tag = RECIPIENT_TAG.as_bytes();
    is_encrypted(head) && head.windows(tag.len()).any(|bytes| bytes == tag)
}

pub(crate) fn is_encrypted_file(path: &Path) -> io::Result<bool> {
    let mut head = Vec::new();
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut head)?;
    Ok(is_encrypted(&head))
}

/// An X25519 key, or a post-quantum key.
struct Key {
    identity: Box<dyn age::Identity + Send + Sync>,
    recipient: Box<dyn age::Recipient + Send + Sync>,
    /// The recipient as text: `age1...`.
    public: String,
}

impl Key {
    fn parse(text: &str, line: usize) -> Result<Self, KeyError> {
        let text = text.to_ascii_uppercase();
        if let Ok(identity) = text.parse::<x25519::Identity>() {
            return Ok(Self::new(identity.to_public(), identity));
        }
        match text.parse::<pq::Identity>() {
            Ok(identity) => Ok(Self::new(identity.to_public(), identity)),
            Err(_) if text.starts_with("AGE-SECRET-KEY-") => Err(KeyError::Mistyped { line }),
            Err(_) if text.starts_with("AGE1") || text.starts_with("PUBLIC KEY:") => {
                Err(KeyError::Public { line })
            }
            Err(_) => Err(KeyError::Unknown { line }),
        }
    }

    fn new(
        recipient: impl age::Recipient + fmt::Display + Send + Sync + 'static,
        identity: impl age::Identity + Send + Sync + 'static,
    ) -> Self {
        let public = recipient.to_string();
        Self { identity: Box::new(identity), recipient: Box::new(recipient), public }
    }
}

impl age::Recipient for Key {
    fn wrap_file_key(&self, key: &FileKey) -> Result<(Vec<Stanza>, HashSet<String>), EncryptError> {
        let (mut stanzas, labels) = self.recipient.wrap_file_key(key)?;
        let args = vec![self.public.clone()];
        stanzas.push(Stanza { tag: RECIPIENT_TAG.to_owned(), args, body: Vec::new() });
        Ok((stanzas, labels))
    }
}

/// Tries each key on a header. It implements `Identity`, because `age` shows the stanzas only to an identity.
struct KeySearch<'a> {
    keyring: &'a Keyring,
    /// Set if no key fits.
    failure: OnceCell<DecryptError>,
}

impl age::Identity for KeySearch<'_> {
    fn unwrap_stanza(&self, stanza: &Stanza) -> Option<Result<FileKey, age::DecryptError>> {
        self.keyring.0.iter().find_map(|key| key.identity.unwrap_stanza(stanza))
    }

    fn unwrap_stanzas(&self, stanzas: &[Stanza]) -> Option<Result<FileKey, age::DecryptError>> {
        let file_key = stanzas.iter().find_map(|stanza| self.unwrap_stanza(stanza));
        if file_key.is_none() {
            self.failure.get_or_init(|| self.keyring.explain(stanzas));
        }
        file_key
    }
}

#[expect(deprecated, reason = "`age-keygen` makes X25519 keys by default")]
fn is_public_key(text: &str) -> bool {
    text.parse::<x25519::Recipient>().is_ok() || text.parse::<pq::Recipient>().is_ok()
}

fn shorten(public: &str) -> String {
    match public.split_at_checked(SHOWN_CHARACTERS_MAX) {
        Some((start, rest)) if !rest.is_empty() => format!("{start}..."),
        _ => public.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use age::secrecy::ExposeSecret as _;

    use super::*;

    #[expect(deprecated, reason = "`age-keygen` makes X25519 keys by default")]
    fn classic_key() -> String {
        x25519::Identity::generate().to_string().expose_secret().to_owned()
    }

    fn quantum_key() -> String {
        pq::Identity::generate().to_string().expose_secret().to_owned()
    }

    fn keyring(keys: &[&str]) -> Keyring {
        Keyring::parse(&keys.join("\n")).unwrap()
    }

    #[test]
    fn first_key_encrypts_and_any_key_decrypts() {
        let (old, new) = (classic_key(), quantum_key());
        let rotated = keyring(&[&new, &old]);
        for size in [0, 1, BUFFER_BYTES, 2 * BUFFER_BYTES + 1] {
            let plain = vec![7; size];
            assert_eq!(rotated.decrypt(&keyring(&[&old]).encrypt(&plain)).unwrap(), plain);
            let encrypted = rotated.encrypt(&plain);
            assert!(is_encrypted(&encrypted) && !is_encrypted(&plain));
            assert_eq!(keyring(&[&new]).decrypt(&encrypted).unwrap(), plain);
            assert!(matches!(keyring(&[&old]).decrypt(&encrypted), Err(DecryptError::Key(_))));
        }
    }

    #[test]
    fn missing_or_wrong_key_is_named() {
        for secret in [classic_key(), quantum_key()] {
            let right = keyring(&[&secret]);
            let encrypted = right.encrypt(b"plain");
            for other in [Keyring::default(), keyring(&[&classic_key(), &quantum_key()])] {
                let Err(DecryptError::Key(error)) = other.decrypt(&encrypted) else { panic!() };
                let text = format!("{error} {other:?}");
                assert!(text.contains(&right.0[0].public[..SHOWN_CHARACTERS_MAX]), "{text}");
                assert!(text.len() < 600 && !text.contains("SECRET"), "{text}");
            }
        }
    }

    #[test]
    fn corruption_never_looks_like_a_wrong_key() {
        let keys = keyring(&[&classic_key()]);
        let good = keys.encrypt(b"plain");
        let check = |bad: &[u8]| {
            let result = keys.decrypt(bad);
            let is_corrupt = matches!(result, Err(DecryptError::Corrupt(_)));
            assert!(is_corrupt, "{result:?} for {}", bad.escape_ascii());
        };
        for at in 0..good.len() {
            check(&good[..at]);
            for mask in [0x01, 0x20, 0x80] {
                let mut bad = good.clone();
                bad[at] ^= mask;
                check(&bad);
            }
        }
        check(&[&good[..], b"more"].concat());
        // The end of a file may be lost between two of its parts.
        let long = keys.encrypt(&vec![0; BUFFER_BYTES + 1]);
        check(&long[..long.len() - 17]);
    }

    #[test]
    fn file_without_our_stanza_decrypts() {
        let secret = quantum_key();
        let recipient = secret.parse::<pq::Identity>().unwrap().to_public();
        let encrypted = age::encrypt(&recipient, b"plain").unwrap();
        assert_eq!(keyring(&[&secret]).decrypt(&encrypted).unwrap(), b"plain");
        let wrong = keyring(&[&quantum_key()]).decrypt(&encrypted);
        assert!(matches!(wrong, Err(DecryptError::Key(_))), "{wrong:?}");
    }

    #[test]
    fn failed_read_or_write_is_no_corruption() {
        let (keys, directory) = (keyring(&[&classic_key()]), tempfile::tempdir().unwrap());
        let path = directory.path().join("encrypted");
        std::fs::write(&path, keys.encrypt(&vec![0; 3 * BUFFER_BYTES])).unwrap();
        let read_only = File::open(&path).unwrap();
        for from in [path.as_path(), directory.path()] {
            let result = keys.decrypt_file(from, &read_only);
            assert!(matches!(result, Err(DecryptError::Io(_))), "{result:?}");
        }
    }

    #[test]
    fn key_file_is_read_as_people_save_it() {
        let (first, second) = (classic_key(), classic_key());
        let expected = keyring(&[&first, &second]).public_keys();
        for text in [
            format!("\u{feff}# created: today\r\n{first}\r\n\r\n\u{feff}# old\r\n{second}"),
            format!("  {first}\t# new\r{}\u{a0}\n", second.to_lowercase()),
        ] {
            assert_eq!(Keyring::parse(&text).unwrap().public_keys(), expected);
        }
        for (text, error) in [
            ("# no key\n".to_owned(), KeyError::Empty),
            (format!("\r\n{}", expected[0]), KeyError::Public { line: 2 }),
            (format!("{first}\n\n{}", &second[..60]), KeyError::Mistyped { line: 3 }),
            (format!("key={first}"), KeyError::Unknown { line: 1 }),
        ] {
            assert_eq!(Keyring::parse(&text).unwrap_err(), error);
        }
    }
}
