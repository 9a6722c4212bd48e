//! `quotas`: the quotas that each endpoint enforces, with their usage.

use std::collections::BTreeSet;

use quorate_base::text::size;
use quorate_member::config::{prefix_warning, unit_warnings};
use quorate_proto::insightpb::{PrefixQuota, QuotasRequest, QuotasResponse};
use tonic::{Code, Status};

use super::client::{Client, Connection};
use super::maintenance::{Answers, EachEndpointArgs, ask_each};
use crate::cli::common::encode::{Json, quote};
use crate::cli::common::failure::{Failure, warn};
use crate::cli::common::output::{self, Format, Reply, Table, Text};

const HEADER: &[&str] = &["prefix", "mode", "keys", "bytes", "rate limit", "refused", "delayed"];

pub(super) async fn run(client: &Client, args: &EachEndpointArgs) -> Result<(), Failure> {
    if !args.words.is_empty() {
        return Err(Failure::arguments("quotas takes no arguments"));
    }
    let output = client.options.output.check::<Answers<QuotasResponse>>()?;
    let call = async |member: Connection| {
        member.insight().quotas(QuotasRequest {}).await.map_err(|status| match status.code() {
            Code::Unimplemented => Status::unimplemented("quotas need Quorate 0.3 or later"),
            _ => status,
        })
    };
    let (answers, failed) = ask_each(client, &args.scope, "quotas", call).await?;
    output.print(&answers)?;
    let quotas = answers.0.iter().flat_map(|(_, reply)| &reply.quotas);
    for warning in BTreeSet::from_iter(quotas.flat_map(warnings_of)) {
        warn(&warning);
    }
    let has_bad_file = answers.0.iter().any(|(_, reply)| !reply.file_error.is_empty());
    let bad_file = has_bad_file.then(|| Failure::new(Failure::ERROR, "a quota file is invalid"));
    failed.or(bad_file).map_or(Ok(()), Err)
}

fn warnings_of(quota: &PrefixQuota) -> Vec<String> {
    let rate = quota.written_bytes_per_second_limit;
    let mut warnings = unit_warnings(&quota.prefix, quota.live_bytes_limit, rate);
    // A prefix that has keys is meant literally.
    if quota.keys == 0 {
        warnings.extend(prefix_warning(&quota.prefix));
    }
    warnings
}

impl Reply for Answers<QuotasResponse> {
    const FORMATS: &'static [Format] = &[Format::Simple, Format::Json];

    fn simple(&self, text: &mut Text) {
        for (endpoint, reply) in &self.0 {
            match reply.file_version.as_str() {
                "" => text.line(format!("{endpoint} uses no quota file")),
                version => {
                    text.line(format!("{endpoint} uses version {version} of its quota file"))
                }
            }
            if !reply.file_error.is_empty() {
                text.line(format!("{endpoint} ignores the present file: {}", reply.file_error));
            }
            if !reply.quotas.is_empty() {
                let table = Table { header: HEADER, rows: reply.quotas.iter().map(row).collect() };
                text.line(table.aligned(&Vec::from_iter(0..HEADER.len())));
            }
        }
    }

    fn json(&self, _hex: bool) -> Json {
        Json::list(&self.0, |(endpoint, reply)| {
            Json::object([
                ("endpoint", endpoint.into()),
                ("header", output::header(reply.header.as_ref())),
                ("file_version", (&reply.file_version).into()),
                ("file_error", (&reply.file_error).into()),
                ("quotas", Json::list(&reply.quotas, json_of)),
            ])
        })
    }
}

fn row(quota: &PrefixQuota) -> Vec<String> {
    let rate = quota.written_bytes_per_second_limit;
    vec![
        quote(quota.prefix.as_bytes()),
        if quota.warn_only { "warn" } else { "enforce" }.to_owned(),
        share(quota.keys, quota.keys_limit, |keys| keys.to_string()),
        share(quota.live_bytes, quota.live_bytes_limit, size),
        rate.map_or("-".to_owned(), |rate| format!("{}/s", size(rate))),
        quota.refused_writes.to_string(),
        quota.delayed_writes.to_string(),
    ]
}

/// Returns a text like `80 of 200 (40%)`.
fn share(used: u64, limit: Option<u64>, show: fn(u64) -> String) -> String {
    let Some(limit) = limit else { return show(used) };
    let percent = (u128::from(used) * 100).checked_div(limit.into()).unwrap_or(100);
    format!("{} of {} ({percent}%)", show(used), show(limit))
}

fn json_of(quota: &PrefixQuota) -> Json {
    let limit = |limit: Option<u64>| limit.map_or(Json::Null, Json::from);
    Json::object([
        ("prefix", (&quota.prefix).into()),
        ("warn_only", quota.warn_only.into()),
        ("keys", quota.keys.into()),
        ("keys_limit", limit(quota.keys_limit)),
        ("live_bytes", quota.live_bytes.into()),
        ("live_bytes_limit", limit(quota.live_bytes_limit)),
        ("written_bytes", quota.written_bytes.into()),
        ("written_bytes_per_second_limit", limit(quota.written_bytes_per_second_limit)),
        ("refused_writes", quota.refused_writes.into()),
        ("delayed_writes", quota.delayed_writes.into()),
    ])
}
