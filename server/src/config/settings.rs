//! Merges command line, environment, configuration file and defaults into one value for each flag.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::flags::{FEATURE_GATES, FLAGS, Flag, Support};
use super::value::Value;
use super::{ConfigError, Url, file};

const CONFIG_FILE: &str = "config-file";
/// Part of the notice about a flag or a variable that the configuration file overrides.
pub(crate) const BESIDE_FILE: &str = "has no effect beside --config-file";

/// The value of each flag, by the flag's name.
///
/// The getters panic if `flags.txt` gives the flag another kind.
#[derive(Default)]
pub(super) struct Settings {
    settings: HashMap<&'static str, Setting>,
    /// Whether etcd's settings come from `--config-file`.
    pub(super) has_file: bool,
    /// Sentences to log at the start.
    pub(super) notices: Vec<String>,
}

#[derive(Clone)]
pub(super) struct Setting {
    pub(super) value: Value,
    pub(super) is_default: bool,
    /// The name for messages: the flag, the variable, or the key with its file and line.
    pub(super) label: String,
}

/// The command line, and the variables that no flag has claimed yet.
struct Sources<'a> {
    args: &'a ArgMatches,
    env: BTreeMap<String, String>,
}

impl Sources<'_> {
    fn argument(&self, flag: &Flag) -> Option<Setting> {
        if self.args.value_source(flag.name) != Some(ValueSource::CommandLine) {
            return None;
        }
        let value = if flag.name == FEATURE_GATES {
            let lists = self.args.get_raw(flag.name)?.map(|list| list.to_string_lossy());
            Value::Text(lists.collect::<Vec<_>>().join(","))
        } else {
            self.args.get_one::<Value>(flag.name)?.clone()
        };
        Some(Setting { value, is_default: false, label: format!("--{}", flag.name) })
    }

    /// Returns the flag's argument or variable, if one of them is set.
    fn take(&mut self, flag: &Flag) -> Result<Option<Setting>, ConfigError> {
        let variable = flag.variable();
        match (self.argument(flag), self.env.remove(&variable)) {
            (argument, None) => Ok(argument),
            (Some(Setting { label, .. }), Some(_)) => Err(ConfigError(format!(
                "{label} and the environment variable {variable} are both set: remove one of them"
            ))),
            (None, Some(text)) => match flag.parse(&text) {
                Ok(value) => Ok(Some(Setting { value, is_default: false, label: variable })),
                Err(why) => {
                    Err(ConfigError(format!("invalid value {text:?} for {variable}: {why}")))
                }
            },
        }
    }

    /// Returns the path of the configuration file. As in etcd, this one flag overrides its variable.
    fn take_file(&mut self) -> Option<String> {
        let variable = self.env.remove("ETCD_CONFIG_FILE");
        match self.args.get_one(CONFIG_FILE) {
            Some(Value::Text(path)) if !path.is_empty() => Some(path.clone()),
            _ => variable,
        }
    }
}

impl Settings {
    pub(super) fn merge(
        args: &ArgMatches,
        env: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        // An empty variable counts as not set, as in etcd.
        let env = env.into_iter().filter(|(_, text)| !text.is_empty()).collect();
        let mut sources = Sources { args, env };
        let path = sources.take_file();
        let mut merged = Self { has_file: path.is_some(), ..Self::default() };
        if let Some(path) = &path {
            merged.settings = file::read(path, &mut merged.notices)?;
        }
        for flag in FLAGS.iter().filter(|flag| flag.name != CONFIG_FILE) {
            let in_file = merged.settings.remove(flag.name);
            let default = |label| Setting { value: flag.default(), is_default: true, label };
            let setting = match &path {
                Some(path) if in_file.is_some() || !flag.is_own() => {
                    let setting = in_file.unwrap_or_else(|| default(file::key_of(flag).to_owned()));
                    merged.ignore(flag, &setting, &mut sources, path)?;
                    setting
                }
                _ => sources.take(flag)?.unwrap_or_else(|| default(format!("--{}", flag.name))),
            };
            merged.check_support(flag, &setting)?;
            merged.settings.insert(flag.name, setting);
        }
        for variable in sources.env.keys().filter(|name| is_misspelled(name)) {
            merged
                .notices
                .push(format!("there is no setting for the environment variable {variable}"));
        }
        Ok(merged)
    }

    /// Reports an argument or a variable that differs from `used`, which comes from the file at `path`.
    fn ignore(
        &mut self,
        flag: &Flag,
        used: &Setting,
        sources: &mut Sources<'_>,
        path: &str,
    ) -> Result<(), ConfigError> {
        let name = flag.variable();
        let variable = sources.env.remove(&name).map(|text| (name, flag.parse(&text).ok()));
        let argument = sources.argument(flag).map(|given| (given.label, Some(given.value)));
        for (label, value) in argument.into_iter().chain(variable) {
            if value.as_ref() == Some(&used.value) {
                continue;
            }
            let key = file::key_of(flag);
            let text = format!("{label} {BESIDE_FILE}; set {key} in {path}");
            if flag.is_for_security() && value != Some(flag.default()) {
                return Err(ConfigError(text));
            }
            self.notices.push(text);
        }
        Ok(())
    }

    /// Passes the value of a former flag to its successor, unless the successor is set too.
    fn rename(&mut self, former: &Setting, successor: &'static str) {
        let label = &former.label;
        let (name, advice) = match Flag::named(successor) {
            Some(_) => (successor, format!("--{successor}")),
            None => (FEATURE_GATES, format!("--{FEATURE_GATES} {successor}")),
        };
        let setting = self.settings.get_mut(name).expect("successors come first in flags.txt");
        match (&mut setting.value, &former.value) {
            // The last mention of a gate counts.
            (Value::Text(gates), Value::Bool(is_on)) => {
                gates.insert_str(0, &format!("{successor}={is_on},"));
            }
            _ if setting.is_default => *setting = former.clone(),
            _ => {
                self.notices.push(format!("{label} has no effect: {} is set", setting.label));
                return;
            }
        }
        self.notices.push(format!("{label} is deprecated; use {advice}"));
    }

    fn check_support(&mut self, flag: &Flag, setting: &Setting) -> Result<(), ConfigError> {
        if let (Support::Renamed(successor), false) = (flag.support, setting.is_default) {
            self.rename(setting, successor);
            return Flag::named(successor).map_or(Ok(()), |flag| self.check_support(flag, setting));
        }
        if setting.value == flag.default() {
            return Ok(());
        }
        let label = &setting.label;
        match flag.support {
            Support::Used(_) | Support::Renamed(_) => {}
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
        Flag::named(name).is_some_and(|flag| flag.default() != *value)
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
/// `ETCD_VERSION`. `QUORATE_CLIENT_DIR` is for `quorate ctl` in the same container, and `QUORATE_BACKUP_KEY` for
/// `quorate snapshot`.
fn is_misspelled(name: &str) -> bool {
    let foreign = ["SERVICE_", "PORT", "VERSION", "UNSUPPORTED_ARCH", "CLIENT_DIR", "BACKUP_KEY"];
    name.strip_prefix("ETCD_")
        .or_else(|| name.strip_prefix("QUORATE_"))
        .is_some_and(|rest| !foreign.iter().any(|prefix| rest.starts_with(prefix)))
}
