//! An example of a pipeline.

use hodei_proto::v1::{GetPipelineResponse, JobState, Pipeline, PipelineJob, PipelineState};

use super::{JOB, NOON, PIPELINE, admin, array_status, bundle, position, reason};

fn pipeline_job() -> PipelineJob {
    PipelineJob {
        id: JOB.into(),
        name: "nightly".into(),
        state: JobState::Pending.into(),
        held: true,
        submitted_at_ms: NOON,
        started_at_ms: NOON + 1_000,
        finished_at_ms: NOON + 2_000,
        depends_on: vec!["build".into()],
        reason: Some(reason("exited")),
        array: array_status(),
        allowed_failure: false,
    }
}

pub fn pipeline() -> GetPipelineResponse {
    let pipeline = Pipeline {
        team: "web".into(),
        redacted: false,
        id: PIPELINE.into(),
        name: "release".into(),
        description: "each night".into(),
        state: PipelineState::Active.into(),
        created_by: admin(),
        created_at_ms: NOON,
        updated_at_ms: NOON + 2_000,
        jobs: 3,
        jobs_ended: 2,
        jobs_failed: 1,
        jobs_skipped: Some(1),
        jobs_cancelled: Some(0),
        jobs_running: 1,
        last_started: Some(pipeline_job()),
        retry_of: PIPELINE.into(),
        limits: Vec::new(),
        waits_for_limits: false,
        started_at_ms: NOON,
        ended_at_ms: NOON + 9_000,
        has_file: true,
        params: [("channel".into(), "beta".into())].into(),
        template: "release@3".into(),
        schedule: "nightly".into(),
        bundles: vec![bundle().digest],
        labels: [("commit".into(), "4f2a9c1".into())].into(),
        replace: "main".into(),
        notify: "always".into(),
        result: "failed".into(),
        changed: true,
        warnings: vec!["jobs.test.run: likely a mistake".into()],
    };
    let jobs = vec![pipeline_job()];
    GetPipelineResponse { pipeline: Some(pipeline), jobs, position: position(), next_page_token: "7.1".into() }
}
