//! The messages about schedules.

use hodei_proto::v1::{Schedule, ScheduleRun, ScheduledWork};

use super::{JOB, NOON, admin, bundle};

pub fn run() -> ScheduleRun {
    ScheduleRun {
        at_ms: NOON,
        result: "job".into(),
        id: JOB.into(),
        outcome: "succeeded".into(),
        missed_since_ms: NOON - 86_400_000,
        due_ms: NOON - 3_600_000,
    }
}

pub fn schedule() -> Schedule {
    Schedule {
        team: "web".into(),
        redacted: false,
        name: "nightly".into(),
        cron: "30 2 * * *".into(),
        timezone: "Europe/Madrid".into(),
        missed: "latest".into(),
        overlap: "skip".into(),
        owner: admin(),
        put_at_ms: NOON - 60_000,
        next_at_ms: NOON + 86_400_000,
        paused: true,
        runs: vec![run()],
        problem: "the template is gone".into(),
        work: Some(ScheduledWork {
            file: "name = \"nightly\"\n".into(),
            template: "release@4".into(),
            params: [("version".to_owned(), "1.4".to_owned())].into(),
            bundles: vec![bundle().digest],
            bundle_sources: vec!["--send".into()],
        }),
        health: "refused".into(),
        failure: "job dump in the run of 2023-11-13T22:13:20Z: exit code 1".into(),
        last_success: Some(run()),
        live_runs: vec![ScheduleRun { outcome: "live".into(), ..run() }],
        expect_success_within_ms: 93_600_000,
        warnings: vec!["schedule nightly needs the secret db, which does not exist".into()],
    }
}
