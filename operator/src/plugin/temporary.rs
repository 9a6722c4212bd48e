//! Creates objects that cannot outlive the plugin, even after Ctrl-C or SIGKILL.
//!
//! A second process of the plugin waits for the end of its standard input, and then deletes the object. The kernel closes
//! that input when the plugin ends. The object has a random name, so the deletion never hits another object.

use std::io;
use std::process::{Child, Stdio};

use serde_json::{Value, json};

use crate::plugin::error::{Error, Result, fail};
use crate::plugin::kubectl::Kubectl;
use crate::plugin::text::ValueExt as _;

/// The hidden command that runs [`delete_at_exit`].
pub(crate) const DELETE_AT_EXIT: &str = "delete-at-exit";

/// An object that is deleted when this value is dropped.
pub(super) struct Temporary<'a> {
    /// The object as the API server has stored it.
    pub(super) object: Value,
    kubectl: &'a Kubectl,
    kind: &'a str,
    deleter: Child,
}

impl<'a> Temporary<'a> {
    /// Creates the object under a name that begins with `prefix`. `kind` is the name of its kind for `kubectl`.
    pub(super) fn create(
        kubectl: &'a Kubectl,
        kind: &'a str,
        prefix: &str,
        mut manifest: Value,
    ) -> Result<Self> {
        let random = getrandom::u64().or_else(|error| fail(format!("no random name: {error}")))?;
        let name = format!("{prefix}-{random:016x}");
        let failed = |error| Error::Failed(format!("the plugin cannot run itself: {error}"));
        let mut command = kubectl.command_of(std::env::current_exe().map_err(failed)?);
        command.args(["--timeout=30s", DELETE_AT_EXIT, kind, &name]);
        // Ctrl-C reaches all processes of the plugin's group.
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let deleter =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map_err(failed)?;
        let mut temporary = Self { object: Value::Null, kubectl, kind, deleter };

        manifest["metadata"]["name"] = json!(name);
        temporary.object = kubectl.create(&manifest).inspect_err(|error| {
            // After any other error the object may exist.
            if error.is_forbidden() {
                let _ = temporary.deleter.kill();
            }
        })?;
        Ok(temporary)
    }
}

impl Drop for Temporary<'_> {
    fn drop(&mut self) {
        // The deleter has no terminal for a login helper, so the plugin tries first.
        let name = self.object.name();
        if !name.is_empty() && self.kubectl.delete(self.kind, name).is_ok() {
            let _ = self.deleter.kill();
        }
        // `wait` first closes the input. The deleter prints its own failure.
        let _ = self.deleter.wait();
    }
}

pub(crate) fn delete_at_exit(kubectl: &Kubectl, kind: &str, name: &str) -> Result<()> {
    // A failed read also means that the plugin has gone.
    let _ = io::copy(&mut io::stdin(), &mut io::sink());
    kubectl.reset_timeout();
    kubectl.delete(kind, name).or_else(|error| fail(format!("{kind}/{name} may stay: {error}")))
}
