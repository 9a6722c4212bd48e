//! Reads certificates, keys and CRLs as people have them.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::certificate::{Certificate, Side, unix_now};
use crate::error::{self, TlsError};
use crate::trust::Revoked;

/// The largest file. A CRL with a million entries fits.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// The contents of a file, with its name for errors.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Source {
    name: String,
    bytes: Vec<u8>,
}

impl Source {
    pub(crate) fn new(name: &str, bytes: &[u8]) -> Self {
        Self { name: name.to_owned(), bytes: bytes.to_vec() }
    }

    pub(crate) fn read(path: &Path) -> Result<Self, TlsError> {
        let (name, mut bytes) = (path.display().to_string(), Vec::new());
        let file = std::fs::File::open(path);
        match file.and_then(|file| file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
            Ok(len) if (len as u64) < FILE_BYTES_MAX => Ok(Self { name, bytes }),
            Ok(_) => Err(TlsError::new(name, "too large for a TLS file; check the path")),
            Err(error) => Err(TlsError(format!(
                "cannot read {name}: {error}; check the path and its permissions"
            ))),
        }
    }

    pub(crate) fn error(&self, problem: impl std::fmt::Display) -> TlsError {
        TlsError::new(&self.name, problem)
    }

    /// Returns the text without byte order marks, the zeros of UTF-16 and indentation.
    fn text(&self) -> String {
        let ascii = self.bytes.iter().filter(|byte| matches!(byte, 1..0x80));
        let text: String = ascii.map(|byte| char::from(*byte)).collect();
        let lines: Vec<&str> = text.split(['\r', '\n']).map(str::trim).collect();
        // `cat` joins two blocks if the first file lacks its last newline.
        lines.join("\n").replace("----------BEGIN", "-----\n-----BEGIN")
    }

    fn blocks<T: PemObject>(&self) -> Result<Vec<T>, TlsError> {
        let text = self.text();
        let blocks: Result<_, pem::Error> = T::pem_slice_iter(text.as_bytes()).collect();
        // The parser's error may quote a line of a key.
        blocks.map_err(|_| self.error("a PEM block is truncated or corrupt; copy the file again"))
    }

    /// Returns at least one certificate.
    pub(crate) fn certificates(&self) -> Result<Vec<Certificate>, TlsError> {
        let blocks = self.blocks::<CertificateDer>()?;
        if blocks.is_empty() {
            return Err(self.error(
                "no `BEGIN CERTIFICATE` block; give a certificate in PEM, or convert it by `openssl x509 -inform der`",
            ));
        }
        let all: Option<_> = blocks.iter().map(Certificate::from_der).collect();
        all.ok_or_else(|| self.error("a certificate is corrupt; copy the file again"))
    }

    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, TlsError> {
        let text = self.text();
        if text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED") {
            return Err(self
                .error("the key has a passphrase; remove it by `openssl pkey -in OLD -out NEW`"));
        }
        // As in Go, the contents give the format. Some tools write labels that differ from it, like `ECDSA PRIVATE KEY`.
        let relabel = |line: &str| match line.split_once(' ') {
            Some((mark, label)) if label.ends_with("PRIVATE KEY-----") => {
                format!("{mark} PRIVATE KEY-----\n")
            }
            _ => format!("{line}\n"),
        };
        let relabeled =
            Self::new(&self.name, text.lines().map(relabel).collect::<String>().as_bytes());
        let key = relabeled.blocks::<PrivateKeyDer>()?.into_iter().next().ok_or_else(|| {
            self.error("no `PRIVATE KEY` block; give a key in PEM, or convert it by `openssl pkey -inform der`")
        })?;
        PrivateKeyDer::try_from(key.secret_der().to_vec()).map_err(|_| {
            self.error("the key is corrupt, or not in PKCS#1, SEC1 or PKCS#8; copy the file again")
        })
    }

    /// Reads CRLs in PEM or DER. As in etcd, signatures and dates are ignored.
    pub(crate) fn revoked_serials(&self) -> Result<Revoked, TlsError> {
        let mut lists = self.blocks::<CertificateRevocationListDer>()?;
        if lists.is_empty() {
            lists.push(self.bytes.clone().into());
        }
        let mut serials = BTreeSet::new();
        for list in &lists {
            let mut rest: &[u8] = list;
            loop {
                let (after, list) = x509_parser::parse_x509_crl(rest).map_err(|_| {
                    self.error("no certificate revocation list in PEM or DER; make one by `openssl ca -gencrl`")
                })?;
                for entry in list.iter_revoked_certificates() {
                    serials
                        .insert((format!("{:x}", entry.serial()), list.issuer().as_raw().to_vec()));
                }
                rest = after.trim_ascii_start();
                if rest.is_empty() {
                    break;
                }
            }
        }
        Ok(serials)
    }
}

/// A certificate chain with its private key.
#[derive(Clone)]
pub(crate) struct Identity {
    file: String,
    pub(crate) leaf: Certificate,
    pub(crate) resolver: Arc<SingleCertAndKey>,
}

impl Identity {
    pub(crate) fn new(cert: &Source, key: &Source) -> Result<Self, TlsError> {
        let mut chain = cert.certificates()?;
        let signer =
            rustls::crypto::aws_lc_rs::sign::any_supported_type(&key.key()?).map_err(|_| {
                key.error(format!(
                    "unsupported key; use RSA with two primes and at least 2048 bits, P-256, \
                 P-384, P-521 or Ed25519. To get such a key with its certificate, {}",
                    error::REISSUE
                ))
            })?;
        // The check of rustls cannot read a version 1 certificate.
        let public_key = signer.public_key();
        let has_key =
            |it: &Certificate| public_key.as_deref() == Some(it.parsed().public_key().raw);
        let leaf = chain.iter().position(has_key).ok_or_else(|| {
            let cert = &cert.name;
            key.error(format!(
                "the key does not match {cert}; give the key that the certificate was issued for"
            ))
        })?;
        chain[..=leaf].rotate_right(1);
        let certified = CertifiedKey::new(chain.iter().map(|it| it.der.clone()).collect(), signer);
        Ok(Self {
            file: cert.name.clone(),
            leaf: chain.swap_remove(0),
            resolver: Arc::new(certified.into()),
        })
    }

    /// Returns why the other side of a connection would refuse this certificate now.
    pub(crate) fn fault(&self, side: Side) -> Option<TlsError> {
        let (leaf, now) = (&self.leaf, unix_now());
        let problem = if now > leaf.not_after {
            error::expired(leaf.not_after)
        } else if now < leaf.not_before {
            error::early(leaf.not_before)
        } else if !leaf.is_usable_by(side) {
            error::lacks_usage(&side.to_string())
        } else if side == Side::Server && leaf.names.is_empty() {
            error::no_names()
        } else if leaf.signature_algorithms().next().is_none() && !leaf.is_self_issued() {
            error::weak_signature()
        } else {
            return None;
        };
        Some(TlsError::new(&self.file, format!("the certificate {problem}")))
    }
}
