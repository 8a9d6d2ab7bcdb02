//! Gives arbitrary bytes to the parsers of this project, and uses what they accept. A panic is a finding.
//!
//! `inputs/TARGET/` has the inputs from which the fuzzer starts. Put each finding there, too: a test runs them all.

use std::collections::BTreeMap;

use bytes::Bytes;
use hodei_api_types::{
    jobfile::{self, array, encoding},
    log_entries, pipelinefile,
};
use hodei_proto::v1::{LogBatch, PipelineSource};
use hodei_raft::wal::{Record, record};
use prost::Message as _;

/// A name, and the function that takes an input.
pub type Target = (&'static str, fn(&[u8]));

/// All targets.
pub const TARGETS: [Target; 9] = [
    ("job-file", job_file),
    ("pipeline-file", pipeline_file),
    ("condition", |input| in_pipeline("if", input)),
    ("reference", |input| in_pipeline("env.X", input)),
    ("range", range),
    ("log-batch", log_batch),
    ("wal-record", wal_record),
    ("pmi", mpi_connection),
    ("pmix", mpi_connection),
];

fn job_file(input: &[u8]) {
    let Ok(text) = encoding::decode(input) else { return };
    for file in [jobfile::parse(&text), jobfile::parse_stored(&text)].into_iter().flatten() {
        if file.check().is_ok() {
            drop(file.into_spec());
        }
    }
}

fn pipeline_file(input: &[u8]) {
    let Ok(text) = encoding::decode(input) else { return };
    let _ = (pipelinefile::is_pipeline(&text), pipelinefile::params(&text));
    let given = BTreeMap::new();
    for plan in
        [pipelinefile::parse(&text, &given), pipelinefile::parse_stored(&text, &given, pipelinefile::Edition::Release3)]
            .into_iter()
            .flatten()
    {
        for job in plan.jobs.iter().filter(|job| job.uses_values) {
            let _ = pipelinefile::fill_values(&mut job.spec.clone(), &|_, key| Some(format!("${{a.{key}}}")));
        }
        drop(pipelinefile::Run::new(plan, PipelineSource::default()));
    }
}

/// Puts the input into one field of a job that has parameters, a matrix and a dependency.
fn in_pipeline(field: &str, input: &[u8]) {
    let text: String = String::from_utf8_lossy(input).chars().map(|it| format!("\\U{:08X}", u32::from(it))).collect();
    let before =
        "name = 'p'\nparams.n.default = '1'\njobs.a.run = 'true'\n[jobs.b]\ndepends_on = ['a']\nmatrix.m = [1, 'x']";
    pipeline_file(format!("{before}\nrun = 'true'\n{field} = \"{text}\"").as_bytes());
}

fn range(input: &[u8]) {
    let Ok((ids, _)) = array::parse_ids(&String::from_utf8_lossy(input)) else { return };
    let text = array::ids_text(&ids);
    let again = array::parse_ids(&text).map(|(ids, _)| array::ids_text(&ids));
    assert_eq!(again.ok(), Some(text), "what is printed can be read again");
}

fn log_batch(input: &[u8]) {
    let Some(batch) = LogBatch::decode(input).ok().filter(|batch| log_entries::check(batch).is_ok()) else { return };
    let last = log_entries::last_sequence(&batch);
    let time = log_entries::entries_with_times(&batch)
        .map(|(at, entry)| (at, entry.lost_lines()))
        .last()
        .map_or(0, |(at, _)| at);
    let _ = log_entries::leaves_hole(&batch, 1);
    let before = (last > batch.first_sequence).then(|| log_entries::before(batch.clone(), last));
    for part in [before, log_entries::from_sequence(batch.clone(), last), log_entries::since(batch, time)] {
        assert!(part.is_none_or(|part| log_entries::check(&part).is_ok()), "a part of a batch is a batch");
    }
}

/// The checksum is made to fit, or nearly every input would end there.
fn wal_record(input: &[u8]) {
    let mut bytes = input.to_vec();
    if bytes.len() >= record::HEADER_BYTES {
        record::seal(&mut bytes, 7);
    }
    let Some(read) = record::read(&Bytes::from(bytes), 0, 7).ok().and_then(|it| Record::decode(it.kind, &it.payload))
    else {
        return;
    };
    let mut written = Vec::new();
    read.encode(1, 0, &mut written);
    record::seal(&mut written, 7);
    let found = record::read(&Bytes::from(written), 0, 7).expect("what was written can be read");
    assert_eq!(Record::decode(found.kind, &found.payload), Some(read));
}

/// The first bytes select the protocol, so its two targets differ only in their inputs.
fn mpi_connection(input: &[u8]) {
    drop(hodei_agent::slurm::mpi::replay(input));
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    #[test]
    fn no_kept_input_panics() {
        for (name, target) in super::TARGETS {
            let inputs = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("inputs").join(name)).unwrap();
            let run = inputs.map(|input| target(&fs::read(input.unwrap().path()).unwrap())).count();
            assert!(run > 0, "{name} has no input");
        }
    }
}
