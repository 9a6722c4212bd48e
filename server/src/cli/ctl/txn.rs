//! `txn`: reads comparisons and requests, and runs them as one transaction.
//!
//! The input has three parts: the comparisons, the requests if all of them hold, and the requests otherwise. An empty
//! line ends each part.
//!
//! ```text
//! mod("color") > "0"
//!
//! put color "light blue"
//!
//! get color
//!
//! ```

use std::io::BufRead;

use bytes::Bytes;
use clap::{Args, Parser};
use quorate_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate_proto::etcdserverpb::request_op::Request;
use quorate_proto::etcdserverpb::{Compare, RequestOp, TxnRequest};

use super::client::Client;
use super::kv;
use super::replies::Transaction;
use crate::cli::common::encode::{split_words, unquote};
use crate::cli::common::failure::Failure;
use crate::cli::common::flags::{ArgForms as _, CommandForms as _, hex_id};
use crate::cli::common::output;

/// Reads comparisons and requests, and runs them as one transaction
#[derive(Args)]
#[group(skip)]
#[command(operands(""))]
pub(super) struct TxnArgs {
    #[arg(words())]
    words: Vec<Bytes>,
    /// Ask for each part
    #[arg(long, short, switch())]
    interactive: bool,
}

/// A line of the second or the third part.
#[derive(Parser)]
#[command(
    name = "txn",
    no_binary_name = true,
    args_override_self = true,
    arg_required_else_help = false
)]
enum RequestLine {
    Put(kv::PutArgs),
    Get(kv::RangeArgs),
    Del(kv::DelArgs),
}

pub(super) async fn run(client: &Client, args: &TxnArgs) -> Result<(), Failure> {
    if !args.words.is_empty() {
        return Err(Failure::arguments("txn takes no arguments; it reads standard input"));
    }
    let output = client.options.output.check::<Transaction>()?;
    let ask = |part: &str| match args.interactive {
        true => output::write_report(format!("{part}\n").as_bytes()),
        false => Ok(()),
    };
    let mut input = std::io::stdin().lock();
    ask("compares:")?;
    let compare = read_part(&mut input, comparison)?;
    ask("success requests (get, put, del):")?;
    let success = read_part(&mut input, request)?;
    ask("failure requests (get, put, del):")?;
    let failure = read_part(&mut input, request)?;
    drop(input);
    let transaction = TxnRequest { compare, success, failure };
    let reply =
        client.call_once("txn", async |member| member.kv().txn(transaction.clone()).await).await?;
    output.print(&Transaction::try_from(reply)?)
}

fn invalid(reason: impl Into<String>) -> Failure {
    Failure::new(Failure::INPUT, reason)
}

/// Reads lines up to an empty one. Without it the input is cut, and running half a transaction would do harm.
fn read_part<T>(
    input: &mut impl BufRead,
    parse: impl Fn(&str) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut parts = Vec::new();
    loop {
        let mut line = String::new();
        input.read_line(&mut line).map_err(|error| invalid(error.to_string()))?;
        if !line.ends_with('\n') {
            return Err(invalid("EOF: an empty line has to end each of the three parts"));
        }
        match line.trim() {
            "" => return Ok(parts),
            line => parts.push(parse(line)?),
        }
    }
}

/// Reads a comparison like `mod("key") > "5"`.
fn comparison(line: &str) -> Result<Compare, Failure> {
    let malformed =
        || invalid(format!("malformed comparison: {line}; write it like mod(\"key\") > \"5\""));
    let (target, rest) = line.split_once('(').ok_or_else(malformed)?;
    let (key, rest) = unquote(rest.trim_start()).ok_or_else(malformed)?;
    let rest = rest.trim_start().strip_prefix(')').ok_or_else(malformed)?.trim_start();
    let (operator, rest) = rest.split_at(rest.find('"').ok_or_else(malformed)?);
    let (value, _) = unquote(rest).ok_or_else(malformed)?;
    let result = match operator.trim_end() {
        "=" => CompareResult::Equal,
        "!=" => CompareResult::NotEqual,
        ">" => CompareResult::Greater,
        "<" => CompareResult::Less,
        _ => return Err(malformed()),
    };
    let number = || -> Result<i64, Failure> {
        let number = quorate_proto::input::revision(&String::from_utf8_lossy(&value));
        number.map_err(|_| invalid(format!("{line}: the value is no number")))
    };
    let (target, value) = match target.trim() {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number()?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number()?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number()?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value.into())),
        "lease" => {
            let lease = hex_id(&value).and_then(|id| i64::try_from(id).ok());
            let lease =
                lease.ok_or_else(|| invalid(format!("{line}: the value is no hexadecimal ID")))?;
            (CompareTarget::Lease, TargetUnion::Lease(lease))
        }
        other => {
            let targets = "ver, create, mod, val or lease";
            return Err(invalid(format!(
                "malformed comparison: {line}: {other} is none of {targets}"
            )));
        }
    };
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(value),
        ..Compare::default()
    })
}

/// Reads a request as the command line has it: `put key "a value"`.
fn request(line: &str) -> Result<RequestOp, Failure> {
    let words = split_words(line)
        .ok_or_else(|| invalid(format!("invalid txn request: {line}: unknown escape")))?;
    let words = words.into_iter().map(std::os::unix::ffi::OsStringExt::from_vec);
    let parsed = RequestLine::try_parse_from(words.collect::<Vec<std::ffi::OsString>>())
        .map_err(|error| invalid(format!("invalid txn request: {line}: {}", error.kind())))?;
    let request = match &parsed {
        RequestLine::Put(args) => Request::RequestPut(kv::put_request(args, || None)?),
        RequestLine::Get(args) => Request::RequestRange(kv::range_request(args)?),
        RequestLine::Del(args) => Request::RequestDeleteRange(kv::delete_request(args)?),
    };
    Ok(RequestOp { request: Some(request) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comparisons_name_target_and_value() {
        let compare = comparison(r#"create("a b") != "7""#).expect("it is valid");
        assert_eq!((&compare.key[..], compare.result()), (&b"a b"[..], CompareResult::NotEqual));
        assert_eq!(compare.target_union, Some(TargetUnion::CreateRevision(7)));
        let lease = comparison(r#"lease("k") = "1f""#).expect("it is valid");
        assert_eq!(lease.target_union, Some(TargetUnion::Lease(31)));
        for line in
            ["a", r#"mod("a") = 1"#, r#"mod("a") ~ "1""#, r#"mod("a") = "x""#, r#"x("a") = "1""#]
        {
            assert!(comparison(line).is_err(), "{line}");
        }
    }

    #[test]
    fn requests_take_flags_of_commands() {
        let op = request("put --prev-kv k 'a b'").expect("it is valid").request;
        let Some(Request::RequestPut(put)) = op else { panic!("{op:?}") };
        assert_eq!((&put.value[..], put.prev_kv), (&b"a b"[..], true));
        for line in ["put k", "move k", "get k --limit"] {
            assert!(request(line).is_err(), "{line}");
        }
    }
}
