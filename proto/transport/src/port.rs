//! The TLS of a member's client or peer port, and its reload.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::server::{Acceptor, NoServerSessionStorage, ResolvesServerCertUsingSni};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;
pub use tokio_rustls::server::TlsStream as ServerStream;

use crate::certificate::{Certificate, Side};
use crate::error::{TlsError, explain, explain_io};
use crate::pem::{Identity, Source};
use crate::trust::{Callers, Chain, ClientVerifier, Trust};
use crate::{ClientTls, Protocols};

const HTTP1: &[u8] = b"http/1.1";

/// The files of a certificate and its key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// How a member dials the same port of other members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dialing {
    /// Replaces the port's certificate as the client certificate.
    pub files: Option<KeyFiles>,
    /// Accepts any server.
    pub skip_verify: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortSettings {
    /// `None` for a port that only dials, because a proxy ends the TLS of its callers.
    pub files: Option<KeyFiles>,
    /// Without a bundle no caller is asked for a certificate, and `crl` and `callers` have no effect.
    pub ca: Option<PathBuf>,
    pub crl: Option<PathBuf>,
    pub callers: Callers,
    pub protocols: Protocols,
    pub dialing: Option<Dialing>,
}

/// The contents of all files of a port.
#[derive(Clone, PartialEq, Eq)]
struct Contents {
    serving: Option<(Source, Source)>,
    dialing: Option<(Source, Source)>,
    ca: Option<Source>,
    crl: Option<Source>,
}

impl Contents {
    fn read(settings: &PortSettings) -> Result<Self, TlsError> {
        let pair = |files: &KeyFiles| {
            Ok::<_, TlsError>((Source::read(&files.cert)?, Source::read(&files.key)?))
        };
        let dialing = settings.dialing.as_ref().and_then(|dialing| dialing.files.as_ref());
        Ok(Self {
            serving: settings.files.as_ref().map(pair).transpose()?,
            dialing: dialing.map(pair).transpose()?,
            ca: settings.ca.as_deref().map(Source::read).transpose()?,
            crl: settings.crl.as_deref().map(Source::read).transpose()?,
        })
    }
}

/// Checks each file of a port by itself, so that one start reports all unusable files.
fn file_errors(settings: &PortSettings) -> Vec<TlsError> {
    let mut errors = Vec::new();
    let dialing = settings.dialing.as_ref().and_then(|dialing| dialing.files.as_ref());
    for files in settings.files.iter().chain(dialing) {
        let cert = Source::read(&files.cert).and_then(|cert| cert.certificates().map(|_| cert));
        let key = Source::read(&files.key).and_then(|key| key.key().map(|_| key));
        match (cert, key) {
            (Ok(cert), Ok(key)) => errors.extend(Identity::new(&cert, &key).err()),
            (cert, key) => errors.extend(cert.err().into_iter().chain(key.err())),
        }
    }
    if let Some(path) = &settings.ca {
        errors.extend(Source::read(path).and_then(|ca| ca.certificates()).err());
    }
    if let Some(path) = &settings.crl {
        errors.extend(Source::read(path).and_then(|crl| crl.revoked_serials()).err());
    }
    errors
}

/// One consistent set of a port's certificate, key, CA bundle and CRL.
pub struct PortTls {
    config: Arc<ServerConfig>,
    serving: Option<Identity>,
    trust: Option<Arc<Trust>>,
    dialer: Option<ClientTls>,
    /// The client certificate of `dialer`.
    dialing: Option<Identity>,
}

/// A connection after its handshake.
pub struct Accepted<S> {
    pub stream: Box<ServerStream<S>>,
    /// The verified certificates of the caller.
    pub chain: Option<Chain>,
    /// Browsers, curl and probes offer HTTP/1 beside HTTP/2. gRPC clients do not.
    pub offers_http1: bool,
}

/// A failed handshake.
pub struct Refused<S> {
    /// The cause and the remedy.
    pub reason: String,
    /// Closing the socket at once could discard the alert that tells the caller why.
    pub socket: Option<S>,
}

impl PortTls {
    fn new(settings: &PortSettings, contents: &Contents) -> Result<Self, TlsError> {
        let identity = |(cert, key): &(Source, Source)| Identity::new(cert, key);
        let serving = contents.serving.as_ref().map(identity).transpose()?;
        let revoked = contents.crl.as_ref().map(Source::revoked_serials).transpose()?;
        let bundle = contents.ca.as_ref().map(Source::certificates).transpose()?;
        let trust = bundle.map(|bundle| Trust::new(bundle, revoked.unwrap_or_default()));

        let builder = settings.protocols.builder(ServerConfig::builder_with_provider);
        let builder =
            match trust.clone().map(|it| ClientVerifier::new(it, settings.callers.clone())) {
                Some(verifier) => builder.with_client_cert_verifier(Arc::new(verifier)),
                None => builder.with_no_client_auth(),
            };
        let mut config = match &serving {
            Some(serving) => builder.with_cert_resolver(serving.resolver.clone()),
            // This resolver has no certificate, so each handshake fails.
            None => builder.with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new())),
        };
        config.alpn_protocols = vec![b"h2".to_vec(), HTTP1.to_vec()];
        // A resumed session would skip the verification of the caller.
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;

        let (mut dialer, mut dialing) = (None, None);
        if let Some(Dialing { skip_verify, .. }) = settings.dialing {
            let own = contents.dialing.as_ref().map(identity).transpose()?;
            dialing = own.or_else(|| serving.clone());
            let servers = (!skip_verify).then(|| trust.clone().map_or_else(Trust::of_system, Ok));
            dialer =
                Some(ClientTls::new(servers.transpose()?, dialing.as_ref(), &settings.protocols));
        }
        Ok(Self { config: Arc::new(config), serving, trust, dialer, dialing })
    }

    /// Returns the certificates for serving and for dialing, as far as the port has them.
    fn certificates(&self) -> impl Iterator<Item = &Certificate> {
        self.serving.iter().chain(&self.dialing).map(|own| &own.leaf)
    }

    /// Returns the certificate for serving, or else that for dialing.
    pub fn certificate(&self) -> Option<&Certificate> {
        self.certificates().next()
    }

    /// Returns the first expiry of the certificates for serving and dialing, in Unix seconds.
    pub fn not_after(&self) -> Option<i64> {
        self.certificates().map(|certificate| certificate.not_after).min()
    }

    /// Returns the CA bundle.
    pub fn trusted(&self) -> &[Certificate] {
        self.trust.as_ref().map_or(&[], |trust| &trust.bundle)
    }

    /// Returns the settings for dialing, if the port has [`PortSettings::dialing`].
    pub fn dialer(&self) -> Option<&ClientTls> {
        self.dialer.as_ref()
    }

    /// Returns why others would refuse a certificate of this port now.
    pub fn fault(&self) -> Option<TlsError> {
        // Members without a bundle ask for no client certificate.
        let dialing = self.dialing.as_ref().filter(|_| self.trust.is_some());
        let of_serving = self.serving.as_ref().and_then(|serving| serving.fault(Side::Server));
        of_serving.or_else(|| dialing?.fault(Side::Client))
    }

    /// Returns whether both sets have the same bundle and CRL.
    pub fn has_trust_of(&self, other: &Self) -> bool {
        self.trust == other.trust
    }

    /// Checks the caller of an open connection against this bundle and CRL.
    ///
    /// # Errors
    /// The reason to close the connection.
    pub fn recheck(&self, caller: &Chain) -> Result<(), String> {
        let Some(trust) = &self.trust else { return Ok(()) };
        trust.recheck(caller, Side::Client).map_err(|error| explain(&error, "client"))
    }

    /// Runs the handshake with a caller, without a time limit.
    ///
    /// # Errors
    /// [`Refused`]: close the socket.
    pub async fn accept<S>(&self, socket: S) -> Result<Accepted<S>, Refused<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let refused = |error, socket| Refused { reason: explain_io(&error, "client"), socket };
        let mut hello = LazyConfigAcceptor::new(Acceptor::default(), socket);
        let start = (&mut hello).await.map_err(|error| refused(error, hello.take_io()))?;
        let offers_http1 =
            start.client_hello().alpn().is_some_and(|mut all| all.any(|it| it == HTTP1));
        let accepting = start.into_stream(self.config.clone()).into_fallible();
        let stream = accepting.await.map_err(|(error, socket)| refused(error, Some(socket)))?;
        Ok(Accepted {
            chain: Chain::of(stream.get_ref().1),
            stream: Box::new(stream),
            offers_http1,
        })
    }
}

/// Notices changes of a port's files by their contents. Times and inodes would miss some ways to replace a file.
pub struct Reloader {
    settings: PortSettings,
    current: Arc<PortTls>,
    loaded: Contents,
    /// All files, and the CRL alone.
    last_read: (Result<Contents, TlsError>, Option<Source>),
}

impl Reloader {
    /// Loads the files. A [`PortTls::fault`] is no error here, so that a member can wait for its renewal.
    ///
    /// # Errors
    /// If a file is unusable.
    pub fn new(settings: PortSettings) -> Result<Self, TlsError> {
        let with_others = |first| TlsError::join(file_errors(&settings)).unwrap_or(first);
        let loaded = Contents::read(&settings).map_err(with_others)?;
        let current = Arc::new(PortTls::new(&settings, &loaded).map_err(with_others)?);
        Ok(Self { settings, current, last_read: (Ok(loaded.clone()), loaded.crl.clone()), loaded })
    }

    /// Returns the last good set.
    pub fn current(&self) -> &Arc<PortTls> {
        &self.current
    }

    /// Reads the files, and returns whether a new set is in use.
    ///
    /// A change counts once two calls in a row have seen it. Half a bundle could be valid, and would close connections.
    ///
    /// # Errors
    /// At each call while the files are unusable. The last good set stays in use.
    pub fn poll(&mut self) -> Result<bool, TlsError> {
        let crl = self.settings.crl.as_deref().and_then(|path| Source::read(path).ok());
        let before = std::mem::replace(&mut self.last_read, (Contents::read(&self.settings), crl));
        if before != self.last_read {
            return Ok(false);
        }
        let (contents, crl) = before;
        if contents.as_ref() == Ok(&self.loaded) {
            return Ok(false);
        }
        // An unusable certificate must not hold up a revocation. The next call reports the error.
        let only_crl =
            Contents { crl: crl.or_else(|| self.loaded.crl.clone()), ..self.loaded.clone() };
        contents
            .and_then(|contents| self.load(contents))
            .or_else(|error| if only_crl == self.loaded { Err(error) } else { self.load(only_crl) })
    }

    fn load(&mut self, contents: Contents) -> Result<bool, TlsError> {
        let next = PortTls::new(&self.settings, &contents)?;
        if let (Some(fault), None) = (next.fault(), self.current.fault()) {
            return Err(fault);
        }
        (self.current, self.loaded) = (Arc::new(next), contents);
        Ok(true)
    }
}
