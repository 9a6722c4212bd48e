//! The flags of `restore`, its question, and its last line.

use std::io::{self, Write as _};

use k8s_openapi::jiff::Timestamp;

use super::choice::Moment;
use crate::plugin::error::{Result, fail};
use crate::plugin::flags::{Named, parse_time};
use crate::plugin::names;
use crate::plugin::targets::{TargetFlags, shown_flag};

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("data").required(true).multiple(true)
    .args(["newest", "to_time", "to_revision", "backup", "former_cluster", "id"]))]
#[command(group = clap::ArgGroup::new("search").multiple(true)
    .args(["id", "filename", "target", "key_secret", "image"]).conflicts_with_all(["backup", "former_cluster", "skip_claim"]))]
pub(crate) struct Options {
    #[command(flatten)]
    pub(super) cluster: Named,
    #[command(flatten)]
    pub(super) point: Point,
    /// Restores this entry of `kubectl quorate backups`. An archive also takes --to-time or --to-revision.
    #[arg(long, conflicts_with = "newest")]
    pub(super) id: Option<String>,
    /// The schedule with the archive, if the cluster has several.
    #[arg(long, value_parser = names::SCHEDULE.parser(), conflicts_with_all = ["backup", "former_cluster"])]
    pub(super) schedule: Option<String>,
    /// The timeline of the archive. Default: the newest that has the time or the revision.
    #[arg(long, value_name = "ID", conflicts_with_all = ["backup", "former_cluster"])]
    pub(super) timeline: Option<String>,
    /// A lost PVC of the former cluster to go without, although it may have the last writes.
    #[arg(long, value_name = "PVC", value_parser = names::CLAIM.parser(), conflicts_with_all = ["backup", "newest", "to_time", "to_revision"])]
    pub(super) skip_claim: Vec<String>,
    #[command(flatten)]
    pub(super) target: TargetFlags,
    /// Does not ask.
    #[arg(short, long)]
    pub(super) yes: bool,
}

#[derive(clap::Args)]
#[group(multiple = false)]
pub(super) struct Point {
    /// Restores the newest state in the cluster's targets, with every archived write.
    #[arg(long)]
    pub(super) newest: bool,
    /// Restores this time from the continuous backup, such as 2026-03-01T14:29:59Z or '10m ago'.
    #[arg(long, value_name = "TIME", value_parser = parse_time, allow_hyphen_values = true)]
    pub(super) to_time: Option<Timestamp>,
    /// Restores this revision from the continuous backup.
    #[arg(long, value_name = "NUMBER", value_parser = quorate_proto::input::existing_revision)]
    pub(super) to_revision: Option<i64>,
    /// Restores this QuorateBackup.
    #[arg(long, value_name = "NAME", value_parser = names::BACKUP.parser())]
    pub(super) backup: Option<String>,
    /// Goes back to the data that an earlier restore has replaced.
    #[arg(long, value_name = "ID")]
    pub(super) former_cluster: Option<String>,
}

impl Options {
    pub(super) fn moment(&self) -> Option<Moment> {
        self.point.to_time.map(Moment::Time).or(self.point.to_revision.map(Moment::Revision))
    }

    pub(super) fn moment_flags(&self) -> String {
        shown_flag("to-time", self.point.to_time)
            + &shown_flag("to-revision", self.point.to_revision)
    }

    pub(super) fn target_flags(&self) -> String {
        shown_flag("schedule", self.schedule.as_ref()) + &self.target.shown()
    }

    /// Returns the flags that choose from a target, each after a space. `--backup` and `--former-cluster` have none.
    pub(super) fn flags(&self) -> String {
        [
            if self.point.newest { " --newest" } else { "" }.to_owned(),
            shown_flag("id", self.id.as_ref()),
            self.moment_flags(),
            shown_flag("timeline", self.timeline.as_ref()),
            self.target_flags(),
        ]
        .concat()
    }
}

pub(super) fn confirm() -> Result<()> {
    let mut answer = String::new();
    let asked =
        write!(io::stderr(), "Restore? [y/N] ").and_then(|()| io::stdin().read_line(&mut answer));
    match asked.is_ok() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        true => Ok(()),
        false => fail("not confirmed, so nothing was changed; in a script, pass --yes"),
    }
}

pub(super) fn ready(name: &str, had_finished: bool) -> String {
    match had_finished {
        true => format!(
            "{name} is ready. That restore had already finished; to restore once more, repeat this command."
        ),
        false => format!("{name} is restored and ready."),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::plugin) fn options(flags: &str) -> std::result::Result<Options, clap::Error> {
        use clap::{Args as _, FromArgMatches as _};

        let command = Options::augment_args(clap::Command::new("restore"));
        Options::from_arg_matches(
            &command.try_get_matches_from(format!("restore demo {flags}").split_whitespace())?,
        )
    }

    #[test]
    fn pasted_points_become_those_of_the_crd() {
        for (given, shown) in [
            ("--to-time 2026-03-01t15:29UTC+1", " --to-time 2026-03-01T14:29:00Z"),
            ("--to-time 2016-12-31T23:59:60Z", " --to-time 2016-12-31T23:59:59Z"),
            ("--to-revision 1,561", " --to-revision 1561"),
        ] {
            assert_eq!(options(given).unwrap().moment_flags().replace('=', " "), shown);
        }
        let before = Timestamp::now();
        let fixed = options("--to-time -10m").unwrap().point.to_time.unwrap();
        let parsed_at = fixed + std::time::Duration::from_secs(600);
        assert!((before..=Timestamp::now()).contains(&parsed_at), "{fixed}");
        assert!(options("--to-revision 0").is_err());
    }

    #[test]
    fn time_needs_its_zone() {
        assert!(parse_time("2026-03-01T14:29:59").is_err());
        assert_eq!(
            parse_time("2026-03-01T15:29:59+01:00").unwrap().to_string(),
            "2026-03-01T14:29:59Z"
        );
    }
}
