//! The damage matrix: every file that a node or an agent relies on × every kind of damage × many places in the file.
//!
//! Each case damages one file of a process that does not run, and then opens the file with the product's own code. The
//! outcome is one of four [`Verdict`]s. The test fails if the product silently serves wrong data. [`FILES`] lists the
//! files and the test that damages each of them. A test makes its cases with [`cases`], judges them, and ends with
//! [`Matrix::finish`], which prints
//!
//! ```text
//! damage matrix of WHAT: N cases over M files: R repaired, F refused, H harmless, 0 silent
//! ```
//!
//! `HODEI_DAMAGE=all` damages a file at up to [`ALL_PLACES`] places. By default, a seed chooses [`PLACES`] of them.

mod files;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use hodei_test_support::sample;

pub use files::{DIRECTORIES, FILES, Of, Row, Shown, Stale, directory, row};

/// A page: the unit that a disk or a file system loses at once.
pub const PAGE: usize = 4096;
/// At how many places each kind of damage is applied to a file, if the file is long enough.
pub const PLACES: usize = 52;
/// The same with `HODEI_DAMAGE=all`.
pub const ALL_PLACES: usize = 8192;

/// A kind of damage to a file's content, at one place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum How {
    Flip,
    /// The file ends at the place.
    Truncate,
    /// The page with the place becomes zeros. In a file of one page or less, everything after the place does.
    Zero,
}

impl How {
    /// All kinds.
    pub const ALL: [Self; 3] = [Self::Flip, Self::Truncate, Self::Zero];

    /// The name in histories and reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Flip => "flip",
            Self::Truncate => "truncate",
            Self::Zero => "zero",
        }
    }

    /// Damages `bytes` at offset `at`. `bit` (0 to 7) is the bit to flip.
    ///
    /// # Panics
    /// If `at` is outside `bytes`.
    pub fn apply(self, bytes: &mut Vec<u8>, at: usize, bit: u8) {
        match self {
            Self::Flip => bytes[at] ^= 1 << (bit % 8),
            Self::Truncate => bytes.truncate(at),
            Self::Zero if bytes.len() <= PAGE => bytes[at..].fill(0),
            Self::Zero => {
                let page = at / PAGE * PAGE;
                let end = bytes.len().min(page + PAGE);
                bytes[page..end].fill(0);
            }
        }
    }
}

/// The name of the damage "an older copy was put back".
pub const STALE: &str = "stale";
/// The file or directory is missing.
pub const MISSING: &str = "missing";
/// The file has no content, or the directory has no files, as if its mount had failed.
pub const EMPTY: &str = "empty";
/// The file or directory is that of another node or agent.
pub const FOREIGN: &str = "foreign";
/// All kinds of damage to a file or directory as a whole.
pub const WHOLE: [&str; 3] = [MISSING, EMPTY, FOREIGN];

/// The length of the part of a file that has been written. Files may be filled with zeros beforehand. At least 1 if the
/// file is not empty.
pub fn written(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len().min(1), |last| last + 1)
}

/// A directory for copies that are damaged: in memory, if the machine has such a file system. Each case flushes its files,
/// which takes minutes on a slow disk.
///
/// # Panics
/// If there is no directory for temporary files.
#[must_use]
pub fn scratch() -> tempfile::TempDir {
    let somewhere = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    somewhere.expect("a directory for temporary files")
}

/// Copies a directory recursively, so that a test can damage the copy.
///
/// # Panics
/// If something cannot be read or written.
pub fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory can be made");
    for entry in fs::read_dir(from).expect("a directory can be read") {
        let entry = entry.expect("a directory can be read");
        let to = to.join(entry.file_name());
        if entry.file_type().expect("an entry has a type").is_dir() {
            copy_dir(&entry.path(), &to);
        } else {
            fs::copy(entry.path(), to).expect("a file can be copied");
        }
    }
}

/// Random numbers from a seed (SplitMix64). Good enough to choose places.
#[derive(Clone, Debug)]
pub struct Seeded(u64);

impl Seeded {
    /// The same seed gives the same numbers.
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next number below `bound`, which must not be 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        // The result is less than `bound`, which was a usize.
        ((z ^ (z >> 31)) % bound as u64) as usize
    }
}

/// Whether a file is to be damaged at every place.
pub fn everything() -> bool {
    std::env::var("HODEI_DAMAGE").is_ok_and(|wanted| wanted == "all")
}

fn wanted_places() -> usize {
    if everything() { ALL_PLACES } else { sample::of(PLACES as u64) as usize }
}

/// The places to damage: all places of a short file; otherwise the first, the last and some between, chosen from the
/// seed.
pub fn places(content: &[u8], seed: u64) -> Vec<usize> {
    let end = written(content);
    let wanted = wanted_places();
    if end <= wanted {
        return (0..end).collect();
    }
    let mut random = Seeded::new(seed);
    let mut places = BTreeSet::from([0, end - 1]);
    while places.len() < wanted {
        places.insert(random.below(end));
    }
    places.into_iter().collect()
}

/// One damaged file.
#[derive(Clone, Debug)]
pub struct Case {
    /// `flip`, `truncate`, `zero` or `stale`.
    pub how: &'static str,
    /// The place, or the number of the older copy.
    pub at: usize,
    pub bytes: Vec<u8>,
}

/// All cases for a file: each kind of damage at each of the [`places`], and each older copy. Cases that would not
/// change the file are left out.
pub fn cases<'a>(content: &'a [u8], older: &'a [Vec<u8>], seed: u64) -> impl Iterator<Item = Case> + 'a {
    let places = places(content, seed);
    let mut random = Seeded::new(!seed);
    let damaged = How::ALL.into_iter().flat_map(move |how| places.clone().into_iter().map(move |at| (how, at)));
    let damaged = damaged.map(move |(how, at)| {
        let mut bytes = content.to_vec();
        how.apply(&mut bytes, at, u8::try_from(random.below(8)).unwrap_or_default());
        Case { how: how.name(), at, bytes }
    });
    let stale = older.iter().enumerate().map(|(at, old)| Case { how: STALE, at, bytes: old.clone() });
    damaged.chain(stale).filter(move |case| case.bytes != content)
}

impl Case {
    /// Damages the file at `path`.
    ///
    /// # Panics
    /// If it cannot be written or removed.
    pub fn put(&self, path: &Path) {
        let done = if self.how == MISSING { fs::remove_file(path) } else { fs::write(path, &self.bytes) };
        done.expect("a file can be damaged");
    }
}

/// All cases of damage to a file as a whole. `foreign` holds the same file of other nodes or agents.
pub fn whole<'a>(content: &'a [u8], foreign: &'a [Vec<u8>]) -> impl Iterator<Item = Case> + 'a {
    let gone = [MISSING, EMPTY].into_iter().map(|how| Case { how, at: 0, bytes: Vec::new() });
    let foreign = foreign.iter().enumerate().map(|(at, other)| Case { how: FOREIGN, at, bytes: other.clone() });
    gone.chain(foreign).filter(move |case| case.how == MISSING || case.bytes != content)
}

/// Damages a directory as a whole. `foreign` is the same directory of another node or agent.
///
/// # Panics
/// If it cannot be written or removed.
pub fn harm_dir(how: &str, dir: &Path, foreign: &Path) {
    if dir.exists() {
        fs::remove_dir_all(dir).expect("a directory can be removed");
    }
    match how {
        // A new file system has this directory.
        EMPTY => fs::create_dir_all(dir.join("lost+found")).expect("a directory can be made"),
        FOREIGN => copy_dir(foreign, dir),
        _ => {}
    }
}

/// What the product does with a damaged file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The product restored what was lost, and serves the same data as before.
    Repaired,
    /// The product reports an error that names the file, and serves nothing from it.
    Refused,
    /// The damaged bytes have no meaning. The product serves the same data without a repair.
    Harmless,
    /// The product serves other data than were written, without an error.
    Silent(String),
}

/// Counts the verdicts of one test.
#[derive(Debug)]
pub struct Matrix {
    shown_by: &'static str,
    counts: BTreeMap<(&'static str, &'static str), [usize; 3]>,
    silent: Vec<String>,
}

impl Matrix {
    /// For the test `shown_by`, as [`FILES`] names it.
    pub fn new(shown_by: &'static str) -> Self {
        Self { shown_by, counts: BTreeMap::new(), silent: Vec::new() }
    }

    /// Counts a case of the file in `row`.
    pub fn count(&mut self, row: &Row, case: &Case, verdict: Verdict) {
        let counts = self.counts.entry((row.path, case.how)).or_default();
        match verdict {
            Verdict::Repaired => counts[0] += 1,
            Verdict::Refused => counts[1] += 1,
            Verdict::Harmless => counts[2] += 1,
            Verdict::Silent(what) => self.silent.push(format!("{} of {} at {}: {what}", case.how, row.path, case.at)),
        }
    }

    /// Prints the counts.
    ///
    /// # Panics
    /// If a damage was silent, if a file of this test was not damaged in each way, or if a file of another test was
    /// damaged.
    pub fn finish(self, of: Of) {
        for ((path, how), [repaired, refused, harmless]) in &self.counts {
            println!("{path} × {how}: {repaired} repaired, {refused} refused, {harmless} harmless");
        }
        let files: BTreeSet<_> = self.counts.keys().map(|(path, _)| *path).collect();
        let [repaired, refused, harmless] =
            self.counts.values().fold([0; 3], |sum, counts| [0, 1, 2].map(|kind| sum[kind] + counts[kind]));
        let (silent, cases) = (self.silent.len(), repaired + refused + harmless + self.silent.len());
        println!(
            "damage matrix of {}: {cases} cases over {} files: {repaired} repaired, {refused} refused, {harmless} harmless, \
             {silent} silent",
            self.shown_by,
            files.len()
        );
        assert!(self.silent.is_empty(), "silently wrong: {:#?}", &self.silent[..silent.min(20)]);
        println!("count: damages of files: {cases}\ncount: silent damages: {silent}");
        let shown = |row: &&Row| row.of == of && row.shown == Shown::By(self.shown_by);
        let rows = FILES.iter().filter(shown);
        let all = FILES.iter().chain(DIRECTORIES).filter(shown);
        let wanted: BTreeSet<_> = all.clone().map(|row| row.path).collect();
        assert_eq!(
            files, wanted,
            "left: the files that were damaged; right: the files that the table gives to this test"
        );
        let done = |row: &Row, how: &str| self.counts.keys().any(|key| *key == (row.path, how));
        for row in all {
            let missing: Vec<_> = WHOLE.into_iter().filter(|how| !done(row, how)).collect();
            assert!(missing.is_empty(), "{} was not damaged by {missing:?}", row.path);
        }
        for row in rows {
            let done = |how: &str| done(row, how);
            let missing: Vec<_> = How::ALL.iter().map(|how| how.name()).filter(|how| !done(how)).collect();
            assert!(missing.is_empty(), "{} was not damaged by {missing:?}", row.path);
            let tried = matches!(row.stale, Stale::Tried(_));
            assert_eq!(done(STALE), tried, "{}: an older copy: {:?}", row.path, row.stale);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_cover_each_place_and_kind_and_leave_out_unchanged_files() {
        let content = b"abc\0def\0\0".to_vec();
        let all: Vec<_> = cases(&content, &[b"old".to_vec(), content.clone()], 1).collect();
        let of = |how: &str| all.iter().filter(|case| case.how == how).count();
        assert_eq!([of("flip"), of("truncate"), of("zero"), of(STALE)], [7, 7, 7, 1]);
        assert!(all.iter().all(|case| case.bytes != content));
        let long = vec![7; 3 * PAGE];
        assert_eq!(places(&long, 1).len(), wanted_places());
        assert_eq!(places(&long, 1), places(&long, 1));
        let zeroed = cases(&long, &[], 1).find(|case| case.how == "zero").map(|case| case.bytes);
        assert_eq!(zeroed.map(|bytes| bytes.iter().filter(|byte| **byte == 0).count()), Some(PAGE));
        assert_eq!(written(&[0, 0]), 1);
        assert_eq!(written(&[]), 0);
    }

    #[test]
    #[should_panic(expected = "silently wrong")]
    fn a_silent_damage_fails() {
        let mut matrix = Matrix::new("raft/tests/state_damage.rs");
        let case = Case { how: "flip", at: 3, bytes: Vec::new() };
        matrix.count(row(Of::Node, "db/db").expect("it has a row"), &case, Verdict::Silent("another state".to_owned()));
        matrix.finish(Of::Node);
    }
}
