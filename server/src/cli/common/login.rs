//! The flags, variables and prompt from which `ctl` and `snapshot` take their [`Credentials`].

use std::path::PathBuf;

use clap::Args;
use quorate_member::config::boolean;
use quorate_transport::ClientFiles;

use super::flags::ArgForms as _;
use super::password;
use crate::client::{Credentials, Login, token_header};

/// Names a directory with `ca.crt`, `tls.crt` and `tls.key`, the files of a Kubernetes TLS Secret.
const DIRECTORY_VARIABLE: &str = "QUORATE_CLIENT_DIR";

/// The flags for certificates, user and token. An absent flag is read from its variable.
#[derive(Args)]
#[group(skip)]
pub(crate) struct LoginFlags {
    /// Verify members with this CA bundle instead of the system's
    #[arg(long, optional_text(), value_name = "FILE")]
    cacert: Option<String>,
    /// Client certificate
    #[arg(long, optional_text(), value_name = "FILE")]
    cert: Option<String>,
    /// Private key of the client certificate
    #[arg(long, optional_text(), value_name = "FILE")]
    key: Option<String>,
    /// If false, use TLS even without other TLS options
    #[arg(long, optional_switch())]
    insecure_transport: Option<bool>,
    /// Accept any certificate of a member; for tests only
    #[arg(long, optional_switch())]
    insecure_skip_tls_verify: Option<bool>,
    /// Log in as this user; asks for a missing password
    #[arg(long, optional_text(), value_name = "NAME[:PASSWORD]")]
    user: Option<String>,
    /// Password of the user
    #[arg(long, optional_text())]
    password: Option<String>,
    /// Send this token instead of logging in
    #[arg(long, optional_text())]
    auth_jwt_token: Option<String>,
}

impl LoginFlags {
    /// Reads each flag, or its `ETCDCTL_*` variable.
    pub(crate) fn credentials(&self) -> Result<Credentials, String> {
        let directory = std::env::var_os(DIRECTORY_VARIABLE).filter(|path| !path.is_empty());
        let given = |typed: &Option<String>, flag| typed.clone().or_else(|| exported(flag));
        let file = |typed, flag, name| match given(typed, flag).as_deref() {
            Some("") => Err(format!("--{flag} is empty; name a file or remove the flag")),
            Some(path) => Ok(Some(PathBuf::from(path))),
            None => Ok(directory.as_ref().map(|directory| PathBuf::from(directory).join(name))),
        };
        let is_set = |typed: Option<bool>, flag, default| {
            let value =
                typed.or_else(|| exported(flag).map_or(Some(default), |text| boolean(&text)));
            value.ok_or_else(|| format!("{} must be true or false", variable(flag)))
        };
        let files = ClientFiles {
            ca: file(&self.cacert, "cacert", "ca.crt")?,
            cert: file(&self.cert, "cert", "tls.crt")?,
            key: file(&self.key, "key", "tls.key")?,
            skip_verify: is_set(self.insecure_skip_tls_verify, "insecure-skip-tls-verify", false)?,
        };
        let demands_tls = !is_set(self.insecure_transport, "insecure-transport", true)?;
        let text = |typed, flag| given(typed, flag).filter(|text| !text.is_empty());
        let token = text(&self.auth_jwt_token, "auth-jwt-token");
        let token = token.map(|token| token_header(token.trim())).transpose()?;
        let user = text(&self.user, "user").filter(|_| token.is_none());
        let password = text(&self.password, "password");
        Ok(Credentials::new(Login { files, demands_tls, user, password, token }))
    }
}

/// Asks for the password if `--user` came without one. Call it before a time limit begins.
pub(crate) fn ask_password(credentials: &Credentials) -> Result<(), String> {
    credentials.complete_password(|| password::ask("Password: "))
}

fn exported(flag: &str) -> Option<String> {
    std::env::var(variable(flag)).ok().filter(|value| !value.is_empty())
}

pub(crate) fn variable(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.to_uppercase().replace('-', "_"))
}
