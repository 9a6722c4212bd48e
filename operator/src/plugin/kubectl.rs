//! Runs `kubectl` with the caller's flags. No shell is involved, and objects travel as JSON through a pipe.

use std::cell::Cell;
use std::ffi::OsStr;
use std::io::{self, Read, Write as _};
use std::os::fd::AsRawFd as _;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::{Value, json};

use super::error::{Error, Result, fail};
use super::flags::Flags;
use super::kinds::{Kind, OfCluster};
use super::login::{self, ErrorOutput};
use super::text::ValueExt as _;
use crate::api::times;
use crate::api::v1alpha1::{QuorateCluster, QuorateQuota};

/// A call may exceed the deadline by this time, so that a command can still clean up and name its last state.
const GRACE: Duration = Duration::from_secs(5);
const FROM_INPUT: &str = "--filename=-";
/// Without credentials, `kubectl` prints this to its standard output, and then reads the terminal.
const USERNAME_PROMPT: &str = "Please enter Username: ";

pub(crate) struct Kubectl {
    flags: Flags,
    timeout: Duration,
    started: Cell<Instant>,
    /// Whether a login helper may ask the user.
    may_prompt: bool,
}

impl Kubectl {
    pub(crate) fn new(flags: Flags, timeout: Duration) -> Self {
        Self { flags, timeout, started: Instant::now().into(), may_prompt: true }
    }

    /// Returns a `kubectl` that leaves the terminal alone, as a shell expects during a completion.
    pub(crate) fn without_prompts(self) -> Self {
        Self { may_prompt: false, ..self }
    }

    /// Returns the rest of `--timeout`.
    pub(crate) fn time_left(&self) -> Duration {
        self.timeout.saturating_sub(self.started.get().elapsed())
    }

    /// Starts `--timeout` again, as after a prompt.
    pub(crate) fn reset_timeout(&self) {
        self.started.set(Instant::now());
    }

    /// Returns a command for the user to paste. The flags come last, because `kubectl` refuses them before a plugin.
    pub(crate) fn shown(&self, args: &str) -> String {
        format!("kubectl {args}{}", self.flags.shown)
    }

    pub(crate) fn command(&self) -> Command {
        self.command_of("kubectl")
    }

    /// Returns a command of another binary that takes the flags of `kubectl`.
    pub(crate) fn command_of(&self, binary: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(binary);
        command.args(&self.flags.all);
        command
    }

    /// Returns the standard output of a call.
    pub(crate) fn run(&self, args: &[&str]) -> Result<String> {
        self.run_with(args, Vec::new())
    }

    pub(crate) fn run_with(&self, args: &[&str], input: Vec<u8>) -> Result<String> {
        self.run_within(self.time_left(), args, input)
    }

    /// Ends the call after `limit`, or at `--timeout`.
    pub(crate) fn run_within(
        &self,
        limit: Duration,
        args: &[&str],
        input: Vec<u8>,
    ) -> Result<String> {
        let mut child = self.spawn(args, input).map_err(|error| not_started(&error))?;
        let stdout = collect(child.stdout.take().expect("stdout is piped"));
        let stderr = ErrorOutput::read(child.stderr.take().expect("stderr is piped"));
        let limit = limit.min(self.time_left()) + GRACE;
        let output = match self.may_prompt {
            true => stderr.relay_until(&stdout, limit),
            false => stdout.recv_timeout(limit),
        };
        let Ok(output) = output else {
            stop(child);
            return fail(format!("kubectl got no response within {} s", limit.as_secs()));
        };
        if output == USERNAME_PROMPT {
            stop(child);
            let view = self.shown("config view --minify");
            return fail(format!("the kubeconfig has no credentials; check its user in `{view}`"));
        }
        match child.wait().map_err(|error| not_started(&error))? {
            status if status.success() => Ok(output),
            status => Err(Error::Kubectl(stderr.error().unwrap_or(format!("kubectl: {status}")))),
        }
    }

    /// Starts a call. Its standard input is the terminal, for a login helper, unless only that input can carry `input`.
    fn spawn(&self, args: &[&str], input: Vec<u8>) -> io::Result<Child> {
        let (reader, mut writer) = io::pipe()?;
        let is_file = args.contains(&FROM_INPUT);
        let is_input_free = !args.contains(&"--stdin") && (is_file || input.is_empty());
        let terminal = (self.may_prompt && is_input_free).then(login::terminal).flatten();
        let mut command = self.command();
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = match terminal {
            Some(terminal) if is_file => {
                // A child inherits this copy. A file would put Secrets on the disk.
                let inherited = rustix::io::dup(&reader)?;
                let file = format!("--filename=/dev/fd/{}", inherited.as_raw_fd());
                let args = args.iter().map(|arg| if *arg == FROM_INPUT { &*file } else { arg });
                command.args(args).stdin(terminal).spawn()
            }
            Some(terminal) => command.args(args).stdin(terminal).spawn(),
            None => command.args(args).stdin(reader).spawn(),
        };
        // If `kubectl` exits without reading, its own error explains more than the broken pipe.
        std::thread::spawn(move || writer.write_all(&input));
        child
    }

    /// Returns an object, or `None` if it does not exist.
    pub(crate) fn find<K: Kind>(&self, name: &str) -> Result<Option<K>> {
        self.find_json(K::RESOURCE, name)?.map(typed).transpose()
    }

    pub(crate) fn get<K: Kind>(&self, name: &str) -> Result<K> {
        typed(self.get_json(K::RESOURCE, name)?)
    }

    /// Returns the objects with these labels. An empty selector matches all objects.
    pub(crate) fn list<K: Kind>(&self, selector: &str) -> Result<Vec<K>> {
        self.list_json(K::RESOURCE, selector)?.into_iter().map(typed).collect()
    }

    /// Returns the backups, schedules, users or quotas of a cluster.
    pub(crate) fn list_of<K: OfCluster>(&self, cluster: &str) -> Result<Vec<K>> {
        let mut objects = self.list::<K>("")?;
        objects.retain(|object| object.cluster_name() == cluster);
        Ok(objects)
    }

    /// As [`Self::find`], for a caller that needs no type or must keep unknown fields.
    pub(crate) fn find_json(&self, kind: &str, name: &str) -> Result<Option<Value>> {
        let output = self.run(&["get", kind, name, "--ignore-not-found", "--output=json"])?;
        if output.trim().is_empty() { Ok(None) } else { parse(&output).map(Some) }
    }

    pub(crate) fn get_json(&self, kind: &str, name: &str) -> Result<Value> {
        parse(&self.run(&["get", kind, name, "--output=json"])?)
    }

    pub(crate) fn list_json(&self, kind: &str, selector: &str) -> Result<Vec<Value>> {
        // The operator also runs without the CRD for quotas.
        let may_be_unknown = kind == QuorateQuota::RESOURCE;
        match self.run(&["get", kind, &format!("--selector={selector}"), "--output=json"]) {
            Err(Error::Kubectl(error)) if may_be_unknown && is_unknown_kind(&error) => Ok(vec![]),
            output => Ok(parse(&output?)?.items("/items").to_vec()),
        }
    }

    /// Returns the object as the API server has stored it.
    pub(crate) fn create(&self, object: &impl Serialize) -> Result<Value> {
        let args = ["create", FROM_INPUT, "--output=json"];
        parse(&self.run_with(&args, json!(object).to_string().into_bytes())?)
    }

    /// Sends a merge patch. The API server refuses it if another cluster has taken the name.
    pub(crate) fn patch_cluster(
        &self,
        cluster: &QuorateCluster,
        mut patch: Value,
    ) -> Result<QuorateCluster> {
        patch["metadata"]["uid"] = json!(cluster.uid());
        let patch = format!("--patch={patch}");
        let kind = QuorateCluster::RESOURCE;
        let args = ["patch", kind, cluster.name(), "--type=merge", &patch, "--output=json"];
        typed(parse(&self.run(&args)?)?)
    }

    /// Starts the deletion of an object.
    pub(crate) fn delete(&self, kind: &str, name: &str) -> Result<()> {
        let options = ["--ignore-not-found", "--wait=false", "--interactive=false"];
        self.run(&[&["delete", kind, name], &options[..]].concat()).map(drop)
    }
}

pub(crate) fn parse(output: &str) -> Result<Value> {
    serde_json::from_str(output).or_else(|error| fail(format!("kubectl printed no JSON: {error}")))
}

pub(crate) fn typed<K: Kind>(object: Value) -> Result<K> {
    let name = object.name().to_owned();
    times::from_value(object).or_else(|error| {
        fail(format!(
            "cannot read {}/{name}: {error}; use the plugin of the operator's release",
            K::RESOURCE
        ))
    })
}

/// The second text appears while the cache of `kubectl` still has a deleted CRD.
fn is_unknown_kind(error: &str) -> bool {
    error.contains("doesn't have a resource type") || error.contains("(NotFound)")
}

pub(crate) fn not_started(error: &io::Error) -> Error {
    Error::Failed(format!("cannot run kubectl: {error}; it must be on the PATH"))
}

/// Reads a pipe to its end on a thread of its own, so that a full pipe never blocks the child.
///
/// [`USERNAME_PROMPT`] also ends the output, because the child then waits for a user who has not seen that prompt.
fn collect(mut pipe: impl Read + Send + 'static) -> Receiver<String> {
    let (sender, receiver) = channel();
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        (&mut pipe).take(USERNAME_PROMPT.len() as u64).read_to_end(&mut bytes).ok()?;
        if bytes != USERNAME_PROMPT.as_bytes() {
            pipe.read_to_end(&mut bytes).ok()?;
        }
        sender.send(String::from_utf8_lossy(&bytes).into_owned()).ok()
    });
    receiver
}

fn stop(mut child: Child) {
    // The child may have exited meanwhile.
    let _ = child.kill().and_then(|()| child.wait());
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::{USERNAME_PROMPT, collect};

    #[test]
    fn only_the_prompt_ends_the_output_early() {
        let (reader, mut open_writer) = std::io::pipe().unwrap();
        open_writer.write_all(USERNAME_PROMPT.as_bytes()).unwrap();
        let output = collect(reader).recv_timeout(std::time::Duration::from_secs(60));
        assert_eq!(output.unwrap(), USERNAME_PROMPT);

        for text in ["", "{}", "a text that is longer than the prompt"] {
            assert_eq!(collect(text.as_bytes()).recv().unwrap(), text);
        }
    }
}
