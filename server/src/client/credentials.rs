//! The certificates, password or token with which a client connects.

use std::cell::{Cell, OnceCell, RefCell};
use std::fmt;
use std::rc::Rc;

use quorate_proto::etcdserverpb::AuthenticateRequest;
use quorate_proto::etcdserverpb::auth_client::AuthClient;
use quorate_transport::{Certificate, ClientFiles, ClientTls, Connector};
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::connection::reason;

const AUTH_DISABLED: &str = "etcdserver: authentication is not enabled";
pub(crate) const NO_USER: &str = "etcdserver: user name is empty";
const INVALID_TOKEN: &str = "etcdserver: invalid auth token";
const OLD_REVISION: &str = "etcdserver: revision of auth store is old";

/// Adds the token to each request. Clones share one login.
#[derive(Clone)]
pub(crate) struct Credentials(Rc<Shared>);

struct Shared {
    files: ClientFiles,
    /// Whether an endpoint without a scheme is dialed with TLS.
    prefers_tls: bool,
    user: Option<String>,
    password: OnceCell<String>,
    needs_login: Cell<bool>,
    token: RefCell<Option<AsciiMetadataValue>>,
}

/// The settings for one cluster.
pub(crate) struct Login {
    pub(crate) files: ClientFiles,
    /// Whether to use TLS even without any file.
    pub(crate) demands_tls: bool,
    /// `NAME`, or `NAME:PASSWORD` if there is no `password`.
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    pub(crate) token: Option<AsciiMetadataValue>,
}

impl Credentials {
    pub(crate) fn new(Login { files, demands_tls, user, password, token }: Login) -> Self {
        let has_files = files.ca.is_some() || files.cert.is_some() || files.key.is_some();
        let prefers_tls = has_files || files.skip_verify || demands_tls;
        let in_one = user.as_deref().and_then(|user| user.split_once(':'));
        let (user, password) = match (in_one, password) {
            (Some((name, password)), None) => (Some(name.to_owned()), Some(password.to_owned())),
            (_, password) => (user, password),
        };
        Self(Rc::new(Shared {
            files,
            prefers_tls,
            needs_login: user.is_some().into(),
            user,
            password: password.map(OnceCell::from).unwrap_or_default(),
            token: token.into(),
        }))
    }

    /// Returns the name of the user who logs in with a password.
    pub(crate) fn user(&self) -> Option<&str> {
        self.0.user.as_deref()
    }

    /// Returns the user of the password, or else the common name of the certificate. A token alone names no user.
    pub(crate) fn user_name(&self) -> Option<String> {
        self.0.user.clone().or_else(|| {
            let pem = std::fs::read(self.0.files.cert.as_ref()?).ok()?;
            Some(Certificate::parse_pem(&pem).ok()?.into_iter().next()?.common_name)
        })
    }

    /// Whether a server gets something with which it could act as the user.
    pub(super) fn has_secret(&self) -> bool {
        self.0.user.is_some() || self.0.token.borrow().is_some()
    }

    /// Calls `ask` if the user came without a password.
    pub(crate) fn complete_password(
        &self,
        ask: impl FnOnce() -> Result<String, String>,
    ) -> Result<(), String> {
        if self.0.user.is_some() && self.0.password.get().is_none() {
            let password = ask()?;
            self.0.password.get_or_init(|| password);
        }
        Ok(())
    }

    pub(crate) fn files(&self) -> &ClientFiles {
        &self.0.files
    }

    pub(crate) fn uses_tls(&self, endpoint: &str) -> bool {
        let endpoint = endpoint.to_ascii_lowercase();
        let demands_tls = endpoint.starts_with("https://") || endpoint.starts_with("unixs:");
        demands_tls || (self.0.prefers_tls && !endpoint.starts_with("http://"))
    }

    /// Prepares a connection. It reads the files anew, so that a long watch reconnects with renewed certificates.
    pub(crate) fn connector(&self, endpoint: &str) -> Result<Connector, String> {
        let connector = Connector::of_endpoint(endpoint)
            .map_err(|error| format!("{endpoint} is no endpoint like 127.0.0.1:2379: {error}"))?;
        if !self.uses_tls(endpoint) {
            return Ok(connector);
        }
        let tls = ClientTls::from_files_on_demand(&self.0.files);
        Ok(connector.tls(tls.map_err(|error| error.to_string())?))
    }

    /// Refuses mistakes that no retry would fix. Dials only to learn whether the member asks for an invalid certificate.
    pub(crate) async fn check(&self, endpoint: &str) -> Result<(), String> {
        let connector = self.connector(endpoint)?;
        if !self.uses_tls(endpoint) || ClientTls::from_files(&self.0.files).is_ok() {
            return Ok(());
        }
        match tokio::time::timeout(super::CALL_TIMEOUT, connector.connect()).await {
            Ok(Err(reason)) if connector.failed_by_own_certificate() => Err(reason),
            _ => Ok(()),
        }
    }

    /// Returns why the first request on a connection failed.
    pub(super) fn explain(&self, endpoint: &str, connector: &Connector, status: &Status) -> String {
        let reason = reason(status);
        let is_closed = std::error::Error::source(status).is_some();
        // etcd closes a plaintext connection to a TLS port without an alert, and a reset can overtake any alert.
        connector.handshake_failure().unwrap_or_else(|| {
            match (is_closed, self.uses_tls(endpoint)) {
                (false, _) => reason,
                (true, false) => {
                    format!("{reason}; if the member serves TLS, use https:// and --cacert")
                }
                (true, true) => {
                    format!("{reason}; if the member requires a client certificate, check --cert")
                }
            }
        })
    }

    pub(super) fn needs_login(&self) -> bool {
        self.0.needs_login.get()
    }

    /// Fetches a token, unless the last login still counts. A cluster without authentication needs no token.
    pub(super) async fn log_in(&self, channel: &Channel) -> Result<(), Status> {
        let Some(name) = self.0.user.clone().filter(|_| self.needs_login()) else { return Ok(()) };
        let password = self.0.password.get().cloned().unwrap_or_default();
        let request = AuthenticateRequest { name, password };
        let token = match AuthClient::new(channel.clone()).authenticate(request).await {
            Ok(reply) => Some(token_header(&reply.into_inner().token).map_err(Status::internal)?),
            Err(status) if status.message() == AUTH_DISABLED => None,
            Err(status) => return Err(status),
        };
        self.0.token.replace(token);
        self.0.needs_login.set(false);
        Ok(())
    }

    /// Makes the next [`Credentials::log_in`] fetch a new token.
    pub(crate) fn expire(&self) {
        self.0.needs_login.set(self.0.user.is_some());
    }

    /// Whether a request that was refused for this reason may succeed after a new login. The request had no effect.
    pub(crate) fn is_outdated(&self, reason: &str) -> bool {
        let lacks_token = reason.ends_with(INVALID_TOKEN) || reason.ends_with(NO_USER);
        // etcd also reports an old revision to the owner of a certificate, if any user changes during the request.
        reason.ends_with(OLD_REVISION) || (lacks_token && self.0.user.is_some())
    }
}

impl Interceptor for Credentials {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &*self.0.token.borrow() {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("user", &self.0.user).finish_non_exhaustive()
    }
}

/// Returns a token as the value of a header, which no log shows.
pub(crate) fn token_header(token: &str) -> Result<AsciiMetadataValue, &'static str> {
    let mut value: AsciiMetadataValue =
        token.parse().map_err(|_| "the token has a line break or another control character")?;
    value.set_sensitive(true);
    Ok(value)
}
