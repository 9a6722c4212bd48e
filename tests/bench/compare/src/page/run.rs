//! One run of the page: a scenario with its options, and its samples in a form that a file can keep.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum as _;
use quorate_harness::process::Program;
use quorate_harness::process::tls::TlsFiles;
use serde::{Deserialize, Serialize};

use super::Binaries;
use crate::rows::Group;
use crate::sample::{Sample, Scale};
use crate::{Pair, Setup, measure_pairs, sample_alone};

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Run {
    /// The groups of one scenario, as `--rows` names them.
    groups: Vec<String>,
    pub(super) members: usize,
    /// For scenarios whose samples take minutes.
    pairs_max: Option<usize>,
    objects: Option<u64>,
    object_bytes: Option<usize>,
    has_tls: bool,
    is_installed: bool,
    /// Takes one sample of Quorate, and none of etcd.
    is_alone: bool,
}

pub(super) type Figures = BTreeMap<String, f64>;

/// As [`Measured`](crate::Measured).
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Samples {
    pub(super) pairs: Vec<(Figures, Figures)>,
    pub(super) null: Vec<(Figures, Figures)>,
}

impl Samples {
    /// Returns whether each server that has run has the figure.
    pub(super) fn has(&self, figure: &str) -> bool {
        let is_complete = |(ours, etcd): &(Figures, Figures)| {
            ours.contains_key(figure) && (etcd.is_empty() || etcd.contains_key(figure))
        };
        !self.pairs.is_empty() && self.pairs.iter().all(is_complete)
    }

    /// Returns one pair, from the name, Quorate's value and etcd's value of each figure.
    fn single(figures: impl Iterator<Item = (String, f64, f64)>) -> Self {
        let pair = figures.map(|(name, ours, etcd)| ((name.clone(), ours), (name, etcd))).unzip();
        Self { pairs: vec![pair], null: Vec::new() }
    }
}

/// Returns the name under which a figure of a fault has its highest value.
pub(super) fn worst_of(figure: &str) -> String {
    format!("{figure}.worst")
}

impl Run {
    pub(super) fn groups(&self) -> anyhow::Result<BTreeSet<Group>> {
        let parse = |name: &String| Group::from_str(name, false).map_err(anyhow::Error::msg);
        self.groups.iter().map(parse).collect()
    }

    pub(super) fn measure(
        &self,
        binaries: &Binaries,
        scale: &Scale,
        say: &mut dyn FnMut(&str),
    ) -> anyhow::Result<Samples> {
        let tls_files = self.has_tls.then(TlsFiles::new).transpose()?;
        let secured = |program| tls_files.iter().fold(program, Program::with_tls);
        let quorate = if self.is_installed { &binaries.installed } else { &binaries.quorate };
        let setup = Setup {
            etcd: secured(Program::etcd(binaries.etcd.clone())),
            ours: secured(Program::quorate(quorate.clone())),
            groups: self.groups()?,
            scale: self.scale(scale),
            kube_apiserver: Some(binaries.kube_apiserver.clone()),
        };
        if self.is_alone {
            let pair = (sample_alone(&setup, say)?, Sample::new());
            return Ok(Samples { pairs: vec![owned(pair)], null: Vec::new() });
        }
        measure_both(&setup, say)
    }

    fn scale(&self, scale: &Scale) -> Scale {
        let pairs = self.pairs_max.map_or(scale.pairs, |most| scale.pairs.min(most));
        let scaled = |objects: u64| objects * scale.objects / Scale::WHOLE.objects;
        Scale {
            members: self.members,
            pairs,
            slow_pairs: pairs,
            objects: self.objects.map_or(scale.objects, scaled),
            object_bytes: self.object_bytes,
            ..*scale
        }
    }
}

fn measure_both(setup: &Setup, say: &mut dyn FnMut(&str)) -> anyhow::Result<Samples> {
    if setup.groups.contains(&Group::Syncs) {
        let rows = setup.syncs(say)?.into_iter();
        return Ok(Samples::single(
            rows.map(|row| (format!("syncs_of_{}", row.clients), row.ours as f64, row.etcd as f64)),
        ));
    }
    if setup.groups.contains(&Group::Faults) {
        return Ok(Samples::single(setup.faults(say)?.into_iter().flat_map(|row| {
            let name = format!("{:?}.{:?}", row.fault, row.figure);
            let worst = (worst_of(&name), row.ours.high, row.etcd.high);
            [worst, (name, row.ours.median, row.etcd.median)]
        })));
    }
    let mut samples = Samples::default();
    for measured in measure_pairs(setup, say)? {
        samples.pairs.extend(measured.pairs.into_iter().map(owned));
        samples.null.extend(measured.null.into_iter().map(owned));
    }
    Ok(samples)
}

/// Leaves out the values that JSON cannot hold.
fn owned(pair: Pair) -> (Figures, Figures) {
    let figures = |sample: Sample| {
        let finite = sample.into_iter().filter(|(_, value)| value.is_finite());
        finite.map(|(name, value)| (name.to_owned(), value)).collect()
    };
    (figures(pair.0), figures(pair.1))
}
