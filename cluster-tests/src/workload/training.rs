//! A job that saves checkpoints until it is cancelled, and its owner, who downloads them. The checker `checkpoints` judges both.
//!
//! The job's program is `witness --train`, or its model in the simulation. A checkpoint is one file, whose bytes follow from the job
//! and the [`Version`].

use std::{io::Cursor, time::Duration};

use hodei_bundle::Reader;
use hodei_proto::v1::{
    AttemptRef, BundleRange, Checkpoint, GetJobRequest, Job, JobFiles, JobSpec, ListJobsRequest, ReadBundlesRequest,
    file_service_client::FileServiceClient,
};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use tonic::{Code, Status, transport::Channel};

use super::jobs;
use crate::{
    Client,
    client::shell,
    context::{RunContext, Witnesses, within},
    history::{Content, Note, Training, Version, now_ns},
};

/// The name of the job.
pub const NAME: &str = "training";
/// The checkpoint's directory, and the file in it.
pub const DIRECTORY: &str = "ckpt";
pub const FILE: &str = "state";
/// A file of zeros that makes a bundle large enough for parts, most of which all bundles then share.
pub const PADDING_FILE: &str = "padding";
pub const PADDING_BYTES: u64 = hodei_bundle::parts::MAX_WHOLE_BYTES;
/// The sizes of successive checkpoints. Nodes store small and large bundles differently.
const SIZES: [usize; 4] = [200, 3_000, 70_000, 1_000];
/// The timeout ends each attempt after one periodic save, so that attempts resume even if no fault hits their worker.
const TIMEOUT_MS: u64 = 18_000;
const SAVE_INTERVAL_MS: u64 = 10_000;
const READ_INTERVAL: Duration = Duration::from_millis(700);

pub fn spec(context: &RunContext) -> JobSpec {
    let Witnesses { program, dir } = context.witnesses();
    let mut spec = jobs::patient(shell(program, &[dir, "--train"]));
    let retry = spec.retry.get_or_insert_default();
    retry.timeout = retry.infrastructure;

    let files =
        JobFiles { checkpoint: DIRECTORY.to_owned(), checkpoint_every_ms: SAVE_INTERVAL_MS, ..JobFiles::default() };
    JobSpec { name: NAME.to_owned(), timeout_ms: TIMEOUT_MS, files: Some(files), ..spec }
}

/// Submits the job and reads its checkpoints until the run is quiet. Then cancels it, and reads the last checkpoint.
pub async fn run(context: RunContext, id: String, spec: JobSpec) {
    let (proc, mut rng) = context.process();
    while jobs::queue(&context, proc, context.any_node(&mut rng), &id, None, spec.clone(), (NAME, None)).await.is_err()
    {
        RunContext::pause(&mut rng, READ_INTERVAL).await;
    }

    // The job runs until it is cancelled, so an earlier end is a violation.
    while !context.is_quiet() {
        if let Ok(job) = read(&context, proc, &mut rng, &id).await
            && job.finished_at_ms != 0
        {
            return context.violation(format!("S20: the training {id} has ended: {:?}", job.reason));
        }
        RunContext::pause(&mut rng, READ_INTERVAL).await;
    }

    loop {
        match jobs::cancel(&context, proc, context.any_node(&mut rng), &id).await {
            Ok(()) => break,
            // An earlier cancel whose response was lost may have ended the job, and retention may have removed it.
            Err(status) if matches!(status.code(), Code::FailedPrecondition | Code::NotFound) => break,
            Err(_) => RunContext::pause(&mut rng, READ_INTERVAL).await,
        }
    }

    // Read until the job has ended. If its checkpoint stays unreadable, this loop hangs, and the driver reports that.
    loop {
        match read(&context, proc, &mut rng, &id).await {
            Ok(job) if job.finished_at_ms != 0 => return,
            Err(ReadError::JobRemoved) => return,
            _ => RunContext::pause(&mut rng, READ_INTERVAL).await,
        }
    }
}

enum ReadError {
    JobRemoved,
    Unavailable,
}

/// Downloads the job's newest checkpoint from a random node, and records it.
async fn read(context: &RunContext, proc: u32, rng: &mut SmallRng, id: &str) -> Result<Job, ReadError> {
    let client = context.client(context.any_node(rng), proc);
    let asked_ns = now_ns();
    let job = get(&client, id).await.map_err(|status| match status.code() {
        Code::NotFound => ReadError::JobRemoved,
        _ => ReadError::Unavailable,
    })?;

    // After retention, the archive answers for the job. It keeps no checkpoints, and so reports them as lost.
    let has_lost_checkpoint = job.checkpoints.first().is_some_and(|checkpoint| checkpoint.lost);
    if has_lost_checkpoint && !is_listed(&client, id).await.map_err(|_| ReadError::Unavailable)? {
        return Err(ReadError::JobRemoved);
    }

    let found = download(client.channel(), &job.checkpoints, None).await.map_err(|_| ReadError::Unavailable)?;
    context.history().note(proc, id, Note::Training(Training::Read { asked_ns, found }));
    Ok(job)
}

/// Whether the job is in the replicated state. Lists do not include the archive.
async fn is_listed(client: &Client, id: &str) -> Result<bool, Status> {
    let request = ListJobsRequest { name_pattern: NAME.to_owned(), ..ListJobsRequest::default() };
    let page = within(client.jobs().list_jobs(RunContext::ask(request))).await?.into_inner();
    Ok(page.jobs.iter().any(|job| job.id == id))
}

/// Reads a job without recording that: `wgl` judges only a few dozen reads of each job.
pub async fn get(client: &Client, id: &str) -> Result<Job, Status> {
    let request = GetJobRequest { job: Some(jobs::selector(id)), ..GetJobRequest::default() };
    let answer = within(client.jobs().get_job(RunContext::ask(request))).await?;
    Ok(answer.into_inner().job.unwrap_or_default())
}

/// Downloads the first of these checkpoints, as a user or for an attempt.
pub async fn download(
    channel: Channel,
    checkpoints: &[Checkpoint],
    attempt: Option<AttemptRef>,
) -> Result<Content, Status> {
    let Some(Checkpoint { bundle, job_id, lost, .. }) = checkpoints.first().cloned() else { return Ok(Content::Empty) };
    if lost {
        return Ok(Content::Damaged("no node has it".to_owned()));
    }

    let range = BundleRange { digest: bundle.unwrap_or_default().digest, job_id: job_id.clone(), offset: 0, length: 0 };
    let request = ReadBundlesRequest { ranges: vec![range], attempt, reads_parts: true };
    let mut chunks = within(FileServiceClient::new(channel).read_bundles(request)).await?.into_inner();
    let mut bytes = Vec::new();
    while let Some(chunk) = within(chunks.message()).await? {
        bytes.extend_from_slice(&chunk.data);
    }

    Ok(match unpack(&bytes) {
        Ok(file) => decode(&job_id, &file),
        Err(error) => Content::Damaged(error.to_string()),
    })
}

/// The content of all files in a bundle, except for its padding.
fn unpack(bundle: &[u8]) -> hodei_bundle::Result<Vec<u8>> {
    let mut reader = Reader::new(Cursor::new(bundle))?;
    let index = reader.index().clone();
    let mut content = Vec::new();
    let files = index.entries().iter().filter(|entry| entry.kind == hodei_bundle::Kind::File);
    for entry in files.filter(|entry| !entry.path.ends_with(PADDING_FILE)) {
        reader.copy(entry, 0..entry.size, &mut content)?;
    }
    Ok(content)
}

/// The file of a checkpoint: a header line that identifies it, followed by random bytes that are seeded with the
/// header.
pub fn encode(job: &str, Version { attempt, step }: Version) -> Vec<u8> {
    let header = format!("{attempt} {step} {job}\n").into_bytes();
    let mut weights = vec![0; SIZES[step as usize % SIZES.len()]];
    SmallRng::seed_from_u64(crc32c::crc32c(&header).into()).fill_bytes(&mut weights);
    [header, weights].concat()
}

pub fn decode(job: &str, file: &[u8]) -> Content {
    let mut numbers = file.split(|byte| *byte == b' ').map_while(|word| str::from_utf8(word).ok()?.parse::<u32>().ok());
    let version = numbers.next().zip(numbers.next()).map(|(attempt, step)| Version { attempt, step });
    match version {
        Some(version) if file == encode(job, version) => Content::Whole(version),
        _ => Content::Damaged(format!("{} bytes that begin as {version:?}", file.len())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_file_of_the_job_is_whole() {
        let version = Version { attempt: 2, step: 7 };
        let file = encode("a", version);
        assert_eq!(decode("a", &file), Content::Whole(version));

        let mut flipped = file.clone();
        flipped[100] ^= 1;
        for damaged in [Vec::new(), file[..file.len() - 1].to_vec(), flipped, encode("b", version)] {
            assert!(matches!(decode("a", &damaged), Content::Damaged(_)));
        }
    }
}
