//! Uploads, downloads and deletes snapshots in S3, Google Cloud Storage and Azure.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::str::FromStr;
use std::sync::Once;
use std::time::Duration;

use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path as ObjectPath;
use object_store::{
    Certificate, MultipartUpload, ObjectStore, ObjectStoreExt as _, ObjectStoreScheme, RetryConfig,
};
use sha2::{Digest as _, Sha256};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;

use super::client::Connector;
use super::variables::{self, AZURE, GCS, Provider, S3};
use super::{LocationError, Progress, Summary};
use crate::backup::encryption::is_encrypted_file;
use crate::telemetry::root_cause;

const PART_BYTES_MIN: u64 = 8 << 20;
/// The limit of S3 for one upload.
const PARTS_MAX: u64 = 10_000;
const PARTS_IN_FLIGHT: usize = 4;
/// Shorter than the 30 s between SIGTERM and SIGKILL in Kubernetes.
const ABORT_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) type Failure = Box<dyn Error>;

pub(super) async fn put(
    url: &str,
    file: &Path,
    summary: &Summary,
    progress: &mut Progress,
) -> Result<(), LocationError> {
    let object = Object::open(url)?;
    let failed = |reason| error("upload to", url, reason);
    match object.store.head(&object.path).await {
        Err(object_store::Error::NotFound { .. }) => {}
        Ok(_) => return Err(LocationError::Exists(url.to_owned())),
        // The credentials may forbid reading the object. The response has a status, but never a reason.
        Err(cause) => {
            let remedy = "; check endpoint, bucket, region and credentials";
            return Err(failed(object.explain(&cause, remedy)));
        }
    }
    let result = object.upload(file, summary, progress).await;
    result.map_err(|cause| failed(object.explain(&*cause, "")))
}

pub(super) async fn get(
    url: &str,
    file: &Path,
    progress: &mut Progress,
) -> Result<(), LocationError> {
    let object = Object::open(url)?;
    let result = object.download(&object.path, file, progress).await;
    result.map_err(|cause| error("download", url, object.explain(&*cause, "")))
}

/// Deletes a snapshot and its manifest. A snapshot that does not exist counts as deleted.
pub(super) async fn delete(url: &str) -> Result<(), LocationError> {
    let object = Object::open(url)?;
    for path in [&object.manifest_path(), &object.path] {
        match object.store.delete(path).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(cause) => return Err(error("delete", url, object.explain(&cause, ""))),
        }
    }
    Ok(())
}

pub(super) fn error(action: &'static str, url: &str, reason: String) -> LocationError {
    LocationError::Object { action, url: url.to_owned(), reason }
}

/// A snapshot in a store, or the prefix of an archive.
pub(super) struct Object {
    pub(super) store: Box<dyn ObjectStore>,
    pub(super) path: ObjectPath,
    /// The prefix of the store's environment variables.
    prefix: &'static str,
}

impl Object {
    pub(super) fn open(url: &str) -> Result<Self, LocationError> {
        Self::build(url).map_err(|cause| error("open", url, root_cause(&*cause)))
    }

    fn build(url: &str) -> Result<Self, Failure> {
        const FORMS: &str = "use s3://BUCKET/NAME, gs://BUCKET/NAME or az://CONTAINER/NAME";
        let parsed = url::Url::parse(url).map_err(|cause| format!("{cause}; {FORMS}"))?;
        let (scheme, path) =
            ObjectStoreScheme::parse(&parsed).map_err(|cause| format!("{cause}; {FORMS}"))?;
        if !parsed.host_str().is_some_and(variables::is_name) || path.as_ref().is_empty() {
            return Err(format!("the bucket or the name is invalid; {FORMS}").into());
        }
        // Only their number limits the retries. The time limit counts from the start of a transfer.
        let retry = RetryConfig { retry_timeout: Duration::MAX, ..RetryConfig::default() };
        // The builders have the same methods, but no common trait.
        macro_rules! build {
            ($builder:ty, $provider:expr) => {{
                let (options, connector) = configure(&$provider)?;
                let mut builder = <$builder>::new().with_url(url).with_retry(retry);
                for (key, value) in options {
                    builder = builder.with_config(key, value);
                }
                let store = Box::new(builder.with_http_connector(connector).build()?);
                Ok(Self { store, path, prefix: $provider.prefix })
            }};
        }
        match scheme {
            ObjectStoreScheme::AmazonS3 => build!(AmazonS3Builder, S3),
            ObjectStoreScheme::GoogleCloudStorage => build!(GoogleCloudStorageBuilder, GCS),
            ObjectStoreScheme::MicrosoftAzure => build!(MicrosoftAzureBuilder, AZURE),
            _ => Err(format!("the URL names no object store; {FORMS}").into()),
        }
    }

    fn manifest_path(&self) -> ObjectPath {
        ObjectPath::from(format!("{}.json", self.path))
    }

    /// Uploads a file, with `parts_max` parts in memory. Returns its size and its SHA-256 in hex.
    pub(super) async fn send_file(
        &self,
        path: &ObjectPath,
        file: &Path,
        parts_max: usize,
        progress: &mut Progress,
    ) -> Result<(u64, String), Failure> {
        let source = File::open(file)?;
        let total = source.metadata()?.len();
        let mut upload = self.store.put_multipart(path).await?;
        match until_signal(send_parts(&mut *upload, &source, total, parts_max, progress)).await {
            Ok(sha256) => Ok((total, sha256)),
            Err(cause) => {
                // A store keeps and bills the parts of an unfinished upload, but does not list them as objects.
                if !matches!(tokio::time::timeout(ABORT_TIMEOUT, upload.abort()).await, Ok(Ok(())))
                {
                    warn("the upload could not be aborted; its parts may remain in the bucket");
                }
                Err(cause)
            }
        }
    }

    async fn upload(
        &self,
        file: &Path,
        summary: &Summary,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let is_encrypted = is_encrypted_file(file)?;
        let (total, sha256) = self.send_file(&self.path, file, PARTS_IN_FLIGHT, progress).await?;
        let mut manifest = serde_json::json!({
            "format": 1,
            "revision": summary.revision,
            "keys": summary.keys,
            "size_bytes": total,
            "sha256": sha256,
            "created_by": format!("quorate {}", env!("CARGO_PKG_VERSION")),
        });
        if is_encrypted {
            // A hash of the plaintext would let a reader of the bucket test guesses about the content.
            manifest["encryption"] = "age".into();
        } else {
            manifest["hash"] = format!("{:x}", summary.hash).into();
        }
        until_signal(async {
            self.store.put(&self.manifest_path(), manifest.to_string().into()).await?;
            Ok(())
        })
        .await
    }

    pub(super) async fn download(
        &self,
        path: &ObjectPath,
        file: &Path,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let response = self.store.get(path).await?;
        let total = response.meta.size;
        let mut target = File::create(file)?;
        let (mut parts, mut received) = (response.into_stream(), 0);
        while let Some(part) = parts.try_next().await? {
            target.write_all(&part)?;
            received += part.len() as u64;
            progress(received, total);
        }
        match received == total {
            true => Ok(()),
            false => Err(format!("it ended after {received} of {total} bytes").into()),
        }
    }

    /// Returns the cause of a failure, followed by its remedy if that is known, or else by `fallback`.
    pub(super) fn explain(&self, cause: &dyn Error, fallback: &str) -> String {
        let (cause, prefix) = (without_details(root_cause(cause)), self.prefix);
        let cause = cause.trim_end_matches([':', ' ']);
        if cause.contains("UnknownIssuer") {
            format!("{cause}; set {prefix}CA_BUNDLE to the certificate of the server's CA")
        } else if cause.contains("transfer stalled") {
            format!("{cause}; check the server and the network, or raise {prefix}TIMEOUT")
        } else if prefix == S3.prefix && cause.to_ascii_lowercase().contains("content-md5") {
            format!("{cause}; for a bucket with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256")
        } else {
            format!("{cause}{fallback}")
        }
    }
}

/// Shortens an XML error to its code and message. Its other elements may repeat the session token of the request.
fn without_details(cause: String) -> String {
    let Some((head, body)) = cause.split_once("<Error>") else { return cause };
    let text = |element| Some(body.split_once(element)?.1.split(['<', '\n']).next()?.trim());
    let head = head.split("<?xml").next().unwrap_or(head).trim_end_matches([':', ' ', '\n']);
    let parts: Vec<&str> =
        [Some(head), text("<Code>"), text("<Message>")].into_iter().flatten().collect();
    parts.join(": ")
}

/// Returns the builder options and the HTTP connector that the environment asks for.
fn configure<K: FromStr + PartialEq>(
    provider: &Provider,
) -> Result<(Vec<(K, String)>, Connector), String> {
    // A command may open its store more than once.
    static WARNING: Once = Once::new();
    let (settings, prefix) = (variables::read(provider, std::env::vars_os())?, provider.prefix);
    if !settings.ignored.is_empty() {
        let names = settings.ignored.join(", ");
        let text = format!("ignoring {names}; variables for this object store start with {prefix}");
        WARNING.call_once(|| warn(&text));
    }
    let roots = settings.ca_bundle.map(read_roots).transpose().map_err(|cause| {
        let cause = root_cause(&*cause);
        format!("{prefix}CA_BUNDLE is invalid: {cause}; set it to a PEM file or to its content")
    })?;
    let connector =
        Connector { stall_limit: settings.stall_limit, roots: roots.unwrap_or_default() };
    Ok((settings.options, connector))
}

fn read_roots(bundle: String) -> Result<Vec<Certificate>, Failure> {
    let pem = if bundle.contains("-----BEGIN") { bundle.into_bytes() } else { fs::read(bundle)? };
    let mut roots = Vec::new();
    for certificate in quorate_transport::Certificate::parse_pem(&pem)? {
        roots.push(Certificate::from_pem(certificate.to_pem().as_bytes())?);
    }
    Ok(roots)
}

/// Sends a file of `total` bytes and completes the upload. Returns the file's SHA-256 in hex.
async fn send_parts(
    upload: &mut dyn MultipartUpload,
    mut source: &File,
    total: u64,
    parts_max: usize,
    progress: &mut Progress,
) -> Result<String, Failure> {
    let part_bytes = PART_BYTES_MIN.max(total.div_ceil(PARTS_MAX));
    let (mut digest, mut in_flight) = (Sha256::new(), JoinSet::new());
    let (mut read, mut sent) = (0, 0);
    loop {
        while read < total && in_flight.len() < parts_max {
            let bytes = part_bytes.min(total - read);
            let mut part = vec![0; usize::try_from(bytes)?];
            source.read_exact(&mut part)?;
            digest.update(&part);
            read += bytes;
            let request = upload.put_part(part.into());
            in_flight.spawn(async move { request.await.map(|()| bytes) });
        }
        let Some(result) = in_flight.join_next().await else { break };
        sent += result??;
        progress(sent, total);
    }
    upload.complete().await?;
    Ok(digest.finalize().iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Fails on SIGTERM or SIGINT. From the first call on, these signals no longer kill the process.
async fn until_signal<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    tokio::select! {
        result = work => result,
        _ = terminate.recv() => Err("stopped by SIGTERM".into()),
        _ = interrupt.recv() => Err("stopped by SIGINT".into()),
    }
}

fn warn(text: &str) {
    // A closed stderr must not fail a backup.
    let _ = writeln!(io::stderr(), "warning: {text}");
}

#[cfg(test)]
mod tests {
    #[test]
    fn error_loses_the_echoed_token() {
        let cause = "400 Bad Request: <?xml version=\"1.0\"?>\n<Error><Code>ExpiredToken</Code>\
                     <Message>It expired.</Message><Token-0>secret</Token-0></Error>";
        assert_eq!(
            super::without_details(cause.into()),
            "400 Bad Request: ExpiredToken: It expired."
        );
    }
}
