//! Damages files of a node that does not run. The node repairs them from its other files, or joins again as a new
//! member. Each of these faults happens alone, because the checkers must be able to attribute its effects.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use rand::{
    rngs::SmallRng,
    seq::{IndexedRandom as _, IteratorRandom as _},
};

use super::{
    active::{Active, fault_record},
    kind::{BRIEF_MS, Class, Kind},
    undo::Undo,
};
use crate::{
    damage::{How, harm},
    world::World,
};

/// The part of the data that is damaged.
#[derive(Clone, Copy, Debug)]
enum DataPart {
    /// The write-ahead log with its mark.
    Log,
    /// The stored state: the database and the snapshots.
    State,
}

/// Which files of a [`DataPart`] may be damaged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileFilter {
    /// All files.
    Any,
    /// Files that the node rewrites while it runs. An older copy of any other file would be identical.
    Changing,
}

/// The files that a node rewrites, besides the newest segment of the log: the log's mark and the stored state.
const REWRITTEN_FILES: [&str; 2] = ["wal/mark", "db/db"];
/// A node that has not written its database for this long has stopped writing it.
const MAX_DATABASE_AGE: Duration = Duration::from_secs(10);
/// How many files are tried until one can be damaged.
const MAX_FILES_TRIED: u32 = 20;

const fn kind(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { name, class: Class::Damage, nodes: 3, alone: true, lasts_ms: BRIEF_MS, begin }
}

/// A fault that lasts until the node has rewritten its stored state. A node does so every few seconds.
const fn long(name: &'static str, begin: fn(&mut World, &mut SmallRng) -> Option<Active>) -> Kind {
    Kind { lasts_ms: 15_000..=18_000, ..kind(name, begin) }
}

pub(super) const KINDS: &[Kind] = &[
    kind("flip_in_log", |world, rng| damage_file(world, rng, DataPart::Log, How::Flip)),
    kind("truncate_log", |world, rng| damage_file(world, rng, DataPart::Log, How::Truncate)),
    kind("zero_in_log", |world, rng| damage_file(world, rng, DataPart::Log, How::Zero)),
    long("stale_log", |world, rng| roll_back_file(world, rng, DataPart::Log)),
    kind("flip_in_state", |world, rng| damage_file(world, rng, DataPart::State, How::Flip)),
    kind("truncate_state", |world, rng| damage_file(world, rng, DataPart::State, How::Truncate)),
    kind("zero_in_state", |world, rng| damage_file(world, rng, DataPart::State, How::Zero)),
    long("stale_state", |world, rng| roll_back_file(world, rng, DataPart::State)),
];

/// A random node that no fault affects.
fn any_node(world: &World, rng: &mut SmallRng) -> Option<usize> {
    world.free_nodes().into_iter().choose(rng)
}

/// A random node that no fault affects, and that still writes its database. After a failed write, such as on a full
/// disk, a node leaves its database unchanged until its next start.
fn node_that_writes_state(world: &World, rng: &mut SmallRng) -> Option<usize> {
    let writes_state = |node: &usize| {
        let database = world.cluster.nodes[*node].data.join("db/db");
        let modified = fs::metadata(database).and_then(|metadata| metadata.modified());
        modified.is_ok_and(|modified| modified.elapsed().unwrap_or_default() < MAX_DATABASE_AGE)
    };
    world.free_nodes().into_iter().filter(writes_state).choose(rng)
}

/// A random file of a node, as a path below its data directory.
fn choose_file(data: &Path, rng: &mut SmallRng, part: DataPart, eligible: FileFilter) -> Option<PathBuf> {
    let places: &[&str] = match (part, eligible) {
        (DataPart::Log, _) => &["wal"],
        (DataPart::State, FileFilter::Any) => &["db", "snapshots"],
        (DataPart::State, FileFilter::Changing) => &["db"],
    };

    // Weight each file by the logarithm of its size. Skip empty and temporary files, which hold no data yet.
    let with_weight = |entry: fs::DirEntry| {
        let path = entry.path();
        let metadata = entry.metadata().ok()?;
        let is_temporary = path.extension().is_some_and(|extension| extension == "tmp");
        if !metadata.is_file() || is_temporary {
            return None;
        }
        Some((path, metadata.len().checked_ilog2()?))
    };
    let entries = places.iter().flat_map(|place| fs::read_dir(data.join(place)).into_iter().flatten().flatten());
    let mut files: Vec<(PathBuf, u32)> = entries.filter_map(with_weight).collect();
    // Sort, so that the choice does not depend on the order of directory entries.
    files.sort();

    if eligible == FileFilter::Changing {
        let newest = files.iter().map(|(path, _)| path.clone()).filter(|path| is_segment(path)).max();
        files.retain(|(path, _)| {
            Some(path) == newest.as_ref() || REWRITTEN_FILES.iter().any(|name| path.ends_with(name))
        });
    }

    let (file, _) = files.choose_weighted(rng, |(_, weight)| *weight).ok()?;
    Some(file.strip_prefix(data).ok()?.to_owned())
}

fn is_segment(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "wal")
}

/// Kills a node and damages one of its files while it is down.
fn damage_file(world: &mut World, rng: &mut SmallRng, part: DataPart, how: How) -> Option<Active> {
    let node = any_node(world, rng)?;
    world.kill_and_hold(node);
    let data = world.cluster.nodes[node].data.clone();

    // Some files have no bytes that could become zero, so try several.
    let damaged = (0..MAX_FILES_TRIED).find_map(|_| {
        let file = choose_file(&data, rng, part, FileFilter::Any)?;
        Some((harm(&data.join(&file), how, rng).ok()?, file))
    });
    let (offset, file) = damaged.unwrap_or_else(|| panic!("no file below {} can be damaged", data.display()));

    world.record_damage(node, &file, how.name(), offset);
    Some(Active {
        fault: fault_record(world, &[node]),
        nodes: vec![node],
        agents: Vec::new(),
        undo: vec![Undo::ReleaseNode(node)],
    })
}

/// Saves the content of a file now, and writes it back when the fault ends. By then the node's other files are newer.
fn roll_back_file(world: &mut World, rng: &mut SmallRng, part: DataPart) -> Option<Active> {
    let node = match part {
        DataPart::Log => any_node(world, rng)?,
        DataPart::State => node_that_writes_state(world, rng)?,
    };

    let data = &world.cluster.nodes[node].data;
    let file = choose_file(data, rng, part, FileFilter::Changing)?;
    let old = fs::read(data.join(&file)).ok()?;
    Some(Active {
        fault: fault_record(world, &[node]),
        nodes: vec![node],
        agents: Vec::new(),
        undo: vec![Undo::RestoreStaleFile { node, file, old }],
    })
}
