//! Lines about bundles, the files of jobs and the archive. The bundle `b7` has a digest of sevens, and seven files.

use std::{error::Error, fmt::Write as _};

use hodei_state::{
    State,
    checkpoint::{CheckpointOptions, DEFAULT_INTERVAL_MS, Doubt, LeftBy, Resume},
    command::{
        Command, Envelope, JobFinished, PartsCommand, RetentionCommand, SaveCheckpoint, StartJob, SubmitWithOptions,
    },
    extensions::Extensions,
    files::{BundleInfo, Digest, Input, JobFiles, Output},
    ids::{Caller, JobId, Millis, UserId},
};

use super::{names, parse::Arguments};

type Parsed<T> = Result<T, Box<dyn Error>>;

pub(super) fn digest(name: &str) -> Parsed<Digest> {
    Ok([name.strip_prefix('b').ok_or("expected a bundle such as b1")?.parse()?; 32])
}

pub(super) fn digests(arguments: &Arguments<'_>, key: &str) -> Parsed<Vec<Digest>> {
    arguments.all(key).map(digest).collect()
}

/// The command that the line proposes; `None` if the line is about something else.
pub(super) fn envelope(arguments: &Arguments<'_>) -> Parsed<Option<Envelope>> {
    let extensions = Extensions::default();
    let command = match arguments.line.name.as_str() {
        "upload" => {
            let digest = digest(arguments.word(0)?)?;
            let info =
                BundleInfo { digest, size: 100, unpacked: arguments.number("bytes", 3_000)?, files: digest[0].into() };
            let holders = arguments.words()[1..].iter().map(|name| names::node(name)).collect::<Parsed<_>>()?;
            Command::AddBundle { info, holders, extensions: Extensions::default() }
        }
        "place-bundles" => {
            let (added, lost) = (digests(arguments, "added")?, digests(arguments, "lost")?);
            Command::PlaceBundles { node: names::node(arguments.word(0)?)?, added, lost, extensions }
        }
        "store-part" | "join" | "release-parts" => Command::Parts(Box::new(parts(arguments)?)),
        "remove-files" => Command::RemoveFiles { extensions },
        "remove-uploads" => {
            RetentionCommand::RemoveUploads { jobs: vec![names::job(arguments.word(0)?)?], extensions }.into()
        }
        "process-ended" => {
            let (attempt, by) = (arguments.attempt(arguments.word(0)?)?, names::session_ref(arguments.word(1)?)?);
            Command::ProcessEnded { attempt, by, extensions }
        }
        "save" => return save(arguments).map(Some),
        "archived" => {
            let through = (Millis(arguments.number_at(0)?), names::job(arguments.word(1)?)?);
            Command::MarkArchived { place: arguments.number("place", 1)?, through, extensions }
        }
        _ => return super::limits::envelope(arguments),
    };
    Ok(Some(Envelope { caller: names::caller(arguments.text("by").unwrap_or("n1"))?, command }))
}

/// store-part B NODE… [job=J attempt=N] | join B PART… [bytes=N] | release-parts B…; all with [owner=N]. A part has
/// 100 bytes.
fn parts(arguments: &Arguments<'_>) -> Parsed<PartsCommand> {
    let owner = UserId(arguments.number::<u64>("owner", 1)?.into());
    let first = digest(arguments.word(0)?)?;
    let others = &arguments.words()[1..];
    let as_digests = || others.iter().map(|name| digest(name)).collect::<Parsed<Vec<_>>>();
    let extensions = Extensions::default();

    Ok(match arguments.line.name.as_str() {
        "store-part" => {
            let holders = others.iter().map(|name| names::node(name)).collect::<Parsed<_>>()?;
            let job = arguments.text("job").map(names::job).transpose()?;
            let attempt = job.zip(Some(arguments.number("attempt", 1)?));
            PartsCommand::Store { digest: first, size: 100, holders, owner, attempt, extensions }
        }
        "join" => {
            let unpacked = arguments.number("bytes", 9 << 20)?;
            let info = BundleInfo { digest: first, size: 100 * others.len() as u64, unpacked, files: 1 };
            PartsCommand::Join { info, parts: as_digests()?, owner, uploader: None, extensions }
        }
        _ => PartsCommand::Release { parts: [vec![first], as_digests()?].concat(), extensions },
    })
}

/// save ATTEMPT W/S SEQUENCE [bundle=B] [doubt=probation|unconfirmed] [left_by=failure|stop] [error=TEXT] [failing=true]
fn save(arguments: &Arguments<'_>) -> Parsed<Envelope> {
    let worker = names::session_ref(arguments.word(1)?)?.worker;
    let mut extensions = match arguments.text("doubt") {
        None => Extensions::default(),
        Some("probation") => Extensions::default().with(SaveCheckpoint::DOUBT, &Doubt::OnProbation),
        Some("unconfirmed") => Extensions::default().with(SaveCheckpoint::DOUBT, &Doubt::Unconfirmed),
        Some(_) => return Err("expected doubt=probation or doubt=unconfirmed".into()),
    };
    if let Some(left_by) = arguments.text("left_by") {
        let left_by = if left_by == "failure" { LeftBy::Failure } else { LeftBy::SuccessOrStop };
        extensions = extensions.with(SaveCheckpoint::LEFT_BY, &left_by);
    }
    if arguments.text("failing").is_some() {
        extensions = extensions.with(SaveCheckpoint::FAILING, &());
    }

    let save = SaveCheckpoint {
        attempt: arguments.attempt(arguments.word(0)?)?,
        worker,
        sequence: arguments.number_at(2)?,
        digest: digests(arguments, "bundle")?.pop(),
        error: arguments.text("error").map(str::to_owned),
        extensions,
    };
    Ok(Envelope { caller: Caller::Agent(worker), command: Command::SaveCheckpoint(Box::new(save)) })
}

/// [resume=previous|unconfirmed|none]
pub(super) fn resume(arguments: &Arguments<'_>) -> Parsed<Extensions<StartJob>> {
    let resume = match arguments.text("resume") {
        None => return Ok(Extensions::default()),
        Some("previous") => Resume::Previous,
        Some("none") => Resume::None,
        Some("unconfirmed") => Resume::Unconfirmed,
        Some(_) => return Err("expected resume=previous, unconfirmed or none".into()),
    };
    Ok(Extensions::default().with(StartJob::RESUME, &resume))
}

/// [send=B]… [checkpoint=DIR]… [from=J[/PATTERN]]… [output=PATTERN]…
pub(super) fn with_files(
    arguments: &Arguments<'_>,
    mut extensions: Extensions<SubmitWithOptions>,
) -> Parsed<Extensions<SubmitWithOptions>> {
    let directories: Vec<_> = arguments.all("checkpoint").map(str::to_owned).collect();
    if let Some((first, others)) = directories.split_first() {
        let options = CheckpointOptions::new(first.clone(), others, DEFAULT_INTERVAL_MS);
        extensions = extensions.with(SubmitWithOptions::CHECKPOINT, &options);
    }

    let inputs = arguments.all("from").map(|text| {
        let (job, path) = text.split_once('/').unwrap_or((text, ""));
        Ok(Input { job: names::job(job)?, path: path.to_string(), ..Input::default() })
    });
    let outputs = arguments.all("output").map(|path| Output { path: path.to_string(), optional: false }).collect();
    let files = JobFiles { bundles: digests(arguments, "send")?, inputs: inputs.collect::<Parsed<_>>()?, outputs };
    Ok(if files.is_empty() { extensions } else { extensions.with(SubmitWithOptions::FILES, &files) })
}

/// left=B: the attempt has uploaded these outputs.
pub(super) fn with_outputs(arguments: &Arguments<'_>, result: Command) -> Parsed<Command> {
    Ok(match (result, digests(arguments, "left")?.pop()) {
        (Command::JobResult { attempt, by, reason, log, part }, Some(digest)) => {
            let extensions = Extensions::default().with(JobFinished::OUTPUTS, &digest);
            Command::JobFinished(Box::new(JobFinished {
                attempt,
                by,
                reason,
                log,
                part,
                values: [].into(),
                extensions,
            }))
        }
        (result, _) => result,
    })
}

fn name(digest: &Digest) -> String {
    format!("b{}", digest[0])
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    format!("[{}]", items.into_iter().collect::<Vec<_>>().join(" "))
}

/// What a transcript shows of files.
pub(super) fn query(state: &State, arguments: &Arguments<'_>) -> Parsed<Option<String>> {
    let all = || state.bundles().map(|bundle| bundle.info.digest);
    let shown = match arguments.line.name.as_str() {
        "bundles" => {
            list(state.bundles().map(|bundle| format!("{} on {:?}", name(&bundle.info.digest), state.holders(bundle))))
        }
        "lost-bundles" => list(all().filter(|digest| state.is_bundle_lost(digest)).map(|digest| name(&digest))),
        "copies" => {
            let short = state.bundles_held(|holders| holders.len() == 1).map(|bundle| name(&bundle.info.digest));
            let node = names::node(arguments.word(0)?)?;
            format!(
                "with one copy {}, {} only on this node",
                list(short),
                state.count_bundles_held(|holders| holders == [node])
            )
        }
        "needed" => {
            let uploads = list(state.used_uploads().map(|info| name(&info.digest)));
            let holdings = hodei_scheduler::Holdings::of(state, state.stamp()).items;
            let mut kept: Vec<_> = holdings.iter().filter(|it| it.is_kept).filter_map(|it| it.piece).collect();
            kept.sort_by_key(|piece| piece.info.digest);
            let kept = list(kept.iter().map(|piece| name(&piece.info.digest)));
            format!("uploads {uploads}, kept {kept}, open jobs and schedules {:?}", state.count_bundle_users())
        }
        "files" => {
            let job = names::job(arguments.word(0)?)?;
            let (files, spec) = (state.job_files(job).unwrap_or_default(), state.spec(job).ok_or("no such job")?);
            let from = list(files.inputs.iter().map(|input| input.job.to_string()));
            let reads = list(all().filter(|digest| state.is_input_of(job, digest)).map(|digest| name(&digest)));
            let constraints = spec.extras.iter().flat_map(|extras| &extras.constraints);
            let constraints = list(constraints.map(|it| format!("{}{}{}", it.attribute, it.operator, it.value)));
            format!("from {from}, may read {reads}, {} MB, {constraints}", spec.resources.storage_mb)
        }
        "outputs" => {
            let job = names::job(arguments.word(0)?)?;
            let mut shown = format!("totals {:?}", state.output_totals(job));
            for output in state.outputs(job, arguments.text("after").map(str::parse).transpose()?) {
                let task = output.task.map_or_default(|number| format!(".{number}"));
                write!(shown, ", {} of {}{task}", name(&output.bundle.digest), output.owner)?;
            }
            shown
        }
        "attempt-outputs" => {
            let outputs = state.attempt_outputs(names::job(arguments.word(0)?)?);
            list(outputs.iter().map(|(attempt, bundle)| format!("{attempt}={}", name(&bundle.digest))))
        }
        "checkpoints" => {
            let job = names::job(arguments.word(0)?)?;
            let kept = list(state.newest_and_previous_checkpoint(job).iter().map(|saved| name(&saved.digest)));
            let unconfirmed =
                state.unconfirmed_checkpoint(job).map(|left| format!(", unconfirmed {}", name(&left.digest)));
            let error = state.checkpoint_error(job).map(|error| format!(", error: {error}"));
            kept + &unconfirmed.unwrap_or_default() + &error.unwrap_or_default()
        }
        "failing-saves" => list(state.jobs_with_failing_saves().map(|job| job.to_string())),
        "newer-retry" => {
            let newer = state.retry_with_newer_checkpoint(names::job(arguments.word(0)?)?, JobId(0));
            list(newer.into_iter().map(|job| job.to_string()))
        }
        "resumes" => {
            let checkpoints = state.checkpoints_before(arguments.attempt(arguments.word(0)?)?);
            list(checkpoints.iter().map(|saved| name(&saved.digest)))
        }
        "taken-over" => list(
            state.inherited_outputs(names::pipeline(arguments.word(0)?)?).map(|(job, name)| format!("{name}={job}")),
        ),
        "archive" => {
            let after = state.archive_mark().map_or((Millis(0), JobId(0)), |mark| mark.through);
            let lacks = list(state.ended_after(after).map(|job| job.id.to_string()));
            format!("lacks {lacks}, lost {:?}", state.archive_mark().map(|mark| mark.lost))
        }
        _ => return Ok(None),
    };
    Ok(Some(names::shorten(&shown)))
}
