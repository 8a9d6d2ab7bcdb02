//! Random commands that [`Dice::envelope`] never makes, or makes too rarely in a state that accepts them.

use hodei_state::{
    State,
    command::{
        Command, Envelope, JobFinished, PutLimit, PutTemplate, RemoveByName, ReplaceNode, RetentionCommand, UseToken,
    },
    extensions::Extensions,
    gpus::GPUS_LEVEL,
    ids::{Caller, JobId, Millis, PipelineId, RequestId, Role, UserId, WallTime},
    job::AttemptUsage,
    job::LogEnd,
    request::ONCE_LEVEL,
    retention::{SPACE_LEVEL, Shortage},
    shares::SAVED_SHARES_LEVEL,
    spec::Body,
};

use super::{ADMIN, Dice, use_token};

/// Three spellings of one user's id.
const USER_LIMITS: [&str; 3] = [
    "user:00000000-0000-0000-0000-0000000000ab",
    "user:00000000-0000-0000-0000-0000000000AB",
    "user:00000000-0000-0000-0000-0000000000aB",
];

impl Dice {
    /// Sets or removes the limit of one user, in any spelling.
    pub fn respelled_limit(&self) -> Envelope {
        let name = USER_LIMITS[usize::from(self.a % 3)].to_string();
        let command = match self.c % 4 {
            0 => Command::RemoveLimit(RemoveByName { name, extensions: Extensions::default() }),
            most => Command::PutLimit(Box::new(PutLimit {
                name,
                running: Some(Some(most.into())),
                weight: None,
                extensions: Extensions::default(),
            })),
        };
        Envelope { caller: ADMIN, command }
    }

    /// Some unsafe commands get one of three request ids, so that they also arrive as repeats.
    pub fn rare(&self, state: &State) -> Envelope {
        let mut envelope = self.rare_command(state);
        if state.feature_level() >= ONCE_LEVEL && self.x.is_multiple_of(5) {
            envelope.command = envelope.command.at_most_once(RequestId(u128::from(self.b % 3)));
        }
        envelope
    }

    fn rare_command(&self, state: &State) -> Envelope {
        let (node, job) = (Caller::Node(1), JobId(1 + u128::from(self.a % 12)));
        let name = ["s0", "S0", "s1"][usize::from(self.a % 3)].to_string();
        let (caller, command) = match self.kind % 23 {
            0 => {
                let put = PutTemplate {
                    name,
                    digest: [self.c % 3; 32],
                    file: Body::Inline(vec![1]),
                    extensions: Extensions::default(),
                };
                (ADMIN, Command::PutTemplate(Box::new(put)))
            }
            1 if self.c.is_multiple_of(2) => {
                (ADMIN, Command::RemoveTemplate(RemoveByName { name, extensions: Extensions::default() }))
            }
            1 => (ADMIN, Command::RemoveSchedule(RemoveByName { name, extensions: Extensions::default() })),
            2 => {
                let now = WallTime(self.number(9_000).saturating_add(1_000_000));
                let target = Millis(self.number(200_000)).plus(state.stamp().0);
                let step = Extensions::default().with(Command::STEP_TO, &target);
                let is_step = state.feature_level() >= 6 && self.c.is_multiple_of(2);
                (node, Command::ReachTime { now, extensions: if is_step { step } else { Extensions::default() } })
            }
            3 => {
                let attempt = self.attempt(state, job);
                let finished = JobFinished {
                    attempt,
                    by: self.owner(state, attempt),
                    reason: self.reason(),
                    log: LogEnd::default(),
                    part: self.part(),
                    values: [("v".to_string(), self.c.to_string())].into(),
                    extensions: match self.b % 2 {
                        0 => Extensions::default(),
                        _ => Extensions::default().with(JobFinished::USAGE, &AttemptUsage::default()),
                    },
                };
                (node, Command::JobFinished(Box::new(finished)))
            }
            4 if self.c.is_multiple_of(16) => (node, Command::Recover { survivor: 1 }),
            4 => self.parties(state),
            5 if self.x.is_multiple_of(3) => (ADMIN, self.ca_change(state)),
            5 => self.administration(),
            6 => {
                let pipeline = PipelineId(1 + u128::from(self.c % 5));
                (ADMIN, Command::CancelPipeline { pipeline, reason: String::new(), extensions: Extensions::default() })
            }
            7..=9 => self.providing(state),
            10 | 11 => self.tasks(state, job),
            12 => self.waiting(job, PipelineId(4 + u128::from(self.c % 2))),
            13 | 14 => self.queueing(job),
            15 => return self.respelled_limit(),
            16 => self.secrets(state),
            17 if self.x.is_multiple_of(2) => {
                let (pipeline, extensions) = (PipelineId(1 + u128::from(self.c % 5)), Extensions::default());
                let (caller, command) = match self.b % if state.feature_level() >= SPACE_LEVEL { 6 } else { 4 } {
                    0 => (ADMIN, RetentionCommand::Configure { age_ms: None, count: Some(self.c.into()), extensions }),
                    1 => (node, RetentionCommand::NoteShortage { of: Shortage::Space, extensions }),
                    2 => (ADMIN, RetentionCommand::RemoveJob { job, extensions }),
                    3 => (ADMIN, RetentionCommand::RemovePipeline { pipeline, extensions }),
                    4 => (node, RetentionCommand::RemoveUploads { jobs: vec![job], extensions }),
                    _ => {
                        let bundles = state.bundles().map(|bundle| bundle.info.digest).collect();
                        (node, RetentionCommand::ReleaseUploads { bundles, until: Millis(u64::MAX), extensions })
                    }
                };
                (caller, command.into())
            }
            18 if state.feature_level() >= GPUS_LEVEL => self.gpus(state, job),
            19 if state.feature_level() >= SAVED_SHARES_LEVEL && self.b.is_multiple_of(2) => self.shares(),
            _ => self.files(state, job),
        };
        Envelope { caller, command }
    }

    /// Enrolls a node or a user with the tokens of the setup, or takes one out.
    fn parties(&self, state: &State) -> (Caller, Command) {
        let (node, user) = (state.members().map(|member| member.id).max().unwrap_or(1).max(2), 2 + self.a % 3);
        let feature_level = state.feature_level();
        match self.c % 6 {
            0 | 1 => {
                let used = use_token(2, Role::Node, self.a, 0);
                let address = format!("n{}:1", self.a);
                (Caller::Node(1), Command::UseToken(UseToken { feature_level, address, ..used }))
            }
            2 => {
                let used = use_token(3, Role::User, user, user.into());
                (Caller::Node(1), Command::UseToken(UseToken { feature_level, ..used }))
            }
            3 => (ADMIN, Command::RemoveNode { node }),
            4 => {
                let (nonce, key, address) = ([self.b; 16], [self.b; 32], "r:1".to_string());
                let replace = ReplaceNode { node, nonce, key, address, version: String::new(), feature_level };
                (Caller::Node(node), Command::ReplaceNode(replace))
            }
            _ => (ADMIN, Command::RevokeUser { user: UserId(user.into()), extensions: Extensions::default() }),
        }
    }
}
