//! Separates the flags of `kubectl options` from the plugin's own arguments.

use std::ffi::OsString;

use k8s_openapi::jiff::Timestamp;
use quorate_proto::input::{self, InputError};

use crate::plugin::error::{Result, fail};
use crate::plugin::names;
pub(crate) use crate::plugin::names::parse_name;
pub(crate) use crate::values::quote;

/// These flags select the cluster and the identity. They have no credentials, so printed commands repeat them.
const SELECTING: &[&str] = &[
    "-n",
    "--namespace",
    "--context",
    "--kubeconfig",
    "--cluster",
    "--user",
    "--as",
    "--as-group",
    "--as-uid",
];
const OTHERS_WITH_VALUE: &[&str] = &[
    "--as-user-extra",
    "--cache-dir",
    "--certificate-authority",
    "--client-certificate",
    "--client-key",
    "--kuberc",
    "--log-flush-frequency",
    "--password",
    "--profile",
    "--profile-output",
    "--request-timeout",
    "-s",
    "--server",
    "--tls-server-name",
    "--token",
    "--username",
    "-v",
    "--v",
    "--vmodule",
];
const SWITCHES: &[&str] = &[
    "--disable-compression",
    "--insecure-skip-tls-verify",
    "--match-server-version",
    "--warnings-as-errors",
];

/// The caller's flags for `kubectl`, in their order.
#[derive(Default)]
pub(crate) struct Flags {
    pub(crate) all: Vec<OsString>,
    /// The selecting flags, quoted for a shell, each after a space.
    pub(crate) shown: String,
}

/// Returns the flags for `kubectl`, and the other arguments. Everything from `--` on is another argument.
pub(crate) fn split(mut args: impl Iterator<Item = OsString>) -> Result<(Flags, Vec<OsString>)> {
    let (mut flags, mut own) = (Flags::default(), Vec::new());
    while let Some(arg) = args.next() {
        let text = arg.to_string_lossy().into_owned();
        // A short flag may have its value attached, as in `-nshop`.
        let name = if text.starts_with("--") { text.split('=').next() } else { text.get(..2) };
        let name = name.unwrap_or_default();
        let takes_value = SELECTING.contains(&name) || OTHERS_WITH_VALUE.contains(&name);
        if !takes_value && !SWITCHES.contains(&name) {
            own.push(arg);
            if text == "--" {
                own.extend(args.by_ref());
            }
            continue;
        }
        let mut words = vec![arg];
        if takes_value && name == text {
            let Some(value) = args.next().filter(|value| value != "--") else {
                return fail(format!("the flag {name} needs a value"));
            };
            words.push(value);
        }
        if SELECTING.contains(&name) {
            flags.shown.extend(words.iter().map(|it| format!(" {}", quote(&it.to_string_lossy()))));
        }
        flags.all.extend(words);
    }
    Ok((flags, own))
}

#[derive(clap::Args)]
pub(crate) struct Named {
    /// Name of the QuorateCluster, also as qc/NAME.
    #[arg(value_parser = names::CLUSTER.parser())]
    pub(crate) name: String,
}

/// Reads a time, and fixes an age at once. The result prints as RFC 3339, which the CRDs and all images accept.
pub(crate) fn parse_time(text: &str) -> std::result::Result<Timestamp, InputError> {
    // Releases have used this library alone, and it reads a leap second as the second before.
    text.parse().or_else(|_| input::time(text)?.try_into().map_err(|_| InputError::NoSuchTime))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn flags_count_anywhere_before_the_separator() {
        let line = "p --as-group a ctl -nshop --insecure-skip-tls-verify demo --as-group=b -v 6 -- get -n --user x";
        let (flags, own) = split(words(line).into_iter()).unwrap();
        let expected = "--as-group a -nshop --insecure-skip-tls-verify --as-group=b -v 6";
        assert_eq!(flags.all, words(expected));
        assert_eq!(own, words("p ctl demo -- get -n --user x"));
        assert!(split(words("p ctl demo -n -- get").into_iter()).is_err());
    }

    #[test]
    fn name_is_never_a_flag_or_selector() {
        for text in ["", "--all", "a,b", "a/b", "a b", "A", "a=b", ".."] {
            assert!(parse_name(text).is_err(), "{text}");
        }
        assert!(parse_name("demo-1.a").is_ok());
    }

    #[test]
    fn shown_flags_are_quoted_and_lack_credentials() {
        let line = "p --token secret --context it's$(x) --password=secret -n shop";
        let (flags, _) = split(words(line).into_iter()).unwrap();
        assert_eq!(flags.shown, r" --context 'it'\''s$(x)' -n shop");
    }
}
