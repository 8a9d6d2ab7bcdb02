//! A sample of each command, field and row that level 9 adds. Once a release writes level 9, this history is frozen, and the
//! next level gets its own.

use hodei_state::{
    checkpoint::LeftBy,
    command::{
        AccessCommand, Command, CreateToken, Envelope, NodeHello, OrderWorker, PutSchedule, PutSecret, PutTemplate,
        RetentionCommand, SaveCheckpoint, SubmitWithOptions,
    },
    extensions::Extensions,
    files::{BundleInfo, JobFiles},
    ids::{Caller, JobId, Millis, RequestId, Role, SecretId, TokenId, UserId, WorkerId},
    retention::WhenFull,
    schedule::{MissedRuns, Overlap, Timing},
    service::AnonymousPulls,
    spec::Body,
};

use super::{
    ADMIN, History,
    level_3::submit,
    level_8::{checkpoints, services},
};

/// The rolling hash after the whole history.
pub const HASH: &str = "d293dbeb81ddc7cf5b281040256d4fa3";

pub fn history() -> Vec<(u64, Envelope)> {
    let mut history = History { entries: Vec::new() };
    history.members();
    for node in 1..=2 {
        let address = format!("10.0.9.{node}:50051");
        let hello = NodeHello { node, address, start_counter: 10, version: "0.9.0".to_string(), feature_level: 9 };
        history.push(Caller::Node(node), Command::NodeHello(hello));
    }
    history.push(ADMIN, Command::SetFeatureLevel { level: 9 });

    let pin = Command::PinSelector { selector: JobId(0x900).to_string(), extensions: Extensions::default() };
    history.push(ADMIN, pin.clone());
    history.push(ADMIN, pin.at_most_once(RequestId(0x90)));

    let extensions = Extensions::default().with(Command::IDEMPOTENCY_KEY, &"tonight".to_owned());
    let claim = Command::PinSelector { selector: "0123456789abcdef 1".to_owned(), extensions };
    history.push(ADMIN, claim.at_most_once(RequestId::of_key("tonight")));
    add_anonymous_pull(&mut history);
    add_files_of_version_2(&mut history);

    let team = "vision".to_string();
    history.push(
        ADMIN,
        AccessCommand::PutTeam { name: team.clone(), members: Vec::new(), extensions: Extensions::default() }.into(),
    );
    let invite = AccessCommand::InviteUser {
        token: CreateToken { token: TokenId(0x901), role: Role::User, secret: [0x91; 32], ttl_ms: 60_000, uses: 1 },
        name: "ana".to_string(),
        account: Some("ana".to_string()),
        team: Some(team),
        extensions: Extensions::default(),
    };
    history.push(ADMIN, invite.into());

    let started_by = Extensions::default().with(SubmitWithOptions::STARTED_BY, &Caller::User(UserId(0x901)));
    submit(&mut history, 0x904, None, started_by);

    add_checkpoint_of_a_failure(&mut history);
    free_space(&mut history);
    history.entries
}

/// An unused upload is released, and a cancelled job loses its upload.
fn free_space(history: &mut History) {
    let node = Caller::Node(1);
    let set = RetentionCommand::SetWhenFull { when_full: WhenFull::Remove, extensions: Extensions::default() };
    history.push(ADMIN, set.into());

    let bundles = vec![[0x95; 32]];
    let info = BundleInfo { digest: bundles[0], size: 9, unpacked: 9, files: 1 };
    for _ in 0..2 {
        history.push(node, Command::AddBundle { info, holders: vec![1], extensions: Extensions::default() });
    }
    let files = JobFiles { bundles: bundles.clone(), ..JobFiles::default() };
    submit(history, 0x905, None, Extensions::default().with(SubmitWithOptions::FILES, &files));
    history.push(ADMIN, Command::CancelJob { job: JobId(0x905), reason: String::new() });

    let release =
        RetentionCommand::ReleaseUploads { bundles, until: Millis(u64::MAX), extensions: Extensions::default() };
    history.push(node, release.into());
    history.push(
        node,
        RetentionCommand::RemoveUploads { jobs: vec![JobId(0x905)], extensions: Extensions::default() }.into(),
    );
}

fn add_checkpoint_of_a_failure(history: &mut History) {
    history.workers();
    checkpoints::submit(history);

    let attempt = checkpoints::assign(history, 1);
    checkpoints::save(history, attempt, 1, Extensions::default());
    checkpoints::save(history, attempt, 2, Extensions::default().with(SaveCheckpoint::LEFT_BY, &LeftBy::Failure));
}

/// A template and a schedule whose files need no `version`.
fn add_files_of_version_2(history: &mut History) {
    let name = "release".to_owned();
    let file = Body::Inline(b"file".to_vec());
    let extensions =
        Extensions::default().with(PutTemplate::CURRENT_DIALECT, &()).with(PutTemplate::SECOND_VERSION, &());
    let put = PutTemplate { name: name.clone(), digest: [9; 32], file: file.clone(), extensions };
    history.push(ADMIN, Command::PutTemplate(Box::new(put)));

    let (cron, timezone) = ("0 2 * * *".to_owned(), "UTC".to_owned());
    let timing = Timing { cron, timezone, missed: MissedRuns::Latest, overlap: Overlap::Skip };
    let extensions =
        Extensions::default().with(PutSchedule::CURRENT_DIALECT, &()).with(PutSchedule::SECOND_VERSION, &());
    let put = PutSchedule { name, timing, next: None, work: file, extensions };
    history.push(ADMIN, Command::PutSchedule(Box::new(put)));
}

/// A new secret of a registry, and a worker whose image is pulled without it.
fn add_anonymous_pull(history: &mut History) {
    let put =
        PutSecret { secret: SecretId(0x902), name: "registry/docker.io".to_owned(), key: [9; 8], sealed: vec![9; 40] };
    history.push(ADMIN, Command::PutSecret(Box::new(put)));

    services::add_pool(history);
    let order = OrderWorker {
        worker: WorkerId(0x903),
        secret: [0x93; 32],
        pool: services::NAME.to_owned(),
        number: 1,
        provider: services::NAME.to_owned(),
        image: Some("debian:12".to_owned()),
        size: services::SIZE,
        extensions: Extensions::default().with(OrderWorker::ANONYMOUS_PULLS, &AnonymousPulls(1)),
    };
    history.push(Caller::Node(1), Command::OrderWorker(Box::new(order)));
}
