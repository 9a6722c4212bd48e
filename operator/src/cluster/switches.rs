//! The fields of `config` that are on by default only for new clusters, and their way to the members.
//!
//! A member gets each of them as a variable, because an older release would exit on an unknown flag. A user's own variable
//! in `podTemplate.env` replaces the recorded default.

use k8s_openapi::api::core::v1::{Container, EnvVar};

use crate::api::v1alpha1::{ClusterSpec, Config, ConfigSwitches};
use crate::pods::{sets_variable, variable};

pub(crate) const COMPACT_WHEN_FULL: &str = "QUORATE_COMPACT_WHEN_FULL";
pub(crate) const COMPRESS: &str = "QUORATE_COMPRESS";

struct ConfigSwitch {
    field: &'static str,
    variable: &'static str,
    in_spec: fn(&Config) -> Option<bool>,
    value: fn(&mut ConfigSwitches) -> &mut bool,
}

const SWITCHES: [ConfigSwitch; 2] = [
    ConfigSwitch {
        field: "compactWhenFull",
        variable: COMPACT_WHEN_FULL,
        in_spec: |config| config.compact_when_full,
        value: |switches| &mut switches.compact_when_full,
    },
    ConfigSwitch {
        field: "compress",
        variable: COMPRESS,
        in_spec: |config| config.compress,
        value: |switches| &mut switches.compress,
    },
];

/// Returns the switches that the operator turns on: by the spec or by the recorded `defaults`, and without a variable of
/// the user. The API server would refuse a template that has a variable twice.
pub(crate) fn turned_on(spec: &ClusterSpec, mut defaults: ConfigSwitches) -> ConfigSwitches {
    for switch in SWITCHES {
        let is_on = (switch.value)(&mut defaults);
        let is_replaced = sets_variable(&spec.pods, switch.variable);
        *is_on = (switch.in_spec)(&spec.config).unwrap_or(*is_on) && !is_replaced;
    }
    defaults
}

/// Returns the variables for the result of [`turned_on`].
pub(crate) fn variables(mut switches: ConfigSwitches) -> impl Iterator<Item = EnvVar> {
    let on = SWITCHES.into_iter().filter(move |switch| *(switch.value)(&mut switches));
    on.map(|switch| variable(switch.variable, "true"))
}

/// Returns the variable for compression that the members have, from the operator or from the user.
///
/// A restore Job needs it too, because the data may not fit its PVC without compression. For members and Jobs alike, a
/// missing variable means "off".
pub(crate) fn compression_variable(spec: &ClusterSpec, switches: ConfigSwitches) -> Option<EnvVar> {
    let own = spec.pods.pod_template.env.iter().cloned();
    own.chain(variables(switches)).find(|variable| variable.name == COMPRESS)
}

/// Refuses a field beside a user's own variable, which would make that field do nothing.
pub(crate) fn errors(spec: &ClusterSpec) -> impl Iterator<Item = String> {
    let has_both = |switch: &ConfigSwitch| {
        (switch.in_spec)(&spec.config).is_some() && sets_variable(&spec.pods, switch.variable)
    };
    SWITCHES.into_iter().filter(has_both).map(|ConfigSwitch { field, variable, .. }| {
        format!("config.{field} is set, so remove {variable} from podTemplate.env")
    })
}

/// Returns the defaults with which a member's container was built: each switch that it has although the spec does not
/// ask for that.
pub(crate) fn defaults_of(container: &Container, spec: &ClusterSpec) -> ConfigSwitches {
    let mut defaults = ConfigSwitches::default();
    for switch in SWITCHES {
        let has_variable = container.env.iter().flatten().any(|set| set.name == switch.variable);
        let is_from_spec =
            (switch.in_spec)(&spec.config).is_some() || sets_variable(&spec.pods, switch.variable);
        *(switch.value)(&mut defaults) = has_variable && !is_from_spec;
    }
    defaults
}
