use std::io::{self, Read, Seek, SeekFrom};

use rand::RngExt as _;
use rand::seq::IndexedRandom;

use super::*;
use crate::entry::{Meta, path_of};
use crate::frames::{FRAME_LEN, FrameLens};
use crate::index::{Format, IndexWriter};
use crate::writer::Writer;

/// Names around the lengths where a tar header grows, and around `/` in the order of bytes.
fn grow(rng: &mut SmallRng, folder: &Path, depth: u32) {
    for number in 0..rng.random_range(0..7) {
        let mut name = vec![*b"a\xff\n ".choose(rng).unwrap(); *[1, 1, 1, 97, 98, 99, 100, 250].choose(rng).unwrap()];
        name.extend([&b""[..], b"!", b".", b"0", b"a", b"-", b"\\"][number]);
        let path = folder.join(path_of(&name));
        if path.symlink_metadata().is_ok() {
            continue;
        }
        match rng.random_range(0..4) {
            0 => symlink("../x".repeat(*[1, 25, 26, 128].choose(rng).unwrap()), &path).unwrap(),
            1 if depth > 0 => {
                fs::create_dir(&path).unwrap();
                grow(rng, &path, depth - 1);
                chmod(&path, *[0o700, 0o755, 0o1777].choose(rng).unwrap());
            }
            _ => {
                fs::write(&path, noise(*[0, 1, 511, 512, 513, 20_000].choose(rng).unwrap())).unwrap();
                chmod(&path, rng.random_range(0..0o1000) | 0o400);
            }
        }
    }
}

#[test]
fn random_trees_survive_all_ways() {
    for seed in 0..40 {
        let from = folder(&[]);
        let to = folder(&[]);
        let scratch = folder(&[]);
        grow(&mut SmallRng::seed_from_u64(seed), from.path(), 3);
        let bundle = bundle_of(from.path());
        for round in 0..2 {
            unpack_all(&bundle, to.path()).unwrap();
            assert_eq!(look(to.path()), look(from.path()), "seed {seed}, round {round}");
        }
        assert!(bundle_of(to.path()) == bundle, "seed {seed}: a copy makes another bundle");

        let mut tar = TarWriter::new(Vec::new());
        let mut again = Vec::new();
        append(&mut tar, &bundle, "", &patterns(&["."]));
        let tar = tar.finish().unwrap();
        assert!(zstd::decode_all(&bundle[..]).unwrap() == tar, "seed {seed}");
        from_tar(&tar[..], scratch.path(), &mut again).unwrap();
        unpack_all(&again, scratch.path()).unwrap();
        assert_eq!(look(scratch.path()), in_seconds(look(from.path())), "seed {seed}");
    }
}

#[test]
fn damage_gives_an_error_or_the_right_content() {
    let bundle = bundle_of(folder(&["a/b=twenty bytes of text", "c->a"]).path());
    let read = |bundle: &[u8]| -> Result<(Vec<Entry>, Vec<u8>)> {
        let mut reader = Reader::new(Cursor::new(bundle))?;
        let entries = reader.index().entries().to_vec();
        let mut contents = Vec::new();
        entries.iter().try_for_each(|entry| reader.copy(entry, 0..u64::MAX, &mut contents))?;
        Ok((entries, contents))
    };
    let right = read(&bundle).unwrap();
    assert_eq!(right.1, b"twenty bytes of text");
    assert!(bundle.len() < 400, "{}", bundle.len());
    for len in 0..bundle.len() {
        assert!(
            read(&bundle[..len]).unwrap_err().is_damaged() && read(&bundle[len + 1..]).unwrap_err().is_damaged(),
            "{len}"
        );
    }
    for bit in 0..bundle.len() * 8 {
        let mut flipped = bundle.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        match read(&flipped) {
            Ok(found) => assert_eq!(found, right, "bit {bit}"),
            Err(error) => assert!(error.is_damaged() || error.to_string().contains("has format"), "bit {bit}: {error}"),
        }
    }
}

fn meta(kind: Kind, size: u64) -> Meta {
    Meta::new(kind, size, 0o755, 1_700_000_000, 5)
}

fn plain_index(entries: &[(&str, Meta)]) -> Vec<u8> {
    let mut index = IndexWriter::new();
    for (path, meta) in entries {
        index.add(Path::new(path), meta);
    }
    index.finish(Format::Whole, &[FrameLens(100, 0)])
}

fn parse(plain: &[u8]) -> Result<Index> {
    Index::parse(Format::Whole, &zstd::bulk::compress(plain, 1).unwrap())
}

#[test]
fn an_index_with_a_good_checksum_is_still_checked() {
    let file = || meta(Kind::File, 1);
    let folder = || meta(Kind::Directory, 0);
    let link = || meta(Kind::Link("/etc".into()), 0);
    for name in ["", ".", "..", "../a", "/a", "a/", "a//b", "a/../b", "a\0"] {
        assert!(refused(parse(&plain_index(&[("A", folder()), (name, file())])), "plain relative").is_damaged());
    }
    for (first, second) in
        [(("a", link()), "a/b"), (("a", file()), "a"), (("b", file()), "a"), (("a", folder()), "a/b/c")]
    {
        refused(parse(&plain_index(&[first, (second, file())])), "out of order or in no folder");
    }
    refused(parse(&plain_index(&[("a", file()), ("b", meta(Kind::File, u64::MAX))])), "limits");
    refused(parse(&plain_index(&[("a", meta(Kind::Link("".into()), 0))])), "target");
    let setuid = parse(&plain_index(&[("a", Meta { mode: 0o6755, ..file() })])).unwrap();
    assert_eq!(setuid.entries()[0].mode, 0o755);

    let good = plain_index(&[("a", folder()), ("a/b", file()), ("c", link())]);
    for (at, byte) in (0..good.len()).flat_map(|at| [(at, 0), (at, b'c'), (at, 0xff)]) {
        let mut changed = good.clone();
        changed[at] = byte;
        assert!(parse(&changed).err().is_none_or(|error| error.is_damaged()) && parse(&good[..at]).is_err());
    }
}

#[test]
fn the_frames_of_format_2_must_cover_the_tar_exactly() {
    let parse = |plain_lens: &[u32]| {
        let mut index = IndexWriter::new();
        index.add(Path::new("a"), &meta(Kind::File, FRAME_LEN as u64));
        let frames: Vec<_> = plain_lens.iter().map(|len| FrameLens(100, *len)).collect();
        Index::parse(Format::Parts, &zstd::bulk::compress(&index.finish(Format::Parts, &frames), 1).unwrap())
    };

    let full = FRAME_LEN as u32;
    assert!(parse(&[512, full, 1_024]).unwrap().has_parts());
    refused(parse(&[512, full]), "ends too early");
    refused(parse(&[512, full, 1_025]), "too long");
    refused(parse(&[512, full + 1, 1_023]), "too long");
    refused(parse(&[512, 0, full, 1_024]), "empty");
    refused(parse(&[512, full, 1_024, 1]), "too many frames");
}

#[test]
fn a_frame_cannot_give_more_than_the_index_declares() {
    let frame = zstd::bulk::compress(&vec![0; 4 * FRAME_LEN], 1).unwrap();
    let mut index = IndexWriter::new();
    index.add(Path::new("a"), &meta(Kind::File, 1));
    let index = index.finish(Format::Whole, &[FrameLens(frame.len() as u32, 0)]);
    let trailer = index::trailer(Format::Whole, &zstd::bulk::compress(&index, 1).unwrap());
    let to = folder(&[]);
    assert!(refused(unpack_all(&[frame, trailer].concat(), to.path()), "frame 0").is_damaged());
    assert!(look(to.path()).is_empty());
}

/// Stored bundles must stay readable. The compressed bytes may change with zstd; what they hold may not.
#[test]
fn the_format_is_fixed() {
    let mut bundle = Vec::new();
    let mut no_progress = |_| {};
    let mut writer = Writer::new(&mut bundle, &mut no_progress).unwrap();
    let long = format!("a/{}", "b".repeat(120));
    for (path, meta) in
        [("a", meta(Kind::Directory, 0)), (&long, meta(Kind::File, 2)), ("c", meta(Kind::Link(long.clone().into()), 0))]
    {
        writer.add(Path::new(path), &meta, &b"hi"[..], Error::Stream).unwrap();
    }
    writer.finish().unwrap();
    let (_, range) = Index::locate(&bundle[bundle.len() - FOOTER_LEN..], bundle.len() as u64).unwrap();
    let index = zstd::decode_all(&bundle[range.start as usize..range.end as usize]).unwrap();
    let plain =
        [&zstd::decode_all(&bundle[..]).unwrap(), &index[..index.len() - 4], &bundle[bundle.len() - 12..]].concat();
    assert_eq!(Digest::of(&plain), "85d9ee171ab836230262cd4157ff1478029f46999ab689ada34fe0015b8464c2".parse().unwrap());
}

/// Has only a part of a bundle, and never goes back.
struct Forwards<'a>(Cursor<&'a [u8]>);

impl Read for Forwards<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Seek for Forwards<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        assert_eq!(to, SeekFrom::Start(self.0.position()));
        Ok(self.0.position())
    }
}

#[test]
fn a_range_needs_only_its_frames() {
    let from = folder(&["a", "c"]);
    // The header of `c` starts exactly with a frame.
    let content = noise(3 * FRAME_LEN - 3 * 512);
    fs::write(from.path().join("b"), &content).unwrap();
    let bundle = bundle_of(from.path());
    let index = Index::read(Cursor::new(&bundle)).unwrap();
    let entry = index.find("./b").unwrap();
    let border = FRAME_LEN - 3 * 512;
    let cases = [(0, border, 1), (border, border + 1, 1), (border - 1, border + 1, 2), (5, 5, 0), (1, usize::MAX, 3)];
    for (start, end, frames) in cases {
        let span = index.span(entry, start as u64..end as u64);
        assert_eq!(((span.end - span.start) as usize + FRAME_LEN / 2) / FRAME_LEN, frames);
        let mut source = Cursor::new(&bundle[..span.end as usize]);
        source.set_position(span.start);
        let mut part = Vec::new();
        Reader::with_index(Forwards(source), index.clone()).copy(entry, start as u64..end as u64, &mut part).unwrap();
        assert!(part == content[start..end.min(content.len())], "{start}..{end}");
    }
    let to = folder(&[]);
    unpack_all(&bundle, to.path()).unwrap();
    assert_eq!(look(to.path()), look(from.path()));
}

#[test]
fn a_digest_is_sha256_in_hex() {
    let text = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    assert_eq!(
        (Digest::of(b"abc").to_string(), text.parse::<Digest>().unwrap()),
        (text.to_owned(), Digest::of(b"abc"))
    );
    assert!(text[1..].parse::<Digest>().is_err() && text.replace('b', "+").parse::<Digest>().is_err());
}
