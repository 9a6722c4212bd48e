//! A [`Folder`](super::Folder) in an object store.

use std::error::Error;
use std::path::Path;

use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path as ObjectPath;
use object_store::{GetOptions, GetRange, MultipartUpload, ObjectStoreExt as _, ObjectStoreScheme};

use super::object::{Failure, Object, existing};
use super::retry::{NoProgress, find_cause};
use super::{Entries, FileEntry, LocalFile, LocationError, Progress, StoreRefusal};

pub(super) struct Bucket {
    url: String,
    prefix: Object,
}

impl Bucket {
    pub(super) fn open(url: &str) -> Result<Self, LocationError> {
        Ok(Self { url: url.trim_end_matches('/').to_owned(), prefix: Object::open(url)? })
    }

    pub(super) fn open_target(url: &str) -> Result<Self, LocationError> {
        Ok(Self { url: url.trim_end_matches('/').to_owned(), prefix: Object::open_target(url)? })
    }

    pub(super) async fn entries(&self) -> Result<Entries, LocationError> {
        let listed = self.prefix.store.list_with_delimiter(Some(&self.prefix.path)).await;
        let listed = listed.map_err(|cause| self.failed("list", "", &cause))?;
        let files = listed.objects.iter().filter_map(|object| {
            let modified_ms = object.last_modified.timestamp_millis();
            Some(FileEntry {
                name: object.location.filename()?.to_owned(),
                size_bytes: object.size,
                modified_ms,
                // S3 and Azure round down to a second.
                stored_by_ms: modified_ms + if modified_ms % 1000 == 0 { 999 } else { 0 },
            })
        });
        let folders = listed.common_prefixes.iter().filter_map(ObjectPath::filename);
        Ok(Entries { files: files.collect(), folders: folders.map(str::to_owned).collect() })
    }

    /// Returns the segments of this prefix and of an object in the same bucket.
    pub(super) fn segments_with(&self, url: &str) -> Option<(Vec<String>, Vec<String>)> {
        let ((bucket, own), (other_bucket, other)) = (split(&self.url)?, split(url)?);
        (bucket == other_bucket).then_some((own, other))
    }

    pub(super) async fn list(
        &self,
        subfolder: &str,
        after: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), LocationError> {
        let prefix = self.path(subfolder)?;
        let mut objects = if after.is_empty() {
            self.prefix.store.list(Some(&prefix))
        } else {
            let offset = self.path(&format!("{subfolder}/{after}"))?;
            self.prefix.store.list_with_offset(Some(&prefix), &offset)
        };
        let start = format!("{prefix}/");
        while let Some(object) = objects.next().await {
            let object = object.map_err(|cause| self.failed("list", subfolder, &cause))?;
            object.location.as_ref().strip_prefix(&start).into_iter().for_each(&mut *found);
        }
        Ok(())
    }

    pub(super) async fn subfolders(
        &self,
        subfolder: &str,
        found: &mut dyn FnMut(&str),
    ) -> Result<(), LocationError> {
        let listed = self.prefix.store.list_with_delimiter(Some(&self.path(subfolder)?)).await;
        let listed = listed.map_err(|cause| self.failed("list", subfolder, &cause))?;
        listed.common_prefixes.iter().filter_map(ObjectPath::filename).for_each(found);
        Ok(())
    }

    pub(super) async fn size(&self, name: &str) -> Result<Option<u64>, LocationError> {
        let object = existing(self.prefix.store.head(&self.path(name)?).await);
        Ok(object.map_err(|cause| self.failed("read", name, &cause))?.map(|object| object.size))
    }

    pub(super) async fn get(
        &self,
        name: &str,
        offset: u64,
        bytes_max: u64,
    ) -> Result<Option<Bytes>, LocationError> {
        let failed = |cause: object_store::Error| self.failed("download", name, &cause);
        let range = (offset > 0).then_some(GetRange::Offset(offset));
        let options = GetOptions { range, ..GetOptions::default() };
        let response = self.prefix.store.get_opts(&self.path(name)?, options).await;
        let Some(response) = existing(response).map_err(failed)? else { return Ok(None) };
        let length = response.meta.size.saturating_sub(offset).min(bytes_max) as usize;
        let (mut parts, mut bytes) = (response.into_stream(), Vec::with_capacity(length));
        while let Some(part) = parts.try_next().await.map_err(failed)? {
            let missing = length - bytes.len();
            bytes.extend_from_slice(&part[..part.len().min(missing)]);
            if part.len() > missing {
                break;
            }
        }
        Ok(Some(bytes.into()))
    }

    pub(super) async fn fetch(
        &self,
        name: &str,
        progress: &mut Progress,
    ) -> Result<LocalFile, LocationError> {
        let file = LocalFile::unnamed()?;
        let done = self.prefix.download(&self.path(name)?, file.path(), progress).await;
        done.map_err(|cause| self.failed("download", name, &*cause))?;
        Ok(file)
    }

    pub(super) async fn put(&self, name: &str, bytes: Bytes) -> Result<(), LocationError> {
        let done = self.prefix.store.put(&self.path(name)?, bytes.into()).await;
        done.map(drop).map_err(|cause| self.failed("upload to", name, &cause))
    }

    pub(super) async fn put_file(&self, name: &str, file: &Path) -> Result<(), LocationError> {
        let finish = async |upload: &mut dyn MultipartUpload, _: &[u8]| {
            upload.complete().await.map_err(Failure::from)
        };
        // One part at a time keeps the archiver small.
        let done = self.prefix.send_file(&self.path(name)?, file, 1, &mut |_, _| {}, finish).await;
        done.map(drop).map_err(|cause| self.failed("upload to", name, &*cause))
    }

    pub(super) async fn delete(&self, names: Vec<String>) -> Result<(), LocationError> {
        let paths: Vec<_> = names.iter().map(|name| self.path(name)).collect::<Result<_, _>>()?;
        let mut results = self.prefix.store.delete_stream(stream::iter(paths).map(Ok).boxed());
        let mut first_failure = None;
        while let Some(result) = results.next().await {
            let Err(cause) = existing(result) else { continue };
            let has_stalled = find_cause::<NoProgress>(&cause).is_some();
            first_failure.get_or_insert(cause);
            if has_stalled {
                break;
            }
        }
        first_failure.map_or(Ok(()), |cause| Err(self.failed("delete in", "", &cause)))
    }

    pub(super) async fn check_deletable(&self, probes: Vec<String>) -> Result<(), LocationError> {
        match self.delete(probes).await {
            Err(LocationError::Refused { action, url, reason, refusal: StoreRefusal::Denied }) => {
                let reason = format!("the credentials may not delete; grant that right ({reason})");
                Err(LocationError::Refused { action, url, reason, refusal: StoreRefusal::Denied })
            }
            _ => Ok(()),
        }
    }

    fn path(&self, name: &str) -> Result<ObjectPath, LocationError> {
        let mut segments: Vec<&str> = self.prefix.path.as_ref().split('/').collect();
        let mut rest = name;
        while let Some(after) = rest.strip_prefix("../")
            && segments.pop().is_some()
        {
            rest = after;
        }
        segments.push(rest);
        ObjectPath::parse(segments.join("/")).map_err(|cause| self.failed("open", name, &cause))
    }

    fn failed(
        &self,
        action: &'static str,
        name: &str,
        cause: &(dyn Error + 'static),
    ) -> LocationError {
        self.prefix.error(action, &format!("{}/{name}", self.url), cause, "")
    }
}

/// Returns the part of an URL that names the bucket, and the segments of the path in that bucket.
fn split(url: &str) -> Option<(String, Vec<String>)> {
    let url = url::Url::parse(url).ok()?;
    let (_, path) = ObjectStoreScheme::parse(&url).ok()?;
    let segments: Vec<String> = path.as_ref().split('/').map(str::to_owned).collect();
    // The path of an `https` URL may begin with the bucket.
    let all: Vec<&str> = url.path_segments()?.filter(|segment| !segment.is_empty()).collect();
    let bucket = all[..all.len().checked_sub(segments.len())?].join("/");
    Some((format!("{}/{bucket}", &url[..url::Position::BeforePath]), segments))
}
