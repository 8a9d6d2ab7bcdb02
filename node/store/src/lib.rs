//! Keeps files outside of the cluster: in an S3 bucket, or in a directory that all nodes share.
//!
//! A [`Place`] is what the configuration says. [`Store`] reads, writes, lists and deletes objects there. [`sealed`] makes one
//! encrypted file of several, which opens with `age`, `zstd` and `tar`.

mod directory;
mod place;
pub mod sealed;

use std::{
    path::{Path as FilePath, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::{ObjectStore, ObjectStoreExt as _, WriteMultipart, path::Path};
use sha2::{Digest as _, Sha256};
use tokio::{
    fs::File,
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    task::{spawn_blocking, yield_now},
};

pub use self::place::{Credentials, Place, Setting};

/// Files up to this size are one request. Larger ones are sent in parts of this size, or of more if there were too many.
const PART: u64 = 10 << 20;
/// The most parts of one object, for S3.
const MOST_PARTS: u64 = 10_000;
/// How many bytes of a file are read and hashed at a time.
const PIECE: usize = 1 << 20;
/// How many parts are sent at once.
const AT_ONCE: usize = 4;

/// Why a store did not do what was asked.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{place}: {why}")]
pub struct StoreError {
    place: String,
    why: String,
}

/// An object, as a list shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// Its name below the place.
    pub name: String,
    /// Its size.
    pub bytes: u64,
}

/// Length and SHA-256 of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sum {
    /// The length.
    pub bytes: u64,
    /// SHA-256 of the content.
    pub sha256: [u8; 32],
}

/// The objects of one place. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Store {
    objects: Arc<dyn ObjectStore>,
    /// Stands before all names.
    prefix: String,
    /// For errors.
    place: String,
}

impl Store {
    /// Opens a place. Nothing is sent yet.
    ///
    /// # Errors
    /// The wrong field, and what was expected.
    pub fn open(place: &Place) -> Result<Self, String> {
        let (objects, prefix) = place.open()?;
        Ok(Self { objects, prefix, place: place.to.clone() })
    }

    /// Writes a small object.
    ///
    /// # Errors
    /// The store cannot be reached, or refuses.
    pub async fn put(&self, name: &str, content: Bytes) -> Result<(), StoreError> {
        self.objects.put(&self.path(name), content.into()).await.map(drop).map_err(|error| self.failed(&error))
    }

    /// Writes a file as an object. Nobody sees the object before it is whole. Returns what was sent.
    ///
    /// # Errors
    /// The store cannot be reached, or refuses, or the file cannot be read.
    pub async fn put_file(&self, name: &str, file: &FilePath) -> Result<Sum, StoreError> {
        if let Some(root) = self.place.strip_prefix("file://").map(PathBuf::from) {
            let (from, to) = (file.to_owned(), root.join(self.path(name).as_ref()));
            let copied = spawn_blocking(move || directory::copy(&from, &root, &to)).await;
            return copied.unwrap_or_else(|error| Err(error.into())).map_err(|error| self.error(error.to_string()));
        }
        let unread = |error: std::io::Error| self.error(format!("{}: {error}", file.display()));
        let mut input = File::open(file).await.map_err(unread)?;
        let len = input.metadata().await.map_err(unread)?.len();
        let mut sum = Summing::default();
        let path = self.path(name);
        if len <= PART {
            let mut content = Vec::new();
            input.read_to_end(&mut content).await.map_err(unread)?;
            for piece in content.chunks(PIECE) {
                sum.add(piece);
                // Hashing all at once would keep this thread from other tasks for milliseconds.
                yield_now().await;
            }
            self.objects.put(&path, Bytes::from(content).into()).await.map_err(|error| self.failed(&error))?;
            return Ok(sum.end());
        }
        let part = usize::try_from(PART.max(len.div_ceil(MOST_PARTS))).unwrap_or(usize::MAX);
        let upload = self.objects.put_multipart(&path).await.map_err(|error| self.failed(&error))?;
        let mut upload = WriteMultipart::new_with_chunk_size(upload, part);
        let mut buffer = vec![0; PIECE];
        loop {
            let read = match input.read(&mut buffer).await {
                Ok(0) => break,
                Ok(read) => read,
                Err(error) => {
                    let _ = upload.abort().await;
                    return Err(unread(error));
                }
            };
            sum.add(&buffer[..read]);
            if let Err(error) = upload.wait_for_capacity(AT_ONCE).await {
                let _ = upload.abort().await;
                return Err(self.failed(&error));
            }
            upload.write(&buffer[..read]);
        }
        upload.finish().await.map_err(|error| self.failed(&error))?;
        Ok(sum.end())
    }

    /// Reads a small object; `None` if there is none.
    ///
    /// # Errors
    /// The store cannot be reached, or refuses.
    pub async fn get(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        let content = match self.objects.get(&self.path(name)).await {
            Ok(found) => found.bytes().await,
            Err(error) => Err(error),
        };
        match content {
            Ok(content) => Ok(Some(content)),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed(&error)),
        }
    }

    /// Reads an object, and writes it to a new file if one is named. Returns what was read.
    ///
    /// # Errors
    /// The store cannot be reached, or has no such object, or the file cannot be written.
    pub async fn get_file(&self, name: &str, file: Option<&FilePath>) -> Result<Sum, StoreError> {
        let found = self.objects.get(&self.path(name)).await.map_err(|error| self.failed(&error))?;
        let unwritten = |error: std::io::Error| self.error(format!("cannot write what was read: {error}"));
        let mut output = match file {
            Some(file) => Some(File::create(file).await.map_err(unwritten)?),
            None => None,
        };
        let (mut parts, mut sum) = (found.into_stream(), Summing::default());
        while let Some(part) = parts.try_next().await.map_err(|error| self.failed(&error))? {
            sum.add(&part);
            if let Some(output) = &mut output {
                output.write_all(&part).await.map_err(unwritten)?;
            }
        }
        if let Some(output) = &mut output {
            output.flush().await.map_err(unwritten)?;
        }
        Ok(sum.end())
    }

    /// All objects below a directory, in the order of their names.
    ///
    /// # Errors
    /// The store cannot be reached, or refuses.
    pub async fn list(&self, directory: &str) -> Result<Vec<Object>, StoreError> {
        let below = self.path(directory);
        let found: Result<Vec<_>, _> = self.objects.list(Some(&below)).try_collect().await;
        let found = match found {
            Err(object_store::Error::NotFound { .. }) => Vec::new(),
            found => found.map_err(|error| self.failed(&error))?,
        };
        let name =
            |path: &Path| path.as_ref().strip_prefix(&self.prefix).map(|name| name.trim_start_matches('/').to_owned());
        let mut objects: Vec<_> = found
            .into_iter()
            .filter_map(|meta| Some(Object { name: name(&meta.location)?, bytes: meta.size }))
            .collect();
        objects.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(objects)
    }

    /// Deletes an object. Succeeds if there is none.
    ///
    /// # Errors
    /// The store cannot be reached, or refuses.
    pub async fn delete(&self, name: &str) -> Result<(), StoreError> {
        match self.objects.delete(&self.path(name)).await {
            Err(object_store::Error::NotFound { .. }) | Ok(()) => Ok(()),
            Err(error) => Err(self.failed(&error)),
        }
    }

    fn path(&self, name: &str) -> Path {
        Path::from(format!("{}/{name}", self.prefix))
    }

    fn error(&self, why: String) -> StoreError {
        StoreError { place: self.place.clone(), why }
    }

    fn failed(&self, error: &object_store::Error) -> StoreError {
        let why = match error {
            object_store::Error::NotFound { path, .. } => format!("there is no {path}"),
            object_store::Error::PermissionDenied { .. } => "these credentials may not do this".to_owned(),
            object_store::Error::Unauthenticated { .. } => "the store does not accept these credentials".to_owned(),
            error => root_cause(error),
        };
        self.error(why)
    }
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
struct Summing {
    bytes: u64,
    hash: Sha256,
}

impl Summing {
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
