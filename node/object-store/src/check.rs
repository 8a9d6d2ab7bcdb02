//! Tests a store with every operation that a node needs.

use bytes::Bytes;

use crate::{Store, StoreError, StoreFuture};

/// The directory of test objects. [`Store::directories`] omits it because of its leading dot.
const DIRECTORY: &str = ".check";
const CONTENT: &[u8] = b"written by hodei-node store check\n";

impl Store {
    /// Writes, reads, lists and deletes a test object. The name `object` must be unique.
    pub fn check(&self, object: &str) -> StoreFuture<'_, ()> {
        let name = format!("{DIRECTORY}/{object}");
        Box::pin(async move {
            self.put(&name, Bytes::from_static(CONTENT)).await.map_err(|error| error.during("write"))?;
            let used = self.read_and_list(&name).await;
            let deleted = self.delete(&name).await;
            used.and(deleted.map_err(|error| error.during("delete")))
        })
    }

    async fn read_and_list(&self, name: &str) -> Result<(), StoreError> {
        let read = self.get_range(name, 1..CONTENT.len() as u64).await.map_err(|error| error.during("read"))?;
        if read != CONTENT[1..] {
            return Err(self.error("the object read back differs from what was written"));
        }

        let listed = self.list(DIRECTORY).await.map_err(|error| error.during("list"))?;
        let is_listed = listed.iter().any(|object| object.name == name);
        is_listed.then_some(()).ok_or_else(|| self.error("the store does not list a new object"))
    }
}

impl StoreError {
    fn during(self, step: &str) -> Self {
        Self { reason: format!("cannot {step}: {}", self.reason), ..self }
    }
}

#[cfg(test)]
mod tests {
    use crate::{Store, StoreConfig};

    #[tokio::test]
    async fn a_check_leaves_no_object_and_names_the_step_that_fails() {
        let dir = tempfile::tempdir().unwrap();
        let store =
            Store::open(&StoreConfig { to: format!("file://{}", dir.path().display()), ..StoreConfig::default() })
                .unwrap();
        store.check("1").await.unwrap();
        assert_eq!(store.list(".check").await.unwrap(), []);
        drop(dir);
        assert!(store.check("1").await.unwrap_err().to_string().contains("cannot write: no such directory"));
    }
}
