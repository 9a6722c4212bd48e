//! `quorate certs`: makes the CAs and certificates of a cluster in one directory.
//!
//! Peers have a CA of their own, so that no client's certificate opens the peer port. A second run keeps the CAs and
//! issues the named certificates anew.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use clap::builder::PathBufValueParser;
use clap::{Args, ValueHint};
use quorate_transport::issue::{self, Leaf, Pair, Usage, Validity};
use quorate_transport::{Certificate, TlsError, unix_now};

use super::common::flags::{Sourced, WithSource};
use crate::lifecycle::write_private;

const CLIENT_CA: &str = "ca";
const PEER_CA: &str = "peer-ca";
const CAS: [&str; 2] = [CLIENT_CA, PEER_CA];
const CA_DAYS: u32 = 3650;
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];
/// The longest common name that X.509 allows.
const NAME_BYTES_MAX: usize = 64;

/// Makes CAs and TLS certificates for members and clients; run it again to renew them
#[derive(Args)]
#[command(
    after_help = "Example:\n  quorate certs --member a=10.0.0.1,a.example.org --member b=10.0.0.2 --client root"
)]
pub struct Options {
    /// Directory of the files; its CAs are used if it has any
    #[arg(long, default_value = "certs", value_hint = ValueHint::AnyPath)]
    #[arg(value_parser = WithSource(PathBufValueParser::new()))]
    pub(super) dir: Sourced<PathBuf>,
    /// Write NAME-server.crt and NAME-peer.crt for these DNS names and IP addresses; repeatable
    #[arg(long = "member", value_name = "NAME=HOST,...", value_parser = member, required_unless_present = "clients")]
    pub(super) members: Vec<(String, Vec<String>)>,
    /// Write USER-client.crt with this common name; repeatable
    #[arg(long = "client", value_name = "USER", value_parser = name)]
    pub(super) clients: Vec<String>,
    /// Validity of the certificates; new CAs last ten years
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=i64::from(CA_DAYS)))]
    pub(super) days: u32,
}

#[derive(Debug, thiserror::Error)]
pub enum CertsError {
    #[error("cannot {action} {}: {error}; check --dir and its permissions", path.display())]
    Io { action: &'static str, path: PathBuf, error: io::Error },
    #[error("{} is missing, but the other file of this CA exists; put it back, or choose another --dir", .0.display())]
    HalfCa(PathBuf),
    #[error("{} has expired; make a new CA in another --dir", .0.display())]
    ExpiredCa(PathBuf),
    #[error("cannot issue a certificate by {} and its .key file: {error}", ca.display())]
    Issue { ca: PathBuf, error: TlsError },
}

/// Writes the files, and prints their paths. Standard error tells which CAs are new.
///
/// # Errors
/// [`CertsError`]: the process prints it and exits.
pub fn run(options: &Options) -> Result<(), CertsError> {
    if options.dir.typed.is_none() {
        options.check_default_dir().unwrap_or_else(|error| error.exit());
    }
    let written = options.write()?;
    for stem in &written {
        let [cert, key] = paths(&options.dir.value, stem);
        // The files are written even if the reader has left.
        let _ = writeln!(io::stdout(), "wrote {} and {}", cert.display(), key.display());
    }
    for stem in options.needed_cas() {
        let [cert, _] = paths(&options.dir.value, stem);
        let cert = cert.display();
        let notice = match written.iter().any(|new| new == stem) {
            true => format!(
                "made a new CA, {cert}; members and clients that trust an earlier CA refuse its certificates"
            ),
            false => format!("kept the CA {cert}"),
        };
        let _ = writeln!(io::stderr(), "{notice}");
    }
    Ok(())
}

/// Returns the TLS flags of the member `name` for the files in `dir`.
pub(super) fn member_flags(dir: &Path, name: &str) -> Vec<String> {
    let flags = |(prefix, kind, ca)| {
        let [cert, key] = paths(dir, &format!("{name}-{kind}"));
        [
            format!("--{prefix}cert-file={}", cert.display()),
            format!("--{prefix}key-file={}", key.display()),
            format!("--{prefix}trusted-ca-file={}", paths(dir, ca)[0].display()),
            format!("--{prefix}client-cert-auth"),
        ]
    };
    [("", "server", CLIENT_CA), ("peer-", "peer", PEER_CA)].map(flags).concat()
}

/// Returns the CA, the certificate and the key of `user` in `dir`.
pub(super) fn client_files(dir: &Path, user: &str) -> [PathBuf; 3] {
    let ([ca, _], [cert, key]) = (paths(dir, CLIENT_CA), paths(dir, &format!("{user}-client")));
    [ca, cert, key]
}

impl Options {
    /// Returns the CAs that sign the requested certificates.
    fn needed_cas(&self) -> &'static [&'static str] {
        if self.members.is_empty() { &[CLIENT_CA] } else { &CAS }
    }

    /// Refuses to make a CA below a directory that has one.
    ///
    /// A user who renews from inside `certs` would get new CAs in `certs/certs`. Members with those files still look
    /// healthy, but lock out every client that has a certificate of the former CA.
    fn check_default_dir(&self) -> Result<(), clap::Error> {
        let is_in_dir = |stem: &&str| paths(&self.dir.value, stem).iter().any(|path| path.exists());
        let overlooked = match CAS.iter().any(is_in_dir) {
            true => self.needed_cas(),
            false => &CAS,
        };
        let absent = overlooked.iter().filter(|stem| !is_in_dir(stem));
        let mut files = absent.flat_map(|stem| paths(Path::new(""), stem));
        let Some(found) = files.find(|path| path.exists()) else { return Ok(()) };
        let found = found.display();
        let dir = self.dir.value.display();
        let text = format!(
            "the current directory has the CA file {found}, but the default directory ./{dir} does not; a new CA \
             would lock out the existing clients and members. To renew with the CAs of the current directory, add \
             `--dir .`; to make new CAs, add `--dir {dir}`\n"
        );
        Err(clap::Error::raw(clap::error::ErrorKind::MissingRequiredArgument, text))
    }

    /// Issues all certificates before it writes any. Returns the names of the files without their extensions.
    pub(super) fn write(&self) -> Result<Vec<String>, CertsError> {
        let mut made = Vec::new();
        let mut members: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for (name, hosts) in &self.members {
            members.entry(name).or_default().extend_from_slice(hosts);
        }
        for (name, mut hosts) in members {
            self.issue(name, hosts.clone(), Usage::Both, &mut made)?;
            hosts.retain(|host| !LOOPBACK.contains(&host.as_str()));
            hosts.extend(LOOPBACK.map(str::to_owned));
            self.issue(name, hosts, Usage::Server, &mut made)?;
        }
        for user in &self.clients {
            self.issue(user, Vec::new(), Usage::Client, &mut made)?;
        }
        for (stem, pair) in &made {
            for (path, text) in
                paths(&self.dir.value, stem).into_iter().zip([&pair.cert_pem, &pair.key_pem])
            {
                write_private(&path, text).map_err(|error| CertsError::Io {
                    action: "write",
                    path,
                    error,
                })?;
            }
        }
        Ok(made.into_iter().map(|(stem, _)| stem).collect())
    }

    /// Adds a certificate to `made`, after its CA if that is new.
    fn issue(
        &self,
        name: &str,
        names: Vec<String>,
        usage: Usage,
        made: &mut Vec<(String, Pair)>,
    ) -> Result<(), CertsError> {
        let (kind, ca_stem) = match usage {
            Usage::Both => ("peer", PEER_CA),
            Usage::Server => ("server", CLIENT_CA),
            Usage::Client => ("client", CLIENT_CA),
        };
        let [ca_path, _] = paths(&self.dir.value, ca_stem);
        let failed = |error| CertsError::Issue { ca: ca_path.clone(), error };
        let unwritten = made.iter().find(|(stem, _)| stem == ca_stem).map(|(_, ca)| ca.clone());
        let ca = match unwritten.or(self.read(ca_stem)?) {
            Some(ca) => ca,
            None => {
                let common_name = format!("Quorate {ca_stem} {}", unix_now());
                let ca = issue::ca(&common_name, Validity::days(CA_DAYS)).map_err(failed)?;
                made.push((ca_stem.to_owned(), ca.clone()));
                ca
            }
        };
        let bundle = Certificate::parse_pem(ca.cert_pem.as_bytes()).map_err(failed)?;
        let mut validity = Validity::days(self.days);
        validity.not_after =
            validity.not_after.min(bundle.iter().map(|ca| ca.not_after).max().unwrap_or(0));
        if validity.not_after < unix_now() {
            return Err(CertsError::ExpiredCa(ca_path));
        }
        let leaf = Leaf { common_name: name.to_owned(), names, usage, validity };
        made.push((format!("{name}-{kind}"), issue::leaf(&ca, &leaf).map_err(failed)?));
        Ok(())
    }

    fn read(&self, stem: &str) -> Result<Option<Pair>, CertsError> {
        let read = |path: &PathBuf| match std::fs::read(path) {
            Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(CertsError::Io { action: "read", path: path.clone(), error }),
        };
        let [cert, key] = paths(&self.dir.value, stem);
        match (read(&cert)?, read(&key)?) {
            (Some(cert_pem), Some(key_pem)) => Ok(Some(Pair { cert_pem, key_pem })),
            (None, None) => Ok(None),
            (None, Some(_)) => Err(CertsError::HalfCa(cert)),
            (Some(_), None) => Err(CertsError::HalfCa(key)),
        }
    }
}

fn paths(dir: &Path, stem: &str) -> [PathBuf; 2] {
    ["crt", "key"].map(|extension| dir.join(format!("{stem}.{extension}")))
}

/// Reads a name, which becomes part of a file name.
fn name(text: &str) -> Result<String, String> {
    let has_separator = text.contains(|c: char| "/,".contains(c) || c.is_control());
    if has_separator || !(1..=NAME_BYTES_MAX).contains(&text.len()) {
        return Err(format!("a name has 1 to {NAME_BYTES_MAX} bytes, without slashes and commas"));
    }
    Ok(text.to_owned())
}

fn member(text: &str) -> Result<(String, Vec<String>), String> {
    let (member, hosts) =
        text.split_once('=').ok_or("expected a name and hosts, like a=10.0.0.1,a.example.org")?;
    Ok((name(member)?, hosts.split(',').map(|host| host.trim().to_owned()).collect()))
}
