//! A bucket in memory, which all nodes share.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures::future::BoxFuture;
use hodei_object_store::{Backend, StoreConfig};
use object_store::{ObjectStore, memory::InMemory};
use rand::RngExt as _;
use tokio::{sync::SemaphorePermit, time::sleep};

const CALL_MS: Range<u64> = 2..40;

#[derive(Debug, Default)]
pub struct Bucket {
    objects: Arc<InMemory>,
    is_down: AtomicBool,
}

impl Bucket {
    pub fn set_down(&self, is_down: bool) {
        self.is_down.store(is_down, Ordering::Relaxed);
    }
}

impl Backend for Bucket {
    fn open(&self, _: &StoreConfig) -> Result<Box<dyn ObjectStore>, String> {
        if self.is_down.load(Ordering::Relaxed) {
            return Err("connection refused".to_owned());
        }
        let objects: Arc<dyn ObjectStore> = self.objects.clone();
        Ok(Box::new(objects))
    }

    fn spawn(&self, call: BoxFuture<'static, ()>, permit: SemaphorePermit<'static>) -> Result<(), String> {
        let delay = Duration::from_millis(rand::rng().random_range(CALL_MS));
        tokio::spawn(async move {
            sleep(delay).await;
            call.await;
            drop(permit);
        });
        Ok(())
    }
}
