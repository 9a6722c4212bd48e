//! Computes the contents of a cluster's Secrets from their previous contents and the clock. No I/O.
//!
//! | bundle | CAs | verifies | used by |
//! |---|---|---|---|
//! | `peer` | the peer CA, or those of `tls.secrets.peer` | the peer certificate | members |
//! | `client` | the client CA | certificates of `root` and applications | members |
//! | `server` | the client CA, or those of the supplied certificate | the server certificate | clients |
//!
//! The issuer of a supplied server certificate never enters the `client` bundle: a shared issuer would sign `root` for
//! any tenant. Supplied certificates are checked and copied, so members keep the last good one.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::etcdserverpb::TlsStatus;
use quorate_transport::issue::{self, Leaf, Pair, Usage, Validity};
use quorate_transport::{Certificate, TlsError, verify};

use super::access::ROOT;
use super::names::Names;
use super::trust::{Stage, Trust, parse};

/// The suffixes of the Secrets that the operator writes for a cluster, in the order of writing.
pub(crate) const OWN_SECRETS: [&str; 4] = ["ca", "members", "root", "client"];
/// The common name in `NAME-client`. No user keeps this name, because it belongs to no `QuorateUser`.
const WITHOUT_ROLES: &str = "k8s:client";
/// In `NAME-members`: the last usable contents of `tls.secrets.clientCA`.
const EXTRA_CAS: &str = "extra-ca.crt";
const YEAR_S: i64 = 365 * 86_400;
/// Certificates are backdated by this time, because the clocks of nodes differ.
const BACKDATED_S: i64 = 3600;

/// The keys of a Secret. A missing Secret has none.
pub(crate) type Data = BTreeMap<String, String>;

/// All Secrets of a cluster. They hold private keys, so this type lacks `Debug`.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Files {
    pub(crate) ca: Data,
    pub(crate) members: Data,
    pub(crate) root: Data,
    pub(crate) client: Data,
    /// The Secret of each `QuorateUser`, by its name in the cluster.
    pub(crate) users: BTreeMap<String, Data>,
}

/// The origin of the certificate with which a port serves.
#[derive(Clone, Debug)]
pub(crate) enum Source {
    Operator,
    Supplied {
        pair: Pair,
        cas: String,
    },
    /// The supplied Secret is missing or invalid.
    Unusable,
}

#[derive(Clone, Debug)]
pub(crate) struct Port {
    pub(crate) source: Source,
    /// Whether a pod may serve TLS on this port. Otherwise its CAs change without a rotation.
    pub(crate) is_in_use: bool,
}

/// Everything besides the stored Secrets that shapes the next ones.
#[derive(Clone, Debug)]
pub(crate) struct Renewal {
    pub(crate) names: Names,
    /// `None` for a port without TLS.
    pub(crate) peer: Option<Port>,
    pub(crate) client: Option<Port>,
    /// The PEM of `tls.secrets.clientCA`, or `None` if that Secret is unusable.
    pub(crate) extra_cas: Option<String>,
    /// The fingerprints of CAs that a user wants replaced.
    pub(crate) rotate: Vec<String>,
    pub(crate) overlap_s: i64,
    /// In Unix seconds.
    pub(crate) now: i64,
}

pub(crate) fn text<'a>(data: &'a Data, key: &str) -> &'a str {
    data.get(key).map_or("", String::as_str)
}

/// Returns the keys `STEM.crt` and `STEM.key`.
pub(crate) fn pair(data: &Data, stem: &str) -> Pair {
    let part = |extension| text(data, &format!("{stem}.{extension}")).to_owned();
    Pair { cert_pem: part("crt"), key_pem: part("key") }
}

fn set_pair(data: &mut Data, stem: &str, pair: Pair) {
    data.extend([(format!("{stem}.crt"), pair.cert_pem), (format!("{stem}.key"), pair.key_pem)]);
}

/// Returns the first certificate of a key.
pub(crate) fn first(data: &Data, key: &str) -> Option<Certificate> {
    parse(text(data, key)).into_iter().next()
}

/// Returns the CAs of a user's Secret, in an order that does not depend on the file.
pub(crate) fn supplied_cas(data: &Data) -> Result<String, String> {
    let pem = data.get("ca.crt").ok_or("it lacks the key ca.crt; add the certificate of the CA")?;
    let cas = Certificate::parse_pem(pem.as_bytes()).map_err(|error| format!("ca.crt: {error}"))?;
    Ok(cas.iter().map(Certificate::to_pem).collect::<BTreeSet<_>>().into_iter().collect())
}

/// Checks a user's Secret as the other side of a handshake would.
pub(crate) fn supplied(
    data: &Data,
    usage: Usage,
    hosts: &[String],
    now: i64,
) -> Result<Source, String> {
    if let Some(key) = ["tls.crt", "tls.key"].iter().find(|key| text(data, key).is_empty()) {
        return Err(format!("it lacks the key {key}"));
    }
    let (cas, mut pair) = (supplied_cas(data)?, pair(data, "tls"));
    let leaf = verify(&pair, &cas, usage, now).map_err(|error| error.to_string())?;
    if let Some(host) = hosts.iter().find(|host| !leaf.is_valid_for(host)) {
        return Err(format!("the certificate is not valid for {host}; reissue it with that name"));
    }
    let mut chain = parse(&pair.cert_pem);
    chain.sort_by_key(|certificate| *certificate != leaf);
    pair.cert_pem = chain.iter().map(Certificate::to_pem).collect();
    Ok(Source::Supplied { pair, cas })
}

impl Files {
    /// `NAME-members` has a copy of each state, so either Secret may be lost.
    pub(crate) fn trust(&self, bundle: &str) -> Trust {
        let read = |data| serde_json::from_str(text(data, &format!("{bundle}-trust.json"))).ok();
        read(&self.ca).or_else(|| read(&self.members)).unwrap_or_default()
    }

    fn set_trust(&mut self, bundle: &str, trust: &Trust) {
        let json = serde_json::to_string(trust).expect("the state has string keys");
        for data in [&mut self.ca, &mut self.members] {
            data.insert(format!("{bundle}-trust.json"), json.clone());
        }
    }

    /// Returns whether a member uses exactly these files. `None` stands for a port without TLS.
    pub(crate) fn are_loaded(&self, client: Option<&TlsStatus>, peer: Option<&TlsStatus>) -> bool {
        let has = |port: &TlsStatus, leaf, bundle| {
            let cas = parse(text(&self.members, bundle)).into_iter().map(|ca| ca.fingerprint);
            first(&self.members, leaf).is_some_and(|leaf| leaf.fingerprint == port.fingerprint)
                && cas.collect::<BTreeSet<_>>() == port.trusted.iter().cloned().collect()
                && port.stale_connections == 0
        };
        client.is_none_or(|port| has(port, "server.crt", "client-ca.crt"))
            && peer.is_none_or(|port| has(port, "peer.crt", "peer-ca.crt"))
    }
}

impl Renewal {
    /// Returns the next contents of all Secrets. `are_loaded` says that all running members use the stored files.
    ///
    /// Only a rotation waits for members. The caller writes `NAME-ca` first, and may stop after any Secret.
    ///
    /// # Errors
    /// A certificate cannot be issued.
    pub(crate) fn next(&self, stored: &Files, are_loaded: bool) -> Result<Files, TlsError> {
        let mut files = self.derive(stored.clone())?;
        // No application depends on a Secret that does not exist yet.
        let is_written =
            |(name, data): (&String, &Data)| data.is_empty() || files.users[name] == *data;
        let is_stored = stored.users.iter().all(is_written)
            && [&files.ca, &files.members, &files.root, &files.client]
                == [&stored.ca, &stored.members, &stored.root, &stored.client];
        if !is_stored || !are_loaded || self.rotation(&files).is_none() {
            return Ok(files);
        }
        for (bundle, port, overlap_s) in self.bundles() {
            // The certificate in use may still need a former CA.
            if bundle == "client" || !matches!(port.source, Source::Unusable) {
                let mut trust = files.trust(bundle);
                trust.delivered(overlap_s, self.now);
                files.set_trust(bundle, &trust);
            }
        }
        self.derive(files)
    }

    /// Returns the bundles with their ports and overlaps. Members report their files, but applications do not.
    fn bundles(&self) -> impl Iterator<Item = (&'static str, &Port, i64)> {
        let peer = self.peer.iter().map(|port| ("peer", port, 0));
        let both = |port| ["client", "server"].map(|bundle| (bundle, port, self.overlap_s));
        peer.chain(self.client.iter().flat_map(both))
    }

    /// Returns the first bundle whose rotation runs.
    pub(crate) fn rotation(&self, files: &Files) -> Option<(&'static str, Trust)> {
        let mut trusts = self.bundles().map(|(bundle, ..)| (bundle, files.trust(bundle)));
        trusts.find(|(_, trust)| trust.stage != Stage::Stable)
    }

    /// Returns the certificates that members and the operator need. `None` stands for a missing one.
    pub(crate) fn needed(&self, files: &Files) -> Vec<Option<Certificate>> {
        let peer = self.peer.iter().map(|_| first(&files.members, "peer.crt"));
        let client = |_| [first(&files.members, "server.crt"), first(&files.root, "tls.crt")];
        peer.chain(self.client.iter().flat_map(client)).collect()
    }

    /// Makes all bundles and certificates fit the clock and the current stages.
    fn derive(&self, mut files: Files) -> Result<Files, TlsError> {
        if let Some(port) = &self.peer {
            let ca = self.authority(&mut files.ca, "peer")?;
            let leaf = self.leaf("peer", self.names.of_peer(), Usage::Both);
            let trust = self.serve(&mut files, port, &ca, &leaf)?;
            files.members.insert("peer-ca.crt".to_owned(), trust.bundle());
        }
        let Some(port) = &self.client else { return Ok(files) };
        let ca = self.authority(&mut files.ca, "client")?;
        let leaf = self.leaf("server", self.names.of_server(), Usage::Server);
        let servers = self.serve(&mut files, port, &ca, &leaf)?.bundle();
        let trust = self.aim(&mut files, "client", port, &ca.cert_pem);
        files.members.extend(self.extra_cas.clone().map(|cas| (EXTRA_CAS.to_owned(), cas)));
        let bundle = trust.bundle() + text(&files.members, EXTRA_CAS);
        files.members.insert("client-ca.crt".to_owned(), bundle);
        // An application that started with an empty `ca.crt` might never read it again.
        if servers.is_empty() {
            return Ok(files);
        }
        let endpoint =
            self.names.endpoint_in_namespace(first(&files.members, "server.crt").as_ref());
        let users = files.users.iter_mut().map(|(name, data)| (name.as_str(), data));
        for (name, data) in
            users.chain([(ROOT, &mut files.root), (WITHOUT_ROLES, &mut files.client)])
        {
            let leaf = self.leaf(name, Vec::new(), Usage::Client);
            set_pair(data, "tls", self.renewed(pair(data, "tls"), &trust, &ca, &leaf)?);
            data.insert("ca.crt".to_owned(), servers.clone());
            data.insert("endpoint".to_owned(), endpoint.clone());
        }
        Ok(files)
    }

    /// Returns the operator's CA of a port. It is new if the previous CA is lost, aged, or named by a user.
    fn authority(&self, data: &mut Data, port: &str) -> Result<Pair, TlsError> {
        let stored = pair(data, port);
        let is_kept = parse(&stored.cert_pem).first().is_some_and(|ca| {
            // A bundle may list the very certificate that it verifies. So this checks the key.
            verify(&stored, &stored.cert_pem, Usage::Both, ca.not_before).is_ok()
                && self.has_left(ca, 2)
                && !self.rotate.contains(&ca.fingerprint)
        });
        if !is_kept {
            // Some TLS libraries find a CA by its name alone.
            let name = format!("{} {port} CA {}", self.names.cluster, self.now);
            set_pair(data, port, issue::ca(&name, self.validity(10))?);
        }
        Ok(pair(data, port))
    }

    fn aim(&self, files: &mut Files, bundle: &str, port: &Port, cas: &str) -> Trust {
        let mut trust = if port.is_in_use { files.trust(bundle) } else { Trust::default() };
        trust.aim_at(cas, self.now);
        files.set_trust(bundle, &trust);
        trust
    }

    /// Keeps the certificate of a port, and returns its bundle. The common name of `leaf` names both.
    fn serve(
        &self,
        files: &mut Files,
        port: &Port,
        ca: &Pair,
        leaf: &Leaf,
    ) -> Result<Trust, TlsError> {
        let name = leaf.common_name.as_str();
        let (stored, before) = (pair(&files.members, name), files.trust(name));
        let (trust, next) = match &port.source {
            Source::Supplied { pair, cas } => {
                let trust = self.aim(files, name, port, cas);
                let next =
                    if self.must_stay(&stored, &trust, leaf) { stored } else { pair.clone() };
                (trust, next)
            }
            Source::Unusable if before.current != ca.cert_pem => return Ok(before),
            // Until a supplied certificate has been usable once, the operator renews its own.
            Source::Unusable | Source::Operator => {
                let trust = self.aim(files, name, port, &ca.cert_pem);
                let next = self.renewed(stored, &trust, ca, leaf)?;
                (trust, next)
            }
        };
        set_pair(&mut files.members, name, next);
        Ok(trust)
    }

    /// Returns the stored certificate, or a new one if it is invalid, past its half-life, or from a former CA.
    fn renewed(
        &self,
        stored: Pair,
        trust: &Trust,
        ca: &Pair,
        leaf: &Leaf,
    ) -> Result<Pair, TlsError> {
        let fits = |found: Certificate| {
            self.has_left(&found, 2)
                && found.names == leaf.names
                && found.common_name == leaf.common_name
        };
        let is_kept = self.must_stay(&stored, trust, leaf)
            || self.verified(&stored, &trust.current, leaf).is_some_and(fits);
        if is_kept { Ok(stored) } else { issue::leaf(ca, leaf) }
    }

    /// Returns whether a certificate waits until its new CA is trusted everywhere. Near its expiry it waits no longer.
    fn must_stay(&self, stored: &Pair, trust: &Trust, leaf: &Leaf) -> bool {
        trust.stage == Stage::Adding
            && self.verified(stored, &trust.bundle(), leaf).is_some_and(|it| self.has_left(&it, 10))
    }

    fn verified(&self, stored: &Pair, cas: &str, leaf: &Leaf) -> Option<Certificate> {
        // If the operator's clock jumps back, a replacement would be expired for the members.
        let at = self.now.max(parse(&stored.cert_pem).first()?.not_before);
        verify(stored, cas, leaf.usage, at).ok()
    }

    /// Returns whether more than `1 / divisor` of a certificate's lifetime is left.
    fn has_left(&self, certificate: &Certificate, divisor: i64) -> bool {
        certificate.not_after - self.now
            > (certificate.not_after - certificate.not_before) / divisor
    }

    fn leaf(&self, common_name: &str, names: Vec<String>, usage: Usage) -> Leaf {
        Leaf { common_name: common_name.to_owned(), names, usage, validity: self.validity(1) }
    }

    fn validity(&self, years: i64) -> Validity {
        Validity { not_before: self.now - BACKDATED_S, not_after: self.now + years * YEAR_S }
    }
}
