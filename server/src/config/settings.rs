//! Merges command line, environment and defaults into one value for each flag.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::flags::{FLAGS, Flag, Support};
use super::value::Value;
use super::{ConfigError, Url};

/// The value of each flag, by the flag's name.
///
/// The getters panic if `flags.txt` gives the flag another kind.
#[derive(Default)]
pub(super) struct Settings {
    settings: HashMap<&'static str, Setting>,
    /// Sentences to log at the start.
    pub(super) notices: Vec<String>,
}

struct Setting {
    value: Value,
    is_default: bool,
    /// The name for messages: the variable if the value comes from the environment, else the flag.
    label: String,
}

impl Settings {
    pub(super) fn merge(
        args: &ArgMatches,
        env: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        // An empty variable counts as not set, as in etcd.
        let mut env: BTreeMap<String, String> =
            env.into_iter().filter(|(_, text)| !text.is_empty()).collect();
        let mut merged = Self::default();
        for flag in FLAGS.iter() {
            let (label, variable) = (format!("--{}", flag.name), flag.variable());
            let is_given = args.value_source(flag.name) == Some(ValueSource::CommandLine);
            let setting = match env.remove(&variable) {
                Some(_) if is_given => {
                    return Err(ConfigError(format!(
                        "{label} and the environment variable {variable} are both set: remove one of them"
                    )));
                }
                Some(text) => {
                    let value = flag.parse(&text).map_err(|why| {
                        ConfigError(format!("invalid value {text:?} for {variable}: {why}"))
                    })?;
                    Setting { value, is_default: false, label: variable }
                }
                None => {
                    let value = args.get_one::<Value>(flag.name);
                    let value = value.cloned().unwrap_or_else(|| flag.default());
                    Setting { value, is_default: !is_given, label }
                }
            };
            merged.check_support(flag, &setting)?;
            merged.settings.insert(flag.name, setting);
        }
        for variable in env.keys().filter(|name| is_misspelled(name)) {
            merged
                .notices
                .push(format!("there is no setting for the environment variable {variable}"));
        }
        Ok(merged)
    }

    fn check_support(&mut self, flag: &Flag, setting: &Setting) -> Result<(), ConfigError> {
        if setting.value == flag.default() {
            return Ok(());
        }
        let label = &setting.label;
        match flag.support {
            Support::Used(_) => {}
            Support::NoEffect(why) => self.notices.push(format!("{label} has no effect: {why}")),
            Support::Refused(why) => {
                return Err(ConfigError(format!("{label} is not supported: {why}")));
            }
        }
        Ok(())
    }

    fn setting(&self, name: &str) -> &Setting {
        self.settings.get(name).unwrap_or_else(|| panic!("flags.txt has no flag {name}"))
    }

    pub(super) fn is_default(&self, name: &str) -> bool {
        self.setting(name).is_default
    }

    /// Returns whether the value differs from the default.
    pub(super) fn is_set(&self, name: &str) -> bool {
        let value = &self.setting(name).value;
        FLAGS.iter().any(|flag| flag.name == name && flag.default() != *value)
    }

    pub(super) fn label(&self, name: &str) -> &str {
        &self.setting(name).label
    }

    /// Returns an error that begins with the name of the setting.
    pub(super) fn error(&self, name: &str, rule: &str) -> ConfigError {
        ConfigError(format!("{} {rule}", self.label(name)))
    }

    pub(super) fn text(&self, name: &str) -> &str {
        let Value::Text(text) = &self.setting(name).value else { panic!("--{name} is no text") };
        text
    }

    pub(super) fn flag(&self, name: &str) -> bool {
        self.setting(name).value == Value::Bool(true)
    }

    pub(super) fn number(&self, name: &str) -> u64 {
        let Value::Number(number) = self.setting(name).value else {
            panic!("--{name} is no number")
        };
        number
    }

    pub(super) fn integer(&self, name: &str) -> i64 {
        let Value::Integer(integer) = self.setting(name).value else {
            panic!("--{name} is no integer")
        };
        integer
    }

    pub(super) fn duration(&self, name: &str) -> Duration {
        let Value::Duration(duration) = self.setting(name).value else {
            panic!("--{name} is no duration")
        };
        duration
    }

    pub(super) fn urls(&self, name: &str) -> &[Url] {
        let Value::Urls(urls) = &self.setting(name).value else { panic!("--{name} has no URLs") };
        urls
    }
}

/// Returns whether a variable without a setting was probably meant for this program.
///
/// Kubernetes sets variables like `ETCD_SERVICE_HOST` for a service named `etcd`, and images of etcd set
/// `ETCD_VERSION`. `QUORATE_CLIENT_DIR` is for `quorate ctl` in the same container.
fn is_misspelled(name: &str) -> bool {
    let foreign = ["SERVICE_", "PORT", "VERSION", "UNSUPPORTED_ARCH", "CLIENT_DIR"];
    name.strip_prefix("ETCD_")
        .or_else(|| name.strip_prefix("QUORATE_"))
        .is_some_and(|rest| !foreign.iter().any(|prefix| rest.starts_with(prefix)))
}
