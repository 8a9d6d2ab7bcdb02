//! Pages of several nodes have each line once, in order.

use std::io::Write as _;

use hodei_state::ids::{Caller, UserId};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

use super::*;
use crate::audit::{Actor, Endpoint, Line};

const FIRST_DAY: i64 = 20_000 * DAY_MS;

fn append(directory: &Path, node: NodeId, at: i64, user: u128, on: &str) -> PathBuf {
    let by = Actor { caller: Some(Caller::User(UserId(user))), ..Actor::default() };
    let line =
        Line { at_ms: at, object: Some(on.to_owned()), ..Line::new(by, Endpoint::Route("PUT", "/limits/{name}")) };
    let (date, text) = line.write(node, None);
    let path = directory.join(format!("{date}.jsonl"));
    writeln!(File::options().create(true).append(true).open(&path).unwrap(), "{text}").unwrap();
    path
}

#[test]
fn pages_of_unsorted_files_are_complete_and_in_order() {
    for seed in 0..20 {
        let mut random = StdRng::seed_from_u64(seed);
        let nodes = [1, 2, 3].map(|node| (node, tempfile::tempdir().unwrap()));
        // Few distinct times, among them the first and the last millisecond of days.
        let time = |random: &mut StdRng| FIRST_DAY + random.random_range(0..5) * DAY_MS + random.random_range(-1..2);
        let mut written = Vec::new();
        for number in 0..60 {
            let ((node, directory), at, user) =
                (&nodes[random.random_range(0..3)], time(&mut random), random.random_range(1..3));
            let path = append(directory.path(), *node, at, user, &number.to_string());
            written.push((at, *node, number, user));
            if random.random_bool(0.1) {
                writeln!(File::options().append(true).open(path).unwrap(), r#"{{"at":"2024-10-05T00:00:00Z","no"#)
                    .unwrap();
            }
        }
        let since = FIRST_DAY + random.random_range(-1..2);
        let until_ms = time(&mut random) + DAY_MS;
        let limit = random.random_range(1..8);
        let budget = random.random_range(1..2_000);
        let only = random.random_bool(0.5);
        written.retain(|(at, _, _, user)| (since..until_ms).contains(at) && (!only || *user == 1));
        written.sort_unstable();

        let mut read = Vec::new();
        let mut next = Some(Cursor::at(since));
        while let Some(start) = next {
            let who = if only { UserId(1).to_string() } else { String::new() };
            let request = ScanAuditRequest { start: Some(start.into()), until_ms, on: Vec::new(), who, limit };
            let mut page = Excerpt::default();
            for (node, directory) in &nodes {
                page.merge(scan_within(directory.path(), *node, &request, budget).unwrap().into());
            }
            page.truncate(limit as usize);
            assert!(page.lines.len() <= limit as usize && page.next.is_none_or(|next| next > start), "seed {seed}");
            read.extend(page.lines.into_values().map(|line| line.on));
            next = page.next;
        }
        assert_eq!(read, written.iter().map(|line| line.2.to_string()).collect::<Vec<_>>(), "seed {seed}");
    }
}

#[test]
fn a_page_fits_in_a_message() {
    let line = AuditLine { on: "x".repeat(50_000), ..AuditLine::default() };
    let mut page = Excerpt { lines: (0..100).map(|at| (Cursor::at(at), line.clone())).collect(), next: None };
    page.truncate(1_000);
    assert_eq!(page.next, Some(Cursor::at(i64::try_from(page.lines.len()).unwrap())));
    assert!((3 << 20..4 << 20).contains(&ScanAuditResponse::from(page).encoded_len()));
}

#[test]
fn a_missing_directory_is_empty_and_an_unreadable_day_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let request = ScanAuditRequest { until_ms: i64::MAX, limit: 1, ..ScanAuditRequest::default() };
    assert!(scan(&directory.path().join("audit"), 1, &request).unwrap().lines.is_empty());
    fs::create_dir(directory.path().join("2026-12-21.jsonl")).unwrap();
    assert!(scan(directory.path(), 1, &request).unwrap_err().to_string().contains("2026-12-21.jsonl"));
}

#[test]
fn a_field_refers_to_its_first_object() {
    const ID: &str = "0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b";
    for field in [
        ID.to_owned(),
        format!("{ID}[7]"),
        format!("{ID} on gpu-1: make"),
        format!("{ID}, for role user"),
        format!("user/{ID}"),
        format!("{ID}, as new"),
        format!("old, as {ID}"),
    ] {
        for (wanted, expected) in [(ID, true), ("2E3F4A5B", true), ("a5b", false), ("0199a1b2", false), ("make", false)]
        {
            assert_eq!(refers_to(&field, wanted), expected, "{field}: {wanted}");
        }
    }
    assert!(
        refers_to(&format!("{ID}[7]"), &format!("{ID}[7]")) && !refers_to(&format!("{ID}[70]"), &format!("{ID}[7]"))
    );
    assert!(
        refers_to("db/password", "db/password")
            && !refers_to("db/password", "password")
            && !refers_to("db/cafe", "cafe")
    );
}
