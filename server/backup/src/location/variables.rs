//! Chooses and checks the environment variables that configure an object store. Pure.
//!
//! `object_store` knows most settings by two names, such as `AWS_ENDPOINT` and `ENDPOINT`. The prefixed name wins.
//! A name as common as `ENDPOINT` may belong to another program. It counts only if the credentials lack the prefix
//! too, or if [`UNPREFIXED_VARIABLE`] is `true`.
//!
//! `object_store` panics on a value that does not fit into a URL or a header, so all values are checked here.
//! Errors never quote a value, which may be a secret.

use std::ffi::OsString;
use std::str::FromStr;
use std::time::Duration;

use quorate_proto::jobs::UNPREFIXED_VARIABLE;

const DEFAULT_STALL_LIMIT: Duration = Duration::from_secs(60);

/// Names of settings that other programs use too.
const COMMON_NAMES: &str = "endpoint endpoint_url base_url metadata_endpoint proxy_url region default_region \
    timeout read_timeout connect_timeout pool_idle_timeout user_agent default_content_type use_emulator \
    token session_token bearer_token service_account role_arn client_id client_secret tenant_id object_id \
    authority_host account_name access_key master_key encryption_key credential_type";
/// Settings with the URL of the store.
const ENDPOINTS: &str = "endpoint aws_endpoint_url_s3 base_url";
/// Settings with the URL of a server that issues credentials.
const ISSUERS: &str = "endpoint_url_sts metadata_endpoint container_credentials_full_uri authority_host \
    msi_endpoint fabric_token_service_url";
/// Settings that never become a header as they are, such as documents and paths.
const FREE_TEXTS: &str = "service_account_key proxy_ca_certificate secret_access_key client_secret proxy_url \
    service_account application_credentials web_identity_token_file container_authorization_token_file \
    federated_token_file";
const REGIONS: &str = "region default_region";
const STALL_LIMITS: &str = "timeout read_timeout";

/// The variables of one kind of object store.
pub(super) struct Provider {
    pub(super) prefix: &'static str,
    /// Settings of which each selects a way to authenticate.
    credentials: &'static str,
}

pub(super) const S3: Provider = Provider { prefix: "AWS_", credentials: "secret_access_key" };
pub(super) const GCS: Provider = Provider {
    prefix: "GOOGLE_",
    credentials: "service_account_key service_account application_credentials bearer_token",
};
pub(super) const AZURE: Provider = Provider {
    prefix: "AZURE_",
    credentials: "account_key sas_key token client_secret federated_token_file",
};

/// The settings of a store whose builder has keys of type `K`.
pub(super) struct Settings<K> {
    pub(super) options: Vec<(K, String)>,
    pub(super) stall_limit: Duration,
    /// A path, or certificates as PEM.
    pub(super) ca_bundle: Option<String>,
    /// Variables that were ignored, although the user may have meant them for the store.
    pub(super) ignored: Vec<String>,
}

struct Variable<K> {
    name: String,
    key: K,
    value: String,
}

impl<K: FromStr + PartialEq> Variable<K> {
    /// Returns whether this variable is for one of the settings, by any of their aliases.
    fn sets(&self, settings: &str) -> bool {
        settings.split(' ').any(|name| name.parse().is_ok_and(|key: K| key == self.key))
    }

    fn has_common_name(&self) -> bool {
        COMMON_NAMES.split(' ').any(|name| name.eq_ignore_ascii_case(&self.name))
    }

    fn competes_with(&self, other: &Self, provider: &Provider) -> bool {
        let groups = [ENDPOINTS, REGIONS, STALL_LIMITS, provider.credentials];
        self.key == other.key || groups.iter().any(|group| self.sets(group) && other.sets(group))
    }

    fn duration(&self) -> Option<Duration> {
        humantime::parse_duration(&self.value).ok().filter(|duration| !duration.is_zero())
    }

    fn lacks_duration(&self) -> bool {
        (self.sets(STALL_LIMITS) || self.sets("connect_timeout")) && self.duration().is_none()
    }

    fn check(&self, has_endpoint: bool) -> Result<(), String> {
        let is_unprintable = |c: char| c.is_control() || !c.is_ascii();
        let is_in_host = !has_endpoint && (self.sets(REGIONS) || self.sets("account_name"));
        let expected = if !self.sets(FREE_TEXTS) && self.value.contains(is_unprintable) {
            "one line of ASCII text"
        } else if (self.sets(ENDPOINTS) || self.sets(ISSUERS)) && !is_http_url(&self.value) {
            "a URL such as https://host:9000 or http://host:9000"
        } else if is_in_host && !is_name(&self.value) {
            "a name without spaces or quotes"
        } else if self.lacks_duration() {
            "a duration such as 60s"
        } else {
            return Ok(());
        };
        Err(format!("{} is invalid; set it to {expected}", self.name))
    }
}

/// Returns whether the text can be a part of a host name.
pub(super) fn is_name(text: &str) -> bool {
    text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

fn is_http_url(text: &str) -> bool {
    // `object_store` parses the URL of each request with both the `http` and the `url` crate. They accept different
    // texts, so a URL that only one of them refuses would pass here, and then fail in every request.
    text.parse::<http::Uri>().is_ok_and(|uri| matches!(uri.scheme_str(), Some("http" | "https")))
        && url::Url::parse(text).is_ok()
}

/// Reads the settings of a store. An empty variable counts as unset.
///
/// # Errors
/// A text that names the invalid variable and the expected form.
pub(super) fn read<K: FromStr + PartialEq>(
    provider: &Provider,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Settings<K>, String> {
    let (mut variables, mut ca_bundle, mut takes_all) = (Vec::new(), None, false);
    for (name, value) in environment {
        let name = name.to_string_lossy().into_owned();
        // A Secret that was made from a file has the file's byte order mark and last line break.
        let value = quorate_base::text::decode(value.as_encoded_bytes()).lossy.trim().to_owned();
        if value.is_empty() {
            continue;
        }
        if name == UNPREFIXED_VARIABLE {
            takes_all = value == "true";
        } else if name.to_ascii_uppercase().strip_prefix(provider.prefix) == Some("CA_BUNDLE") {
            ca_bundle = Some(value);
        } else if let Ok(key) = name.to_ascii_lowercase().parse::<K>() {
            variables.push(Variable { name, key, value });
        }
    }
    let (chosen, ignored) = choose(provider, variables, takes_all);
    let has_endpoint = chosen.iter().any(|variable| variable.sets(ENDPOINTS));
    let (mut options, mut stall_limit, mut is_plain) = (Vec::new(), None, false);
    for variable in chosen {
        variable.check(has_endpoint)?;
        is_plain |=
            variable.sets(ENDPOINTS) && variable.value.to_ascii_lowercase().starts_with("http://");
        match variable.sets(STALL_LIMITS) {
            true => stall_limit = stall_limit.max(variable.duration()),
            false => options.push((variable.key, variable.value)),
        }
    }
    if is_plain && let Ok(key) = "allow_http".parse() {
        options.push((key, "true".to_owned()));
    }
    let stall_limit = stall_limit.unwrap_or(DEFAULT_STALL_LIMIT);
    Ok(Settings { options, stall_limit, ca_bundle, ignored })
}

/// Returns the variables that count, and the names for [`Settings::ignored`].
fn choose<K: FromStr + PartialEq>(
    provider: &Provider,
    variables: Vec<Variable<K>>,
    takes_all: bool,
) -> (Vec<Variable<K>>, Vec<String>) {
    let (mut chosen, mut unprefixed): (Vec<_>, Vec<_>) = variables
        .into_iter()
        // The snapshot's URL names the bucket.
        .filter(|variable| !variable.sets("bucket container_name"))
        .partition(|variable| variable.name.to_ascii_uppercase().starts_with(provider.prefix));
    unprefixed.retain(|variable| !chosen.iter().any(|it| it.competes_with(variable, provider)));
    let takes_all = takes_all
        || unprefixed.iter().any(|it| it.sets(provider.credentials) && !it.has_common_name());
    let mut ignored = Vec::new();
    for variable in unprefixed {
        match variable.lacks_duration() || (variable.has_common_name() && !takes_all) {
            true => ignored.push(variable.name),
            false => chosen.push(variable),
        }
    }
    (chosen, ignored)
}

#[cfg(test)]
mod tests {
    use object_store::aws::AmazonS3ConfigKey;

    use super::*;

    /// Returns the values that reach the builder.
    fn values(environment: &str) -> Result<Vec<String>, String> {
        let pairs = environment.split(' ').map(|pair| pair.split_once('=').unwrap());
        let settings: Settings<AmazonS3ConfigKey> =
            read(&S3, pairs.map(|(name, value)| (name.into(), value.into())))?;
        Ok(settings.options.into_iter().map(|(_, value)| value).collect())
    }

    #[test]
    fn common_name_never_replaces_the_default_endpoint() {
        assert_eq!(values("AWS_SECRET_ACCESS_KEY=key ENDPOINT=https://other").unwrap(), ["key"]);
        assert!(values("ENDPOINT=other:2379 TOKEN=other REGION=other").unwrap().is_empty());
    }

    #[test]
    fn prefixed_name_wins_in_a_secret_too() {
        let environment = format!("{UNPREFIXED_VARIABLE}=true AWS_DEFAULT_REGION=own REGION=other");
        assert_eq!(values(&environment).unwrap(), ["own"]);
    }

    #[test]
    fn region_must_fit_into_the_default_endpoint() {
        assert!(values("AWS_REGION=zone:a").unwrap_err().starts_with("AWS_REGION is invalid"));
        assert!(values("AWS_REGION=zone:a AWS_ENDPOINT_URL=https://own").is_ok());
    }
}
