//! Saves snapshots to mocks of S3, Google Cloud Storage and Azure.
//!
//! Every command has explicit credentials and a local endpoint. Otherwise it would call a cloud's metadata service.

mod retries;
mod store;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use quorate_harness::blocking::Client;
use quorate_harness::process::{Server, run_to_end};
use quorate_transport::issue::{self, Leaf, Usage, Validity};
use rustix::process::{Pid, Signal, kill_process};
use sha2::{Digest as _, Sha256};

use self::store::{Behavior, SLOW_TIME, Store};
use super::encryption::{KEY, VARIABLE};
use crate::{Outcome, quorate};

const DEADLINE: Duration = Duration::from_secs(60);
/// The stall limit for a store that stalls. The healthy requests of the same command must beat this limit.
const STALL_LIMIT: &str = "4s";

struct Provider {
    url: &'static str,
    prefix: &'static str,
    /// The names of the variables lack the prefix.
    endpoint: &'static str,
    credentials: &'static [(&'static str, &'static str)],
}

const S3: Provider = Provider {
    url: "s3://bucket/name",
    prefix: "AWS_",
    endpoint: "ENDPOINT_URL",
    credentials: &[("ACCESS_KEY_ID", "key"), ("SECRET_ACCESS_KEY", "secret")],
};
const GCS: Provider = Provider {
    url: "gs://bucket/name",
    prefix: "GOOGLE_",
    endpoint: "BASE_URL",
    credentials: &[(
        "SERVICE_ACCOUNT_KEY",
        r#"{"private_key": "", "private_key_id": "",
            "client_email": "", "disable_oauth": true}"#,
    )],
};
const AZURE: Provider = Provider {
    url: "az://bucket/name",
    prefix: "AZURE_STORAGE_",
    endpoint: "ENDPOINT",
    credentials: &[("ACCOUNT_NAME", "account"), ("ACCOUNT_KEY", "c2VjcmV0")],
};

impl Provider {
    fn variables(&self, store: &Store) -> Vec<(String, String)> {
        let all = self.credentials.iter().copied().chain([(self.endpoint, store.url.as_str())]);
        all.map(|(name, value)| (format!("{}{name}", self.prefix), value.to_owned())).collect()
    }

    fn command(&self, action: &str, store: &Store) -> Command {
        let mut command = Command::new(quorate().path);
        command.args(["snapshot", action, self.url]).env_clear().envs(self.variables(store));
        // No request leaves this machine, even if a bug drops a variable.
        command.env("ALL_PROXY", &store.url).env("NO_PROXY", "127.0.0.1");
        command
    }

    fn save(&self, server: &Server, store: &Store) -> Command {
        let mut command = self.command("save", store);
        command.args(["--endpoints", &server.url()]);
        command
    }
}

fn succeeds(command: &mut Command) -> Outcome {
    let ended = run_to_end(command, DEADLINE)?;
    ensure!(ended.code == Some(0), "{command:?}: {}", ended.text);
    Ok(())
}

fn fails(command: &mut Command, reason: &str) -> Outcome {
    let ended = run_to_end(command, DEADLINE)?;
    ensure!(ended.code == Some(1) && ended.text.contains(reason), "{command:?}: {}", ended.text);
    ensure!(!ended.text.contains("hidden"), "a value was printed: {}", ended.text);
    Ok(())
}

fn server_with(megabytes: u8) -> Result<Server> {
    let server = Server::start(&quorate())?;
    let client = Client::open(&server.url())?;
    for key in 0..megabytes {
        client.put(&format!("{key}"), vec![key; 1_000_000])?;
    }
    Ok(server)
}

/// Returns a store with TLS, and its CA as PEM.
fn private_store(behavior: Behavior) -> Result<(Arc<Store>, String)> {
    let ca = issue::ca("private", Validity::days(1))?;
    let leaf = Leaf {
        common_name: "store".to_owned(),
        names: vec!["127.0.0.1".to_owned()],
        usage: Usage::Server,
        validity: Validity::days(1),
    };
    Ok((Store::start(behavior, Some(&issue::leaf(&ca, &leaf)?))?, ca.cert_pem))
}

#[test]
fn values_from_files_are_trimmed() -> Outcome {
    let server = server_with(0)?;
    for provider in [S3, GCS, AZURE] {
        let store = Store::start(Behavior::Healthy, None)?;
        let variables = provider.variables(&store).into_iter();
        let untrimmed = variables.map(|(name, value)| (name, format!("\u{feff}{value} \r\n")));
        succeeds(provider.save(&server, &store).envs(untrimmed))?;
        succeeds(&mut provider.command("verify", &store))?;
    }
    Ok(())
}

#[test]
fn invalid_variable_is_named_without_its_value() -> Outcome {
    let store = Store::start(Behavior::Healthy, None)?;
    let address = store.url.trim_start_matches("http://");
    for (provider, name, value) in [
        (S3, "AWS_ENDPOINT_URL", address),
        (S3, "AWS_ENDPOINT_URL_S3", "http://127.0.0.1:99999"),
        (S3, "AWS_ACCESS_KEY_ID", "hidden\nkey"),
        (S3, "AWS_SESSION_TOKEN", "“hidden”"),
        (S3, "AWS_TIMEOUT", "30"),
        (S3, "AWS_CA_BUNDLE", "/dev/null"),
        (GCS, "GOOGLE_BASE_URL", address),
        (GCS, "GOOGLE_BEARER_TOKEN", "hidden\ntoken"),
        (AZURE, "AZURE_STORAGE_ENDPOINT", address),
        (AZURE, "AZURE_STORAGE_TOKEN", "hidden\ntoken"),
    ] {
        fails(provider.command("verify", &store).env(name, value), &format!("{name} is invalid"))?;
    }
    Ok(())
}

#[test]
fn invalid_url_gets_the_valid_forms() -> Outcome {
    let store = Store::start(Behavior::Healthy, None)?;
    for url in ["s3://bucket", "s3://`bucket`/name", "s4://bucket/name", "memory:///name"] {
        fails(&mut Provider { url, ..S3 }.command("verify", &store), "use s3://BUCKET/NAME")?;
    }
    Ok(())
}

#[test]
fn unrelated_variables_change_nothing() -> Outcome {
    let (server, other) = (server_with(0)?, Store::start(Behavior::Healthy, None)?);
    for provider in [S3, GCS, AZURE] {
        let store = Store::start(Behavior::Healthy, None)?;
        let mut save = provider.save(&server, &store);
        save.envs(["ENDPOINT", "base_url", "PROXY_URL"].map(|name| (name, &other.url)));
        let names = ["TOKEN", "BEARER_TOKEN", "TIMEOUT", "REGION", "SERVICE_ACCOUNT", "BUCKET"];
        save.envs(names.map(|name| (name, "unrelated")));
        succeeds(save.env("LATIN_1", OsStr::from_bytes(b"\xe4")))?;
        ensure!(store.saw("put ") && !store.saw("unrelated") && !other.saw("http/1.1"));
    }
    Ok(())
}

#[test]
fn unprefixed_keys_of_a_secret_work() -> Outcome {
    let server = server_with(0)?;
    for provider in [S3, GCS, AZURE] {
        let store = Store::start(Behavior::Healthy, None)?;
        succeeds(Provider { prefix: "", ..provider }.save(&server, &store).env("TIMEOUT", "30"))?;
        let mut mixed = provider.command("verify", &store);
        mixed.env_remove(format!("{}{}", provider.prefix, provider.endpoint));
        mixed.env(provider.endpoint, &store.url);
        succeeds(mixed.env("SNAPSHOT_UNPREFIXED_VARIABLES", "true"))?;
    }
    Ok(())
}

#[test]
fn private_ca_works_as_file_or_text() -> Outcome {
    let server = server_with(0)?;
    let file = server.folder().join("ca.crt");
    for (provider, name) in
        [(S3, "AWS_CA_BUNDLE"), (GCS, "GOOGLE_CA_BUNDLE"), (AZURE, "AZURE_CA_BUNDLE")]
    {
        let (store, ca) = private_store(Behavior::Healthy)?;
        std::fs::write(&file, &ca)?;
        fails(&mut provider.save(&server, &store), &format!("UnknownIssuer; set {name}"))?;
        succeeds(provider.save(&server, &store).env(name, &file))?;
        succeeds(provider.command("verify", &store).env(name, &ca))?;
    }
    Ok(())
}

#[test]
fn steady_transfer_outlasts_the_timeout() -> Outcome {
    let (server, (store, ca)) = (server_with(3)?, private_store(Behavior::Slow)?);
    let limit = format!("{}s", SLOW_TIME.as_secs() - 1);
    let variables = [("AWS_TIMEOUT", &limit), ("AWS_CA_BUNDLE", &ca)];
    succeeds(S3.save(&server, &store).envs(variables))?;
    succeeds(S3.command("verify", &store).envs(variables))
}

#[test]
fn stalled_download_of_several_parts_resumes() -> Outcome {
    let (server, store) = (server_with(9)?, Store::start(Behavior::StallsDownload, None)?);
    succeeds(&mut S3.save(&server, &store))?;
    succeeds(S3.command("verify", &store).env("AWS_TIMEOUT", STALL_LIMIT))?;
    ensure!(store.saw("partnumber=2") && store.saw("range: bytes="));
    Ok(())
}

/// Azure has no request to abort an upload. It discards uncommitted blocks by itself.
#[test]
fn failed_upload_is_aborted() -> Outcome {
    let server = server_with(0)?;
    for (provider, behavior, reason) in [
        (S3, Behavior::RefusesParts, "over quota"),
        (S3, Behavior::RefusesCompletion, "over quota"),
        (GCS, Behavior::RefusesParts, "over quota"),
        (GCS, Behavior::NeverAnswersParts, "raise GOOGLE_TIMEOUT"),
    ] {
        let store = Store::start(behavior, None)?;
        let mut save = provider.save(&server, &store);
        if behavior == Behavior::NeverAnswersParts {
            save.env("GOOGLE_TIMEOUT", STALL_LIMIT);
        }
        fails(&mut save, reason)?;
        ensure!(store.saw("delete /bucket/name?uploadid=1"), "{behavior:?}");
    }
    Ok(())
}

#[test]
fn terminated_upload_is_aborted() -> Outcome {
    let (server, store) = (server_with(0)?, Store::start(Behavior::NeverAnswersParts, None)?);
    let (mut save, started) =
        (S3.save(&server, &store).stderr(Stdio::null()).spawn()?, Instant::now());
    while !store.saw("partnumber=1") && started.elapsed() < DEADLINE {
        std::thread::sleep(Duration::from_millis(10));
    }
    kill_process(Pid::from_child(&save), Signal::TERM)?;
    ensure!(save.wait()?.code() == Some(1) && store.saw("delete /bucket/name?uploadid=1"));
    Ok(())
}

#[test]
fn checksums_are_sent_only_on_request() -> Outcome {
    let (server, store) = (server_with(0)?, Store::start(Behavior::NeedsChecksum, None)?);
    fails(&mut S3.save(&server, &store), "set AWS_CHECKSUM_ALGORITHM=sha256")?;
    succeeds(S3.save(&server, &store).env("AWS_CHECKSUM_ALGORITHM", "SHA256"))
}

#[test]
fn manifest_describes_the_encrypted_object() -> Outcome {
    let (server, store) = (server_with(1)?, Store::start(Behavior::Healthy, None)?);
    succeeds(S3.save(&server, &store).env(VARIABLE, KEY))?;
    let object = store.object();
    ensure!(object.starts_with(b"age-encryption.org/v1\n"));
    let manifest: serde_json::Value = serde_json::from_slice(&store.manifest.lock())?;
    let sha256: String = Sha256::digest(&object).iter().map(|byte| format!("{byte:02x}")).collect();
    ensure!(manifest["sha256"] == sha256 && manifest["size_bytes"] == object.len(), "{manifest}");
    ensure!(manifest["encryption"] == "age" && manifest["hash"].is_null(), "{manifest}");
    succeeds(S3.command("verify", &store).env(VARIABLE, KEY))?;
    fails(&mut S3.command("verify", &store), "no key is given")
}

/// Azure needs no condition, because a completion discards the parts of other uploads.
#[test]
fn second_upload_to_one_name_fails() -> Outcome {
    let server = server_with(0)?;
    for provider in [S3, GCS] {
        let store = Store::start(Behavior::Healthy, None)?;
        succeeds(&mut provider.save(&server, &store))?;
        let manifest = store.manifest.lock().clone();
        Client::open(&server.url())?.put("key", "later")?;
        fails(&mut provider.save(&server, &store), "exists already")?;
        ensure!(store.saw("delete /bucket/name?uploadid=1") && *store.manifest.lock() == manifest);
    }
    Ok(())
}

#[test]
fn store_without_conditions_takes_a_snapshot() -> Outcome {
    let (server, store) = (server_with(0)?, Store::start(Behavior::KnowsNoConditions, None)?);
    succeeds(&mut S3.save(&server, &store))?;
    succeeds(&mut S3.command("verify", &store))
}

#[test]
fn name_is_kept_or_refused() -> Outcome {
    let (server, store) = (server_with(0)?, Store::start(Behavior::Healthy, None)?);
    for url in ["s3://bucket/build#12.db", "s3://bucket/build?token=hidden"] {
        for action in ["save", "restore", "delete", "follow"] {
            // A failed restore marks its default data directory.
            let mut command = Provider { url, ..S3 }.command(action, &store);
            fails(command.current_dir(server.folder()), "%23 and %3F")?;
        }
    }
    for url in [
        "s3://bucket/a/../b",
        "s3://bucket/a/%2e%2E/b",
        "s3://bucket/./b",
        "s3://bucket//b",
        "s3://bucket/b/",
        "s3://bucket/b ",
        "s3://bucket/a\tb",
        "s3://bucket/b\r",
    ] {
        fails(&mut Provider { url, ..S3 }.save(&server, &store), "would get another name")?;
    }
    ensure!(!store.saw("http/1.1"));
    succeeds(&mut Provider { url: "s3://bucket/build%2312 ~ü.db", ..S3 }.save(&server, &store))?;
    let stored = "put /bucket/build%2312%20~%c3%bc.db";
    ensure!(store.saw(&format!("{stored}?")) && store.saw(&format!("{stored}.json ")));
    Ok(())
}
