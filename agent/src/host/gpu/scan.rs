//! Finds the GPUs that `--gpus` selects, again and again: device files may appear long after boot, and cards fail.

use std::{
    collections::BTreeSet,
    fs,
    future::pending,
    mem,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{sync::watch, time::sleep};

use super::{
    Gpu, GpuId, GpuSelection, Gpus,
    driver::{self, Card},
    sequential_names,
};
use crate::host::blocking_queue::blocking;

const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// This file in the data directory says that the driver has answered, so that it is missed after a reboot too.
const DRIVER_MARK: &str = "gpu-driver";

pub struct Scanner {
    root: PathBuf,
    selection: GpuSelection,
    /// Once the driver has answered, its silence means that the cards are gone. Before, `--gpus` is trusted.
    has_seen_driver: bool,
    /// Likewise, a card without a device file is gone once there have been such files.
    has_seen_files: bool,
    has_warned_of_files: bool,
    models: BTreeSet<String>,
    /// The [`DRIVER_MARK`], while it has yet to be written.
    unwritten_mark: Option<PathBuf>,
}

impl Scanner {
    /// `root` is the root of the file system.
    pub fn new(root: impl Into<PathBuf>, selection: GpuSelection) -> Self {
        Self {
            root: root.into(),
            selection,
            has_seen_driver: false,
            has_seen_files: false,
            has_warned_of_files: false,
            models: BTreeSet::new(),
            unwritten_mark: None,
        }
    }

    /// Lets the scanner know whether an earlier agent with this data directory has seen the driver. Blocking.
    #[must_use]
    pub fn remembering_in(mut self, data_dir: &Path) -> Self {
        let mark = data_dir.join(DRIVER_MARK);
        self.has_seen_driver = mark.exists();
        if self.has_seen_driver && driver::cards(&self.root).is_none() {
            tracing::warn!(file = %mark.display(), "the GPU driver is gone; delete this file if the machine needs none");
        }
        self.unwritten_mark = (!self.has_seen_driver).then_some(mark);
        self
    }

    /// Tells later agents that the driver has answered. The data directory must exist by now. Blocking.
    fn write_mark(&mut self) {
        self.unwritten_mark.take_if(|mark| fs::write(mark, "").is_ok());
    }

    /// Blocking.
    pub fn scan(&mut self) -> Gpus {
        let is_listed = self.selection != GpuSelection::Auto;
        let cards = driver::cards(&self.root);
        if cards.is_none() && !self.has_seen_driver {
            return Gpus { offered: self.trusted(), is_listed, ..Gpus::default() };
        }

        let cards = cards.unwrap_or_default();
        let excluded = cards.iter().filter(|card| card.is_excluded).map(|card| card.id.clone()).collect();
        let mut cards = driver::numbered(cards);
        self.has_seen_files |= cards.iter().any(|card| card.minor.is_some());
        let lacks_files = !self.has_seen_files && !is_listed && !cards.is_empty();
        if lacks_files && !mem::replace(&mut self.has_warned_of_files, true) {
            tracing::warn!("the driver reports GPUs without device files: `nvidia-smi` creates them");
        }
        self.has_seen_driver = true;
        cards.retain(|card| card.minor.is_some() || (is_listed && !self.has_seen_files));

        let mut gpus = Gpus { excluded, is_listed, ..Gpus::default() };
        match self.selection.clone() {
            GpuSelection::Auto => {
                for card in &cards {
                    self.offer(card, &card.id.name, &mut gpus);
                }
            }
            GpuSelection::Listed(names) => {
                for name in names {
                    self.look_up(name, &cards, &mut gpus);
                }
            }
        }
        gpus.model = (!self.models.is_empty()).then(|| Vec::from_iter(self.models.clone()).join(" + "));
        gpus
    }

    /// The GPUs of a machine whose driver says nothing.
    fn trusted(&self) -> Vec<Gpu> {
        let names = match &self.selection {
            GpuSelection::Auto => sequential_names(driver::count_device_files(&self.root)),
            GpuSelection::Listed(names) => names.clone(),
        };
        names.into_iter().map(|name| Gpu { id: GpuId::named(name), minor: None }).collect()
    }

    /// The driver does not list MIG instances, so their names are trusted.
    fn look_up(&mut self, name: String, cards: &[Card], gpus: &mut Gpus) {
        if name.starts_with("MIG-") {
            gpus.offered.push(Gpu { id: GpuId::named(name), minor: None });
        } else if let Some(card) = cards.iter().find(|card| card.id.answers_to(&name)) {
            self.offer(card, &name, gpus);
        } else {
            gpus.unmatched.push(name);
        }
    }

    /// Offers a card once, even if it is named both by index and by UUID.
    fn offer(&mut self, card: &Card, name: &str, gpus: &mut Gpus) {
        if gpus.offered.iter().all(|gpu| gpu.id.address != card.id.address) {
            gpus.offered.push(Gpu { id: GpuId { name: name.to_owned(), ..card.id.clone() }, minor: card.minor });
            self.models.extend(card.model.clone());
        }
    }

    /// Scans periodically, and publishes changes to `gpus`.
    pub async fn watch(mut self, gpus: watch::Sender<Gpus>) -> ! {
        if self.selection == GpuSelection::Listed(Vec::new()) {
            pending::<!>().await;
        }

        let mut previous = gpus.borrow().clone();
        loop {
            if self.has_seen_driver && self.unwritten_mark.is_some() {
                self = blocking(move || {
                    self.write_mark();
                    self
                })
                .await;
            }

            sleep(POLL_INTERVAL).await;
            let found;
            (found, self) = blocking(move || (self.scan(), self)).await;

            // The driver creates the device files one by one, so more GPUs count only after two scans agree.
            gpus.send_if_modified(|known| {
                let is_change = found != *known && (found == previous || found.offered.len() <= known.offered.len());
                if is_change {
                    tracing::info!(gpus = found.offered.len(), "the GPUs have changed");
                    known.clone_from(&found);
                }
                is_change
            });
            previous = found;
        }
    }
}

#[cfg(test)]
mod tests;
