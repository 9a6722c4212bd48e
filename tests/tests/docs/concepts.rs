//! Runs the `console` blocks of the concepts page in one shell, and compares the transcript with the page.

use std::process::Command;
use std::time::Duration;

use quorate_harness::process::{Program, Server, run_to_end};

use super::read;

const BINARY: &str = env!("CARGO_BIN_EXE_tested-quorate");
const DEADLINE: Duration = Duration::from_secs(120);
/// Marks a command that never exits. The script stops it after the lines that the page shows.
const ENDLESS: &str = "# until Ctrl-C";

/// Returns a script that prints each command of `transcript` with its prompt, and then runs it.
fn script(transcript: &str) -> String {
    let mut script = String::new();
    for step in format!("\n{transcript}").split("\n$ ").skip(1) {
        let (command, output) = step.split_once('\n').unwrap_or((step, ""));
        let run = match command.strip_suffix(ENDLESS) {
            Some(endless) => {
                let lines = output.lines().count();
                format!("exec 3< <(exec {endless}); head -n {lines} <&3; kill $!")
            }
            None => command.to_owned(),
        };
        script += &format!("cat <<'PROMPT'\n$ {command}\nPROMPT\n{run}\n");
    }
    script
}

#[test]
fn concepts_print_what_the_page_shows() -> anyhow::Result<()> {
    let page = read("docs/concepts.md");
    let blocks = page.split("```").filter_map(|block| block.strip_prefix("console\n"));
    let transcript: String = blocks.collect();
    assert!(transcript.contains("$ quorate ctl"), "the page has no commands");

    // The page calls the binary `quorate`, and names no endpoint.
    let server = Server::start(&Program::quorate(BINARY.into()))?;
    let directory = tempfile::tempdir()?;
    std::os::unix::fs::symlink(BINARY, directory.path().join("quorate"))?;
    let path = format!("{}:{}", directory.path().display(), std::env::var("PATH")?);
    let mut shell = Command::new("bash");
    shell.env_clear().env("PATH", path).env("ETCDCTL_ENDPOINTS", server.url());
    shell.env("ETCDCTL_DIAL_TIMEOUT", "60s").env("ETCDCTL_COMMAND_TIMEOUT", "60s");

    let ended = run_to_end(shell.args(["-ec", &script(transcript.trim_end())]), DEADLINE)?;
    assert_eq!(ended.text, transcript);
    assert_eq!(ended.code, Some(0));
    Ok(())
}
