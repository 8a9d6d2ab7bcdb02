//! Damage to a stopped node's bundles. Each range is afterwards read as it was written, or not at all.

use std::{fs, path::Path};

use bytes::Bytes;
use hodei_damage::{Matrix, Of, Verdict, cases, row, scratch, whole};
use hodei_state::files::BundleInfo;

use super::{Span, file::PartialUpload, store::BundleStore};

/// Writes a bundle of two blocks and three small ones. Returns spans of them with their bytes, and the pack file after
/// each write.
fn write(dir: &Path, seed: u8) -> (Vec<(Span, Bytes)>, Vec<Vec<u8>>) {
    let store = BundleStore::open(dir.to_owned()).unwrap();
    let mut spans = Vec::new();
    let mut versions = Vec::new();
    for size in [70_000, 100, 200, 300] {
        let bytes: Bytes = (0..size).map(|at: u64| (at % 251) as u8 | seed).collect();
        let info = BundleInfo { digest: hodei_bundle::Digest::of(&bytes).0, size, ..BundleInfo::default() };
        if size > super::SMALL_BYTES {
            let mut partial = PartialUpload::create(store.partial_dir(), info).unwrap();
            let file = partial.open().unwrap();
            bytes.chunks(9_999).for_each(|chunk| partial.append(&file, chunk).unwrap());
            assert!(store.persist(partial, &file).unwrap());
        } else {
            store.pack_files.write(|| vec![(info.digest, bytes.to_vec())]).unwrap();
            versions.push(fs::read(only_file(&dir.join("segments"))).unwrap());
        }
        for range in [0..50, size - 50..size] {
            let part = bytes.slice(range.start as usize..range.end as usize);
            spans.push((Span { job: None, digest: info.digest, range }, part));
        }
    }
    (spans, versions)
}

fn only_file(dir: &Path) -> std::path::PathBuf {
    fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).find(|path| path.is_file()).unwrap()
}

#[test]
fn damage_is_harmless_or_refused() {
    let dir = scratch();
    let other = scratch();
    let (written, versions) = write(dir.path(), 1);
    write(other.path(), 2);
    let (spans, intact): (Vec<_>, Vec<_>) = written.into_iter().unzip();
    let judge = || {
        let found = BundleStore::open(dir.path().to_owned()).unwrap().read(&spans);
        if found.iter().zip(&intact).any(|(found, intact)| found.as_ref().is_some_and(|found| found != intact)) {
            return Verdict::Silent("something else was read".to_owned());
        }
        if found.contains(&None) { Verdict::Refused } else { Verdict::Harmless }
    };
    assert_eq!(judge(), Verdict::Harmless);
    let mut matrix = Matrix::new("node/logs/src/bundles/damage.rs");
    for (below, name, older) in
        [("", "logs/bundles/1.bundle", &[][..]), ("segments", "logs/bundles/segments/1.segment", &versions[..])]
    {
        let path = only_file(&dir.path().join(below));
        let foreign = only_file(&other.path().join(below));
        let content = fs::read(&path).unwrap();
        let foreign = [fs::read(foreign).unwrap()];
        for case in cases(&content, older, 7).chain(whole(&content, &foreign)) {
            case.put(&path);
            matrix.count(row(Of::Node, name).unwrap(), &case, judge());
            fs::write(&path, &content).unwrap();
        }
    }
    matrix.finish(Of::Node);
}
