//! Derives a [`Report`] from the words of images up to version 0.3, which write none.
//!
//! No other file searches the text of a pod. These images never change, so this file is frozen too.

use quorate_proto::jobs::{Fault, Report, Warning, WarningKind};
use serde::Deserialize;

/// The content of a `--result` file.
#[derive(Deserialize)]
struct ResultFile {
    revision: Option<i64>,
    size: Option<String>,
    warning: Option<String>,
}

/// Reads the termination message of a command that has succeeded.
pub(super) fn success(text: &str) -> Report {
    // Kubernetes cuts a long result, and only a warning makes it long.
    let cut = |_| ResultFile { revision: None, size: None, warning: Some(text.to_owned()) };
    let result = serde_json::from_str(text).unwrap_or_else(cut);
    let mut report = Report { revision: result.revision, size: result.size, ..Report::default() };
    report.warnings.extend(result.warning.filter(|text| !text.is_empty()).map(warning));
    report
}

/// Semicolons join the warnings of a result, and also precede each remedy.
fn warning(text: String) -> Warning {
    let rest = text.strip_prefix("the history stays for the older snapshot ");
    match rest.and_then(|rest| rest.split_once(';')).filter(|(_, remedy)| !remedy.contains(';')) {
        Some((snapshot, _)) => Warning::history_stays(snapshot, &text),
        None => Warning::new(WarningKind::Other, text),
    }
}

/// Reads the end of the log of a failed command. `location` is the operand of that command.
pub(super) fn failure(text: &str, location: &str) -> Report {
    let message = if text.contains("unexpected argument '--encrypt'") {
        "encryption needs version 0.3, and the image is older; change image or jobs.image of the cluster"
    } else if text.contains("unrecognized subcommand 'follow'") {
        "its image is older than version 0.2; change image or jobs.image of the cluster"
    } else {
        text
    };
    Report::failure(fault(text, location), message)
}

fn fault(text: &str, location: &str) -> Fault {
    // The error must be about the snapshot itself. A deletion also fails if it misses a file of its archive.
    let lacks_file = |verb| text.contains(&format!("cannot {verb} {location}: No such file"));
    // S3 and Google Cloud Storage share the first code, and Azure has the second.
    let lacks_object = text
        .split_once(&format!("cannot download {location}: "))
        .is_some_and(|(_, cause)| cause.contains("NoSuchKey") || cause.contains("BlobNotFound"));
    if lacks_file("open") || lacks_file("delete") || lacks_object {
        Fault::MissingSnapshot
    } else if text.contains("its defects") {
        Fault::Defects
    } else if text.contains("did not send a snapshot") {
        Fault::UnreachableMember
    } else {
        problem(text)
    }
}

/// Reads the problem in an archiver's `/status`.
pub(super) fn problem(text: &str) -> Fault {
    if text.contains("401 Unauthorized") || text.contains("403 Forbidden") {
        Fault::Denied
    } else if text.contains("Read-only file system") {
        Fault::ReadOnlyScratch
    } else {
        Fault::Other
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_released_images_have_their_faults() {
        let download = "cannot download s3://b/x.db: Server returned non-2xx status code:";
        let missing = "No such file or directory (os error 2)";
        for (location, text, fault) in [
            (
                "s3://b/x.db",
                format!("{download} 404 Not Found: NoSuchKey: The specified key does not exist."),
                Fault::MissingSnapshot,
            ),
            (
                "s3://b/x.db",
                format!(
                    "{download} 404 Not Found: NoSuchBucket: The specified bucket does not exist"
                ),
                Fault::Other,
            ),
            (
                "s3://b/x.db",
                format!("{download} 403 Forbidden: SignatureDoesNotMatch: Check your key"),
                Fault::Denied,
            ),
            ("s3://b/x.db", format!("cannot create /tmp: {missing}"), Fault::Other),
            ("/b/x.db", format!("cannot open /b/x.db: {missing}"), Fault::MissingSnapshot),
            ("/b/x.db", format!("cannot delete /b/x.db: {missing}"), Fault::MissingSnapshot),
            (
                "/b/x.db",
                format!("cannot delete from the archive /b/a: cannot create /tmp: {missing}"),
                Fault::Other,
            ),
            (
                "/b/x.db",
                "http://demo:2379 did not send a snapshot: Connection refused".to_owned(),
                Fault::UnreachableMember,
            ),
            (
                "/b/a",
                "cannot rely on the archive /b/a: the lines above name its defects, which stay"
                    .to_owned(),
                Fault::Defects,
            ),
            (
                "/b/a",
                "cannot create /tmp: Read-only file system (os error 30)".to_owned(),
                Fault::ReadOnlyScratch,
            ),
        ] {
            assert_eq!(failure(&format!("error: {text}\n"), location).fault, Some(fault), "{text}");
        }
    }

    #[test]
    fn further_warning_is_not_taken_for_history() {
        let stays =
            "the history stays for the older snapshot ../a.db; delete that snapshot with --archive";
        assert_eq!(warning(stays.to_owned()), Warning::history_stays("../a.db", stays));
        assert_eq!(warning(format!("{stays}; b is corrupt")).kind, WarningKind::Other);
    }
}
