//! The feature gates of etcd, which `--feature-gates` switches.

use std::collections::BTreeMap;

use super::flags::FEATURE_GATES as NAME;
use super::settings::Settings;
use super::{FeatureGate, value};

/// The result of switching a gate away from its default.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Switched {
    Works,
    HasNoEffect,
}
use Switched::{HasNoEffect, Works};

const GATES: [(FeatureGate, Switched); 11] = [
    (gate("AllAlpha", "ALPHA", false), Works),
    (gate("AllBeta", "BETA", false), HasNoEffect),
    (gate("CompactHashCheck", "ALPHA", false), Works),
    (gate("FastLeaseKeepAlive", "BETA", true), HasNoEffect),
    (gate("InitialCorruptCheck", "ALPHA", false), Works),
    // On by default, unlike in etcd: without it a restart gives each lease its full TTL again.
    (gate("LeaseCheckpoint", "ALPHA", true), Works),
    // Every checkpoint is persisted.
    (gate("LeaseCheckpointPersist", "ALPHA", true), HasNoEffect),
    (gate("PriorityRequest", "ALPHA", false), HasNoEffect),
    (gate("SetMemberLocalAddr", "ALPHA", false), HasNoEffect),
    (gate("StopGRPCServiceOnDefrag", "ALPHA", false), HasNoEffect),
    (gate("TxnModeWriteWithSharedBuffer", "BETA", true), HasNoEffect),
];

const fn gate(name: &'static str, stage: &'static str, is_on: bool) -> FeatureGate {
    FeatureGate { name, stage, is_on }
}

/// Returns all gates as the settings switch them.
pub(super) fn read(settings: &Settings, notices: &mut Vec<String>) -> Vec<FeatureGate> {
    let mut given = BTreeMap::new();
    for item in settings.text(NAME).split(',').map(str::trim).filter(|item| !item.is_empty()) {
        let switch = item.split_once('=').and_then(|(name, is_on)| {
            let (gate, _) = GATES.iter().find(|(gate, _)| gate.name == name.trim())?;
            Some((gate.name, value::boolean(is_on.trim())?))
        });
        let Some((name, is_on)) = switch else {
            let names = GATES.map(|(gate, _)| gate.name).join(", ");
            let rule =
                format!("has {item:?}, which is not NAME=true or NAME=false with one of {names}");
            settings.refuse(NAME, &rule);
            continue;
        };
        given.insert(name, is_on);
    }
    let has_all_alpha = given.get("AllAlpha") == Some(&true);
    let switch = |(gate, switched): (FeatureGate, Switched)| {
        let FeatureGate { name, stage, is_on: default } = gate;
        let is_on =
            given.get(name).copied().unwrap_or(default || (has_all_alpha && stage == "ALPHA"));
        if is_on != default && switched == HasNoEffect {
            notices.push(format!("{} {name}={is_on} has no effect", settings.label(NAME)));
        }
        FeatureGate { is_on, ..gate }
    };
    GATES.map(switch).into()
}

/// Returns whether the gate is on.
pub(super) fn is_on(gates: &[FeatureGate], name: &str) -> bool {
    gates.iter().any(|gate| gate.name == name && gate.is_on)
}
