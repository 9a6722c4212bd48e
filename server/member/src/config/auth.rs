//! The settings of tokens, passwords and the audit log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::settings::Settings;
use super::{ConfigError, Jwt, value};

const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(300);
const BCRYPT_COST_DEFAULT: u32 = 10;
const JWT_OPTIONS: [&str; 4] = ["sign-method", "pub-key", "priv-key", "ttl"];

#[derive(Clone, Debug)]
pub struct AuthConfig {
    /// The keys for JWTs. Without them, tokens are simple.
    pub(crate) jwt: Option<Arc<Jwt>>,
    pub(crate) token_ttl: Duration,
    pub(crate) bcrypt_cost: u32,
    /// Whether the common name of a client certificate names a user.
    pub(crate) trusts_common_name: bool,
    pub(crate) audits_writes: bool,
}

impl Default for AuthConfig {
    fn default() -> Self {
        Self {
            jwt: None,
            token_ttl: TOKEN_TTL_DEFAULT,
            bcrypt_cost: BCRYPT_COST_DEFAULT,
            trusts_common_name: false,
            audits_writes: false,
        }
    }
}

pub(super) fn read(
    settings: &Settings,
    notices: &mut Vec<String>,
) -> Result<AuthConfig, ConfigError> {
    let invalid = |why: &str| settings.error("auth-token", &format!("is invalid: {why}"));
    let mut parts = settings.text("auth-token").split(',');
    let (kind, mut options) = (parts.next().unwrap_or_default(), BTreeMap::new());
    for part in parts {
        let (name, text) =
            part.split_once('=').ok_or_else(|| invalid("write each option as NAME=VALUE"))?;
        if options.insert(name.to_owned(), text.to_owned()).is_some() {
            return Err(invalid(&format!("give the option {name:?} only once")));
        }
        if kind != "jwt" || !JWT_OPTIONS.contains(&name) {
            notices.push(format!(
                "the option {name:?} of {} has no effect",
                settings.label("auth-token")
            ));
        }
    }
    let (jwt, ttl) = match kind {
        "simple" => (None, Some(Duration::from_secs(settings.number("auth-token-ttl")))),
        "jwt" => (
            Some(Arc::new(Jwt::new(&options).map_err(|why| invalid(&why))?)),
            options.get("ttl").map_or(Some(TOKEN_TTL_DEFAULT), |text| value::duration(text)),
        ),
        _ => return Err(invalid("give simple, or jwt,sign-method=METHOD,priv-key=FILE")),
    };
    let ttl = ttl.ok_or_else(|| invalid("ttl must be a duration like 10m"))?;
    let cost =
        u32::try_from(settings.number("bcrypt-cost")).ok().filter(|cost| (4..=31).contains(cost));
    if cost.is_none() {
        notices.push(format!(
            "{} must be from 4 to 31; using {BCRYPT_COST_DEFAULT}",
            settings.label("bcrypt-cost")
        ));
    }
    Ok(AuthConfig {
        jwt,
        token_ttl: if ttl.is_zero() { TOKEN_TTL_DEFAULT } else { ttl },
        bcrypt_cost: cost.unwrap_or(BCRYPT_COST_DEFAULT),
        trusts_common_name: settings.flag("client-cert-auth"),
        audits_writes: settings.flag("quorate-audit-writes"),
    })
}
