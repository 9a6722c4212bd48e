//! Command lines and environments: the configuration they give, and the errors that refuse them.

mod files;
mod misspellings;
mod security;
mod values;

use std::path::Path;
use std::time::Duration;

use super::*;

fn parse(line: &str) -> Result<clap::ArgMatches, clap::Error> {
    let words = ["quorate"].into_iter().chain(line.split_whitespace()).map(Into::into);
    let command = clap::Command::new("quorate").args_override_self(true).args(member_args());
    command.try_get_matches_from(in_clap_syntax(words))
}

fn load_with(line: &str, env: &[(&str, &str)]) -> Result<Config, ConfigError> {
    let args = parse(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    load(&args, env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
}

fn config(line: &str) -> Config {
    load_with(line, &[]).unwrap_or_else(|error| panic!("{line}: {error}"))
}

/// Loads a configuration file, which the messages call `F`.
fn load_file(
    text: impl AsRef<[u8]>,
    line: &str,
    env: &[(&str, &str)],
) -> Result<Config, ConfigError> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let path = file.path().to_str().unwrap();
    let mut config = load_with(&format!("--config-file {path} {line}"), env)
        .map_err(|error| ConfigError(error.0.replace(path, "F")))?;
    config.notices.iter_mut().for_each(|notice| *notice = notice.replace(path, "F"));
    Ok(config)
}
