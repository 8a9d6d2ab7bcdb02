//! Golden bytes: records that were written once. Every later build must be able to read them, and this build must still
//! write the same bytes.
//!
//! A line consists of a name and the record in hexadecimal. Never change a line: nodes could then no longer read their
//! own logs. Each level has its own history and files (`samples/level_2.rs`), which are frozen when the level is
//! released. `UPDATE_GOLDENFILES=1` writes only missing files. To change a file of a level that is not released yet,
//! remove the file first.

#![allow(clippy::disallowed_methods, reason = "golden files are files")]

use crate::samples;

use std::{collections::BTreeSet, fs, path::PathBuf};

use hodei_state::{
    RowKey, State, codec,
    command::{self, Command, Envelope},
    ids::Millis,
    invariants,
    outcome::Outcome,
    spec::Execution,
};

type History = Vec<(u64, Envelope)>;

/// Every kind of command, in the envelope of a log entry's batch.
#[test]
fn commands() {
    let (released, level_2, level_3) = (samples::history(), samples::level_2::history(), samples::level_3::history());
    let (level_4, level_5) = (samples::level_4::history(), samples::level_5::history());
    let level_6 = samples::level_6::history();
    let level_7 = samples::level_7::history();
    let level_8 = samples::level_8::history();
    let level_9 = samples::level_9::history();
    let all = [&released, &level_2, &level_3, &level_4, &level_5, &level_6, &level_7, &level_8, &level_9]
        .into_iter()
        .flatten();
    let kinds: BTreeSet<_> = all.map(|(_, envelope)| kind(&envelope.command)).collect();
    assert_eq!(kinds.len(), 102, "each kind of command has a sample: {kinds:?}");
    check_commands("commands.hex", &released);
    check_commands("commands_2.hex", &level_2);
    check_commands("commands_3.hex", &level_3);
    check_commands("commands_4.hex", &level_4);
    check_commands("commands_5.hex", &level_5);
    check_commands("commands_6.hex", &level_6);
    check_commands("commands_7.hex", &level_7);
    check_commands("commands_8.hex", &level_8);
    check_commands("commands_9.hex", &level_9);
}

fn check_commands(file: &str, samples: &History) {
    let lines = samples.iter().map(|(_, envelope)| {
        (kind(&envelope.command).to_string(), command::encode_batch(std::slice::from_ref(envelope)))
    });
    let golden = golden(file, &lines.collect::<Vec<_>>());
    for ((name, bytes), (_, sample)) in golden.iter().zip(samples) {
        assert_eq!(
            command::decode_batch(bytes).unwrap(),
            std::slice::from_ref(sample),
            "{name} is read as something else"
        );
    }
}

/// Every kind of row, as it is after the sample histories.
#[test]
fn rows() {
    let mut kinds = check_rows("rows.hex", samples::history(), samples::HASH);
    kinds.extend(check_rows("rows_2.hex", samples::level_2::history(), samples::level_2::HASH));
    kinds.extend(check_rows("rows_3.hex", samples::level_3::history(), samples::level_3::HASH));
    kinds.extend(check_rows("rows_4.hex", samples::level_4::history(), samples::level_4::HASH));
    kinds.extend(check_rows("rows_5.hex", samples::level_5::history(), samples::level_5::HASH));
    kinds.extend(check_rows("rows_6.hex", samples::level_6::history(), samples::level_6::HASH));
    kinds.extend(check_rows("rows_7.hex", samples::level_7::history(), samples::level_7::HASH));
    kinds.extend(check_rows("rows_8.hex", samples::level_8::history(), samples::level_8::HASH));
    kinds.extend(check_rows("rows_9.hex", samples::level_9::history(), samples::level_9::HASH));
    assert_eq!(kinds, (0..74).collect(), "each kind of row has a sample");
}

/// Returns the kinds of rows.
fn check_rows(file: &str, samples: History, expected: &str) -> BTreeSet<u8> {
    let mut state = State::new();
    let (mut rows, mut level) = (Vec::new(), 0);
    for (index, (at, envelope)) in (1..).zip(samples) {
        let outcome = state.apply(index, 0, Millis(at), &envelope);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{envelope:?}: {outcome:?}");
        level = level.max(envelope.command.feature_level()).max(state.feature_level());
        assert!(state.stored_level() <= level, "{envelope:?} writes what level {level} cannot read");
        rows.push((state.hash(), state.rows().collect::<Vec<_>>()));
    }
    assert_eq!(invariants::check(&state), []);
    let (hash, rows) = rows.pop().unwrap();
    let lines = rows.iter().map(|(key, bytes)| (hex(&key.to_bytes()), bytes.clone()));
    let lines: Vec<_> = lines.collect();
    let golden = golden(file, &lines);
    let decoded = golden.into_iter().map(|(key, bytes)| (RowKey::from_bytes(&unhex(&key)).unwrap(), bytes));
    let rebuilt = State::from_rows(decoded).unwrap();
    assert_eq!(rebuilt.hash(), hash);
    // Nodes of different builds compare this hash.
    assert_eq!(format!("{:032x}", rebuilt.hash()), expected, "{file}");
    rows.iter().map(|(key, _)| key.to_bytes()[0]).collect()
}

/// Every kind of body.
#[test]
fn executions() {
    check_executions("executions.hex", &samples::executions());
    check_executions("executions_6.hex", &samples::level_6::executions());
}

fn check_executions(file: &str, samples: &[(&str, Execution)]) {
    let lines = samples.iter().map(|(name, sample)| ((*name).to_string(), codec::encode_execution(sample)));
    let lines: Vec<_> = lines.collect();
    for ((name, bytes), (_, sample)) in golden(file, &lines).iter().zip(samples) {
        assert_eq!(codec::decode_execution(bytes).unwrap(), *sample, "{name} is read as something else");
    }
}

/// Reads a golden file, and checks that this build writes the same bytes.
fn golden(name: &str, lines: &[(String, Vec<u8>)]) -> Vec<(String, Vec<u8>)> {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() && !path.exists() {
        let text: String = lines.iter().map(|(name, bytes)| format!("{name} {}\n", hex(bytes))).collect();
        fs::write(&path, text).unwrap();
    }
    let text = fs::read_to_string(&path).unwrap();
    let read = text.lines().map(|line| line.split_once(' ').unwrap());
    let read: Vec<_> = read.map(|(name, bytes)| (name.to_string(), unhex(bytes))).collect();
    for (written, read) in lines.iter().zip(&read) {
        assert_eq!(written, read, "{name}: this build writes it otherwise");
    }
    assert_eq!(lines.len(), read.len(), "{name}: number of lines");
    read
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn unhex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// The name of a kind of command. A new kind does not compile until it is named here, and it needs a sample.
fn kind(command: &Command) -> &'static str {
    match command {
        Command::Init(_) => "Init",
        Command::NodeHello(_) => "NodeHello",
        Command::RemoveNode { .. } => "RemoveNode",
        Command::SetFeatureLevel { .. } => "SetFeatureLevel",
        Command::CreateToken(_) => "CreateToken",
        Command::RevokeToken { .. } => "RevokeToken",
        Command::UseToken(_) => "UseToken",
        Command::SubmitJob(_) => "SubmitJob",
        Command::CancelJob { .. } => "CancelJob",
        Command::RemoveJobs { .. } => "RemoveJobs",
        Command::Assign { .. } => "Assign",
        Command::AttemptLost { .. } => "AttemptLost",
        Command::AttemptOverdue { .. } => "AttemptOverdue",
        Command::OpenSession(_) => "OpenSession",
        Command::AttachWorker { .. } => "AttachWorker",
        Command::DetachWorker { .. } => "DetachWorker",
        Command::CloseSession { .. } => "CloseSession",
        Command::JobStarted { .. } => "JobStarted",
        Command::JobDeclined { .. } => "JobDeclined",
        Command::JobResult { .. } => "JobResult",
        Command::PlaceLog { .. } => "PlaceLog",
        Command::DrainWorker(_) => "DrainWorker",
        Command::DrainWithOptions(_) => "DrainWithOptions",
        Command::DrainOverdue { .. } => "DrainOverdue",
        Command::UndrainWorker { .. } => "UndrainWorker",
        Command::RemoveWorker { .. } => "RemoveWorker",
        Command::ConfigureScheduler { .. } => "ConfigureScheduler",
        Command::RetryJob { .. } => "RetryJob",
        Command::Preempt { .. } => "Preempt",
        Command::PutSecret(_) => "PutSecret",
        Command::RemoveSecret { .. } => "RemoveSecret",
        Command::SetAsideOver { .. } => "SetAsideOver",
        Command::ReplaceNode(_) => "ReplaceNode",
        Command::Recover { .. } => "Recover",
        Command::RevokeUser { .. } => "RevokePerson",
        Command::JobRejected { .. } => "JobTurnedAway",
        Command::AssignAhead { .. } => "AssignAhead",
        Command::JobReturned { .. } => "JobGivenBack",
        Command::PutProvider(_) => "PutProvider",
        Command::SetProviderState { .. } => "SetProviderState",
        Command::ProviderHealth { .. } => "ProviderHealth",
        Command::RemoveProvider { .. } => "RemoveProvider",
        Command::PutPool(_) => "PutPool",
        Command::RemovePool { .. } => "RemovePool",
        Command::OrderWorker(_) => "WantWorker",
        Command::WorkerProgress { .. } => "WorkerStep",
        Command::WorkerExited { .. } => "WorkerExited",
        Command::ReleaseWorker { .. } => "ReleaseWorker",
        Command::WorkerGone { .. } => "WorkerGone",
        Command::FailJobs { .. } => "FailJobs",
        Command::CreatePipeline(_) => "CreatePipeline",
        Command::CancelPipeline { .. } => "CancelPipeline",
        Command::RemovePipelines { .. } => "RemovePipelines",
        Command::SubmitWithOptions(_) => "SubmitOnTerms",
        Command::HoldJob { .. } => "HoldJob",
        Command::StartJob(_) => "StartJob",
        Command::CreateKey(_) => "CreateKey",
        Command::RevokeKey { .. } => "RevokeKey",
        Command::RetireNode(_) => "RetireNode",
        Command::StartTask { .. } => "StartTask",
        Command::CancelTasks { .. } => "CancelTasks",
        Command::AddEntries(_) => "AddEntries",
        Command::StartPipeline(_) => "StartPipeline",
        Command::SettleDependencies { .. } => "SettleNeeds",
        Command::JobFinished(_) => "JobFinished",
        Command::ReachTime { .. } => "ReachTime",
        Command::PutLimit(_) => "PutLimit",
        Command::RemoveLimit(_) => "RemoveLimit",
        Command::SetPriority(_) => "SetPriority",
        Command::UpdateJob(_) => "UpdateJob",
        Command::PutSchedule(_) => "PutSchedule",
        Command::RemoveSchedule(_) => "RemoveSchedule",
        Command::PauseSchedule(_) => "PauseSchedule",
        Command::FireSchedule(_) => "Fire",
        Command::ScheduleFired(_) => "Fired",
        Command::PutTemplate(_) => "PutTemplate",
        Command::RemoveTemplate(_) => "RemoveTemplate",
        Command::SettleRuns(_) => "SettleRuns",
        Command::AddBundle { .. } => "AddBundle",
        Command::PlaceBundles { .. } => "PlaceBundles",
        Command::RemoveFiles { .. } => "RemoveFiles",
        Command::SaveCheckpoint(_) => "SaveCheckpoint",
        Command::ProcessEnded { .. } => "ProcessEnded",
        Command::MarkArchived { .. } => "MarkArchived",
        Command::Access(_) => "Access",
        Command::ChangeCa(_) => "ChangeCa",
        Command::AddSecretsKey(_) => "AddSecretsKey",
        Command::Reseal(_) => "Reseal",
        Command::LinkSecret(_) => "LinkSecret",
        Command::Retention(_) => "Retention",
        Command::StartRound { .. } => "StartRound",
        Command::RemoveNotification { .. } => "RemoveNotification",
        Command::ChangeScheduler(_) => "ChangeScheduler",
        Command::Once(_) => "Once",
        Command::PrepareTask { .. } => "PrepareTask",
        Command::MarkJob(_) => "MarkJob",
        Command::SaveHistory(_) => "SaveHistory",
        Command::SaveServiceOutput(_) => "SaveServiceOutput",
        Command::Gpus(_) => "Gpus",
        Command::SaveShares(_) => "SaveShares",
        Command::Parts(_) => "Parts",
        Command::PinSelector { .. } => "PinSelector",
    }
}
