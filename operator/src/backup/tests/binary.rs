//! Feeds the termination messages of the real `quorate` to the real reader.
//!
//! This package cannot build that binary. `cargo test --workspace` builds it before any test runs.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use k8s_openapi::api::core::v1::ContainerStateTerminated;
use quorate_harness::load::Session;
use quorate_harness::process::{Program, Server, locate};
use quorate_proto::jobs::{Fault, REPORT_VARIABLE, Report, WarningKind};

use crate::backup::outcome;

struct Pod {
    binary: PathBuf,
    directory: tempfile::TempDir,
}

impl Pod {
    fn command(&self) -> Command {
        let mut command = Command::new(&self.binary);
        command
            .env_clear()
            .current_dir(&self.directory)
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        command
    }

    /// Runs `quorate snapshot`.
    fn run(&self, args: &str) -> Report {
        let file = self.directory.path().join("log");
        std::fs::write(&file, "").unwrap();
        let mut command = self.command();
        let status =
            command.env(REPORT_VARIABLE, &file).arg("snapshot").args(args.split(' ')).status();
        let message = std::fs::read_to_string(file).unwrap();
        assert!(Report::decode(&message).is_some(), "`{args}` wrote {message:?}");
        let exit_code = status.unwrap().code().unwrap();
        outcome::report(&ContainerStateTerminated {
            exit_code,
            message: Some(message),
            ..Default::default()
        })
    }
}

fn corrupt(file: &Path) {
    let mut bytes = std::fs::read(file).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(file, bytes).unwrap();
}

#[test]
fn reader_understands_the_real_reports() {
    let binary = locate::profile_folder().unwrap().join("tested-quorate");
    if !binary.exists() {
        assert!(std::env::var_os("CI").is_none(), "{} is missing", binary.display());
        return println!("skipped: `cargo test --workspace` builds {}", binary.display());
    }
    let pod = Pod { binary, directory: tempfile::tempdir().unwrap() };
    let member = Server::start(&Program::quorate(pod.binary.clone())).unwrap();
    let url = member.url();
    Session::open(&url).unwrap().put("key".into(), "value".into()).unwrap();

    let save =
        |file| pod.run(&format!("save {file} --endpoints={url} --archive=archive --result=log"));
    for saved in ["a.db", "b.db", "c.db"].map(save) {
        assert!(
            saved.revision >= Some(2) && saved.size.is_some() && saved.cluster.is_some(),
            "{saved:?}"
        );
        assert_eq!((saved.fault, saved.warnings), (None, Vec::new()));
    }
    let [warning] = pod.run("delete b.db --archive=archive").warnings.try_into().unwrap();
    assert_eq!(warning.kind, WarningKind::HistoryStays);
    assert!(warning.snapshot.unwrap().ends_with("a.db"));

    drop(member);
    corrupt(&pod.directory.path().join("c.db"));
    for (args, fault) in [
        ("verify a.db", None),
        ("status b.db", Some(Fault::MissingSnapshot)),
        ("delete b.db", Some(Fault::MissingSnapshot)),
        ("verify archive", Some(Fault::Defects)),
        ("status b.db --encrypt", Some(Fault::WrongKey)),
        ("delete a.db --backup-key-file=missing", Some(Fault::WrongKey)),
        (&format!("save d.db --endpoints={url}"), Some(Fault::UnreachableMember)),
    ] {
        assert_eq!(pod.run(args).fault, fault, "{args}");
    }
}
