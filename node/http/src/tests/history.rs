//! Usage histories and timelines, from the agent's reports to JSON. The tests play the agent.

use hodei_proto::{
    history::{UNMEASURED, measured},
    v1,
};
use hodei_server::api::{Call, request::deadline};
use hodei_state::{
    access::Rights,
    command::AccessCommand,
    extensions::Extensions,
    ids::{Caller, UserId, WorkerId},
};
use serde_json::{Value, json};
use tonic::Code;

use super::{
    Node,
    checkpoints::{as_agent, commit, exit, start},
    small_files::order,
};

/// A history of one GPU, in which every series has these values.
fn history(values: &[i32]) -> v1::UsageHistory {
    let phase = |(second, value): (u64, &i32)| {
        Some(v1::GpuPhase { gpu: 0, from_ms: second * 1_000, to_ms: (second + 1) * 1_000, percent: measured(*value)? })
    };
    v1::UsageHistory {
        duration_ms: values.len() as u64 * 1_000,
        step_ms: 1_000,
        cpu_millis: values.to_vec(),
        memory_mb: values.to_vec(),
        gpu_percent: values.to_vec(),
        gpu_memory_mb: values.to_vec(),
        gpus: vec!["3".to_owned()],
        gpu_phases: (0..).zip(values).filter_map(phase).collect(),
        ..v1::UsageHistory::default()
    }
}

async fn save(node: &Node, call: Call, run: &v1::RunJob, history: v1::UsageHistory) -> Result<(), Code> {
    let request = v1::SaveHistoryRequest { attempt: run.attempt.clone(), history: Some(history) };
    node.api.jobs.save_history(call, request).await.map(drop).map_err(|status| status.code())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_history_is_joined_from_its_parts_and_has_the_rights_of_the_log() {
    let (node, mut agent, job) = start(json!({})).await;
    let run = agent.hear(order).await;
    assert_eq!(node.get(&format!("{job}/history")).await.1["items"], json!([]));

    // The second save comes from a restarted agent after the result, and the third has been overtaken.
    save(&node, as_agent(), &run, history(&[10, 50])).await.unwrap();
    exit(&mut agent, &run, 1, String::new()).await;
    save(&node, as_agent(), &run, history(&[UNMEASURED, UNMEASURED, UNMEASURED, 90])).await.unwrap();
    save(&node, as_agent(), &run, history(&[1])).await.unwrap();

    let (_, shown) = node.get(&format!("{job}/history")).await;
    assert_eq!(shown["items"][0]["memory_mb"], json!([10, 50, null, 90]), "{shown}");
    assert_eq!(shown["items"][0]["cores"], json!([0.01, 0.05, null, 0.09]));

    let other_agent = Call::new(Caller::Agent(WorkerId(77)), deadline::after(None));
    let without_step = v1::UsageHistory { step_ms: 0, ..history(&[1; 9]) };
    assert_eq!(save(&node, other_agent, &run, history(&[1; 9])).await, Err(Code::PermissionDenied));
    assert_eq!(save(&node, as_agent(), &run, without_step).await, Err(Code::InvalidArgument));

    commit(&node, AccessCommand::SetRights { rights: Rights::Private, extensions: Extensions::default() }.into()).await;
    let stranger = Call::new(Caller::User(UserId(77)), deadline::after(None));
    let request = v1::GetJobHistoryRequest { job: Some(v1::JobSelector { text: run.attempt.unwrap().job_id }) };
    assert_eq!(node.api.jobs.get_job_history(stranger, request).await.unwrap_err().code(), Code::PermissionDenied);

    let of_stranger = node.api.jobs.get_timeline(stranger, v1::GetTimelineRequest::default()).await.unwrap();
    assert_eq!(of_stranger.workers[0].spans[0].gpu_phases, []);
    let phases = json!([{"gpu": "3", "from_ms": 0, "to_ms": 4_000, "percent": 50}]);
    assert_eq!(node.get("/api/v1/timeline").await.1["items"][0]["spans"][0]["gpu_phases"], phases);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_time_of_a_removed_job_is_unknown_and_not_idle() {
    let (node, mut agent, job) = start(json!({"name": "train"})).await;
    let run = agent.hear(order).await;
    exit(&mut agent, &run, 1, String::new()).await;
    let worker = async || node.get("/api/v1/timeline").await.1["items"][0].clone();

    let before = worker().await;
    let span = &before["spans"][0];
    assert_eq!(
        (&span["job_name"], &span["failed"], &span["gpus"]),
        (&json!("train"), &json!(1), &json!([])),
        "{before}"
    );
    assert_eq!(before["removed"], json!([]));

    let (status, removed) = node.post(&format!("{job}/remove"), "", &json!({})).await;
    assert!(status.is_success(), "{removed}");
    let after = worker().await;
    let period = json!({"since": span["started_at"], "until": span["ended_at"], "had_gpus": false});
    assert_eq!((&after["spans"], &after["removed"]), (&json!([]), &json!([period])));
    assert_eq!(after["known_since"], before["known_since"]);

    for (query, field) in [("since=soon", "since"), ("since=2999-01-01T00:00:00Z", "since"), ("cursor=x", "cursor")] {
        let (status, error) = node.get(&format!("/api/v1/timeline?{query}")).await;
        assert_eq!((status.as_u16(), &error["details"]["field"]), (400, &Value::from(field)), "{query}");
    }
    node.stop().await;
}
