//! The commands that create users and act as them, by token or by certificate.

use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use quorate_transport::Connector;
use tonic::transport::Channel;

use super::session::{Session, message, strings};
use super::{show, step};
use crate::process::{Ports, Server, tls};

/// The users of the command `users`, each with the access of its role to the keys `a..c`.
const USERS: [(&str, &str); 4] =
    [("reader", "read"), ("writer", "readwrite"), ("sender", "write"), ("root", "readwrite")];
const EVERYONE: &str = "anonymous,reader,writer,root";

/// Creates [`USERS`] with the password `pw`, enables authentication, and logs each user in.
pub async fn create(session: &mut Session) -> anyhow::Result<Vec<String>> {
    let mut lines = Vec::new();
    for (name, access) in USERS {
        lines.extend([
            format!("role add {name}"),
            format!("role grant {name} perm.permtype={access} perm.key=a perm.range_end=c"),
            format!("user add {name} password=pw"),
            format!("user grant {name} role={name}"),
        ]);
    }
    lines.push("auth enable".to_owned());
    lines.extend(USERS.map(|(name, _)| format!("authenticate {name} password=pw")));
    run_all(session, &lines).await?;
    Ok(Vec::new())
}

/// Disables authentication, and deletes all users and roles. A case must leave `root` with the password `pw`.
pub async fn delete(session: &mut Session) -> anyhow::Result<()> {
    if message(&session.call("auth status").await?)?.has_field_by_name("enabled") {
        let lines = ["authenticate root password=pw", "as root auth disable"];
        run_all(session, &lines.map(str::to_owned)).await?;
    }
    for (kind, field) in [("user", "users"), ("role", "roles")] {
        for name in strings(&message(&session.call(&format!("{kind} list")).await?)?, field) {
            run_all(session, &[format!("{kind} delete \"{name}\"")]).await?;
        }
    }
    let status = message(&session.call("auth status").await?)?;
    session.auth_changes = show::unsigned(&status, "authRevision").saturating_sub(1);
    session.tokens.clear();
    Ok(())
}

async fn run_all(session: &mut Session, lines: &[String]) -> anyhow::Result<()> {
    let replies = Box::pin(step::run(session, lines)).await?;
    ensure!(!replies.iter().any(|reply| reply.contains("error ")), "{lines:?}: {replies:?}");
    Ok(())
}

/// Runs a command with the last token of each named user. `%` stands for the position of the user, from 1.
pub async fn act_as(
    session: &mut Session,
    words: &[String],
    below: &[String],
) -> anyhow::Result<Vec<String>> {
    let (users, words) = words.split_first().context("as USER,USER COMMAND")?;
    let users = if users == "everyone" { EVERYONE } else { users.as_str() };
    let mut output = Vec::new();
    for (number, user) in (1..).zip(users.split(',')) {
        let mut words = step::numbered(words, number);
        if user != "anonymous" {
            let token = session.tokens.get(user).with_context(|| format!("{user} has no token"))?;
            match words.iter_mut().find(|word| word.contains("$token")) {
                Some(word) => *word = word.replace("$token", token),
                None => words.push(format!("@token={token}")),
            }
        }
        let mut lines = Box::pin(step::command(session, words, below)).await?;
        if let Some(first) = lines.first_mut() {
            *first = format!("{user}: {first}");
        }
        output.extend(lines);
    }
    Ok(output)
}

/// Tells whether the data directory or the logs of a member have this text.
pub fn stored(server: &Server, text: &str) -> anyhow::Result<String> {
    let search = Command::new("grep").args(["-rqF", "--", text]).arg(server.folder()).status()?;
    match search.code() {
        Some(0) => Ok(format!("({text} is stored)")),
        Some(1) => Ok(format!("({text} is not stored)")),
        _ => bail!("grep failed: {search}"),
    }
}

/// A second client URL of a member, which demands certificates of [`tls::CA`].
#[derive(Debug)]
pub struct TlsPort {
    pub url: String,
}

impl TlsPort {
    /// Writes certificates into the folder of a member. Returns the flags with which the member opens the port.
    pub fn prepare(server: &Server) -> anyhow::Result<(TlsPort, Vec<String>)> {
        let url = format!("https://127.0.0.1:{}", Ports::free()?.client);
        let port = TlsPort { url };
        let own = tls::leaf(&tls::CA, "member", &["127.0.0.1"]);
        let mut flags = vec![
            format!("--listen-client-urls={},{}", server.url(), port.url),
            "--client-cert-auth".to_owned(),
        ];
        let files = [
            ("trusted-ca-file", &tls::CA.cert_pem),
            ("cert-file", &own.cert_pem),
            ("key-file", &own.key_pem),
        ];
        for (flag, pem) in files {
            let path = server.folder().join(flag);
            std::fs::write(&path, pem)?;
            flags.push(format!("--{flag}={}", path.display()));
        }
        Ok((port, flags))
    }

    /// Connects with a certificate that has this common name.
    pub async fn connect(&self, name: &str) -> anyhow::Result<Channel> {
        let tls = tls::client(&tls::leaf(&tls::CA, name, &[]));
        Connector::new(self.url.clone())?.tls(tls).connect().await.map_err(anyhow::Error::msg)
    }
}
