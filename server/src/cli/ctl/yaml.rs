//! `get --yaml`: prints each value as a YAML document, and Kubernetes objects with their fields.

use clap::Args;
use quorate_base::text::{key, quote};

use super::replies::Keys;
use crate::cli::common::failure::{Failure, say};
use crate::cli::common::flags::ArgForms as _;
use crate::cli::common::output::{self, Format, Output};
use crate::yaml::{self, Secrets};

/// Begins a value that the API server has encrypted.
const ENCRYPTED: &[u8] = b"k8s:enc:";

#[derive(Args)]
#[group(skip)]
pub(super) struct YamlFlags {
    /// Print Kubernetes objects as YAML, and other values as quoted strings
    #[arg(long, switch())]
    yaml: bool,
    /// With --yaml, print the data of Secrets too
    #[arg(long, switch())]
    show_secrets: bool,
}

impl YamlFlags {
    /// Returns `None` without `--yaml`.
    pub(super) fn requested(
        &self,
        output: Output,
        is_keys_only: bool,
    ) -> Result<Option<Secrets>, Failure> {
        let has_other_form = output.format != Format::Simple || output.hex || is_keys_only;
        match (self.yaml, self.show_secrets) {
            (false, false) => Ok(None),
            (false, true) => Err(Failure::arguments("--show-secrets needs --yaml")),
            _ if has_other_form => {
                Err(Failure::arguments("--yaml excludes --write-out, --hex and --keys-only"))
            }
            (true, false) => Ok(Some(Secrets::Hidden)),
            (true, true) => Ok(Some(Secrets::Shown)),
        }
    }
}

pub(super) fn print(keys: &Keys, secrets: Secrets, is_value_only: bool) -> Result<(), Failure> {
    let mut has_secret = false;
    for (at, kv) in keys.kvs.iter().enumerate() {
        let manifest = yaml::read(&kv.value, secrets);
        has_secret |= manifest.as_ref().is_some_and(|manifest| manifest.is_secret);
        let yaml = match manifest {
            Some(manifest) => manifest.yaml,
            None if kv.value.starts_with(ENCRYPTED) => {
                format!("# The API server has encrypted this value.\n{}\n", quote(&kv.value))
            }
            None => quote(&kv.value) + "\n",
        };
        let separator = if at > 0 { "---\n" } else { "" };
        let heading = if is_value_only { String::new() } else { format!("# {}\n", key(&kv.key)) };
        output::write(format!("{separator}{heading}{yaml}").as_bytes())?;
    }
    if has_secret && secrets == Secrets::Hidden {
        say("The data of Secrets is hidden; add --show-secrets to print it.");
    }
    Ok(())
}
