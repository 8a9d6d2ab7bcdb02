//! Keeps files outside of the cluster: in an S3 bucket, or in a directory that all nodes share.
//!
//! A [`StoreConfig`] configures a store. [`Store`] reads, writes, lists and deletes its objects. [`sealed`] packs files
//! into an encrypted archive that `age`, `zstd` and `tar` can open.

#[cfg(test)]
mod bucket_tests;
mod check;
mod config;
mod directory;
mod isolated;
pub mod sealed;
mod upload;

use std::{
    fs::File,
    io::{self, Write as _},
    ops::Range,
    path::Path as FilePath,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures::{TryStreamExt as _, future::BoxFuture, stream::BoxStream};
use object_store::{GetOptions, ObjectStore, ObjectStoreExt as _, path::Path};
use sha2::{Digest as _, Sha256};

use self::isolated::{Deadline, Isolated};
pub use self::{
    config::{Credentials, Setting, StoreConfig},
    isolated::Backend,
};

/// The timeout of all requests other than the transfer of a file or a stream.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a transfer may make no progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// How the description of a response with the status 403 begins.
const ACCESS_DENIED: &str = "access denied";
/// The description of a response with the status 401.
const UNAUTHENTICATED: &str = "the store does not accept these credentials";

#[derive(Clone, Debug, thiserror::Error)]
#[error("{location}: {reason}")]
pub struct StoreError {
    location: String,
    reason: String,
}

/// A call to a [`Store`]. It is boxed, so that its code is compiled here and not in each crate that awaits it.
pub type StoreFuture<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// The content of an object, as a stream of chunks.
pub type ChunkStream<'a> = BoxStream<'a, Result<Bytes, String>>;

/// An entry in a listing of objects.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The name, relative to the store's root.
    pub name: String,
    pub bytes: u64,
    /// When the object was written, in Unix milliseconds by the store's clock.
    pub modified_ms: u64,
}

/// Length and SHA-256 of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checksum {
    pub bytes: u64,
    pub sha256: [u8; 32],
}

/// A client of one object store. Calls never block the caller's thread, and time out if they stop making progress.
#[derive(Clone, Debug)]
pub struct Store {
    config: StoreConfig,
    backend: Arc<dyn Backend>,
}

impl Store {
    /// Validates the configuration and credentials, without network or disk access.
    pub fn open(config: &StoreConfig) -> Result<Self, String> {
        config.check()?;
        config.check_environment()?;
        Ok(Self::with_backend(Arc::new(Isolated), config))
    }

    /// A store on a custom backend. The configuration is not validated.
    pub fn with_backend(backend: Arc<dyn Backend>, config: &StoreConfig) -> Self {
        Self { config: config.clone(), backend }
    }

    /// Writes a small object.
    pub fn put(&self, name: &str, content: Bytes) -> StoreFuture<'_, ()> {
        let path = self.config.path(name);
        self.call(REQUEST_TIMEOUT, async move |objects, _| {
            objects.put(&path, content.into()).await.map(drop).map_err(describe_error)
        })
    }

    /// Uploads a file atomically. Returns the checksum of the bytes sent.
    ///
    /// # Errors
    /// The store is unreachable or rejects the request, or the file cannot be read.
    pub fn put_file(&self, name: &str, file: &FilePath) -> StoreFuture<'_, Checksum> {
        let file = file.to_owned();
        self.write(name, move || upload::file_chunks(&file))
    }

    /// Like [`Store::put_file`], for a stream of up to 97 GiB. Buffers at most 50 MiB.
    ///
    /// # Errors
    /// The store is unreachable or rejects the request, or `chunks` yields an error. No object is written then.
    ///
    /// `max_len` bounds the object's length, or is 0 if that is unknown. The object then cannot exceed 97 GiB.
    pub fn put_stream<'a>(&'a self, name: &str, chunks: ChunkStream<'a>, max_len: u64) -> StoreFuture<'a, Checksum> {
        let (feed, received) = upload::relay(chunks);
        let mut writing = self.write(name, move || Ok((received, max_len)));
        Box::pin(async move {
            tokio::select! {
                written = &mut writing => written,
                () = feed => writing.await,
            }
        })
    }

    /// Writes an object. `open` runs on the call's thread, and returns the content and its length (0 if unknown).
    fn write(
        &self,
        name: &str,
        open: impl FnOnce() -> Result<(ChunkStream<'static>, u64), String> + Send + 'static,
    ) -> StoreFuture<'_, Checksum> {
        let path = self.config.path(name);
        let root = self.config.directory();
        self.call(IDLE_TIMEOUT, async move |objects, deadline| {
            let (chunks, len) = open()?;
            let Some(root) = root else { return upload::send(&*objects, &path, chunks, len, &deadline).await };
            let written = directory::write(chunks, &root, &root.join(path.as_ref()), || deadline.extend(0)).await;
            written.map_err(|error| with_hint(&error))
        })
    }

    /// Reads a part of an object into memory. The range must not be empty, and must lie within the object.
    pub fn get_range(&self, name: &str, range: Range<u64>) -> StoreFuture<'_, Bytes> {
        let path = self.config.path(name);
        self.call(REQUEST_TIMEOUT, async move |objects, deadline| {
            let options = GetOptions { range: Some(range.clone().into()), ..GetOptions::default() };
            let parts = objects.get_opts(&path, options).await.map_err(describe_error)?.into_stream();
            let parts: Vec<Bytes> =
                parts.inspect_ok(|_| deadline.extend(0)).try_collect().await.map_err(describe_error)?;

            let content = Bytes::from(parts.concat());
            let is_complete = content.len() as u64 == range.end - range.start;
            is_complete.then_some(content).ok_or_else(|| format!("{path} is too short"))
        })
    }

    /// The size of an object, or `None` if it does not exist.
    pub fn size(&self, name: &str) -> StoreFuture<'_, Option<u64>> {
        let path = self.config.path(name);
        self.call(REQUEST_TIMEOUT, async move |objects, _| match objects.head(&path).await {
            Ok(meta) => Ok(Some(meta.size)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(describe_error(error)),
        })
    }

    /// Verifies a new object by reading it back. If its checksum differs from `sent`, the object is deleted so that it
    /// is not mistaken for a good copy.
    ///
    /// # Errors
    /// The object cannot be read, or differs.
    pub fn read_back(&self, name: &str, sent: Checksum) -> StoreFuture<'_, ()> {
        let reading = self.get_file(name, None);
        // Futures are lazy: nothing is deleted unless this is awaited below.
        let deleting = self.delete(name);
        Box::pin(async move {
            if reading.await? == sent {
                return Ok(());
            }

            // Report the mismatch even if the deletion fails.
            let _ = deleting.await;
            Err(self.error("the object read back differs from what was written"))
        })
    }

    /// Reads a small object. Returns `None` if it does not exist.
    pub fn get(&self, name: &str) -> StoreFuture<'_, Option<Bytes>> {
        let path = self.config.path(name);
        self.call(REQUEST_TIMEOUT, async move |objects, _| match objects.get(&path).await {
            Ok(found) => found.bytes().await.map(Some).map_err(describe_error),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(describe_error(error)),
        })
    }

    /// Downloads an object and returns its checksum. The content is written to `file`, or discarded if that is `None`.
    ///
    /// # Errors
    /// The store cannot be reached, or has no such object, or the file cannot be written.
    pub fn get_file(&self, name: &str, file: Option<&FilePath>) -> StoreFuture<'_, Checksum> {
        let path = self.config.path(name);
        let file = file.map(FilePath::to_owned);
        self.call(IDLE_TIMEOUT, async move |objects, deadline| {
            let mut parts = objects.get(&path).await.map_err(describe_error)?.into_stream();
            let write_error = |error: io::Error| format!("cannot write the downloaded file: {error}");
            let mut output = file.map(File::create).transpose().map_err(write_error)?;

            let mut checksum = Checksummer::default();
            while let Some(part) = parts.try_next().await.map_err(describe_error)? {
                deadline.extend(0);
                checksum.add(&part);
                if let Some(output) = &mut output {
                    output.write_all(&part).map_err(write_error)?;
                }
            }
            Ok(checksum.finish())
        })
    }

    /// All objects below a directory, sorted by name.
    pub fn list(&self, directory: &str) -> StoreFuture<'_, Vec<Object>> {
        let below = self.config.path(directory);
        let root = self.config.path("");
        self.call(REQUEST_TIMEOUT, async move |objects, deadline| {
            let listed = objects.list(Some(&below)).inspect_ok(|_| deadline.extend(0));
            let found: Vec<_> = match listed.try_collect().await {
                Err(object_store::Error::NotFound { .. }) => Vec::new(),
                found => found.map_err(describe_error)?,
            };

            let name =
                |path: &Path| Some(path.as_ref().strip_prefix(root.as_ref())?.trim_start_matches('/').to_owned());
            let mut found: Vec<_> = found
                .iter()
                .filter_map(|meta| {
                    let modified_ms = u64::try_from(meta.last_modified.timestamp_millis()).unwrap_or_default();
                    Some(Object { name: name(&meta.location)?, bytes: meta.size, modified_ms })
                })
                .collect();
            found.sort_by(|a, b| a.name.cmp(&b.name));
            Ok(found)
        })
    }

    /// The store's top-level directories, except for hidden ones and `lost+found`.
    pub fn directories(&self) -> StoreFuture<'_, Vec<String>> {
        let root = self.config.path("");
        self.call(REQUEST_TIMEOUT, async move |objects, _| {
            let found = match objects.list_with_delimiter(Some(&root)).await {
                Err(object_store::Error::NotFound { .. }) => Vec::new(),
                found => found.map_err(describe_error)?.common_prefixes,
            };

            let names = found.iter().filter_map(|path| path.filename().map(str::to_owned));
            Ok(names.filter(|name| name != "lost+found" && !name.starts_with('.')).collect())
        })
    }

    /// Whether the store is a directory that lacks this subdirectory, which suggests that its file system is not
    /// mounted.
    pub fn lacks_directory(&self, name: &str) -> StoreFuture<'_, bool> {
        let Some(path) = self.config.directory().map(|root| root.join(name)) else {
            return Box::pin(async { Ok(false) });
        };
        self.call(REQUEST_TIMEOUT, async move |_, _| {
            path.try_exists().map(|exists| !exists).map_err(|error| error.to_string())
        })
    }

    /// If the store is a directory, restricts this subdirectory to its owner and group.
    ///
    /// # Errors
    /// The subdirectory is missing, or needs a change but belongs to another Unix user.
    pub fn restrict_directory(&self, name: &str) -> StoreFuture<'_, ()> {
        let Some(path) = self.config.directory().map(|root| root.join(name)) else {
            return Box::pin(async { Ok(()) });
        };
        self.call(REQUEST_TIMEOUT, async move |_, _| {
            directory::restrict(&path)
                .map_err(|error| format!("cannot restrict the permissions of {}: {error}", path.display()))
        })
    }

    /// Deletes an object. Succeeds if it does not exist.
    pub fn delete(&self, name: &str) -> StoreFuture<'_, ()> {
        let path = self.config.path(name);
        self.call(REQUEST_TIMEOUT, async move |objects, _| match objects.delete(&path).await {
            Err(object_store::Error::NotFound { .. }) | Ok(()) => Ok(()),
            Err(error) => Err(describe_error(error)),
        })
    }

    /// Runs a call on the backend. All access to `object_store` or the store's file system must go through here.
    fn call<T, F>(
        &self,
        idle: Duration,
        call: impl FnOnce(Box<dyn ObjectStore>, Deadline) -> F + Send + 'static,
    ) -> StoreFuture<'_, T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let Self { config, backend } = self.clone();
        let call = move |deadline| async move {
            call(backend.open(&config)?, deadline).await.inspect_err(|reason| {
                // The credentials may have been revoked, or the machine may have another role by now.
                if reason.starts_with(ACCESS_DENIED) || reason == UNAUTHENTICATED {
                    config.forget_credentials();
                }
            })
        };
        Box::pin(async move { isolated::run(&*self.backend, idle, call).await.map_err(|reason| self.error(&reason)) })
    }

    fn error(&self, reason: &str) -> StoreError {
        StoreError { location: self.config.to.clone(), reason: self.config.redact(reason) }
    }
}

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn describe_error(error: object_store::Error) -> String {
    match &error {
        object_store::Error::NotFound { path, .. } => format!("{path} does not exist"),
        object_store::Error::PermissionDenied { .. } => format!("{ACCESS_DENIED}: {}", root_cause(&error)),
        object_store::Error::Unauthenticated { .. } => UNAUTHENTICATED.to_owned(),
        error => with_hint(error),
    }
}

/// The root cause of an error, with a hint if a known setting fixes it.
fn with_hint(error: &dyn std::error::Error) -> String {
    let cause = root_cause(error);
    let advice = if cause.contains("Read-only file system") {
        "; under systemd, the unit needs the directory in ReadWritePaths"
    } else if cause.contains("Object Lock") {
        "; add checksum_algorithm = \"sha256\" to the settings"
    } else {
        ""
    };
    cause + advice
}

/// The message of the innermost error, on one line. The outer errors only repeat it.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string().lines().collect::<Vec<_>>().join(" ")
}

#[derive(Default)]
struct Checksummer {
    bytes: u64,
    hash: Sha256,
}

impl Checksummer {
    fn add(&mut self, part: &[u8]) {
        self.bytes += part.len() as u64;
        self.hash.update(part);
    }

    fn finish(self) -> Checksum {
        Checksum { bytes: self.bytes, sha256: self.hash.finalize().into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_closed_directory_stays_open_to_its_group() {
        use std::{fs, os::unix::fs::PermissionsExt as _};

        let dir = tempfile::tempdir().unwrap();
        let to = format!("file://{}", dir.path().display());
        let below = dir.path().join("a");
        fs::create_dir(&below).unwrap();
        fs::set_permissions(&below, fs::Permissions::from_mode(0o775)).unwrap();
        Store::open(&StoreConfig { to, ..StoreConfig::default() }).unwrap().restrict_directory("a").await.unwrap();
        assert_eq!(fs::metadata(below).unwrap().permissions().mode() & 0o777, 0o770);
    }

    #[tokio::test]
    async fn a_directory_keeps_objects() {
        let dir = tempfile::tempdir().unwrap();
        let to = format!("file://{}", dir.path().display());
        let store = Store::open(&StoreConfig { to, ..StoreConfig::default() }).unwrap();
        assert_eq!(store.get("a/alive").await.unwrap(), None);
        assert_eq!(store.list("a").await.unwrap(), []);
        store.put("a/alive", Bytes::from_static(b"now")).await.unwrap();
        store.put("b/other", Bytes::new()).await.unwrap();
        assert_eq!(store.get("a/alive").await.unwrap().as_deref(), Some(&b"now"[..]));
        let large = dir.path().join("large");
        let back = dir.path().join("back");
        std::fs::write(&large, vec![7; (1 << 20) + 3]).unwrap();
        let sent = store.put_file("a/0/large", &large).await.unwrap();
        assert_eq!(store.get_file("a/0/large", Some(&back)).await.unwrap(), sent);
        assert_eq!(std::fs::read(back).unwrap(), std::fs::read(large).unwrap());
        let names: Vec<_> =
            store.list("a").await.unwrap().into_iter().map(|object| (object.name, object.bytes)).collect();
        assert_eq!(names, [("a/0/large".to_owned(), sent.bytes), ("a/alive".to_owned(), 3)]);
        assert_eq!(store.get_range("a/alive", 1..3).await.unwrap(), "ow");
        assert!(store.get_range("a/alive", 1..4).await.is_err());
        assert_eq!((store.size("a/alive").await.unwrap(), store.size("a/none").await.unwrap()), (Some(3), None));
        store.read_back("a/0/large", sent).await.unwrap();
        assert!(store.read_back("a/alive", sent).await.is_err() && store.size("a/alive").await.unwrap().is_none());
        store.delete("a/alive").await.unwrap();
        assert_eq!(store.list("a").await.unwrap().len(), 1);
        assert!(store.get_file("a/none", None).await.unwrap_err().to_string().contains("does not exist"));
    }
}
