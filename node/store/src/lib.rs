//! Keeps files outside of the cluster: in an S3 bucket, or in a directory that all nodes share.
//!
//! A [`Place`] is what the configuration says. [`Store`] reads, writes, lists and deletes objects there. [`sealed`] makes one
//! encrypted file of several, which opens with `age`, `zstd` and `tar`.

mod directory;
mod isolated;
mod place;
pub mod sealed;

use std::{
    fs::File,
    io::{self, Read as _, Write as _},
    path::Path as FilePath,
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, future::BoxFuture, stream};
use object_store::{ObjectStore, ObjectStoreExt as _, path::Path};
use sha2::{Digest as _, Sha256};

use self::isolated::Deadline;
pub use self::place::{Credentials, Place, Setting};

/// Files up to this size are one request. Larger ones are sent in parts of this size, or of more if there were too many.
const PART: u64 = 10 << 20;
/// The most parts of one object, for S3.
const MOST_PARTS: u64 = 10_000;
/// How many parts are sent at once.
const AT_ONCE: usize = 4;
/// How long a small request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a transfer may make no progress.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Debug, thiserror::Error)]
#[error("{place}: {why}")]
pub struct StoreError {
    place: String,
    why: String,
}

/// A call of a [`Store`]. It is boxed, so that its code is compiled here and not in each crate that awaits it.
pub type Call<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// An object, as a list shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// Its name below the place.
    pub name: String,
    pub bytes: u64,
}

/// Length and SHA-256 of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sum {
    pub bytes: u64,
    pub sha256: [u8; 32],
}

/// The objects of one place. No call blocks its caller's thread, or takes longer than the store makes progress.
#[derive(Clone, Debug)]
pub struct Store {
    place: Place,
}

impl Store {
    /// Checks the settings and the credentials of a place. This asks neither the network nor the disk.
    ///
    /// # Errors
    /// The wrong field, and what was expected.
    pub fn open(place: &Place) -> Result<Self, String> {
        place.check()?;
        place.check_environment()?;
        Ok(Self { place: place.clone() })
    }

    /// Writes a small object.
    pub fn put(&self, name: &str, content: Bytes) -> Call<'_, ()> {
        let path = self.place.path(name);
        self.call(REQUEST_TIMEOUT, async move |objects, _| {
            objects.put(&path, content.into()).await.map(drop).map_err(failed)
        })
    }

    /// Writes a file as an object. Nobody sees the object before it is whole. Returns what was sent.
    ///
    /// # Errors
    /// The store cannot be reached, or refuses, or the file cannot be read.
    pub fn put_file(&self, name: &str, file: &FilePath) -> Call<'_, Sum> {
        let (path, file, root) = (self.place.path(name), file.to_owned(), self.place.directory());
        self.call(IDLE_TIMEOUT, async move |objects, deadline| match root {
            Some(root) => directory::copy(&file, &root, &root.join(path.as_ref()), || deadline.extend(0))
                .map_err(|error| explained(&error)),
            None => upload(&*objects, &path, &file, &deadline).await,
        })
    }

    /// Reads a small object; `None` if there is none.
    pub fn get(&self, name: &str) -> Call<'_, Option<Bytes>> {
        let path = self.place.path(name);
        self.call(REQUEST_TIMEOUT, async move |objects, _| match objects.get(&path).await {
            Ok(found) => found.bytes().await.map(Some).map_err(failed),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(failed(error)),
        })
    }

    /// Reads an object, and writes it to a new file if one is named. Returns what was read.
    ///
    /// # Errors
    /// The store cannot be reached, or has no such object, or the file cannot be written.
    pub fn get_file(&self, name: &str, file: Option<&FilePath>) -> Call<'_, Sum> {
        let (path, file) = (self.place.path(name), file.map(FilePath::to_owned));
        self.call(IDLE_TIMEOUT, async move |objects, deadline| {
            let mut parts = objects.get(&path).await.map_err(failed)?.into_stream();
            let unwritten = |error: io::Error| format!("cannot write the downloaded file: {error}");
            let (mut output, mut sum) =
                (file.map(File::create).transpose().map_err(unwritten)?, Checksummer::default());
            while let Some(part) = parts.try_next().await.map_err(failed)? {
                deadline.extend(0);
                sum.add(&part);
                output.iter_mut().try_for_each(|output| output.write_all(&part)).map_err(unwritten)?;
            }
            Ok(sum.end())
        })
    }

    /// All objects below a directory, in the order of their names.
    pub fn list(&self, directory: &str) -> Call<'_, Vec<Object>> {
        let (below, root) = (self.place.path(directory), self.place.path(""));
        self.call(REQUEST_TIMEOUT, async move |objects, deadline| {
            let listed = objects.list(Some(&below)).inspect_ok(|_| deadline.extend(0));
            let found: Vec<_> = match listed.try_collect().await {
                Err(object_store::Error::NotFound { .. }) => Vec::new(),
                found => found.map_err(failed)?,
            };
            let name =
                |path: &Path| Some(path.as_ref().strip_prefix(root.as_ref())?.trim_start_matches('/').to_owned());
            let mut found: Vec<_> = found
                .iter()
                .filter_map(|meta| Some(Object { name: name(&meta.location)?, bytes: meta.size }))
                .collect();
            found.sort_by(|one, other| one.name.cmp(&other.name));
            Ok(found)
        })
    }

    /// The directories at the top of the place. Those that file systems keep for themselves are left out.
    pub fn directories(&self) -> Call<'_, Vec<String>> {
        let root = self.place.path("");
        self.call(REQUEST_TIMEOUT, async move |objects, _| {
            let found = match objects.list_with_delimiter(Some(&root)).await {
                Err(object_store::Error::NotFound { .. }) => Vec::new(),
                found => found.map_err(failed)?.common_prefixes,
            };
            let names = found.iter().filter_map(|path| path.filename().map(str::to_owned));
            Ok(names.filter(|name| name != "lost+found" && !name.starts_with('.')).collect())
        })
    }

    /// Whether the place is a directory without this subdirectory, as a mount point is while nothing is mounted there.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn lacks_directory(&self, name: &str) -> Call<'_, bool> {
        let Some(path) = self.place.directory().map(|root| root.join(name)) else {
            return Box::pin(async { Ok(false) });
        };
        self.call(REQUEST_TIMEOUT, async move |_, _| path.try_exists().map(|is| !is).map_err(|error| error.to_string()))
    }

    /// Deletes an object. Succeeds if there is none.
    pub fn delete(&self, name: &str) -> Call<'_, ()> {
        let path = self.place.path(name);
        self.call(REQUEST_TIMEOUT, async move |objects, _| match objects.delete(&path).await {
            Err(object_store::Error::NotFound { .. }) | Ok(()) => Ok(()),
            Err(error) => Err(failed(error)),
        })
    }

    /// Everything that touches the library or the store's file system goes through here.
    fn call<T, F>(
        &self,
        idle: Duration,
        call: impl FnOnce(Box<dyn ObjectStore>, Deadline) -> F + Send + 'static,
    ) -> Call<'_, T>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, String>> + 'static,
    {
        let place = self.place.clone();
        Box::pin(async move {
            let result = isolated::run(idle, move |deadline| async move { call(place.open()?, deadline).await }).await;
            result.map_err(|why| StoreError { place: self.place.to.clone(), why: self.place.redact(&why) })
        })
    }
}

async fn upload(objects: &dyn ObjectStore, path: &Path, file: &FilePath, deadline: &Deadline) -> Result<Sum, String> {
    let unread = |error: io::Error| format!("{}: {error}", file.display());
    let input = File::open(file).map_err(unread)?;
    let len = input.metadata().map_err(unread)?.len();
    let (part, mut sum) = (PART.max(len.div_ceil(MOST_PARTS)), Checksummer::default());
    let mut next = || -> Result<Bytes, String> {
        let mut content = Vec::new();
        (&input).take(part).read_to_end(&mut content).map_err(unread)?;
        sum.add(&content);
        deadline.extend(len.min(part * AT_ONCE as u64));
        Ok(content.into())
    };
    if len <= PART {
        objects.put(path, next()?.into()).await.map_err(failed)?;
        return Ok(sum.end());
    }
    let mut upload = objects.put_multipart(path).await.map_err(failed)?;
    let parts = stream::iter(0..len.div_ceil(part)).map(|_| Ok(upload.put_part(next()?.into()).map_err(failed)));
    let sent = match parts.try_buffer_unordered(AT_ONCE).try_collect().await {
        Ok(()) => upload.complete().await.map_err(failed),
        Err(why) => Err(why),
    };
    if sent.is_err() {
        // Parts of an open upload cost money and appear in no list. The first error says more.
        let _ = upload.abort().await;
    }
    sent.map(|_| sum.end())
}

#[allow(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: object_store::Error) -> String {
    match &error {
        object_store::Error::NotFound { path, .. } => format!("there is no {path}"),
        object_store::Error::PermissionDenied { .. } => format!("access denied: {}", root_cause(&error)),
        object_store::Error::Unauthenticated { .. } => "the store does not accept these credentials".to_owned(),
        error => explained(error),
    }
}

/// The cause of an error, with the setting that helps if that is known.
fn explained(error: &dyn std::error::Error) -> String {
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

/// The text of the last error in a chain. The ones before it repeat it.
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

    fn end(self) -> Sum {
        Sum { bytes: self.bytes, sha256: self.hash.finalize().into() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_directory_keeps_objects() {
        let dir = tempfile::tempdir().unwrap();
        let to = format!("file://{}", dir.path().display());
        let store = Store::open(&Place { to, ..Place::default() }).unwrap();
        assert_eq!(store.get("a/alive").await.unwrap(), None);
        assert_eq!(store.list("a").await.unwrap(), []);
        store.put("a/alive", Bytes::from_static(b"now")).await.unwrap();
        store.put("b/other", Bytes::new()).await.unwrap();
        assert_eq!(store.get("a/alive").await.unwrap().as_deref(), Some(&b"now"[..]));
        let (large, back) = (dir.path().join("large"), dir.path().join("back"));
        std::fs::write(&large, vec![7; usize::try_from(PART).unwrap() + 3]).unwrap();
        let sent = store.put_file("a/0/large", &large).await.unwrap();
        assert_eq!(store.get_file("a/0/large", Some(&back)).await.unwrap(), sent);
        assert_eq!(std::fs::read(back).unwrap(), std::fs::read(large).unwrap());
        let names: Vec<_> =
            store.list("a").await.unwrap().into_iter().map(|object| (object.name, object.bytes)).collect();
        assert_eq!(names, [("a/0/large".to_owned(), sent.bytes), ("a/alive".to_owned(), 3)]);
        store.delete("a/alive").await.unwrap();
        store.delete("a/alive").await.unwrap();
        assert_eq!(store.list("a").await.unwrap().len(), 1);
        assert!(store.get_file("a/none", None).await.unwrap_err().to_string().contains("there is no"));
    }
}
