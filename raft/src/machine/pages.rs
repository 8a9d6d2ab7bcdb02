//! Groups rows into pages, the values that sled stores.
//!
//! sled keeps sixteen values in a leaf, and a value of 100 bytes costs about as much as one of 3,000. With one value
//! per row, the two rows of a job took a fifth of all processor time under load. So rows that are neighbours in key
//! order share a value of at most [`MAX_PAGE_BYTES`] bytes.
//!
//! A page is named by its lower bound. It contains the rows from there up to the lower bound of the next page.
//! [`Pages`] knows the bounds. The rows come from the state in memory, so writing a page reads nothing from disk. A
//! page that is too large is divided evenly, and a page that is small is merged with the next one.
//!
//! ```text
//! page = row …     row = length u8 | key | length u16 LE | value
//! ```

use std::{collections::BTreeSet, io};

use hodei_state::{RowKey, State};

/// Maximum size of a page, unless a single row is larger. sled stores values of this size safely and cheaply.
const MAX_PAGE_BYTES: usize = 3 * 1024;
/// A page that is smaller than this is merged with the next one.
const MIN_PAGE_BYTES: usize = MAX_PAGE_BYTES / 3;
/// Maximum size of the rows that are buffered before they are split into pages. Without a limit the buffer could grow
/// large, because all new rows of a table may fall into its last page.
const MAX_BUFFERED_BYTES: usize = 8 * MAX_PAGE_BYTES;

/// A row's key and its encoded value.
pub(super) type Row = (RowKey, Vec<u8>);

/// The lower bounds of all pages. The first bound always exists, even if sled has no page for it.
#[derive(Debug)]
pub(super) struct Pages(BTreeSet<RowKey>);

/// The new content of a page. `None` removes the page.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PageUpdate {
    pub(super) bound: RowKey,
    pub(super) page: Option<Vec<u8>>,
}

impl Default for Pages {
    fn default() -> Self {
        Self(BTreeSet::from([RowKey::Meta]))
    }
}

impl Pages {
    /// Adds a page that exists in sled.
    pub(super) fn add_bound(&mut self, bound: RowKey) {
        self.0.insert(bound);
    }

    /// Writes the pages that contain the changed rows, with the rows of `state`. `changed` must be in key order.
    pub(super) fn rewrite(&mut self, state: &State, changed: &[RowKey], mut write: impl FnMut(PageUpdate)) {
        let mut changed_keys = changed.iter().peekable();
        while let Some(key) = changed_keys.next() {
            let end = self.rewrite_page_of(*key, state, &mut write);
            // Skip the other changed keys that this rewrite has covered.
            while changed_keys.next_if(|key| end.is_none_or(|end| **key < end)).is_some() {}
        }
    }

    /// Rewrites the page that contains `changed_key`, splitting it or merging it with later pages as needed. Returns
    /// the lower bound of the next page that was left unchanged, if there is one.
    fn rewrite_page_of(
        &mut self,
        changed_key: RowKey,
        state: &State,
        write: &mut impl FnMut(PageUpdate),
    ) -> Option<RowKey> {
        let mut start = *self.0.range(..=changed_key).next_back().expect("the first bound is the smallest key");
        let mut end = self.next_bound(start);
        let mut rows = state.rows_from(start).peekable();

        let mut buffer = Vec::new();
        let mut buffered_bytes = 0;
        loop {
            // Buffer the rows in `start..end`, and write them early if the buffer is full.
            while let Some((key, value)) = rows.next_if(|(key, _)| end.is_none_or(|end| *key < end)) {
                if buffered_bytes >= MAX_BUFFERED_BYTES {
                    self.split_into_pages(start, std::mem::take(&mut buffer), buffered_bytes, write);
                    start = key;
                    buffered_bytes = 0;
                }
                buffered_bytes += row_len(&value);
                buffer.push((key, value));
            }
            if buffered_bytes >= MIN_PAGE_BYTES {
                break;
            }

            // The page is too small. Merge the next page into it, and continue with that page's rows.
            let Some(next_page) = end else { break };
            self.0.remove(&next_page);
            write(PageUpdate { bound: next_page, page: None });
            end = self.next_bound(next_page);
        }

        self.split_into_pages(start, buffer, buffered_bytes, write);
        end
    }

    /// Writes all pages of `state`, as if there were none before.
    pub(super) fn fill(&mut self, state: &State, mut write: impl FnMut(PageUpdate)) {
        *self = Self::default();

        let mut low = RowKey::Meta;
        let mut page = Vec::new();
        let mut size = 0;
        for (key, value) in state.rows() {
            if size > 0 && size + row_len(&value) > MAX_PAGE_BYTES {
                self.split_into_pages(low, std::mem::take(&mut page), size, &mut write);
                low = key;
                size = 0;
            }
            size += row_len(&value);
            page.push((key, value));
        }
        self.split_into_pages(low, page, size, &mut write);
    }

    fn next_bound(&self, bound: RowKey) -> Option<RowKey> {
        use std::ops::Bound::{Excluded, Unbounded};
        self.0.range((Excluded(bound), Unbounded)).next().copied()
    }

    /// Splits `rows` into as few pages of similar size as possible, and writes them. `low` is the first page's bound.
    fn split_into_pages(&mut self, low: RowKey, rows: Vec<Row>, size: usize, write: &mut impl FnMut(PageUpdate)) {
        if rows.is_empty() {
            write(PageUpdate { bound: low, page: None });
            return;
        }

        let target_size = size / size.div_ceil(MAX_PAGE_BYTES);
        let mut bound = low;
        let mut page = Vec::with_capacity(MAX_PAGE_BYTES.min(size));
        for (key, value) in rows {
            if !page.is_empty() && (page.len() >= target_size || page.len() + row_len(&value) > MAX_PAGE_BYTES) {
                let full = std::mem::replace(&mut page, Vec::with_capacity(MAX_PAGE_BYTES));
                self.0.insert(bound);
                write(PageUpdate { bound, page: Some(full) });
                bound = key;
            }
            encode_row(&mut page, key, &value);
        }

        self.0.insert(bound);
        write(PageUpdate { bound, page: Some(page) });
    }
}

/// Largest size of a row in a page: assumes the longest possible key.
fn row_len(value: &[u8]) -> usize {
    // The key's length, the key, and the value's length.
    const OVERHEAD: usize = 1 + 33 + 2;
    OVERHEAD + value.len()
}

fn encode_row(page: &mut Vec<u8>, key: RowKey, value: &[u8]) {
    let key = key.to_bytes();
    page.push(u8::try_from(key.len()).expect("a key has at most 33 bytes"));
    page.extend_from_slice(&key);
    page.extend_from_slice(&u16::try_from(value.len()).expect("a row has at most 3 KB").to_le_bytes());
    page.extend_from_slice(value);
}

pub(super) fn rows(mut page: &[u8]) -> io::Result<Vec<Row>> {
    let mut rows = Vec::new();
    while !page.is_empty() {
        let row = decode_row(&mut page).ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "malformed page"))?;
        rows.push(row);
    }
    Ok(rows)
}

fn decode_row(page: &mut &[u8]) -> Option<Row> {
    let (&len, rest) = page.split_first()?;
    let (key, rest) = rest.split_at_checked(usize::from(len))?;
    let (len, rest) = rest.split_first_chunk::<2>()?;
    let (value, rest) = rest.split_at_checked(usize::from(u16::from_le_bytes(*len)))?;
    *page = rest;
    Some((RowKey::from_bytes(key)?, value.to_vec()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hodei_state::{
        codec::encode_execution,
        command::{Command, Envelope, Init, SubmitJob},
        ids::{Caller, ClusterId, JobId, Millis, UserId},
        spec::{Action, Body, Execution, JobSpec, defaults},
    };
    use proptest::prelude::*;

    use super::*;

    const NODE: Caller = Caller::Node(1);
    const ADMIN: Caller = Caller::Admin(UserId(1));

    struct Stored {
        state: State,
        index: u64,
        pages: Pages,
        sled: BTreeMap<RowKey, Vec<u8>>,
    }

    impl Stored {
        fn new() -> Self {
            let (pages, sled) = Default::default();
            let mut stored = Self { state: State::new(), index: 0, pages, sled };
            stored.apply(
                NODE,
                Command::Init(Init {
                    cluster: ClusterId(1),
                    ca: vec![1; 600],
                    address: "127.0.0.1:50051".to_owned(),
                    key: [1; 32],
                    version: "0.1.0".to_owned(),
                    feature_level: 1,
                    admin: (UserId(1), [2; 32]),
                }),
            );
            stored
        }

        fn apply(&mut self, caller: Caller, command: Command) {
            self.index += 1;
            let at = Millis(1_700_000_000_000 + self.index);
            self.state.apply(self.index, 0, at, &Envelope { caller, command });
        }

        fn submit(&mut self, job: u128, bytes: usize) {
            let action = Action::Script { interpreter: None, content: "x".repeat(bytes) };
            let execution = Execution { action, env: BTreeMap::new(), working_directory: None, captured: [].into() };
            let spec = JobSpec {
                lost_after_ms: defaults::LOST_AFTER_MS,
                grace_period_ms: defaults::GRACE_PERIOD_MS,
                body: Body::Inline(encode_execution(&execution)),
                ..JobSpec::default()
            };
            let submit = SubmitJob { job: JobId(job), digest: [1; 32], idempotency_key: None, spec };
            self.apply(ADMIN, Command::SubmitJob(Box::new(submit)));
        }

        fn remove(&mut self, job: u128) {
            self.apply(ADMIN, Command::CancelJob { job: JobId(job), reason: String::new() });
            self.apply(NODE, Command::RemoveJobs { jobs: vec![JobId(job)] });
        }

        fn write(&mut self) {
            let changed = self.state.take_changes().keys;
            let sled = &mut self.sled;
            self.pages.rewrite(&self.state, &changed, |rewrite| take(sled, rewrite));
            self.check();
        }

        fn fill(&mut self) {
            self.sled.clear();
            let sled = &mut self.sled;
            self.pages.fill(&self.state, |rewrite| take(sled, rewrite));
            self.check();
        }

        /// Sled has all rows, in order, each page between its bound and the next.
        fn check(&self) {
            let stored: Vec<_> = self.sled.values().flat_map(|page| rows(page).unwrap()).collect();
            assert!(self.state.rows().eq(stored.iter().cloned()));
            for (bound, page) in &self.sled {
                let rows = rows(page).unwrap();
                assert!(rows[0].0 >= *bound);
                assert!(page.len() <= MAX_PAGE_BYTES || rows.len() == 1, "{} bytes in {} rows", page.len(), rows.len());
                assert!(self.pages.0.contains(bound));
            }
        }
    }

    fn take(sled: &mut BTreeMap<RowKey, Vec<u8>>, PageUpdate { bound, page }: PageUpdate) {
        match page {
            Some(page) => drop(sled.insert(bound, page)),
            None => drop(sled.remove(&bound)),
        }
    }

    #[test]
    fn jobs_in_the_order_of_their_ids_fill_their_pages() {
        let mut stored = Stored::new();
        for round in 0..20 {
            (0..100).for_each(|job| stored.submit(round * 100 + job + 1, 400));
            stored.write();
        }
        let bytes: usize = stored.sled.values().map(Vec::len).sum();
        assert!(bytes / stored.sled.len() > MAX_PAGE_BYTES * 3 / 4, "{bytes} bytes in {} pages", stored.sled.len());
        (1..=2_000).for_each(|job| stored.remove(job));
        stored.write();
        let bytes: usize = stored.sled.values().map(Vec::len).sum();
        assert!(bytes / stored.sled.len() > MIN_PAGE_BYTES, "{bytes} bytes in {} pages", stored.sled.len());
    }

    #[test]
    fn the_first_row_above_and_below_all_pages_finds_its_place() {
        let mut stored = Stored::new();
        stored.write();
        stored.submit(u128::MAX, 10);
        stored.write();
        stored.submit(0, 2_900);
        stored.write();
        stored.remove(0);
        stored.remove(u128::MAX);
        stored.write();
    }

    #[test]
    fn damaged_pages_are_refused() {
        assert!(rows(&[1]).is_err());
        assert!(rows(&[1, 0, 5, 0, 1]).is_err());
        assert!(rows(&[1, 99, 0, 0]).is_err());
        assert_eq!(rows(&[1, 0, 1, 0, 7]).unwrap(), [(RowKey::Meta, vec![7])]);
    }

    proptest! {
        #[test]
        fn sled_has_what_the_state_has(steps in proptest::collection::vec((0u8..8, 0u128..60, 0usize..2_900), 1..300)) {
            let mut stored = Stored::new();
            for (what, job, bytes) in steps {
                match what {
                    0 => stored.write(),
                    1 => stored.fill(),
                    2 | 3 => stored.remove(job),
                    _ => stored.submit(job, bytes),
                }
            }
            stored.write();
        }
    }
}
