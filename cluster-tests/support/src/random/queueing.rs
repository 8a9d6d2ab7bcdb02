//! Random commands about limits, shares, priorities, marks and schedules.

use hodei_state::{
    command::{
        Clearance, Command, FireSchedule, MarkJob, PauseSchedule, PutLimit, PutSchedule, PutTemplate, RemoveByName,
        SaveShares, ScheduleFired, SetPriority, SettleRuns, SubmitWithOptions, UpdateJob,
    },
    extensions::Extensions,
    ids::{Caller, JobId, UserId, WallTime},
    limit::{Group, Measure, QueueOptions},
    mark::Mark,
    schedule::{DueDecision, MissedRuns, Overlap, RunResult, Timing},
    shares::{Account, Holder},
    spec::Body,
};

use super::{ADMIN, Dice, pipelines::on_terms};

const LIMITS: [&str; 5] = ["a", "b", "queue:q", "user:*", "user:00000000-0000-0000-0000-000000000001"];

impl Dice {
    pub(super) fn queueing(&self, job: JobId) -> (Caller, Command) {
        let (node, extensions) = (Caller::Node(1), Extensions::default);
        let (name, at) = (format!("s{}", self.a % 2), WallTime(self.number(5)));
        let next = self.c.is_multiple_of(2).then(|| WallTime(self.number(5)));
        match self.b % 20 {
            0..=4 => {
                let Command::SubmitJob(submitted) = self.submit(job) else { unreachable!("it is a submission") };
                let queuing = QueueOptions {
                    queue: self.a.is_multiple_of(2).then(|| "q".to_string()),
                    limits: ["a", "b"][..usize::from(self.c % 3)].iter().map(ToString::to_string).collect(),
                    start_at: self.a.is_multiple_of(5).then(|| WallTime(self.number(9_000).saturating_add(1_000_000))),
                    start_within_ms: self.a.is_multiple_of(3).then(|| self.number(5_000)),
                };
                (ADMIN, on_terms(*submitted, None, self.exclusive().with(SubmitWithOptions::QUEUING, &queuing)))
            }
            5 | 6 => {
                let running = [Some(None), Some(Some(u32::from(self.a % 3))), None][usize::from(self.a % 3)];
                let (name, weight) = (LIMITS[usize::from(self.c % 5)].to_string(), (self.a > 99).then_some(2));
                let cores = [(Measure::Cpu, (self.a > 20).then(|| self.number(4_000)))].into();
                let extensions = if self.c > 199 {
                    Extensions::default().with(PutLimit::RESOURCES, &cores)
                } else {
                    Extensions::default()
                };
                (ADMIN, Command::PutLimit(Box::new(PutLimit { name, running, weight, extensions })))
            }
            7 => {
                let name = LIMITS[usize::from(self.c % 5)].to_string();
                (ADMIN, Command::RemoveLimit(RemoveByName { name, extensions: extensions() }))
            }
            9 if self.a > 99 => {
                let mut update = UpdateJob {
                    job,
                    timeout_ms: self.a.is_multiple_of(2).then(|| Some(self.number(20_000))),
                    cpu_millis: self.a.is_multiple_of(3).then(|| self.number(2_000)),
                    max_parallel: self.a.is_multiple_of(5).then_some(u32::from(self.c % 3)),
                    clearance: Clearance::Unreserved,
                    ..UpdateJob::default()
                };
                if self.c.is_multiple_of(2) {
                    update.extensions = update.extensions.with(UpdateJob::PROGRESS, &name);
                }
                (ADMIN, Command::UpdateJob(Box::new(update)))
            }
            8 if self.a > 99 => {
                let mark = if self.c.is_multiple_of(2) { Mark::Succeeded } else { Mark::Failed };
                (ADMIN, Command::MarkJob(Box::new(MarkJob { job, mark, reason: name, extensions: extensions() })))
            }
            8 | 9 => (
                ADMIN,
                Command::SetPriority(SetPriority { job, priority: i32::from(self.c % 5), extensions: extensions() }),
            ),
            10 if self.a > 149 => {
                (ADMIN, Command::PinSelector { selector: job.to_string(), extensions: Extensions::default() })
            }
            10 => (node, Command::FailJobs { jobs: vec![job], message: String::new(), extensions: late() }),
            11 | 12 => {
                let expectation =
                    Extensions::default().with(PutSchedule::NOW, &at).with(PutSchedule::EXPECT_SUCCESS_WITHIN, &9_u64);
                let put = PutSchedule {
                    name,
                    timing: Timing {
                        cron: "* * * * *".to_string(),
                        timezone: "UTC".to_string(),
                        missed: MissedRuns::Latest,
                        overlap: Overlap::Skip,
                    },
                    next,
                    work: Body::Inline(vec![1]),
                    extensions: if self.b % 20 == 11 { Extensions::default() } else { expectation },
                };
                (ADMIN, Command::PutSchedule(Box::new(put)))
            }
            13 => {
                let due = [DueDecision::Run(at), DueDecision::Missed, DueDecision::Moved][usize::from(self.c % 3)];
                (node, Command::FireSchedule(Box::new(FireSchedule { name, at, due, next, extensions: extensions() })))
            }
            14 => {
                let mut extensions = Extensions::default();
                if self.c.is_multiple_of(4) {
                    extensions = extensions.with(ScheduleFired::DUE, &WallTime(at.0 / 2));
                }
                let fired = ScheduleFired { name, at, result: RunResult::Job, problem: None, extensions };
                (node, Command::ScheduleFired(Box::new(fired)))
            }
            15 => (node, Command::SettleRuns(SettleRuns { name, now: at, extensions: extensions() })),
            16 => (ADMIN, Command::RemoveSchedule(RemoveByName { name, extensions: extensions() })),
            17 => {
                let put = PutTemplate {
                    name,
                    digest: [self.c % 2; 32],
                    file: Body::Inline(vec![1]),
                    extensions: Extensions::default(),
                };
                (ADMIN, Command::PutTemplate(Box::new(put)))
            }
            18 => (ADMIN, Command::RemoveTemplate(RemoveByName { name, extensions: extensions() })),
            _ => {
                let paused = self.c.is_multiple_of(3);
                (ADMIN, Command::PauseSchedule(PauseSchedule { name, paused, next, extensions: Extensions::default() }))
            }
        }
    }

    /// Sets the maxima of a limit, or saves the usage of accounts.
    pub(super) fn shares(&self) -> (Caller, Command) {
        if self.x.is_multiple_of(2) {
            let extensions = Extensions::default()
                .with(PutLimit::MAX_PRIORITY, &(self.a > 60).then(|| self.number(3)))
                .with(PutLimit::MAX_GRACE_PERIOD, &(self.a > 120).then(|| self.number(40_000)));
            let name = LIMITS[usize::from(self.c % 5)].to_string();
            return (ADMIN, Command::PutLimit(Box::new(PutLimit { name, running: None, weight: None, extensions })));
        }

        let account = |user| Account { holder: Holder::Group(Group::User(UserId(user))), is_for_fillers: self.c > 199 };
        let usage = (0..u128::from(self.a % 80)).map(|user| (account(user), self.number(9_000).into())).collect();
        let save = SaveShares { half_life_ms: u64::from(self.c) * 60_000, usage, extensions: Extensions::default() };
        (Caller::Node(1), Command::SaveShares(Box::new(save)))
    }
}

fn late() -> Extensions<hodei_state::command::fields::FailJobs> {
    Extensions::default().with(Command::TOO_LATE, &true)
}
