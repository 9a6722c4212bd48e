//! Uploads, downloads and deletes snapshots in S3, Google Cloud Storage and Azure.
//!
//! A save checks that its name is free, before and after it sends the parts. That leaves a moment in which two saves
//! could both complete their uploads. Each store needs its own guard for that moment:
//!
//! | store | guard |
//! |---|---|
//! | S3 | The completion has the condition `If-None-Match: *`. Some compatible servers ignore it. |
//! | Azure | A completion discards the parts of all other uploads, which then fail. |
//! | Google | A completion takes no condition, so the save first claims the name by writing its manifest with one. |
//!
//! A claim fails if the manifest has changed since the save began. So only a save that begins and ends within the
//! completion of another save could replace that snapshot.
//!
//! A response can be lost after its write. The retry then meets its own object, and fails by a guard or by a write-once
//! rule. So a failed write counts as done if the stored object has exactly the bytes that were sent.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::str::FromStr;
use std::sync::Once;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256, digest};
use http::StatusCode;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::path::Path as ObjectPath;
use object_store::{
    BackoffConfig, Certificate, MultipartUpload, ObjectMeta, ObjectStore, ObjectStoreExt as _,
    ObjectStoreScheme, PutMode, RetryConfig, RetryError, UpdateVersion,
};
use quorate_base::text::root_cause;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;

use super::client::Connector;
use super::retry::{ErrorResponse, NoProgress, PATIENCE, find_cause};
use super::upload::{FailedManifest, ManifestRead, SnapshotObject, is_uploaded};
use super::variables::{self, AZURE, GCS, Provider, S3};
use super::{LocationError, Manifest, Progress, Retries, StoreRefusal, manifest};

const PART_BYTES_MIN: u64 = 8 << 20;
/// The limit of S3 for one upload.
const PARTS_MAX: u64 = 10_000;
const PARTS_IN_FLIGHT: usize = 4;
/// How often one download may break and resume. Each response must bring new bytes, so this only ends an absurd case.
const RESUMES_MAX: usize = 10_000;
const RESUME_PAUSE_MAX: Duration = Duration::from_millis(500);
/// Shorter than the 30 s between SIGTERM and SIGKILL in Kubernetes.
const ABORT_TIMEOUT: Duration = Duration::from_secs(20);

const FORMS: &str = "use s3://BUCKET/NAME, gs://BUCKET/NAME or az://CONTAINER/NAME";

pub(super) type Failure = Box<dyn Error>;

pub(super) async fn put(
    url: &str,
    file: &Path,
    manifest: &Manifest,
    retries: Retries,
    progress: &mut Progress,
) -> Result<(), LocationError> {
    let object = Object::open_with(url, true)?;
    let failed = |cause: Failure, remedy| match cause.is::<NameTaken>() {
        true => LocationError::Exists(url.to_owned()),
        false => object.error("upload to", url, &*cause, remedy),
    };
    // This first request is a HEAD, whose response has a status but no body with a reason. So add a general remedy.
    let claim = object.prepare().await;
    let claim =
        claim.map_err(|cause| failed(cause, "; check endpoint, bucket, region and credentials"))?;
    object.upload(file, manifest, retries, claim, progress).await.map_err(|cause| failed(cause, ""))
}

pub(super) async fn get(
    url: &str,
    file: &Path,
    progress: &mut Progress,
) -> Result<(), LocationError> {
    let object = Object::open(url)?;
    let result = object.download(&object.path, file, progress).await;
    result.map_err(|cause| object.error("download", url, &*cause, ""))
}

/// Deletes a snapshot and its manifest. A snapshot that does not exist counts as deleted, unless its bucket is missing.
pub(super) async fn delete(url: &str) -> Result<(), LocationError> {
    let object = Object::open(url)?;
    // Releases up to 0.3 have escaped some characters in the name of the manifest.
    let escaped = ObjectPath::from(object.manifest_path().as_ref());
    // The manifest goes last, so that a snapshot whose deletion is refused or killed keeps its owner.
    let mut paths = vec![object.path.clone(), object.manifest_path(), escaped];
    paths.dedup();
    for path in &paths {
        let deleted = object.delete(path).await;
        deleted.map_err(|cause| object.error("delete", url, &cause, ""))?;
    }
    Ok(())
}

fn cannot_open(url: &str, reason: String) -> LocationError {
    LocationError::Object { action: "open", url: url.to_owned(), reason }
}

/// Returns `None` for a missing object. A missing bucket stays an error.
pub(super) fn existing<T>(result: object_store::Result<T>) -> object_store::Result<Option<T>> {
    match result {
        Err(cause @ object_store::Error::NotFound { .. })
            if refusal(&cause) != Some(StoreRefusal::NoBucket) =>
        {
            Ok(None)
        }
        result => result.map(Some),
    }
}

/// Classifies an error by its variant, and by the HTTP status and the error code of its response.
fn refusal(cause: &(dyn Error + 'static)) -> Option<StoreRefusal> {
    use object_store::Error::{PermissionDenied, Unauthenticated};

    let (status, body) = match (find_cause::<ErrorResponse>(cause), find_cause::<RetryError>(cause))
    {
        (Some(response), _) => (Some(response.status), Some(response.body.as_str())),
        (None, Some(request)) => (request.status(), request.body()),
        (None, None) => (None, None),
    };
    let code = match body {
        Some(body) => text_between(body, "<Code>", '<').map(str::to_owned),
        // S3 and Azure delete in batches. The code for a single object exists only in the text of a private type.
        None => text_between(&root_cause(cause), "(code: ", ')').map(str::to_owned),
    };
    // A refused request for credentials has only the status, and some refused deletions have only the variant.
    let is_denied = matches!(status, Some(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN))
        || matches!(find_cause(cause), Some(PermissionDenied { .. } | Unauthenticated { .. }));
    match code.as_deref() {
        Some("NoSuchKey" | "BlobNotFound") => Some(StoreRefusal::NoObject),
        Some("NoSuchBucket" | "ContainerNotFound") => Some(StoreRefusal::NoBucket),
        Some("InvalidObjectState" | "BlobArchived" | "BlobBeingRehydrated") => {
            Some(StoreRefusal::Offline)
        }
        Some("QuotaExceeded" | "XMinioAdminBucketQuotaExceeded") => Some(StoreRefusal::Full),
        Some("AccessDenied" | "401" | "403") => Some(StoreRefusal::Denied),
        _ if status == Some(StatusCode::INSUFFICIENT_STORAGE) => Some(StoreRefusal::Full),
        _ => is_denied.then_some(StoreRefusal::Denied),
    }
}

fn text_between<'a>(text: &'a str, start: &str, end: char) -> Option<&'a str> {
    text.split_once(start)?.1.split(end).next()
}

#[derive(Debug, thiserror::Error)]
#[error("the name is taken")]
struct NameTaken;

/// Turns the failed condition of a write into [`NameTaken`].
fn name_taken(cause: object_store::Error) -> Failure {
    match cause {
        object_store::Error::Precondition { .. } | object_store::Error::AlreadyExists { .. } => {
            NameTaken.into()
        }
        cause => cause.into(),
    }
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
        Self::open_with(url, false)
    }

    /// Opens a prefix, which may be a whole bucket.
    pub(super) fn open_target(url: &str) -> Result<Self, LocationError> {
        Self::build(url, false).map_err(|cause| cannot_open(url, root_cause(&*cause)))
    }

    fn open_with(url: &str, never_replaces: bool) -> Result<Self, LocationError> {
        let object = Self::build(url, never_replaces);
        let object = object.map_err(|cause| cannot_open(url, root_cause(&*cause)))?;
        if object.path.as_ref().is_empty() {
            return Err(cannot_open(url, format!("the bucket or the name is invalid; {FORMS}")));
        }
        Ok(object)
    }

    fn build(url: &str, never_replaces: bool) -> Result<Self, Failure> {
        let parsed = url::Url::parse(url).map_err(|cause| format!("{cause}; {FORMS}"))?;
        let (scheme, path) =
            ObjectStoreScheme::parse(&parsed).map_err(|cause| format!("{cause}; {FORMS}"))?;
        if !parsed.host_str().is_some_and(variables::is_name) {
            return Err(format!("the bucket or the name is invalid; {FORMS}").into());
        }
        // Our client repeats failed requests. These settings only govern how the library resumes a broken download.
        let retry = RetryConfig {
            backoff: BackoffConfig { max_backoff: RESUME_PAUSE_MAX, ..BackoffConfig::default() },
            max_retries: RESUMES_MAX,
            retry_timeout: Duration::MAX,
        };
        // The builders have the same methods, but no common trait.
        macro_rules! build {
            ($builder:expr, $provider:expr) => {{
                let (options, mut connector) = configure(&$provider)?;
                connector.never_replaces = never_replaces && $provider.prefix == S3.prefix;
                let mut builder = $builder.with_url(url).with_retry(retry);
                for (key, value) in options {
                    builder = builder.with_config(key, value);
                }
                let store = Box::new(builder.with_http_connector(connector).build()?);
                Ok(Self { store, path, prefix: $provider.prefix })
            }};
        }
        match scheme {
            ObjectStoreScheme::AmazonS3 => build!(AmazonS3Builder::new(), S3),
            // Google's batches use its JSON API, which compatible servers may lack, and whose results have no error code.
            ObjectStoreScheme::GoogleCloudStorage => {
                build!(GoogleCloudStorageBuilder::new().with_disable_bulk_delete(true), GCS)
            }
            ObjectStoreScheme::MicrosoftAzure => build!(MicrosoftAzureBuilder::new(), AZURE),
            _ => Err(format!("the URL names no object store; {FORMS}").into()),
        }
    }

    fn manifest_path(&self) -> ObjectPath {
        let path = ObjectPath::parse(format!("{}{}", self.path, manifest::SUFFIX));
        path.expect("a suffix keeps a path valid")
    }

    /// Uploads a file, with `parts_max` parts in memory.
    ///
    /// `finish` takes the upload and the file's SHA-256, and completes the upload.
    pub(super) async fn send_file<T>(
        &self,
        path: &ObjectPath,
        file: &Path,
        parts_max: usize,
        progress: &mut Progress,
        finish: impl AsyncFnOnce(&mut dyn MultipartUpload, &[u8]) -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let source = File::open(file)?;
        let total = source.metadata()?.len();
        let mut upload = self.store.put_multipart(path).await?;
        let sent = until_signal(async {
            let digest = send_parts(&mut *upload, &source, total, parts_max, progress).await?;
            finish(&mut *upload, &digest).await
        });
        let sent = sent.await;
        // A store keeps and bills the parts of an unfinished upload, but does not list them as objects.
        if sent.is_err()
            && !matches!(tokio::time::timeout(ABORT_TIMEOUT, upload.abort()).await, Ok(Ok(())))
        {
            warn("the upload could not be aborted; its parts may remain in the bucket");
        }
        sent
    }

    /// Checks that the name is free. Returns the condition for the manifest, if the manifest must claim the name.
    async fn prepare(&self) -> Result<Option<PutMode>, Failure> {
        let mut claim = None;
        if self.prefix == GCS.prefix {
            // A manifest without its snapshot is the leftover of a killed save. Claim the name by replacing exactly
            // that version, or the leftover would block the name for good.
            claim = Some(match existing(self.store.head(&self.manifest_path()).await)? {
                Some(ObjectMeta { e_tag, version, .. }) => {
                    PutMode::Update(UpdateVersion { e_tag, version })
                }
                None => PutMode::Create,
            });
        }
        self.check_free().await.map(|()| claim)
    }

    async fn check_free(&self) -> Result<(), Failure> {
        existing(self.store.head(&self.path).await)?.map_or(Ok(()), |_| Err(NameTaken.into()))
    }

    /// Stores a snapshot and its manifest. The top of this file tells why no other snapshot is replaced.
    async fn upload(
        &self,
        file: &Path,
        manifest: &Manifest,
        retries: Retries,
        claim: Option<PutMode>,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        let finish = async |upload: &mut dyn MultipartUpload, digest: &[u8]| {
            let text = manifest.encode(file, digest)?;
            self.check_free().await?;
            let is_claimed = claim.is_some();
            if let Some(claim) = claim {
                self.put_manifest(&text, claim).await.map_err(name_taken)?;
            }
            if let Err(cause) = upload.complete().await
                && !is_uploaded(self, fs::metadata(file)?.len(), digest, is_claimed).await
            {
                return Err(name_taken(cause));
            }
            Ok((!is_claimed).then(|| (text, digest.to_vec())))
        };
        let unwritten = self.send_file(&self.path, file, PARTS_IN_FLIGHT, progress, finish).await?;
        let Some((text, digest)) = unwritten else { return Ok(()) };
        let write = || self.put_manifest(&text, PutMode::Overwrite);
        let written = match until_signal(async { Ok(write().await) }).await {
            Ok(written) => written,
            // The snapshot is stored, and only its manifest is missing. Try once more despite the signal: if the whole
            // cluster is being deleted, this is its last snapshot, and `resume` needs the owner in the manifest.
            Err(signal) => {
                let _ = tokio::time::timeout(ABORT_TIMEOUT, write()).await;
                return Err(signal);
            }
        };
        let Err(cause) = written else { return Ok(()) };
        let is_denied = refusal(&cause) == Some(StoreRefusal::Denied);
        let failed = FailedManifest { manifest, text: &text, sha256: &digest, is_denied, retries };
        if failed.recover(self).await { Ok(()) } else { Err(cause.into()) }
    }

    async fn put_manifest(&self, text: &str, mode: PutMode) -> object_store::Result<()> {
        let path = self.manifest_path();
        let sha256 = digest(&SHA256, text.as_bytes());
        match self.store.put_opts(&path, text.to_owned().into(), mode.into()).await {
            Err(cause) if !self.holds(&path, text.len() as u64, sha256.as_ref()).await => {
                Err(cause)
            }
            _ => Ok(()),
        }
    }

    /// Deletes an object. A missing object is no error, but a missing bucket is.
    async fn delete(&self, path: &ObjectPath) -> object_store::Result<()> {
        if existing(self.store.delete(path).await)?.is_some() {
            return Ok(());
        }
        // Azure deletes in batches, whose results lack the error code. The response to a read has that code.
        match self.store.get(path).await {
            Err(cause) if refusal(&cause) == Some(StoreRefusal::NoBucket) => Err(cause),
            _ => Ok(()),
        }
    }

    /// Returns whether a download proves that an object has this content. An ETag is no digest in an encrypted bucket.
    async fn holds(&self, path: &ObjectPath, size_bytes: u64, sha256: &[u8]) -> bool {
        let compare = async {
            if self.store.head(path).await?.size != size_bytes {
                return Ok(false);
            }
            let mut parts = self.store.get(path).await?.into_stream();
            let mut found = Context::new(&SHA256);
            while let Some(part) = parts.try_next().await? {
                found.update(&part);
            }
            Ok::<_, object_store::Error>(found.finish().as_ref() == sha256)
        };
        compare.await.unwrap_or(false)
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

    /// Returns the error of a request. `fallback` is that of [`Object::explain`].
    pub(super) fn error(
        &self,
        action: &'static str,
        url: &str,
        cause: &(dyn Error + 'static),
        fallback: &str,
    ) -> LocationError {
        let url = url.to_owned();
        let reason = self.explain(cause, fallback);
        match refusal(cause) {
            Some(refusal) => LocationError::Refused { action, url, reason, refusal },
            None if find_cause::<NoProgress>(cause).is_some() => {
                LocationError::Outage { action, url, reason }
            }
            // Only a download writes to a local file.
            None if find_cause(cause).is_some_and(quorate_storage::fs::is_storage_full) => {
                LocationError::FullScratch { action, url, reason }
            }
            None => LocationError::Object { action, url, reason },
        }
    }

    /// Returns the cause of a failure, followed by its remedy if that is known, or else by `fallback`.
    fn explain(&self, cause: &(dyn Error + 'static), fallback: &str) -> String {
        let is_offline = refusal(cause) == Some(StoreRefusal::Offline);
        let no_progress = find_cause::<NoProgress>(cause);
        let (cause, prefix) = (without_details(root_cause(cause)), self.prefix);
        let cause = cause.trim_end_matches([':', ' ']);
        if is_offline {
            let command = match prefix == AZURE.prefix {
                true => "az storage blob set-tier",
                false => "aws s3api restore-object",
            };
            let cause = cause.trim_end_matches('.');
            format!("{cause}; the object is offline, so bring it back with `{command}`")
        } else if cause.contains("UnknownIssuer") {
            format!("{cause}; set {prefix}CA_BUNDLE to the certificate of the server's CA")
        } else if cause.contains("transfer stalled") {
            format!("{cause}; check the server and the network, or raise {prefix}TIMEOUT")
        } else if let Some(no_progress) = no_progress {
            let remedy = format!(
                "check the endpoint, the network and the credentials, or raise {prefix}TIMEOUT"
            );
            format!("{cause}; {no_progress}; {remedy}")
        } else if prefix == S3.prefix && cause.to_ascii_lowercase().contains("content-md5") {
            format!("{cause}; for a bucket with Object Lock, set AWS_CHECKSUM_ALGORITHM=sha256")
        } else {
            format!("{cause}{fallback}")
        }
    }
}

impl SnapshotObject for Object {
    async fn holds_snapshot(&self, size_bytes: u64, sha256: &[u8]) -> bool {
        self.holds(&self.path, size_bytes, sha256).await
    }

    async fn read_manifest(&self) -> ManifestRead {
        match existing(self.store.get(&self.manifest_path()).await) {
            Ok(Some(stored)) if stored.meta.size <= manifest::MANIFEST_BYTES_MAX => {
                stored.bytes().await.map_or(ManifestRead::Unknown, ManifestRead::Found)
            }
            Ok(None) => ManifestRead::Missing,
            Ok(Some(_)) | Err(_) => ManifestRead::Unknown,
        }
    }

    async fn resend_manifest(&self, text: &str) -> bool {
        let write = self.put_manifest(text, PutMode::Overwrite);
        matches!(tokio::time::timeout(ABORT_TIMEOUT, write).await, Ok(Ok(())))
    }

    async fn delete_snapshot(&self) -> bool {
        let delete = self.store.delete(&self.path);
        matches!(tokio::time::timeout(ABORT_TIMEOUT, delete).await, Ok(Ok(())))
    }

    fn warn(&self, text: &str) {
        warn(text);
    }
}

/// Shortens an XML error to its code and message. Its other elements may repeat the session token of the request.
pub(super) fn without_details(cause: String) -> String {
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
    let connector = Connector {
        stall_limit: settings.stall_limit,
        roots: roots.unwrap_or_default(),
        never_replaces: false,
    };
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

/// Sends a file of `total` bytes as the parts of an upload. Returns the file's SHA-256.
async fn send_parts(
    upload: &mut dyn MultipartUpload,
    mut source: &File,
    total: u64,
    parts_max: usize,
    progress: &mut Progress,
) -> Result<Vec<u8>, Failure> {
    let part_bytes = PART_BYTES_MIN.max(total.div_ceil(PARTS_MAX));
    let (mut digest, mut in_flight) = (Context::new(&SHA256), JoinSet::new());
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
    Ok(digest.finish().as_ref().to_vec())
}

/// Fails on SIGTERM or SIGINT. From the first call on, these signals no longer kill the process.
async fn until_signal<T>(work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let stop = next_stop_signal()?;
    let later_stop = next_stop_signal()?;
    // The steps after an upload do not listen for signals, so a signal must at least end their retries.
    static LISTENER: Once = Once::new();
    LISTENER.call_once(|| {
        tokio::spawn(async {
            later_stop.await;
            PATIENCE.record_stop();
        });
    });
    tokio::select! {
        result = work => result,
        name = stop => Err(format!("stopped by {name}").into()),
    }
}

/// Begins to listen for SIGTERM and SIGINT. The future returns the name of the first that arrives.
fn next_stop_signal() -> io::Result<impl Future<Output = &'static str>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => "SIGTERM",
            _ = interrupt.recv() => "SIGINT",
        }
    })
}

pub(super) fn warn(text: &str) {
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
