//! A history as checkers see it: records in the order of time, and each request with its answer.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt::Display,
    fs,
    io::{self, BufRead as _, BufReader},
    path::{Path, PathBuf},
};

use super::{
    note::{Note, Run, Seal},
    operation::{Failure, Reply, Request},
    record::{Body, Record},
};

/// A whole history.
#[derive(Debug, Default)]
pub struct Evidence {
    lines: Vec<Line>,
    ops: Vec<Operation>,
    run: Run,
    /// Names of the files that the records came from. Empty if there is only one file.
    files: Vec<String>,
}

/// A record, with its place in the files.
#[derive(Debug)]
struct Line {
    /// An index into `Evidence::files`.
    file: usize,
    /// The line number, from 1.
    number: usize,
    record: Record,
}

/// The index of a record in [`Evidence`], whose records are in the order of time.
pub type RecordIndex = usize;

#[derive(Clone, Copy, Debug)]
struct Operation {
    invoked: RecordIndex,
    returned: Option<RecordIndex>,
}

/// An operation with its answer.
#[derive(Clone, Copy, Debug)]
pub struct Op<'a> {
    /// The key of its records: mostly the id of a job.
    pub key: &'a str,
    pub request: &'a Request,
    pub outcome: Outcome<'a>,
    pub invoked: RecordIndex,
    /// The record of the answer, if there is one.
    pub returned: Option<RecordIndex>,
    /// The time of the request.
    pub from_ns: u64,
    /// The time of the answer, if there is one.
    pub to_ns: Option<u64>,
    /// The node that was asked.
    pub node: Option<u64>,
    /// The log position that the answer names: term and index.
    pub position: Option<(u64, u64)>,
}

#[derive(Clone, Copy, Debug)]
pub enum Outcome<'a> {
    /// The operation took effect before it was answered.
    Ok(&'a Reply),
    /// The operation took no effect and never will.
    Fail(&'a Failure),
    /// The outcome is unknown: the operation may take effect at any time after the request. An operation without an
    /// answer counts as this, too.
    Info,
}

impl<'a> Op<'a> {
    /// The answer, if the operation took effect.
    pub fn reply(&self) -> Option<&'a Reply> {
        match self.outcome {
            Outcome::Ok(reply) => Some(reply),
            Outcome::Fail(_) | Outcome::Info => None,
        }
    }

    /// Whether the operation certainly took no effect.
    pub fn failed(&self) -> bool {
        matches!(self.outcome, Outcome::Fail(_))
    }

    /// The record of the answer, or that of the request if there is no answer.
    pub fn last_record(&self) -> RecordIndex {
        self.returned.unwrap_or(self.invoked)
    }

    /// Whether this operation was answered before `other` was requested.
    pub fn precedes(&self, other: &Op<'_>) -> bool {
        self.to_ns.is_some_and(|to| to < other.from_ns)
    }
}

/// Why records or files are not a valid history.
#[derive(Debug)]
pub struct Malformed(pub String);

impl Display for Malformed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Malformed {}

impl Evidence {
    /// Evidence from records in memory.
    ///
    /// # Errors
    /// If an answer has no request.
    pub fn of(records: Vec<Record>) -> Result<Self, Malformed> {
        let lines = records.into_iter().zip(1..);
        let lines = lines.map(|(record, number)| Line { file: 0, number, record });
        Self::sorted(lines.collect(), Vec::new())
    }

    /// Evidence from one file, or from all files `*.jsonl` of a folder.
    ///
    /// # Errors
    /// If there is no file, a file cannot be read, a line is not a record, or the files are not those that the seal
    /// names.
    pub fn read(path: &Path) -> Result<Self, Malformed> {
        let name = |path: &Path| path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let paths = parts(path)?;
        let mut lines = Vec::new();
        let mut counts = BTreeMap::new();
        for (file, path) in paths.iter().enumerate() {
            let of_file = read_file(path, file)?;
            counts.insert(name(path), of_file.len());
            lines.extend(of_file);
        }

        let files = if paths.len() == 1 { Vec::new() } else { paths.iter().map(|path| name(path)).collect() };
        let evidence = Self::sorted(lines, files)?;
        evidence.check_seal(&counts).map_err(|why| Malformed(format!("{}: {why}", path.display())))?;
        Ok(evidence)
    }

    /// Checks that each file has as many records as the seal says, and that no file is missing or was added.
    fn check_seal(&self, counts: &BTreeMap<String, usize>) -> Result<(), String> {
        let mut seals: Vec<(RecordIndex, &Seal)> = Vec::new();
        for (at, note) in self.notes() {
            if let Note::Seal(seal) = note {
                seals.push((at, seal));
            }
        }

        let files = match *seals.as_slice() {
            [] if self.run.sealed => return Err("the history has no seal: its end is missing".to_owned()),
            [] => return Ok(()),
            [(_, seal)] => &seal.files,
            [_, (second, _), ..] => return Err(format!("{}: a second seal", self.line(second))),
        };

        let names: BTreeSet<&String> = files.keys().chain(counts.keys()).collect();
        for name in names {
            match (files.get(name), counts.get(name)) {
                (Some(sealed), Some(found)) if sealed == found => {}
                (Some(sealed), Some(found)) => {
                    return Err(format!("{name} has {found} records, and had {sealed} when it was sealed"));
                }
                (Some(_), None) => return Err(format!("{name} is missing")),
                (None, _) => return Err(format!("{name} does not belong to this run")),
            }
        }
        Ok(())
    }

    fn sorted(mut lines: Vec<Line>, files: Vec<String>) -> Result<Self, Malformed> {
        // The sort is stable: records with equal times stay in the order in which they were written.
        lines.sort_by_key(|line| line.record.t_ns);
        let mut evidence = Self { lines, ops: Vec::new(), run: Run::default(), files };
        evidence.ops = evidence.pair()?;

        let is_run = |(at, note): (RecordIndex, &Note)| matches!(note, Note::Run(_)).then_some(at);
        let runs: Vec<RecordIndex> = evidence.notes().filter_map(is_run).collect();
        if let Some(second) = runs.get(1) {
            return Err(Malformed(format!("{}: a second run", evidence.line(*second))));
        }
        if let Some(Body::Note(Note::Run(run))) = runs.first().map(|at| &evidence.record(*at).body) {
            evidence.run = run.clone();
        }
        Ok(evidence)
    }

    /// Finds the request of each answer: the open one of the same process.
    fn pair(&self) -> Result<Vec<Operation>, Malformed> {
        let mut operations: Vec<Operation> = Vec::new();
        let mut open: HashMap<u32, usize> = HashMap::new();

        for (at, Line { record, .. }) in self.lines.iter().enumerate() {
            // A request opens an operation, of which each process may have only one at a time.
            let operation_name = match &record.body {
                Body::Note(_) => continue,
                Body::Invoke(_) => {
                    if let Some(other) = open.insert(record.proc, operations.len()) {
                        let other = self.line(operations[other].invoked);
                        let text = format!("{}: process {} has {other} open", self.line(at), record.proc);
                        return Err(Malformed(text));
                    }
                    operations.push(Operation { invoked: at, returned: None });
                    continue;
                }
                Body::Ok(reply) => reply.name(),
                Body::Fail(failure) | Body::Info(failure) => failure.f.as_str(),
            };

            // A response closes the process's open operation, and must match its key and its name.
            let invocation = open.remove(&record.proc).map(|pair| (pair, &self.lines[operations[pair].invoked].record));
            match invocation {
                Some((pair, Record { key, body: Body::Invoke(request), .. }))
                    if *key == record.key && request.name() == operation_name =>
                {
                    operations[pair].returned = Some(at);
                }
                _ => {
                    let text = format!(
                        "answers {operation_name} {:?} of process {}, which is not open",
                        record.key, record.proc
                    );
                    return Err(Malformed(format!("{}: {text}", self.line(at))));
                }
            }
        }
        Ok(operations)
    }

    /// The description of the run. All its fields have their defaults if the history has none.
    pub fn run(&self) -> &Run {
        &self.run
    }

    /// All records in the order of time.
    #[must_use = "nothing else is done"]
    pub fn records(&self) -> impl DoubleEndedIterator<Item = (RecordIndex, &Record)> {
        self.lines.iter().map(|line| &line.record).enumerate()
    }

    /// The time at which clients stopped following the cluster. Notes of flows do not count, because their final reads
    /// come later.
    pub fn end_ns(&self) -> u64 {
        let last = self.records().rfind(|(_, record)| !matches!(record.body, Body::Note(Note::Flow(_))));
        last.map_or(0, |(_, record)| record.t_ns)
    }

    pub fn record(&self, at: RecordIndex) -> &Record {
        &self.lines[at].record
    }

    /// All notes in the order of time.
    #[must_use = "nothing else is done"]
    pub fn notes(&self) -> impl DoubleEndedIterator<Item = (RecordIndex, &Note)> {
        self.records().filter_map(|(at, record)| match &record.body {
            Body::Note(note) => Some((at, note)),
            _ => None,
        })
    }

    /// All operations in the order of their requests.
    #[must_use = "nothing else is done"]
    pub fn ops(&self) -> impl Iterator<Item = Op<'_>> {
        self.ops.iter().map(|pair| {
            let asked = self.record(pair.invoked);
            let answer = pair.returned.map(|at| self.record(at));
            let Body::Invoke(request) = &asked.body else { unreachable!("each operation begins with a request") };
            let outcome = match answer.map(|answer| &answer.body) {
                Some(Body::Ok(reply)) => Outcome::Ok(reply),
                Some(Body::Fail(failure)) => Outcome::Fail(failure),
                _ => Outcome::Info,
            };
            Op {
                key: &asked.key,
                request,
                outcome,
                invoked: pair.invoked,
                returned: pair.returned,
                from_ns: asked.t_ns,
                to_ns: answer.map(|answer| answer.t_ns),
                node: answer.and_then(|answer| answer.node).or(asked.node),
                position: answer.and_then(|answer| Some((answer.term?, answer.index?))),
            }
        })
    }

    /// The file and line of a record, for messages.
    pub fn line(&self, at: RecordIndex) -> String {
        let Line { file, number, .. } = self.lines[at];
        self.files.get(file).map_or_else(|| format!("line {number}"), |name| format!("{name}:{number}"))
    }

    pub fn len(&self) -> usize {
        self.lines.len()
    }

    pub fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }
}

/// The files of a history, sorted by name.
fn parts(path: &Path) -> Result<Vec<PathBuf>, Malformed> {
    let failed = |e: io::Error| Malformed(format!("{}: {e}", path.display()));
    if !fs::metadata(path).map_err(failed)?.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let entries: Vec<_> = fs::read_dir(path).and_then(Iterator::collect).map_err(failed)?;
    let mut paths: Vec<PathBuf> = entries.iter().map(fs::DirEntry::path).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "jsonl"));
    paths.sort();
    if paths.is_empty() {
        return Err(Malformed(format!("{}: no file in it ends in .jsonl", path.display())));
    }
    Ok(paths)
}

fn read_file(path: &Path, file: usize) -> Result<Vec<Line>, Malformed> {
    let failed = |e: io::Error| Malformed(format!("{}: {e}", path.display()));
    let reader = BufReader::new(fs::File::open(path).map_err(failed)?);
    let mut lines = Vec::new();
    for (text, number) in reader.lines().zip(1..) {
        let record = serde_json::from_str(&text.map_err(failed)?);
        let record = record.map_err(|e| Malformed(format!("{}:{number}: {e}", path.display())))?;
        lines.push(Line { file, number, record });
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evidence(text: &str) -> Result<Evidence, String> {
        let records = text.lines().map(|line| serde_json::from_str(line).unwrap());
        Evidence::of(records.collect()).map_err(|e| e.to_string())
    }

    #[test]
    fn answers_are_matched_with_requests_of_the_same_process() {
        let evidence = evidence(
            r#"{"t_ns":1,"proc":1,"type":"invoke","f":"cancel","key":"a"}
{"t_ns":2,"proc":2,"type":"invoke","f":"get","key":"a","val":{},"node":2}
{"t_ns":4,"proc":2,"type":"ok","f":"get","key":"a","val":{"state":"Pending"},"term":1,"index":9}
{"t_ns":3,"proc":1,"type":"info","f":"cancel","key":"a"}
{"t_ns":5,"proc":1,"type":"invoke","f":"cancel","key":"b"}"#,
        )
        .unwrap();

        let ops: Vec<_> = evidence.ops().collect();
        assert_eq!(
            ops.iter().map(|op| (op.from_ns, op.to_ns)).collect::<Vec<_>>(),
            [(1, Some(3)), (2, Some(4)), (5, None)]
        );
        assert_eq!((ops[1].node, ops[1].position), (Some(2), Some((1, 9))));
        assert!(matches!(ops[0].outcome, Outcome::Info) && matches!(ops[2].outcome, Outcome::Info));
        assert!(ops[0].precedes(&ops[2]) && !ops[0].precedes(&ops[1]));
        assert_eq!(evidence.line(ops[1].returned.unwrap()), "line 3");
    }

    #[test]
    fn an_answer_without_a_request_is_an_error() {
        let invoke = r#"{"t_ns":1,"type":"invoke","f":"cancel","key":"a"}"#;
        let cases = [
            (r#"{"t_ns":1,"type":"ok","f":"revoke","key":"a"}"#.to_owned(), "line 1: answers revoke \"a\""),
            (format!("{invoke}\n{}", r#"{"t_ns":1,"type":"fail","f":"cancel","key":"b"}"#), "line 2: answers cancel"),
            (format!("{invoke}\n{invoke}"), "line 2: process 0 has line 1 open"),
        ];
        for (text, why) in cases {
            let error = evidence(&text).unwrap_err();
            assert!(error.starts_with(why), "{error}");
        }
    }

    #[test]
    fn a_sealed_history_must_have_all_its_files_and_records() {
        let run = r#"{"t_ns":1,"type":"note","f":"run","val":{"sealed":true}}"#;
        let seal = r#"{"t_ns":9,"type":"note","f":"seal","val":{"files":{"history.jsonl":3,"w.jsonl":1}}}"#;
        let beat = r#"{"t_ns":5,"type":"note","f":"witness","key":"j","val":{"mark":"beat","attempt":1,"fence":1}}"#;
        let other = r#"{"t_ns":4,"type":"note","f":"cluster","val":{"nodes":[1]}}"#;
        let complete = [run, other, seal];
        let witness_file = ("w.jsonl", &[beat][..]);

        // Each case has the lines of `history.jsonl`, the other files, and the expected error, which is empty for none.
        type File<'a> = (&'a str, &'a [&'a str]);
        let cases: [(&[&str], &[File<'_>], &str); 7] = [
            (&complete, &[witness_file], ""),
            (&[run, other], &[witness_file], "no seal: its end is missing"),
            (&[run, seal], &[witness_file], "history.jsonl has 2 records, and had 3 when"),
            (&[run, other, seal, other], &[witness_file], "history.jsonl has 4 records"),
            (&[run, seal, seal], &[witness_file], "a second seal"),
            (&complete, &[], "w.jsonl is missing"),
            (&complete, &[witness_file, ("x.jsonl", &[beat])], "x.jsonl does not belong"),
        ];

        for (history, witnesses, expected) in cases {
            let folder = tempfile::tempdir().unwrap();
            for (name, lines) in witnesses.iter().copied().chain([("history.jsonl", history)]) {
                fs::write(folder.path().join(name), lines.join("\n")).unwrap();
            }
            let error = Evidence::read(folder.path()).map_or_else(|e| e.to_string(), |_| String::new());
            assert!(error.contains(expected) && error.is_empty() == expected.is_empty(), "{expected}: {error}");
        }
    }
}
