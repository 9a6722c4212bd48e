//! Searches for settings in which a well-behaved client is worse off on Quorate than on etcd.
//!
//! A seed decides a setting: the disk, the network, the memory limit, TLS and a mix of clients. The setting runs on
//! three members of each server. A client is a finding in two cases:
//!
//! - **Loss:** it lost a connection, a lease or a request only on Quorate. The exit of a member is a loss too.
//! - **Slow:** its median or its rate was twice as bad as on etcd, and again when the setting was repeated.
//!
//! etcd often fails under a small memory limit, which would hide every loss of Quorate there. So etcd then runs again
//! without the limit, and the report says so.
//!
//! A setting takes about two minutes. The search needs `strace`, a `TMPDIR` that is not a tmpfs, and memory cgroups below its
//! own. So run it as root with cgroup v1, or under `systemd-run --user --scope -p Delegate=yes` with cgroup v2.

use std::fmt;

mod clients;
mod draw;
mod run;
mod verdict;

use quorate_harness::process::Program;
use quorate_harness::process::limits::{MemoryLimit, slow_syncs};

use self::draw::Setting;
use self::run::Run;
use self::verdict::{Figures, Verdict};

/// The findings of all settings, one line each.
#[derive(Debug, Default)]
pub struct Findings {
    pub settings: usize,
    pub losses: Vec<String>,
    pub slowdowns: Vec<String>,
    /// The seeds in which the clients did not start on one of the servers.
    pub incomplete: Vec<u64>,
}

/// Runs the setting of each seed on both servers, and passes each line of the report to `print`.
///
/// # Errors
/// Before the first run, if the machine cannot provide one of the settings. The text has the remedy.
pub fn search(
    ours: &Program,
    etcd: &Program,
    seeds: std::ops::Range<u64>,
    print: &mut dyn FnMut(&str),
) -> anyhow::Result<Findings> {
    let settings: Vec<Setting> = seeds.map(Setting::draw).collect();
    for setting in &settings {
        slow_syncs(setting.sync_time)?;
        setting.memory_mib.map(|mib| MemoryLimit::new(mib << 20)).transpose()?;
    }

    let mut findings = Findings { settings: settings.len(), ..Findings::default() };
    for setting in &settings {
        print(&setting.to_string());
        Comparison::measure(ours, etcd, setting, print)?.report(&mut findings, print);
        print("");
    }
    Ok(findings)
}

/// The runs of one setting, equally many for each server.
struct Comparison<'a> {
    setting: &'a Setting,
    our_name: &'static str,
    ours: Vec<Run>,
    etcd: Vec<Run>,
    is_etcd_unlimited: bool,
}

/// The figures of one client, or of the members, in all runs.
struct Row<'a> {
    name: String,
    ours: Vec<&'a Figures>,
    etcd: Vec<&'a Figures>,
}

impl<'a> Comparison<'a> {
    fn measure(
        ours: &Program,
        etcd: &Program,
        setting: &'a Setting,
        print: &mut dyn FnMut(&str),
    ) -> anyhow::Result<Comparison<'a>> {
        let our_run = Run::measure(ours, setting)?;
        let mut etcd_run = Run::measure(etcd, setting)?;
        let mut etcd_setting = setting.clone();
        let is_etcd_unlimited = setting.memory_mib.is_some() && etcd_run.has_loss();
        if is_etcd_unlimited {
            let reason = etcd_run.members.first_loss().unwrap_or("a client had a loss");
            print(&format!("  etcd runs again without the memory limit, because {reason}"));
            etcd_setting.memory_mib = None;
            etcd_run = Run::measure(etcd, &etcd_setting)?;
        }
        let mut comparison = Comparison {
            setting,
            our_name: ours.name(),
            ours: vec![our_run],
            etcd: vec![etcd_run],
            is_etcd_unlimited,
        };
        // The reverse order lets a slow moment of the machine meet the other server.
        if comparison.rows().iter().any(|row| row.verdict() == Verdict::Slow) {
            comparison.etcd.push(Run::measure(etcd, &etcd_setting)?);
            comparison.ours.push(Run::measure(ours, setting)?);
        }
        Ok(comparison)
    }

    /// Returns the members, and the clients if they have run on both servers.
    fn rows(&self) -> Vec<Row<'_>> {
        let mut rows = vec![Row {
            name: "members".to_owned(),
            ours: self.ours.iter().map(|run| &run.members).collect(),
            etcd: self.etcd.iter().map(|run| &run.members).collect(),
        }];
        let clients = self.setting.clients.iter().enumerate().map(|(index, client)| Row {
            name: client.to_string(),
            ours: self.ours.iter().filter_map(|run| run.clients.get(index)).collect(),
            etcd: self.etcd.iter().filter_map(|run| run.clients.get(index)).collect(),
        });
        rows.extend(clients.filter(|row| !row.ours.is_empty() && !row.etcd.is_empty()));
        rows
    }

    fn report(&self, findings: &mut Findings, print: &mut dyn FnMut(&str)) {
        let seed = self.setting.seed;
        let etcd_name = if self.is_etcd_unlimited { "etcd without the limit" } else { "etcd" };
        for row in self.rows() {
            let ours = format!("{}: {}", self.our_name, describe(&row.ours));
            let etcd = format!("{etcd_name}: {}", describe(&row.etcd));
            let (mark, list) = match row.verdict() {
                Verdict::Fine => ("", None),
                Verdict::Loss => ("LOSS", Some(&mut findings.losses)),
                Verdict::Slow => ("SLOW", Some(&mut findings.slowdowns)),
            };
            print(&format!("  {mark:4} {:44} {ours:44} | {etcd}", row.name));
            if let Some(list) = list {
                list.push(format!("{mark} seed {seed}, {}; {ours} | {etcd}", row.name));
            }
        }
        for (name, runs) in [(self.our_name, &self.ours), ("etcd", &self.etcd)] {
            for note in runs.iter().flat_map(|run| &run.notes) {
                print(&format!("       {name}: {note}"));
            }
        }
        if self.ours.iter().chain(&self.etcd).any(|run| run.clients.is_empty()) {
            findings.incomplete.push(seed);
        }
    }
}

impl Row<'_> {
    fn verdict(&self) -> Verdict {
        match Verdict::of(&self.ours, &self.etcd) {
            // A repetition whose clients did not start confirms nothing.
            Verdict::Slow if self.ours.len() != self.etcd.len() => Verdict::Fine,
            verdict => verdict,
        }
    }
}

/// Returns the figures of each run, and the reason of the first loss.
fn describe(runs: &[&Figures]) -> String {
    let figures = runs.iter().map(ToString::to_string).collect::<Vec<_>>().join(", then ");
    match runs.iter().find_map(|run| run.first_loss()) {
        Some(reason) => format!("{figures} ({reason})"),
        None => figures,
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in self.losses.iter().chain(&self.slowdowns) {
            writeln!(f, "{line}")?;
        }
        if !self.incomplete.is_empty() {
            writeln!(f, "The clients did not start in a run of the seeds {:?}.", self.incomplete)?;
        }
        let Findings { settings, losses, slowdowns, .. } = self;
        write!(f, "settings: {settings}, losses: {}, slowdowns: {}", losses.len(), slowdowns.len())
    }
}
