//! Merges command line, environment, configuration file and defaults into one value for each flag.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::flags::{FEATURE_GATES, FLAGS, Flag, Support};
use super::ignored::{Ignored, Request};
use super::value::Value;
use super::{ConfigError, Url, file, near_miss};

const CONFIG_FILE: &str = "config-file";
/// Part of the notice about a flag or a variable that the configuration file overrides.
pub const BESIDE_FILE: &str = "has no effect beside --config-file";

/// The variable that `main` sets when the member restarts itself.
const OWN_RESTART: &str = "QUORATE_OWN_RESTART";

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
    /// The reasons to refuse the start. The checks go on after a fault, so that one start reports all.
    faults: RefCell<Vec<String>>,
    /// The labels of the settings whose default replaces an invalid value.
    invalid_labels: Vec<String>,
    /// Whether the file could not be read, so that its settings are unknown.
    pub(super) lacks_file: bool,
    /// Whether the member has restarted itself, as after a state snapshot.
    pub(super) is_own_restart: bool,
    /// The settings without effect that `notices` reports.
    pub(super) ignored: Vec<Ignored>,
    /// The URL of the collector in OpenTelemetry's variables.
    pub(super) collector: Option<String>,
}

#[derive(Clone)]
pub(super) struct Setting {
    pub(super) value: Value,
    pub(super) is_default: bool,
    /// The name for messages: the flag, the variable, or the key with its file and line.
    pub(super) label: String,
}

impl Setting {
    /// Returns the stand-in for an invalid value.
    fn invalid(flag: &Flag, label: String) -> Self {
        Self { value: flag.default(), is_default: false, label }
    }
}

/// The command line, and the variables that no flag has claimed yet.
struct Sources<'a> {
    args: &'a ArgMatches,
    env: BTreeMap<String, String>,
    /// The flags that were taken from the command line for their invalid values.
    invalid_names: &'a [&'a str],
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

    /// Returns the argument and the variable of `flag` if they differ from `used`, which comes from the file at `path`.
    fn overridden(&mut self, flag: &'static Flag, used: &Setting, path: &str) -> Vec<Ignored> {
        let name = flag.variable();
        let variable = self.env.remove(&name).map(|text| (name, flag.parse(&text).ok()));
        let argument = self.argument(flag).map(|given| (given.label, Some(given.value)));
        let given = argument.into_iter().chain(variable);
        let ignore = |(label, value)| Ignored {
            text: format!("{label} {BESIDE_FILE}; set {} in {path}", file::key_of(flag)),
            requests: vec![Request::Flag(flag, value)],
        };
        given.filter(|(_, value)| value.as_ref() != Some(&used.value)).map(ignore).collect()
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
        invalid_names: &[&str],
    ) -> Self {
        // An empty variable counts as not set, as in etcd.
        let env = env.into_iter().filter(|(_, text)| !text.is_empty()).collect();
        let mut sources = Sources { args, env, invalid_names };
        let path = sources.take_file();
        let is_own_restart = sources.env.remove(OWN_RESTART).is_some();
        let mut merged = Self { has_file: path.is_some(), is_own_restart, ..Self::default() };
        let mut ignored = path.as_ref().map(|path| merged.read_file(path)).unwrap_or_default();

        // Give each flag its value.
        for flag in FLAGS.iter().filter(|flag| flag.name != CONFIG_FILE) {
            let in_file = merged.settings.remove(flag.name);
            let default = |label| Setting { value: flag.default(), is_default: true, label };
            let setting = match &path {
                Some(path) if in_file.is_some() || !flag.is_own() => {
                    let setting = in_file.unwrap_or_else(|| default(file::key_of(flag).to_owned()));
                    ignored.extend(sources.overridden(flag, &setting, path));
                    setting
                }
                _ => merged
                    .take(flag, &mut sources)
                    .unwrap_or_else(|| default(format!("--{}", flag.name))),
            };
            merged.check_support(flag, &setting);
            merged.settings.insert(flag.name, setting);
        }

        // Only the values in effect show whether an ignored setting is missed.
        let variables = sources.env.iter();
        ignored
            .extend(variables.filter_map(|(name, text)| near_miss::unknown_variable(name, text)));
        for setting in ignored {
            match setting.refusal(&merged).filter(|_| !merged.lacks_file) {
                Some(fault) => merged.faults.get_mut().push(fault),
                None => {
                    merged.notices.push(setting.text.clone());
                    merged.ignored.push(setting);
                }
            }
        }
        merged.collector =
            quorate_transport::collector::url_in(|name| sources.env.get(name).cloned());
        merged
    }

    /// Takes the settings of the file, and returns its keys without effect.
    fn read_file(&mut self, path: &str) -> Vec<Ignored> {
        let contents = file::read(path);
        self.lacks_file = contents.is_err();
        let Some(contents) = self.keep(contents) else { return Vec::new() };
        self.settings = contents.settings;
        self.notices.extend(contents.notices);
        for file::Invalid { flag, label, why } in contents.invalid {
            let fault = format!("{label} is invalid: {why}");
            let setting = self.replace_invalid(flag, label, fault);
            self.settings.insert(flag.name, setting);
        }
        contents.ignored
    }

    /// Returns the flag's argument or variable, if one of them is set.
    fn take(&mut self, flag: &Flag, sources: &mut Sources<'_>) -> Option<Setting> {
        let variable = flag.variable();
        let text = sources.env.remove(&variable);
        if sources.invalid_names.contains(&flag.name) {
            let label = format!("--{}", flag.name);
            self.invalid_labels.push(label.clone());
            return Some(Setting::invalid(flag, label));
        }
        match (sources.argument(flag), text) {
            (argument, None) => argument,
            (Some(argument), Some(_)) => {
                let rule = "are both set: remove one of them";
                let fault =
                    format!("{} and the environment variable {variable} {rule}", argument.label);
                self.faults.get_mut().push(fault);
                Some(argument)
            }
            (None, Some(text)) => Some(match flag.parse(&text) {
                Ok(value) => Setting { value, is_default: false, label: variable },
                Err(why) => {
                    let fault = format!("invalid value {text:?} for {variable}: {why}");
                    self.replace_invalid(flag, variable, fault)
                }
            }),
        }
    }

    /// Records the fault of an invalid value, and returns a stand-in with which the checks can go on.
    fn replace_invalid(&mut self, flag: &Flag, label: String, fault: String) -> Setting {
        self.faults.get_mut().push(fault);
        self.invalid_labels.push(label.clone());
        Setting::invalid(flag, label)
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

    fn check_support(&mut self, flag: &Flag, setting: &Setting) {
        if let (Support::Renamed(successor), false) = (flag.support, setting.is_default) {
            self.rename(setting, successor);
            if let Some(successor) = Flag::named(successor) {
                self.check_support(successor, setting);
            }
            return;
        }
        if setting.value == flag.default() {
            return;
        }
        let label = &setting.label;
        match flag.support {
            Support::Used(_) | Support::Renamed(_) => {}
            Support::NoEffect(why) => self.notices.push(format!("{label} has no effect: {why}")),
            Support::Refused(why) => {
                self.faults.get_mut().push(format!("{label} is not supported: {why}"));
            }
        }
    }

    /// Records a fault that begins with the name of the setting.
    pub(super) fn refuse(&self, name: &str, rule: &str) {
        self.record(self.error(name, rule));
    }

    /// Returns the value of `result`, or records its fault.
    pub(super) fn keep<T>(&self, result: Result<T, ConfigError>) -> Option<T> {
        result.map_err(|fault| self.record(fault)).ok()
    }

    /// Drops a fault that names an invalid setting, because the stand-in for the value may have caused that fault.
    fn record(&self, ConfigError(fault): ConfigError) {
        let continues_name = |c: char| c.is_alphanumeric() || c == '-' || c == '_';
        let is_named = |label: &String| {
            fault.split(label.as_str()).skip(1).any(|rest| !rest.starts_with(continues_name))
        };
        let mut faults = self.faults.borrow_mut();
        if !self.invalid_labels.iter().any(is_named) && !faults.contains(&fault) {
            faults.push(fault);
        }
    }

    /// Returns whether a fault was recorded, or an invalid value was replaced.
    pub(super) fn has_faults(&self) -> bool {
        !self.faults.borrow().is_empty() || !self.invalid_labels.is_empty()
    }

    pub(super) fn into_faults(self) -> Vec<String> {
        self.faults.into_inner()
    }

    pub(super) fn value(&self, name: &str) -> &Value {
        &self.setting(name).value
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
