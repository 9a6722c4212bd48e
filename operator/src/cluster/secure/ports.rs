//! Decides, without I/O, which schemes the ports of the next pod accept.
//!
//! A running cluster switches in stages, so that any two members always share a scheme:
//!
//! ```text
//! Plain  --roll-->  Both  --peer URLs and backup Jobs move-->  Both  --roll-->  Tls
//! ```
//!
//! No stage is stored. Each follows from the templates *in play*: those of all pods, and those from which the
//! StatefulSet may still create a pod. So the operator may stop, and the user may reverse the switch, at any time.

pub(crate) use crate::cluster::desired::{Ports, Schemes};

/// One port on its way to its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Switch {
    /// The least and the most secure schemes in play.
    pub(crate) lowest: Schemes,
    pub(crate) highest: Schemes,
    pub(crate) target: Schemes,
}

/// The facts that a switch waits for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Gates {
    /// The certificates exist, and the image can use them.
    pub(crate) may_start: bool,
    /// All members and backup Jobs dial as [`Switch::dials_tls`] says.
    pub(crate) have_dialers_moved: bool,
}

impl Switch {
    /// A new cluster has nothing in play, and starts at its target.
    pub(crate) fn new(in_play: impl Iterator<Item = Schemes> + Clone, target: Schemes) -> Self {
        let lowest = in_play.clone().min().unwrap_or(target);
        Self { lowest, highest: in_play.max().unwrap_or(target), target }
    }

    pub(crate) fn needs_files(self) -> bool {
        self.highest.has_tls() || self.target.has_tls()
    }

    pub(crate) fn is_done(self) -> bool {
        self.lowest == self.target && self.highest == self.target
    }

    /// Returns whether the next roll drops a scheme.
    pub(crate) fn waits_for_dialers(self) -> bool {
        self.lowest == Schemes::Both && self.highest == Schemes::Both && !self.is_done()
    }

    /// Returns whether dialers should use TLS. Every template in play accepts the chosen scheme.
    pub(crate) fn dials_tls(self) -> bool {
        self.lowest.has_tls() && (self.highest == Schemes::Tls || self.target.has_tls())
    }

    /// Returns the schemes of the next pod. `Plain` and `Tls` are never in play together.
    pub(crate) fn next(self, gates: Gates) -> Schemes {
        match (self.lowest, self.highest, self.target) {
            (_, Schemes::Plain, _) if !gates.may_start => Schemes::Plain,
            (Schemes::Plain, _, Schemes::Tls) | (_, Schemes::Tls, Schemes::Plain) => Schemes::Both,
            _ if self.waits_for_dialers() && !gates.have_dialers_moved => Schemes::Both,
            _ => self.target,
        }
    }
}
