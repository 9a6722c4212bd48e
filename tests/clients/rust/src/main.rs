//! Tests with the Rust client etcd-client, which uses tonic.
//!
//! `../driver.py` runs this program, and describes the lines that the program prints for it.
//!
//! etcd-client does not resume a watch after a lost connection: the stream ends with an error. So its users watch again
//! from the revision after the last event, as `watch::follow` does here.

mod coordination;
mod kv;
mod lease;
mod watch;

use std::future::Future;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use etcd_client::{Client, Error};
use tokio::io::{AsyncBufReadExt as _, BufReader, Stdin};
use tokio::time::{interval, timeout};

/// The longest time that an expected event may take.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(5);

struct Suite {
    endpoint: String,
    client: Client,
    driver: BufReader<Stdin>,
}

impl Suite {
    /// Runs the test of a claim, and reports its success to the driver.
    async fn claim<F>(&mut self, name: &str, test: F) -> anyhow::Result<()>
    where
        F: AsyncFnOnce(&mut Suite) -> anyhow::Result<()>,
    {
        eprintln!("running: {name}");
        timeout(2 * WAIT_MAX, test(self)).await.context("not in time")?.context(name.to_owned())?;
        println!("ok {name}");
        Ok(())
    }

    /// Returns a client with its own connection.
    async fn connect(&self) -> anyhow::Result<Client> {
        Ok(Client::connect([&self.endpoint], None).await?)
    }

    /// Has the driver kill and restart the server, and waits until it serves.
    async fn restart(&mut self) -> anyhow::Result<()> {
        println!("RESTART");
        let mut answer = String::new();
        self.driver.read_line(&mut answer).await?;
        ensure!(answer == "RESTARTED\n", "the driver answered {answer:?}");
        Ok(())
    }
}

/// Waits for an expected event.
async fn within<T>(what: &str, future: impl Future<Output = T>) -> anyhow::Result<T> {
    timeout(WAIT_MAX, future).await.with_context(|| format!("{what}: not within {WAIT_MAX:?}"))
}

/// Repeats a call until it succeeds, because the server may be restarting.
async fn retry<T, F>(mut call: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut pace = interval(POLL);
    let began = Instant::now();
    loop {
        let failure = match timeout(Duration::from_secs(5), call()).await {
            Ok(Ok(done)) => return Ok(done),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no answer in time".to_owned(),
        };
        if began.elapsed() > WAIT_MAX {
            bail!("no success within {WAIT_MAX:?}: {failure}");
        }
        pace.tick().await;
    }
}

/// Returns the text of the status with which a call fails.
fn refusal<T>(answer: Result<T, Error>) -> anyhow::Result<String> {
    match answer {
        Err(Error::GRpcStatus(status)) => Ok(status.message().to_owned()),
        Err(other) => bail!("not a status: {other}"),
        Ok(_) => bail!("not refused"),
    }
}

/// Returns the revision in a header.
fn revision(header: Option<&etcd_client::ResponseHeader>) -> anyhow::Result<i64> {
    Ok(header.context("an answer without a header")?.revision())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let endpoint = std::env::args().next_back().context("the endpoint is the last argument")?;
    let client = Client::connect([&endpoint], None).await?;
    let driver = BufReader::new(tokio::io::stdin());
    let mut suite = Suite { endpoint, client, driver };
    kv::claims(&mut suite).await?;
    watch::claims(&mut suite).await?;
    lease::claims(&mut suite).await?;
    coordination::claims(&mut suite).await?;
    println!("DONE");
    // Otherwise the process would wait for the thread that reads standard input.
    std::process::exit(0);
}
