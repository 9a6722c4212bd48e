//! A transfer outlasts the passing errors of a store, and ends at the stall limit or at an error that stays.
//!
//! The statuses and codes are those that the providers' documentation tells clients to retry.

use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use quorate_harness::process::run_to_end;
use quorate_proto::jobs::{Fault, REPORT_VARIABLE, Report};

use super::store::{Behavior, Outage, Store};
use super::{AZURE, DEADLINE, GCS, S3, STALL_LIMIT, fails, server_with, succeeds};
use crate::Outcome;

const FOR_GOOD: Duration = Duration::MAX;

#[test]
fn save_outlasts_twenty_seconds_of_throttling() -> Outcome {
    let server = server_with(9)?;
    let store = Store::start(Behavior::Healthy, None)?;
    let duration = Duration::from_secs(20);
    store.plan(Outage { requests: "partnumber=2", status: 503, code: "SlowDown", duration });
    succeeds(&mut S3.save(&server, &store))?;
    // A client that a store asks to slow down must back off.
    let attempts = store.count("partnumber=2");
    ensure!((2..30).contains(&attempts) && store.count("partnumber=1") == 1, "{attempts}");
    succeeds(&mut S3.command("verify", &store))
}

#[test]
fn each_request_is_repeated_after_a_passing_error() -> Outcome {
    let server = server_with(0)?;
    for (provider, requests, status, code) in [
        (S3, "partnumber=1", 400, "RequestTimeout"),
        (S3, "partnumber=1", 0, ""),
        (S3, "?uploads", 500, "InternalError"),
        (S3, "post /bucket/name?uploadid", 200, "InternalError"),
        (S3, "put /bucket/name.json", 400, "RequestTimeout"),
        (S3, "get /bucket/name ", 502, ""),
        (GCS, "partnumber=1", 429, ""),
        (GCS, "put /bucket/name%2ejson", 0, ""),
        (AZURE, "blockid=", 503, "ServerBusy"),
        (AZURE, "comp=blocklist", 500, "OperationTimedOut"),
    ] {
        let store = Store::start(Behavior::Healthy, None)?;
        store.plan(Outage { requests, status, code, duration: Duration::ZERO });
        succeeds(&mut provider.save(&server, &store))?;
        succeeds(&mut provider.command("verify", &store))?;
        ensure!(store.count(requests) == 2, "{requests}: {}", store.count(requests));
    }
    Ok(())
}

/// Without the condition, the completion could replace the snapshot of another save.
#[test]
fn repeated_completion_keeps_its_condition() -> Outcome {
    let server = server_with(0)?;
    let store = Store::start(Behavior::Healthy, None)?;
    let requests = "post /bucket/name?uploadid";
    store.plan(Outage { requests, status: 400, code: "RequestTimeout", duration: Duration::ZERO });
    succeeds(&mut S3.save(&server, &store))?;
    ensure!(store.count(requests) == 2 && store.count("if-none-match: *") == 2);
    Ok(())
}

#[test]
fn lasting_error_ends_a_save_at_the_stall_limit() -> Outcome {
    let server = server_with(0)?;
    let store = Store::start(Behavior::Healthy, None)?;
    store.plan(Outage {
        requests: "partnumber=",
        status: 503,
        code: "SlowDown",
        duration: FOR_GOOD,
    });
    let began = Instant::now();
    let reason = "SlowDown; the transfer made no progress for 4s; check the endpoint";
    fails(S3.save(&server, &store).env("AWS_TIMEOUT", STALL_LIMIT), reason)?;
    ensure!(began.elapsed() >= Duration::from_secs(4));
    ensure!(store.saw("delete /bucket/name?uploadid=1"));
    Ok(())
}

/// The manifest's upload is followed by reads that check its outcome, and by a second upload.
#[test]
fn outage_costs_a_command_the_stall_limit_only_once() -> Outcome {
    let server = server_with(0)?;
    let store = Store::start(Behavior::Healthy, None)?;
    let requests = "/bucket/name.json";
    store.plan(Outage { requests, status: 503, code: "SlowDown", duration: FOR_GOOD });
    let output = S3.save(&server, &store).env("AWS_TIMEOUT", "10s").output()?;
    let errors = String::from_utf8(output.stderr)?;
    ensure!(!output.status.success(), "{errors}");
    ensure!(store.count("head /bucket/name.json") > 0, "no request has followed the upload");
    ensure!(errors.matches("retrying for 10s").count() == 1, "{errors}");
    Ok(())
}

#[test]
fn throttling_never_hides_that_a_snapshot_is_stale() -> Outcome {
    let mut server = server_with(1)?;
    server.terminate()?;
    let store = Store::start(Behavior::ServesManifest, None)?;
    succeeds(S3.command("save", &store).arg("--data-dir").arg(server.data_dir()))?;
    for (duration, stall_limit, warning) in [
        (Duration::from_secs(12), "60s", "was saved without a quorum"),
        (FOR_GOOD, STALL_LIMIT, "cannot tell whether s3://bucket/name is a stale copy"),
    ] {
        let requests = "get /bucket/name.json";
        store.plan(Outage { requests, status: 503, code: "SlowDown", duration });
        let mut restore = S3.command("restore", &store);
        restore.arg("--data-dir").arg(server.folder().join(stall_limit));
        let ended = run_to_end(restore.env("AWS_TIMEOUT", stall_limit), DEADLINE)?;
        ensure!(ended.code == Some(0) && ended.text.contains(warning), "{}", ended.text);
    }
    Ok(())
}

/// The store takes uploads, as it would if the outage had ended during the download of the snapshot.
#[test]
fn outage_never_skips_the_check_for_plaintext() -> Outcome {
    let server = server_with(0)?;
    let store = Store::start(Behavior::Healthy, None)?;
    let requests = "list-type=";
    store.plan(Outage { requests, status: 503, code: "SlowDown", duration: FOR_GOOD });
    fails(S3.save(&server, &store).env("AWS_TIMEOUT", STALL_LIMIT), "cannot list")?;
    ensure!(!store.saw("partnumber="));

    // Credentials that may not list still get their backup.
    store.plan(Outage { requests, status: 403, code: "AccessDenied", duration: FOR_GOOD });
    succeeds(&mut S3.save(&server, &store))
}

#[test]
fn error_that_no_retry_mends_fails_at_once() -> Outcome {
    let server = server_with(0)?;
    for (status, code) in [(403, "AccessDenied"), (400, "ExpiredToken"), (507, "XMinioStorageFull")]
    {
        let store = Store::start(Behavior::Healthy, None)?;
        store.plan(Outage { requests: "partnumber=", status, code, duration: FOR_GOOD });
        fails(&mut S3.save(&server, &store), code)?;
        ensure!(store.count("partnumber=") == 1, "{code}");
    }
    Ok(())
}

#[test]
fn download_resumes_as_long_as_it_advances() -> Outcome {
    let server = server_with(2)?;
    let store = Store::start(Behavior::CutsDownloads(100_000), None)?;
    succeeds(&mut S3.save(&server, &store))?;
    succeeds(&mut S3.command("verify", &store))?;
    ensure!(store.count("range: bytes=") >= 20);

    let store = Store::start(Behavior::CutsDownloads(0), None)?;
    succeeds(&mut S3.save(&server, &store))?;
    fails(S3.command("verify", &store).env("AWS_TIMEOUT", STALL_LIMIT), "no progress for 4s")
}

#[test]
fn refused_deletion_is_reported_as_denied() -> Outcome {
    for (provider, requests) in [(S3, "?delete"), (GCS, "delete /"), (AZURE, "comp=batch")] {
        let store = Store::start(Behavior::Healthy, None)?;
        store.plan(Outage { requests, status: 403, code: "Forbidden", duration: FOR_GOOD });
        let report = tempfile::NamedTempFile::new()?;
        let mut delete = provider.command("delete", &store);
        fails(delete.env(REPORT_VARIABLE, report.path()), "403 Forbidden")?;
        let report =
            Report::decode(&std::fs::read_to_string(report.path())?).context("no report")?;
        assert_eq!(report.fault, Some(Fault::Denied), "{requests}");
    }
    Ok(())
}
