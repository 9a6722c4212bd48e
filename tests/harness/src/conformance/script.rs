//! Reads and writes files of cases. Writing a file changes nothing but its replies.

use std::fmt::Write as _;
use std::ops::Range;

use anyhow::{Context as _, bail};

/// Requirements that nothing fulfils yet.
pub const LATER: [&str; 2] = ["an older version", "an open watch across a state snapshot"];

/// The line between commands and replies.
const DASHES: &str = "----";
/// The line before the replies of Quorate, where they differ on purpose.
const QUORATE: &str = "---- quorate";

/// A file of cases.
#[derive(Clone, Debug, Default)]
pub struct Script {
    /// The name of the file, without folder and extension.
    pub name: String,
    /// Flags for the server. Any server can run a file without flags.
    pub flags: Vec<String>,
    /// The size of the cluster that the file describes. Other files hold on any cluster.
    pub members: Option<usize>,
    /// Whether the last member has another value than the others.
    pub is_different: bool,
    pub cases: Vec<Case>,
    /// The whole file.
    pub blocks: Vec<Block>,
}

#[derive(Clone, Debug)]
pub struct Case {
    pub title: String,
    /// The ids of the claims that the case proves.
    pub ids: Vec<String>,
    /// The number of its first line.
    pub line: usize,
    pub needs_fresh: bool,
    pub needs_restart: bool,
    /// Whether another member would give other replies than the leader.
    pub needs_leader: bool,
    /// The feature that Quorate needs first.
    pub later: Option<&'static str>,
    /// Its positions in [`Script::blocks`].
    pub blocks: Range<usize>,
}

#[derive(Clone, Debug)]
pub enum Block {
    /// Comments and blank lines.
    Prose(Vec<String>),
    Step(Step),
}

/// Commands with the replies of an etcd.
#[derive(Clone, Debug)]
pub struct Step {
    /// The number of its first line.
    pub line: usize,
    /// The lines of the commands.
    pub input: Vec<String>,
    /// The lines of the replies.
    pub expected: Vec<String>,
    /// The replies of Quorate if they differ, or no lines.
    pub of_quorate: Vec<String>,
}

impl Script {
    /// Reads a file. An error names the line.
    pub fn parse(name: &str, text: &str) -> anyhow::Result<Script> {
        let mut script = Script { name: name.to_owned(), ..Script::default() };
        let mut lines = text.lines().enumerate().peekable();
        while let Some((at, line)) = lines.next() {
            let number = at + 1;
            if is_prose(line) {
                script.prose(number, line)?;
                continue;
            }
            let mut input = vec![line.to_owned()];
            loop {
                let (_, line) = lines
                    .next()
                    .filter(|(_, line)| !line.trim().is_empty())
                    .with_context(|| format!("{name}.txt:{number}: a step without {DASHES}"))?;
                if line == DASHES {
                    break;
                }
                input.push(line.to_owned());
            }
            let mut expected = Vec::new();
            while let Some((_, line)) = lines.next_if(|(_, line)| !line.is_empty()) {
                expected.push(line.to_owned());
            }
            let end = expected.iter().position(|line| line == QUORATE).unwrap_or(expected.len());
            let of_quorate = expected.drain(end..).skip(1).collect();
            script.step(Step { line: number, input, expected, of_quorate })?;
        }
        Ok(script)
    }

    fn prose(&mut self, number: usize, line: &str) -> anyhow::Result<()> {
        let place = format!("{}.txt:{number}", self.name);
        if let Some(flags) = line.strip_prefix("# server: ") {
            self.flags = flags.split_whitespace().map(str::to_owned).collect();
        } else if let Some(members) = line.strip_prefix("# members: ") {
            let count = members.strip_suffix(", the last one with another value");
            self.is_different = count.is_some();
            let count = count.unwrap_or(members).parse();
            self.members = Some(count.with_context(|| format!("{place}: a number of members"))?);
        } else if let Some(title) = line.strip_prefix("# case: ") {
            let (title, ids) =
                title.strip_suffix(']').and_then(|rest| rest.rsplit_once(" [")).with_context(
                    || format!("{place}: the title of a case ends with ids in brackets"),
                )?;
            let at = self.blocks.len();
            self.cases.push(Case {
                title: title.to_owned(),
                ids: ids.split_whitespace().map(str::to_owned).collect(),
                line: number,
                needs_fresh: false,
                needs_restart: false,
                needs_leader: false,
                later: None,
                blocks: at..at,
            });
            self.blocks.push(Block::Prose(vec![line.to_owned()]));
            self.extend_case();
            return Ok(());
        } else if let Some(need) = line.strip_prefix("# needs: ") {
            let case = self
                .cases
                .last_mut()
                .with_context(|| format!("{place}: no case before this line"))?;
            match need {
                "fresh" => case.needs_fresh = true,
                "restart" => case.needs_restart = true,
                "the leader" => case.needs_leader = true,
                _ => {
                    let known = LATER.into_iter().find(|known| *known == need);
                    case.later = Some(known.with_context(|| {
                        format!(
                            "{place}: a case needs `fresh`, `restart`, `the leader` or one of {LATER:?}"
                        )
                    })?);
                }
            }
        }
        match self.blocks.last_mut() {
            Some(Block::Prose(lines)) => lines.push(line.to_owned()),
            _ => self.blocks.push(Block::Prose(vec![line.to_owned()])),
        }
        self.extend_case();
        Ok(())
    }

    fn step(&mut self, step: Step) -> anyhow::Result<()> {
        if self.cases.is_empty() {
            bail!("{}.txt:{}: no case before this step", self.name, step.line);
        }
        self.blocks.push(Block::Step(step));
        self.extend_case();
        Ok(())
    }

    fn extend_case(&mut self) {
        let end = self.blocks.len();
        if let Some(case) = self.cases.last_mut() {
            case.blocks.end = end;
        }
    }

    /// Returns whether a case grants a lease of less than a minute. The shortest TTL follows from the election timeout.
    pub fn has_short_leases(&self) -> bool {
        let lines =
            self.cases.iter().flat_map(|case| self.steps(case)).flat_map(|step| &step.input);
        let mut ttls =
            lines.flat_map(|line| line.split(' ')).filter_map(|word| word.strip_prefix("ttl="));
        ttls.any(|ttl| ttl.parse().is_ok_and(|seconds: i64| seconds < 60))
    }

    /// Returns the steps of a case.
    pub fn steps(&self, case: &Case) -> impl Iterator<Item = &Step> {
        self.blocks[case.blocks.clone()].iter().filter_map(|block| match block {
            Block::Step(step) => Some(step),
            Block::Prose(_) => None,
        })
    }

    /// Returns the text of the file.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for block in &self.blocks {
            match block {
                Block::Prose(lines) => {
                    lines.iter().for_each(|line| writeln!(text, "{line}").expect(TO_A_STRING));
                }
                Block::Step(step) => {
                    for line in step.input.iter().map(String::as_str).chain([DASHES]) {
                        writeln!(text, "{line}").expect(TO_A_STRING);
                    }
                    for line in &step.expected {
                        writeln!(text, "{line}").expect(TO_A_STRING);
                    }
                    if !step.of_quorate.is_empty() {
                        writeln!(text, "{QUORATE}\n{}", step.of_quorate.join("\n"))
                            .expect(TO_A_STRING);
                    }
                }
            }
        }
        text
    }
}

const TO_A_STRING: &str = "writing to a string does not fail";

fn is_prose(line: &str) -> bool {
    line.starts_with('#') || line.trim().is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# What.\n\n# case: One [3.1.1 3.1.2a]\n# needs: fresh\nput a=1\n----\nrev=+1\n\n\
                        # case: Two [3.1.1]\n# needs: an older version\nrange a\ntxn\n  then range a\n----\nx\ny\n---- quorate\nz\n";

    #[test]
    fn writing_keeps_the_file() {
        let script = Script::parse("x", TEXT).unwrap();
        assert_eq!(script.text(), TEXT);
        assert_eq!(script.cases.len(), 2);
        assert_eq!(script.cases[0].ids, ["3.1.1", "3.1.2a"]);
        assert!(script.cases[0].needs_fresh && !script.cases[1].needs_fresh);
        assert_eq!((script.cases[0].later, script.cases[1].later), (None, Some(LATER[0])));
        let steps: Vec<_> = script.steps(&script.cases[1]).collect();
        assert_eq!((steps.len(), steps[0].line, steps[0].expected.len()), (1, 11, 2));
    }

    #[test]
    fn errors_name_the_line() {
        for (text, place) in [
            ("put a\n----\n", "x.txt:1"),
            ("# case: One [3.1.1]\nput a\n\n----\n", "x.txt:2"),
            ("# case: One\n", "x.txt:1"),
            ("# case: One [3.1.1]\n# needs: luck\n", "x.txt:2"),
        ] {
            let error = Script::parse("x", text).unwrap_err().to_string();
            assert!(error.starts_with(place), "{error}");
        }
    }
}
