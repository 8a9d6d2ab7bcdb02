//! Lets processes die at named places in their code.
//!
//! The binaries must have been built with failpoints. Each process has a file of *orders*, which says which failpoints
//! are armed. It reads that file whenever it reaches a `failpoint!`, and records the failpoint at which it dies.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

/// The file of orders for one process, and the file that lists the failpoints at which processes have died.
#[derive(Clone, Debug)]
pub struct Failpoints {
    orders: PathBuf,
    ended: PathBuf,
}

impl Failpoints {
    /// The failpoints of the process `name`. All processes with the same `dir` share one list of deaths.
    pub fn of(dir: &Path, name: &str) -> Self {
        Self { orders: dir.join(format!("{name}.failpoints")), ended: dir.join("failpoints-ended") }
    }

    /// The environment variables for the process. They also keep the process's logs small, so that snapshots and new
    /// segments come every few seconds. Failpoints that are set for this test process apply as well.
    pub fn environment(&self) -> [(&'static str, String); 3] {
        let inherited = env::var("FAILPOINTS").map_or_default(|inherited| format!("{inherited};"));
        [
            ("FAILPOINTS", format!("{inherited}tune::small-logs=return")),
            ("FAILPOINTS_FILE", self.orders.display().to_string()),
            ("FAILPOINTS_ENDED", self.ended.display().to_string()),
        ]
    }

    /// The environment variable that points a process at its file of orders, without the other settings of
    /// [`Failpoints::environment`].
    pub fn orders_variable(&self) -> (String, String) {
        ("FAILPOINTS_FILE".to_owned(), self.orders.display().to_string())
    }

    /// Arms a failpoint. The process survives the first `passages` hits, and dies at the next one.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn arm(&self, site: &str, passages: u32) {
        let skip = if passages == 0 { String::new() } else { format!("{passages}*off->") };
        self.write_orders(&format!("{site}={skip}return\n"));
    }

    /// Disarms a failpoint.
    ///
    /// # Panics
    /// If the file cannot be written.
    pub fn disarm(&self, site: &str) {
        self.write_orders(&format!("{site}=off\n"));
    }

    /// Replaces the file in one step, because the process may read it at any time.
    fn write_orders(&self, text: &str) {
        let new = self.orders.with_extension("new");
        fs::write(&new, text).expect("an order can be written");
        fs::rename(&new, &self.orders).expect("an order can be given");
    }

    /// How many processes have ended at a failpoint so far.
    pub fn ended_at(&self, site: &str) -> usize {
        let ended = fs::read_to_string(&self.ended).unwrap_or_default();
        ended.lines().filter(|line| line.split_once(' ').is_some_and(|(at, _)| at == site)).count()
    }
}
