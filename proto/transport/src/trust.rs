//! Verifies the certificate of the other side of a connection.
//!
//! rustls finds the path to a CA. It would take any certificate of the bundle as a CA, at any date. So it gets only
//! those that Go would take: certificates that may sign, are in date, and whose own limits allow the chain.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, CommonState, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use crate::certificate::{Certificate, Side};
use crate::protocols::{ALGORITHMS, Version};
use crate::{TlsError, diagnosis, exceptions, fallback};

/// The certificates that the other side presented in a handshake.
#[derive(Clone, Debug)]
pub struct Chain {
    pub leaf: Arc<Certificate>,
    intermediates: Vec<CertificateDer<'static>>,
    /// A later check uses the time of the handshake, so that a reload closes no connection for its age.
    at: UnixTime,
}

impl Chain {
    pub(crate) fn new(
        leaf: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        at: UnixTime,
    ) -> Result<Self, Error> {
        let intermediates = rest.iter().map(|der| der.clone().into_owned()).collect();
        Ok(Self { leaf: Arc::new(parse(leaf)?), intermediates, at })
    }

    pub(crate) fn of(connection: &CommonState) -> Option<Self> {
        let (leaf, rest) = connection.peer_certificates()?.split_first()?;
        Self::new(leaf, rest, UnixTime::now()).ok()
    }
}

fn parse(der: &CertificateDer<'_>) -> Result<Certificate, Error> {
    Certificate::from_der(der).ok_or(CertificateError::BadEncoding.into())
}

/// Serial numbers, each with the issuer of its CRL.
pub(crate) type Revoked = BTreeSet<(String, Vec<u8>)>;

/// A CA bundle with the serial numbers of a CRL.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Trust {
    pub(crate) bundle: Vec<Certificate>,
    pub(crate) signers: Vec<Certificate>,
    revoked: BTreeSet<String>,
}

impl Trust {
    pub(crate) fn new(bundle: Vec<Certificate>, revoked: Revoked) -> Arc<Self> {
        // A CA may share its serial number with one of its own certificates, so only its issuer can revoke it.
        let is_revoked = |ca: &Certificate| {
            let entry = (ca.serial.clone(), ca.parsed().issuer().as_raw().to_vec());
            revoked.contains(&entry) && !ca.is_self_issued()
        };
        let signers =
            bundle.iter().filter(|ca| ca.may_sign() && !is_revoked(ca)).cloned().collect();
        let revoked = revoked.into_iter().map(|(serial, _)| serial).collect();
        Arc::new(Self { bundle, signers, revoked })
    }

    pub(crate) fn of_system() -> Result<Arc<Self>, TlsError> {
        let found = rustls_native_certs::load_native_certs().certs;
        let bundle: Vec<_> = found.iter().filter_map(Certificate::from_der).collect();
        if bundle.is_empty() {
            return Err(TlsError("the system has no root certificates; give a CA file".into()));
        }
        Ok(Self::new(bundle, BTreeSet::new()))
    }

    /// Checks everything but names.
    pub(crate) fn verify(&self, chain: &Chain, side: Side) -> Result<(), Error> {
        let Chain { leaf, intermediates, at } = chain;
        check_dates(leaf, *at)?;
        self.check_revocation(chain)?;
        if exceptions::is_pinned(leaf, side, &self.bundle) {
            return Ok(());
        }
        // A file that was joined from several may repeat a certificate.
        let mut seen = BTreeSet::from([leaf.fingerprint.clone()]);
        let presented = intermediates.iter().filter_map(Certificate::from_der);
        let presented: Vec<_> =
            presented.filter(|ca| seen.insert(ca.fingerprint.clone())).collect();
        // Both verifiers ignore the key usage of intermediate CAs.
        let between = presented.iter().filter(|ca| ca.may_sign() && !self.bundle.contains(ca));
        let between: Vec<_> = between.cloned().collect();

        let Err(error) = self.verify_by_rustls(chain, &between, side) else { return Ok(()) };
        if fallback::accepts(leaf, &between, &self.signers, side, *at) {
            return Ok(());
        }
        Err(diagnosis::find_cause(leaf, &presented, self, side, *at).map_or(error, Error::from))
    }

    fn verify_by_rustls(
        &self,
        chain: &Chain,
        between: &[Certificate],
        side: Side,
    ) -> Result<(), Error> {
        let Chain { leaf, at, .. } = chain;
        let depth = between.iter().filter(|ca| !ca.is_self_issued()).count(); // As in RFC 5280.
        let intermediates = &between.iter().map(|ca| ca.der.clone()).collect::<Vec<_>>();
        let mut signers = self.signers.iter().filter(|ca| {
            let is_direct = || ca.permits(side, 0) && leaf.is_signed_by(ca);
            check_dates(ca, *at).is_ok() && (ca.permits(side, depth) || is_direct())
        });
        if side == Side::Client && leaf.is_v1() {
            let is_signed = signers.any(|ca| exceptions::is_v1_client_of(leaf, ca));
            return if is_signed { Ok(()) } else { Err(CertificateError::UnknownIssuer.into()) };
        }
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(signers.map(|ca| CertificateDer::from(&*ca.der)));
        if side == Side::Server {
            let leaf = ParsedCertificate::try_from(&leaf.der)?;
            return verify_server_cert_signed_by_trust_anchor(
                &leaf,
                &roots,
                intermediates,
                *at,
                ALGORITHMS.all,
            );
        }
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.into(), default_provider().into());
        // Building fails only without roots.
        let verifier = verifier.build().map_err(|_| CertificateError::UnknownIssuer)?;
        verifier.verify_client_cert(&leaf.der, intermediates, *at).map(drop)
    }

    /// Checks the chain of an open connection, which stays if it was valid at its handshake or is valid now. A CA that
    /// was reissued with the same key may be younger than the connection.
    pub(crate) fn recheck(&self, chain: &Chain, side: Side) -> Result<(), Error> {
        let now = || Chain { at: UnixTime::now(), ..chain.clone() };
        self.verify(chain, side).or_else(|error| self.verify(&now(), side).map_err(|_| error))
    }

    fn check_revocation(&self, chain: &Chain) -> Result<(), Error> {
        let mut is_revoked = self.revoked.contains(&chain.leaf.serial);
        for der in &chain.intermediates {
            is_revoked |= self.revoked.contains(&parse(der)?.serial);
        }
        if is_revoked { Err(CertificateError::Revoked.into()) } else { Ok(()) }
    }
}

pub(crate) fn check_dates(
    certificate: &Certificate,
    time: UnixTime,
) -> Result<(), CertificateError> {
    let [not_before, not_after] = [certificate.not_before, certificate.not_after]
        .map(|at| UnixTime::since_unix_epoch(Duration::from_secs(at.max(0).cast_unsigned())));
    if time < not_before {
        Err(CertificateError::NotValidYetContext { time, not_before })
    } else if time > not_after {
        Err(CertificateError::ExpiredContext { time, not_after })
    } else {
        Ok(())
    }
}

/// Checks that the other side has the private key of its certificate.
fn verify_handshake(
    version: Version,
    message: &[u8],
    der: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    if ParsedCertificate::try_from(der).is_err() {
        return exceptions::verify_handshake_by_key(version, message, &parse(der)?, signed);
    }
    match version {
        Version::Tls12 => rustls::crypto::verify_tls12_signature(message, der, signed, &ALGORITHMS),
        Version::Tls13 => rustls::crypto::verify_tls13_signature(message, der, signed, &ALGORITHMS),
    }
}

/// Defines the methods that both verifier traits of rustls have.
macro_rules! handshake_methods {
    () => {
        handshake_methods!(verify_tls12_signature, Tls12);
        handshake_methods!(verify_tls13_signature, Tls13);

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            ALGORITHMS.supported_schemes()
        }
    };
    ($name:ident, $version:ident) => {
        fn $name(
            &self,
            message: &[u8],
            der: &CertificateDer<'_>,
            signed: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            verify_handshake(Version::$version, message, der, signed)
        }
    };
}

/// Verifies servers. Without a bundle it accepts every certificate.
#[derive(Debug)]
pub(crate) struct ServerVerifier(pub(crate) Option<Arc<Trust>>);

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.0 else { return Ok(ServerCertVerified::assertion()) };
        let chain = Chain::new(leaf, intermediates, now)?;
        if chain.leaf.names.is_empty() {
            return Err(CertificateError::NotValidForName.into());
        }
        trust.verify(&chain, Side::Server)?;
        if !chain.leaf.is_valid_for(&name.to_str()) {
            let (expected, presented) = (name.to_owned(), chain.leaf.names.clone());
            return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    handshake_methods!();
}

/// The callers that a port with a CA bundle accepts. An empty list allows all names.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Callers {
    /// A caller may present no certificate. A presented certificate is always verified.
    pub is_certificate_optional: bool,
    pub common_names: Vec<String>,
    pub hosts: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct ClientVerifier {
    trust: Arc<Trust>,
    callers: Callers,
    /// Clients with several certificates choose by these names of CAs.
    subjects: Vec<DistinguishedName>,
}

impl ClientVerifier {
    pub(crate) fn new(trust: Arc<Trust>, callers: Callers) -> Self {
        let subject = |ca: &Certificate| ca.parsed().subject().as_raw().to_vec().into();
        Self { subjects: trust.bundle.iter().map(subject).collect(), trust, callers }
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        !self.callers.is_certificate_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = Chain::new(leaf, intermediates, now)?;
        self.trust.verify(&chain, Side::Client)?;
        let Callers { common_names, hosts, .. } = &self.callers;
        let is_allowed = (common_names.is_empty()
            || common_names.contains(&chain.leaf.common_name))
            && (hosts.is_empty() || hosts.iter().any(|host| chain.leaf.is_valid_for(host)));
        match is_allowed {
            true => Ok(ClientCertVerified::assertion()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    handshake_methods!();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_issuer_revokes_a_trusted_ca() {
        let chain =
            Certificate::parse_pem(include_bytes!("../tests/certificates/chain.pem")).unwrap();
        let (ca, parsed) = (&chain[1], chain[1].parsed());
        for (issuer, signers) in [(parsed.issuer(), 0), (parsed.subject(), 1)] {
            let revoked = Revoked::from([(ca.serial.clone(), issuer.as_raw().to_vec())]);
            assert_eq!(Trust::new(vec![ca.clone()], revoked).signers.len(), signers);
        }
    }
}
