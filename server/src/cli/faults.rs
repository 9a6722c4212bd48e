//! Reports all faults of a member's command line at once. clap stops at the first one.

use std::ffi::OsString;

use quorate_member::config::{self, in_clap_syntax, without_dashes};

use super::{command, with_better_hint};

/// Adds the other faults of the flags, the variables and the configuration file to the `first` error of `args`.
///
/// Returns `first` itself if it is the only fault, or if `args` name a subcommand.
pub fn with_other_faults(
    first: clap::Error,
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (String, String)>,
) -> clap::Error {
    let args = in_clap_syntax(args);
    let Some((program, flags)) = args.split_first() else { return first };
    if !first.use_stderr() || flags.first().and_then(without_dashes).is_none() {
        return first;
    }

    // Each flag is read alone, with the words after it.
    let mut command = command();
    let mut valid = vec![program];
    let mut invalid_names = Vec::new();
    let mut faults = Vec::new();
    for words in flags.chunk_by(|_, next| without_dashes(next).is_none()) {
        match command.try_get_matches_from_mut(std::iter::once(program).chain(words)) {
            Ok(_) => valid.extend(words),
            Err(error) if error.use_stderr() => {
                faults.push(in_one_line(&with_better_hint(error, true)));
                invalid_names.extend(without_dashes(&words[0]).and_then(|it| it.split('=').next()));
            }
            Err(_help) => {}
        }
    }

    // The valid flags may still contradict each other, the variables or the file.
    if let Ok(matches) = command.try_get_matches_from_mut(valid) {
        faults.extend(config::faults_beside(&matches, env, &invalid_names));
    }
    match faults.len() {
        0 | 1 => first,
        _ => clap::Error::raw(first.kind(), config::list_faults(&faults) + "\n"),
    }
}

/// Returns the message and the tips of an error, without the usage.
fn in_one_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let parts = text.lines().map(str::trim);
    let parts =
        parts.filter_map(|line| line.strip_prefix("error: ").or(line.strip_prefix("tip: ")));
    parts.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(line: &str, env: &[(&str, &str)]) -> String {
        let args = || line.split(' ').map(OsString::from);
        let env = env.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let error = with_other_faults(crate::cli::parse_args(args()).unwrap_err(), args(), env);
        assert_eq!(error.exit_code(), 2);
        error.to_string()
    }

    #[test]
    fn invalid_flag_hides_no_other_fault() {
        let line =
            "quorate --max-wals many --data-dirr d --quota-backend-bytes -1 -election-timeout 7";
        let text = report(line, &[("ETCD_PRE_VOTE", "x")]);
        for part in ["4 faults", "'many'", "'--data-dir'", "at least 5 times", "ETCD_PRE_VOTE"] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }

    #[test]
    fn single_fault_keeps_its_message() {
        for line in ["quorate --listen-client-urls x --client-cert-auth", "quorate certs --a --b"] {
            let first = crate::cli::parse_args(line.split(' ').map(Into::into)).unwrap_err();
            assert_eq!(report(line, &[]), first.to_string());
        }
    }
}
