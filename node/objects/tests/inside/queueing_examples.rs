//! The messages about limits, schedules and templates.

use hodei_proto::v1::{GetTemplateResponse, Limit, Schedule, ScheduleRun, ScheduledWork, Template, TemplateParam};

use super::{JOB, NOON, admin, position};

pub fn limit() -> Limit {
    Limit { name: "queue:ci".into(), running: Some(20), weight: Some(3), now: 17 }
}

pub fn run() -> ScheduleRun {
    ScheduleRun {
        at_ms: NOON,
        result: "job".into(),
        id: JOB.into(),
        outcome: "succeeded".into(),
        missed_since_ms: NOON - 86_400_000,
    }
}

pub fn schedule() -> Schedule {
    Schedule {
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
        }),
        health: "refused".into(),
        failure: "job dump in the run of 2023-11-13T22:13:20Z: exit code 1".into(),
        last_success: Some(run()),
        live_runs: vec![ScheduleRun { outcome: "live".into(), ..run() }],
        expect_success_within_ms: 93_600_000,
        warnings: vec!["schedule nightly needs the secret db, which does not exist".into()],
    }
}

pub fn template() -> GetTemplateResponse {
    let version = Template { name: "release".into(), version: 4, by: admin(), at_ms: NOON };
    let param = TemplateParam {
        name: "target".into(),
        r#type: "string".into(),
        description: "where to".into(),
        default: Some("staging".into()),
        one_of: vec!["staging".into(), "production".into()],
    };
    GetTemplateResponse {
        template: Some(version.clone()),
        file: "name = \"release\"\n".into(),
        params: vec![param],
        versions: vec![version],
        position: position(),
    }
}
