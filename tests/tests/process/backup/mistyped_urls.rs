//! A mistyped URL never becomes a local path.

use anyhow::ensure;
use quorate_harness::blocking::{COMMAND_DEADLINE, succeed};
use quorate_harness::process::run_to_end;

use super::archive::fixture::{Fixture, assert_fails};
use crate::{Outcome, quorate};

#[test]
fn each_scheme_is_refused_with_both_corrections() -> Outcome {
    let it = Fixture::start(&quorate())?;
    for (typed, url) in [
        ("s3:/bucket/x", "s3://bucket/x"),
        ("s3:bucket/x", "s3://bucket/x"),
        ("s3//bucket/x", "s3://bucket/x"),
        ("S3:/bucket/x", "s3://bucket/x"),
        ("gs:/bucket/x", "gs://bucket/x"),
        ("gcs:bucket/x", "gs://bucket/x"),
        ("az:container/x", "az://container/x"),
        ("abfss:/container/x", "abfss://container/x"),
        ("https:/host/x", "https://host/x"),
        ("file:/saved/x", "file:///saved/x"),
    ] {
        let mut save = it.command(&["save", typed, "--endpoints", &it.server.url()]);
        assert_fails(&mut save, &[url, &format!("./{typed}")])?;
    }
    let ended = run_to_end(&mut it.command(&["status", "az:/c/x?sig=token"]), COMMAND_DEADLINE)?;
    ensure!(ended.code == Some(1) && !ended.text.contains("token"), "{}", ended.text);
    assert_eq!(std::fs::read_dir(it.path(""))?.count(), 0);
    Ok(())
}

#[test]
fn each_command_refuses_and_a_clear_path_still_works() -> Outcome {
    let it = Fixture::start(&quorate())?;
    let url = it.server.url();
    // Earlier releases have left such a directory.
    for path in ["./s3:/bucket/x", "saved-10:30.db", "s3/x.db"] {
        succeed(&mut it.command(&["save", path, "--endpoints", &url]))?;
        succeed(&mut it.command(&["verify", path]))?;
    }
    for line in [
        "snapshot save @",
        "snapshot save new.db --archive=@",
        "snapshot follow @",
        "snapshot convert s3/x.db @ --etcd-version=3.6",
        "snapshot delete @",
        "snapshot delete s3/x.db --archive=@",
        "snapshot status @",
        "snapshot verify @",
        "snapshot list @",
        "snapshot history @",
        "snapshot merge @",
        "snapshot usage @",
        "snapshot restore @ --data-dir=restored",
        "snapshot resume @ --data-dir=resumed",
        "ctl snapshot save @",
        "ctl snapshot status @",
        "ctl snapshot restore @ --data-dir=by-ctl",
        "ctl undelete --prefix /a --source=@",
    ] {
        let mut command = std::process::Command::new(&it.binary);
        command.args(line.replace('@', "s3:/bucket/x").split(' ')).current_dir(it.path(""));
        let ended =
            run_to_end(command.env_clear().env("ETCDCTL_ENDPOINTS", &url), COMMAND_DEADLINE)?;
        let corrects =
            ["s3://bucket/x", "./s3:/bucket/x"].iter().all(|form| ended.text.contains(form));
        ensure!(ended.code != Some(0) && corrects, "{line}: {}", ended.text);
    }
    for data_dir in ["restored", "by-ctl"] {
        ensure!(it.path(data_dir).join("creating.json").exists(), "{data_dir} could start empty");
    }
    Ok(())
}
