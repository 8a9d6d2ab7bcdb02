//! Bundles in parts: what an edit resends, the cache, and the forms for older programs and for the archive.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use rand::RngExt as _;

use super::*;
use crate::parts::{Identity, Owner, Part, PartCache, PartSink, Stage, Verifier, bundle_digest, is_cacheable};

const MIB: usize = 1 << 20;
const ANA: Owner = Owner([1; 16]);

/// A sender with its cache, and the parts that its receiver has.
struct Sender {
    cache: PartCache,
    stored: BTreeMap<Digest, Vec<u8>>,
    current: Vec<u8>,
    /// Of the last packing: the bytes that were packed, and those that the receiver did not have.
    packed_bytes: usize,
    new_bytes: usize,
}

impl Sender {
    fn new(owner: Owner) -> Self {
        let cache = PartCache::new(owner);
        Self { cache, stored: BTreeMap::new(), current: Vec::new(), packed_bytes: 0, new_bytes: 0 }
    }

    /// Packs a directory, and returns the bundle as the receiver joins it.
    fn send(&mut self, root: &Path) -> Vec<u8> {
        (self.packed_bytes, self.new_bytes) = (0, 0);
        let selection = everything(root);
        let mut cache = self.cache.clone();
        let mut done = 0;
        let bundle = pack_parts(&selection, &mut cache, self, &mut |bytes| done = bytes).unwrap();
        self.cache = cache;

        let bytes: Vec<u8> =
            bundle.parts.iter().map(|part| &self.stored[&part.digest][..]).collect::<Vec<_>>().concat();
        let digest = bundle_digest(bundle.parts.iter().map(|part| &part.digest));
        let summary = Summary { digest, size: bytes.len() as u64, unpacked: done, files: selection.files() };
        assert_eq!((bundle.summary, done), (summary, selection.bytes()));
        bytes
    }
}

impl Write for Sender {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.current.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl PartSink for Sender {
    fn end_part(&mut self, part: Part) -> io::Result<()> {
        let bytes = std::mem::take(&mut self.current);
        assert_eq!(Part { digest: Verifier::digest_of(&bytes), size: bytes.len() as u64 }, part);
        assert!(bytes.starts_with(&self.cache.owner().prefix()));

        let len = bytes.len();
        self.packed_bytes += len;
        if self.stored.insert(part.digest, bytes).is_none() {
            self.new_bytes += len;
        }
        Ok(())
    }
}

/// A large file, and 6 MB of small ones of which some share frames with headers.
fn project() -> TempDir {
    project_in(&std::env::temp_dir())
}

/// A project beside the test's program, because the temporary directory may be in memory, which the cache distrusts.
fn project_on_disk() -> TempDir {
    project_in(std::env::current_exe().unwrap().parent().unwrap())
}

fn project_in(dir: &Path) -> TempDir {
    let root = tempfile::tempdir_in(dir).unwrap();
    shell(root.path(), "mkdir data empty src; echo echo one > a.sh; ln -s model latest; touch nothing");
    fs::write(root.path().join("src").join("n".repeat(150)), "a long name").unwrap();
    fs::write(root.path().join("model"), noise(9 * MIB + 7)).unwrap();
    for number in 0..60 {
        let len = if number % 2 == 0 { 200_000 } else { 900 };
        fs::write(root.path().join(format!("data/{number}")), noise(len + number)).unwrap();
    }
    root
}

/// Waits until the cache accepts all files.
fn settle(root: &Path) {
    let deadline = Instant::now() + Duration::from_secs(20);
    let has_settled = |path: &Path| Identity::of(&rustix::fs::lstat(root.join(path)).unwrap()).is_some();
    while !everything(root).paths().all(has_settled) {
        assert!(Instant::now() < deadline, "the files keep changing");
        std::thread::sleep(Duration::from_millis(100));
    }
}

fn unpacked(bundle: &[u8]) -> BTreeMap<PathBuf, Seen> {
    let to = tempdir().unwrap();
    unpack_all(bundle, to.path()).unwrap();
    look(to.path())
}

/// What `zstd -dc | tar x` leaves.
fn untarred(bundle: &[u8]) -> BTreeMap<PathBuf, Seen> {
    let dir = folder(&["out/"]);
    fs::write(dir.path().join("tar"), zstd::decode_all(bundle).unwrap()).unwrap();
    shell(dir.path(), "tar -xpf tar -C out");
    look(&dir.path().join("out"))
}

fn write_at(path: &Path, bytes: &[u8], offset: u64) {
    File::options().write(true).open(path).unwrap().write_all_at(bytes, offset).unwrap();
}

#[test]
fn an_edit_resends_only_the_parts_that_it_touches() {
    let root = project();
    let at = |name: &str| root.path().join(name);
    let mut sender = Sender::new(ANA);
    sender.send(root.path());
    let mut new_bytes = || {
        sender.send(root.path());
        sender.new_bytes
    };
    assert_eq!(new_bytes(), 0);

    shell(root.path(), "find . -exec touch -h -d 2020-01-01 {} +");
    assert!(new_bytes() < 2_000, "only the index has times");

    fs::rename(at("model"), at("model.old")).unwrap();
    assert!(new_bytes() < 4 * MIB, "a large file's parts do not have its name");

    write_at(&at("model.old"), b"appended", 9 * MIB as u64 + 7);
    assert!(new_bytes() < 5 * MIB);

    write_at(&at("model.old"), b"changed", 5 * MIB as u64);
    assert!((4 * MIB..4 * MIB + 2_000).contains(&new_bytes()));

    // The script sorts first, so its length moves everything else in the tar.
    fs::write(at("a.sh"), "echo two\n".repeat(100)).unwrap();
    assert!(new_bytes() < 4 * MIB);
}

#[test]
fn random_edits_unpack_exactly_even_with_restored_times() {
    let root = project_on_disk();
    let mut random = SmallRng::seed_from_u64(1);
    let mut sender = Sender::new(ANA);

    for round in 0..4 {
        // The cache must have all files, or it cannot be wrong about the next edits.
        settle(root.path());
        assert_eq!(unpacked(&sender.send(root.path())), look(root.path()), "round {round}");

        for edit in 0..4 {
            let name = if edit == 0 { "model".to_owned() } else { format!("data/{}", random.random_range(0..60)) };
            let path = root.path().join(name);
            let Ok(before) = fs::metadata(&path) else { continue };
            match (edit, random.random_range(0..4)) {
                (1.., 0) => fs::rename(&path, path.with_extension("moved")).unwrap(),
                (_, 1) => write_at(&path, &noise(random.random_range(1..70_000)), before.len()),
                _ => {
                    write_at(&path, &random.random::<[u8; 8]>(), random.random_range(0..before.len() - 8));
                    File::open(&path).unwrap().set_modified(before.modified().unwrap()).unwrap();
                }
            }
        }
    }
    assert_eq!(unpacked(&sender.send(root.path())), look(root.path()));
}

#[test]
#[ignore = "needs a build directory on a file system that the cache trusts, such as ext4"]
fn only_files_that_are_settled_and_closed_are_not_read_again() {
    let root = project_on_disk();
    let mut sender = Sender::new(ANA);
    let writer = File::options().write(true).open(root.path().join("model")).unwrap();
    settle(root.path());
    sender.send(root.path());
    sender.send(root.path());
    assert!((9 * MIB..10 * MIB).contains(&sender.packed_bytes), "only the open file is read");

    drop(writer);
    sender.send(root.path());
    let bundle = sender.send(root.path());
    assert!(sender.packed_bytes < 2_000);

    sender.cache.forget(&sender.stored.keys().copied().collect());
    sender.stored.clear();
    assert!(sender.send(root.path()) == bundle);
}

#[test]
fn neither_a_fresh_file_nor_one_in_memory_is_trusted() {
    let in_memory = rustix::fs::memfd_create(c"mapped", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    let reader = File::open(format!("/proc/self/fd/{}", in_memory.as_raw_fd())).unwrap();
    drop(in_memory);
    assert!(!is_cacheable(&reader));

    let mut stat = rustix::fs::fstat(&reader).unwrap();
    stat.st_ctime += 60;
    assert_eq!(Identity::of(&stat), None);
    stat.st_ctime -= 63;
    assert!(Identity::of(&stat).is_some());
}

#[test]
fn two_owners_share_no_part() {
    let root = project();
    let [ana, bob] = [ANA, Owner([2; 16])].map(|owner| {
        let mut sender = Sender::new(owner);
        sender.send(root.path());
        sender.stored.into_keys().collect::<BTreeSet<_>>()
    });
    assert!(ana.is_disjoint(&bob));
}

#[test]
fn a_tar_and_a_snapshot_give_the_same_parts_as_the_directory() {
    let root = project();
    let mut sender = Sender::new(ANA);
    sender.send(root.path());
    sender.new_bytes = 0;

    let scratch = tempdir().unwrap();
    let tar = shell(root.path(), "tar -c .");
    let spooled = SpooledTar::read(&mut &tar[..], scratch.path(), &|_| Ok(())).unwrap();
    spooled.pack_parts(&mut PartCache::new(ANA), &mut sender).unwrap();

    let opened = OpenedDir::open(root.path(), &[]).unwrap();
    let model = fs::read(root.path().join("model")).unwrap();
    write_at(&root.path().join("model"), b"later", 9 * MIB as u64);
    let snapshot_of = |entry: OpenedEntry<'_>| (entry.path == Path::new("model")).then_some(Snapshot::Memory(&model));
    opened.pack_parts(&mut PartCache::new(ANA), &mut sender, &snapshot_of).unwrap();
    assert!(sender.new_bytes < 4_000, "only the indexes differ");

    refused(opened.pack_parts(&mut PartCache::new(ANA), &mut sender, &|_| None), "model changed");
}

#[test]
fn the_part_size_grows_until_the_parts_are_few_enough_and_does_not_shrink() {
    let root = folder(&["sparse"]);
    let part_mib = |gib: u64, cache: &mut PartCache| {
        File::create(root.path().join("sparse")).unwrap().set_len(gib << 30).unwrap();
        let file = tempfile::tempfile().unwrap();
        let mut stage = Stage::new(&file, BTreeSet::new(), &|_| Err(io::ErrorKind::StorageFull.into()));
        assert!(pack_parts(&everything(root.path()), cache, &mut stage, &mut |_| {}).unwrap_err().is_no_space());
        cache.part_size() >> 20
    };

    let mut cache = PartCache::new(ANA);
    assert_eq!([15, 16, 100, 1_024, 1].map(|gib| part_mib(gib, &mut cache)), [4, 16, 64, 1_024, 1_024]);
    cache.forget_part_size();
    assert_eq!(part_mib(1, &mut cache), 4);
}

#[test]
fn a_stage_keeps_each_new_part_once_and_ends_with_the_last_whole_one() {
    let root = folder(&[]);
    fs::write(root.path().join("twice"), noise(4 * MIB).repeat(2)).unwrap();
    fs::write(root.path().join("z"), noise(4 * MIB + 1)).unwrap();
    let file = tempfile::tempfile().unwrap();
    let check_len = |len| if len <= 8 * MIB as u64 + 2_000 { Ok(()) } else { Err(io::ErrorKind::StorageFull.into()) };
    let stage_after = |stored: BTreeSet<Digest>| {
        let mut stage = Stage::new(&file, stored, &check_len);
        let packed = pack_parts(&everything(root.path()), &mut PartCache::new(ANA), &mut stage, &mut |_| {});
        (packed.is_ok(), stage.finish().unwrap())
    };

    let (is_complete, all) = stage_after(BTreeSet::new());
    assert!(is_complete);
    for staged in &all {
        let mut bytes = vec![0; staged.part.size as usize];
        file.read_exact_at(&mut bytes, staged.start).unwrap();
        assert_eq!(Verifier::digest_of(&bytes), staged.part.digest);
    }

    fs::write(root.path().join("z"), noise(9 * MIB)).unwrap();
    let (is_complete, some) = stage_after(all.iter().map(|staged| staged.part.digest).collect());
    assert!(!is_complete);
    assert_eq!(file.metadata().unwrap().len(), some.iter().map(|staged| staged.part.size).sum::<u64>());
}

#[test]
fn the_flat_form_is_format_1_with_the_times_from_any_offset() {
    let root = project();
    let mut flat = Flat::new(Cursor::new(Sender::new(ANA).send(root.path()))).unwrap();
    let mut bytes = Vec::new();
    while (bytes.len() as u64) < flat.size() {
        let start = bytes.len() as u64;
        bytes.extend(flat.read(start..flat.size().min(start + 700_001)).unwrap());
    }

    assert!(!Index::read(Cursor::new(&bytes)).unwrap().has_parts());
    assert_eq!(unpacked(&bytes), look(root.path()));
    assert_eq!(untarred(&bytes), in_seconds(look(root.path())));
}

#[test]
fn the_dated_form_restores_times_for_tar_and_has_the_bundles_own_bytes() {
    let root = project();
    let bundle = Sender::new(ANA).send(root.path());
    let mut object = Vec::new();
    dated::write(Cursor::new(&bundle), &mut object).unwrap();
    assert_eq!(untarred(&object), in_seconds(look(root.path())));
    assert!(object.len() < bundle.len() + 100_000, "only tiny files are stored twice");

    let layout_of = |bytes: &[u8]| dated::Layout::locate(&bytes[bytes.len() - dated::FOOTER_LEN..], bytes.len() as u64);
    let slice = |range: std::ops::Range<u64>| &object[range.start as usize..range.end as usize];
    let layout = dated::Layout::parse(slice(layout_of(&object).unwrap().unwrap())).unwrap();
    let starts = (0..layout.bundle_size()).step_by(333_333);
    let ranges = starts.flat_map(|start| layout.ranges(start..start + 333_333));
    assert!(ranges.map(slice).collect::<Vec<_>>().concat() == bundle);
    assert_eq!(layout_of(&bundle).unwrap(), None);

    let mut damaged = bundle;
    damaged[8 * MIB] ^= 1;
    assert!(dated::write(Cursor::new(damaged), &mut io::sink()).unwrap_err().is_damaged());
}

#[test]
fn the_first_bytes_choose_the_hash_however_they_arrive() {
    let part = [ANA.prefix(), noise(100)].concat();
    for (bytes, digest) in [(&part[..], Digest(blake3::hash(&part).into())), (&part[1..], Digest::of(&part[1..]))] {
        let mut verifier = Verifier::default();
        for byte in bytes {
            verifier.update(&[*byte]);
        }
        assert_eq!([verifier.finish(), Verifier::digest_of(bytes)], [digest; 2]);
    }
}
