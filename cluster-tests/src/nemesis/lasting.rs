//! Faults that last for a whole run. They leave all nodes free for other faults.

use std::{fs, path::Path, process::Command, time::Duration};

use rand::rngs::SmallRng;

use super::{Active, Class, Kind, follower, leader, network, of_nodes};
use crate::{history::Effect, netns::Link, run::world::World};

/// A library that delays each sync by as many microseconds as the file `$SYNC_DELAY` has bytes.
const SLOW_SYNCS: &str = r#"
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int fd) {
    struct stat order;
    if (stat(getenv("SYNC_DELAY"), &order) == 0) usleep(order.st_size);
    return syscall(call, fd);
}
int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
"#;
const SYNC_DELAY: Duration = Duration::from_millis(500);
const SYNC_DELAY_FILE: &str = "sync-delay";

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Lasting, nodes: 3, alone: false, lasts_ms: 0..=0, begin }
}

pub(super) const KINDS: &[Kind] = &[
    kind("far", |world, _| {
        Some(lasting(network::bad(world, Link { delay: Duration::from_millis(150), ..Link::GOOD })))
    }),
    kind("thin_links", |world, _| Some(lasting(network::bad(world, Link { bytes_per_s: 125_000, ..Link::GOOD })))),
    kind("partial_partition", |world, rng| {
        let ends = [leader(world)?, follower(world, rng)?];
        world.apart = Some(ends);
        Some(lasting(network::cut(world, ends.to_vec(), network::ways(world, &ends[..1], &ends[1..]))))
    }),
    kind("slow_syncs", |world, _| {
        let order = fs::File::create(world.dir().join(SYNC_DELAY_FILE)).ok()?;
        order.set_len(SYNC_DELAY.as_micros().try_into().ok()?).ok()?;
        Some(noted(world))
    }),
    // The nodes' configuration has it.
    kind("little_space", |world, _| Some(noted(world))),
];

fn noted(world: &World) -> Active {
    lasting(Active { fault: of_nodes(world, &[]), nodes: Vec::new(), agents: Vec::new(), undo: Vec::new() })
}

fn lasting(mut active: Active) -> Active {
    active.nodes.clear();
    active.fault.nodes.clear();
    (active.fault.effect, active.fault.permanent) = (Effect::Lasting, true);
    active
}

/// The environment for nodes whose syncs `slow_syncs` delays.
///
/// # Panics
/// If there is no C compiler.
pub fn with_slow_syncs(dir: &Path) -> Vec<(String, String)> {
    let [source, library, delay] =
        ["syncs.c", "syncs.so", SYNC_DELAY_FILE].map(|name| dir.join(name).display().to_string());
    fs::write(&source, SLOW_SYNCS).expect("a file can be written");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source]).status();
    assert!(built.is_ok_and(|status| status.success()), "cc cannot build {source}");
    vec![("LD_PRELOAD".to_owned(), library), ("SYNC_DELAY".to_owned(), delay)]
}
