//! Finds, without I/O, what TLS and auth wait for, and describes how secure a cluster is.

use super::ports::{Gates, Schemes, Switch};
use super::settings::Switches;
use crate::api::reasons;
use crate::api::v1alpha1::AuthStatus;
use crate::cluster::decide::wait::{Wait, old_release};
use crate::cluster::desired::Cluster;
use crate::cluster::observed::{Member, Observed};
use crate::cluster::replies::{Refusal, Replies};
use crate::conditions::Finding;

/// Everything that a switch depends on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Progress<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) observed: &'a Observed,
    pub(crate) replies: &'a Replies,
    pub(crate) switches: Switches,
    pub(crate) auth: Option<&'a AuthStatus>,
    /// Whether the Secrets have all certificates that the targets need.
    pub(crate) has_files: bool,
    /// The first Secret that is unusable or cannot be written.
    pub(crate) problem: Option<&'a str>,
    /// A member or a backup Job that may still dial the scheme that the next roll drops.
    pub(crate) unmoved: Option<&'a str>,
}

fn pending(reason: &'static str, message: impl Into<String>) -> Wait {
    Wait::Security { reason, message: message.into(), needs_help: false }
}

pub(crate) fn blocked(reason: &'static str, message: impl Into<String>) -> Wait {
    Wait::Security { reason, message: message.into(), needs_help: true }
}

impl Progress<'_> {
    pub(crate) fn gates(&self) -> Gates {
        // Before the cluster forms, no member dials another one, and its pods may never respond.
        let is_unformed = self.is_unformed();
        let have_moved = self.observed.has_quorum
            && self.unmoved.is_none()
            && self.misnamed().is_none()
            && !self.replies.has_stale_peers();
        Gates {
            may_start: self.has_files && !self.awaits_upgrade(),
            have_dialers_moved: is_unformed || have_moved,
        }
    }

    /// Returns whether the first TLS settings must wait for a supported release, because an older image may exit on them.
    ///
    /// The wait lasts until each member has responded with its new image, so that the two rolls do not mix. An image that
    /// already runs with TLS on one port, or that has auth, has proved that it knows the settings.
    fn awaits_upgrade(&self) -> bool {
        let is_old = self.observed.risks.old_tag.is_some() || self.observed.changes.needs_full_stop;
        let knows_tls = self.switches.any(|switch| switch.highest.has_tls()) || self.is_unlocking();
        is_old && !knows_tls
    }

    fn is_unformed(&self) -> bool {
        self.observed.cluster_id.is_none() && !self.observed.has_data()
    }

    /// Returns whether a backup with auth was restored without TLS, and the spec asks for TLS now.
    ///
    /// The members accept the operator as `root` only by its client certificate, so they deny each request until TLS is
    /// on. The operator must therefore roll without any response. That is safe, because it has never added a member:
    /// the first member is the only voter.
    pub(crate) fn is_unlocking(&self) -> bool {
        self.is_unformed() && self.switches.client.target.has_tls() && self.denial().is_some()
    }

    /// Returns a member whose peer URL has the wrong scheme, the leader last.
    pub(crate) fn misnamed(&self) -> Option<&Member> {
        let is_wrong = |member: &&Member| {
            member.ordinal.is_some()
                && self.replies.https.contains(&member.id) != self.switches.peer.dials_tls()
        };
        let wrong = self.observed.members.iter().filter(is_wrong);
        wrong.min_by_key(|member| self.observed.leader() == Some(member.id))
    }

    pub(crate) fn denial(&self) -> Option<Wait> {
        self.replies.refusals.values().find_map(|refusal| match refusal {
            Refusal::Denied(_) if self.is_unformed() => Some(blocked(
                reasons::ACCESS_DENIED,
                format!(
                    "the restored backup has auth on, and without TLS the members deny the operator; the keys stay if \
                     you add both settings to the spec, as by `kubectl -n {} patch qc {} --type=merge -p '{}'`",
                    self.cluster.namespace,
                    self.cluster.name,
                    r#"{"spec":{"tls":{"mode":"Operator"},"auth":{"enabled":true}}}"#
                ),
            )),
            Refusal::Denied(text) if !self.observed.has_quorum => Some(blocked(
                reasons::ACCESS_DENIED,
                format!(
                    "members deny the operator ({text}), because auth is on without TLS; run `etcdctl --user root \
                     auth disable` in a member's pod, then set tls.mode and auth.enabled"
                ),
            )),
            _ => None,
        })
    }

    pub(crate) fn failed_handshake(&self) -> Option<Wait> {
        self.replies.refusals.iter().find_map(|(ordinal, refusal)| {
            let (Refusal::Handshake(text), pod) = (refusal, self.observed.pods.get(ordinal)?)
            else {
                return None;
            };
            let cause = self.problem.unwrap_or(
                "a changed Secret takes up to two minutes to reach a pod; after that, check the clocks of the nodes",
            );
            let message =
                format!("TLS to {} fails: {text}; {cause}", self.cluster.pod_name(*ordinal));
            (pod.is_ready && !pod.is_terminating)
                .then(|| blocked(reasons::HANDSHAKE_FAILED, message))
        })
    }

    /// Returns why TLS or auth is not yet as the spec says.
    pub(crate) fn unfinished(&self) -> Option<Wait> {
        let (auth, wants_auth) =
            (self.auth.cloned().unwrap_or_default(), self.cluster.spec.auth.enabled);
        let is_switching = self.switches.any(|switch| !switch.is_done());
        Some(if let Some(problem) = self.problem {
            blocked(reasons::CERTIFICATE_PROBLEM, problem)
        } else if let Some(tag) = &self.observed.risks.old_tag
            && is_switching
            && self.awaits_upgrade()
        {
            blocked(reasons::OLD_RELEASE, old_release("does not turn TLS on", tag))
        } else if self.switches.any(Switch::waits_for_dialers) {
            let unmoved = match self.replies.has_stale_peers() {
                true => "a connection between members (see their logs)",
                false => self.unmoved.unwrap_or("the member list"),
            };
            pending(
                "SwitchingTls",
                format!(
                    "members accept TLS and plaintext while {unmoved} has the old scheme; if it stays so, bring all members \
                     back, and let the backup Jobs finish"
                ),
            )
        } else if is_switching {
            pending(
                "SwitchingTls",
                "members restart with other TLS settings; if it stays so, bring back the members that are down",
            )
        } else if let Some(message) = auth.message {
            blocked(reasons::AUTH_PROBLEM, message)
        } else if wants_auth != auth.enabled && (wants_auth || auth.requested) {
            pending(
                "SwitchingAuth",
                format!("auth is being {}", if wants_auth { "enabled" } else { "disabled" }),
            )
        } else if self.switches.is_held_by_auth {
            pending(
                "AuthNotDeclared",
                "TLS stays while auth is on; run `etcdctl auth disable` in a member's pod",
            )
        } else {
            return None;
        })
    }

    /// Returns the condition `Secure`.
    pub(crate) fn condition(&self) -> Finding {
        let has_auth = self.auth.is_some_and(|auth| auth.enabled);
        let keeps_plaintext = self.switches.keeps_plaintext;
        if let Some(Wait::Security { reason, message, needs_help }) = self.unfinished()
            && (needs_help || !keeps_plaintext)
        {
            return Finding::no(reason, message);
        }
        let (is_secure, reason, message) = match self.switches.client.lowest {
            _ if keeps_plaintext => (
                false,
                "PlaintextKept",
                "the PVCs come from a plaintext cluster, so clients may still use plaintext; to stay with plaintext, set \
                 tls.mode to Disabled; to end it, set tls.allowPlaintext, and clear it once the applications have moved",
            ),
            Schemes::Plain if self.switches.peer.lowest.has_tls() => (
                false,
                "PlaintextClients",
                "members use TLS, but any client has full access; set tls.mode to Operator, at first with tls.allowPlaintext",
            ),
            Schemes::Plain => (
                false,
                "Plaintext",
                "clients and members use plaintext; set tls.mode to Operator, at first with tls.allowPlaintext",
            ),
            Schemes::Both => (
                false,
                "PlaintextAllowed",
                "clients may use plaintext; remove tls.allowPlaintext once the applications have moved",
            ),
            Schemes::Tls if has_auth && !self.cluster.spec.auth.enabled => (
                true,
                "AuthNotDeclared",
                "auth is on, although the spec does not ask for it; set auth.enabled",
            ),
            Schemes::Tls if has_auth => {
                (true, "TlsAndAuth", "all connections use TLS, and permissions are checked")
            }
            Schemes::Tls if self.switches.is_cert_optional || self.switches.admits_without_cert => {
                (
                    false,
                    "AnonymousClients",
                    "clients without a certificate have full access; set auth.enabled, or tls.clientAuth to Required",
                )
            }
            Schemes::Tls => (
                true,
                "MutualTls",
                "all connections use TLS; every certificate has full access until auth.enabled is set",
            ),
        };
        Finding::new(is_secure, reason, message)
    }
}
