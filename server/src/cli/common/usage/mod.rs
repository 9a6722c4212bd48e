//! The flags and the report that `ctl usage` and `snapshot usage` share.

mod report;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use clap::Args;
use quorate_logic::usage;
use quorate_proto::insightpb::UsageRequest;

use super::failure::Failure;
use super::flags::ArgForms as _;
use super::output::Output;
use crate::client::usage::Usage;

/// The choice of keys, and the size of the report.
#[derive(Args)]
#[group(skip)]
pub(crate) struct UsageFlags {
    /// Count only the keys that begin with this prefix
    prefix: Option<OsString>,
    /// Levels to show below the prefix
    #[arg(long, default_value = "3", value_name = "NUMBER")]
    depth: u32,
    /// Ends each level of a key
    #[arg(long, text("/"))]
    separator: OsString,
    /// Show this many of the largest prefixes
    #[arg(long, default_value = "20", value_name = "NUMBER")]
    limit: u32,
    /// Show this many of the largest and of the most rewritten keys
    #[arg(long, default_value = "5", value_name = "NUMBER")]
    keys: u32,
}

impl UsageFlags {
    pub(crate) fn request(&self) -> Result<UsageRequest, Failure> {
        let request = UsageRequest {
            prefix: self.prefix.clone().unwrap_or_default().into_vec().into(),
            separator: self.separator.clone().into_vec().into(),
            depth: self.depth,
            prefix_limit: self.limit,
            key_limit: self.keys,
            serializable: false,
        };
        if request.separator.is_empty() {
            return Err(Failure::arguments(
                "--separator is empty; use --depth=0 to show only the total",
            ));
        }
        usage::check(&request).map_err(|error| Failure::arguments(error.to_string()))?;
        Ok(request)
    }
}

/// Checks the name of a format, and returns a function that prints in this format.
pub(crate) fn printer(
    format: &str,
) -> Result<impl Fn(&Usage) -> Result<(), Failure> + use<>, Failure> {
    let output = Output::named(format)?;
    let output = output.check::<Usage>()?;
    Ok(move |usage: &Usage| output.print(usage))
}
