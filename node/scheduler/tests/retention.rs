//! What has ended never keeps new work out.

use hodei_scheduler::{Retention, retention};
use hodei_state::{
    State,
    command::{Command, CreatePipeline, Envelope, Init},
    extensions::Extensions,
    ids::{Caller, ClusterId, Millis, PipelineId, UserId},
    level::FEATURE_LEVEL,
    pipeline::MAX_PIPELINES,
};

#[test]
fn the_oldest_pipeline_is_removed_before_the_cluster_is_full() {
    let (mut state, mut index) = (State::new(), 0);
    let mut apply = |state: &mut State, caller, command| {
        index += 1;
        state.apply(index, 0, Millis(index), &Envelope { caller, command });
    };
    let (address, version, admin) = ("a:1".to_string(), String::new(), (UserId(1), [2; 32]));
    let init = Init {
        cluster: ClusterId(1),
        ca: vec![1],
        address,
        key: [1; 32],
        version,
        feature_level: FEATURE_LEVEL,
        admin,
    };
    apply(&mut state, Caller::Node(1), Command::Init(init));
    for id in 1..=MAX_PIPELINES / 10 * 9 + 1 {
        let create = CreatePipeline {
            pipeline: PipelineId(id as u128),
            name: "p".to_string(),
            description: None,
            idempotency_key: None,
            digest: [0; 32],
            extensions: Extensions::default(),
        };
        apply(&mut state, Caller::Admin(UserId(1)), Command::CreatePipeline(Box::new(create)));
    }
    let next = |state: &State, now| retention(state, Millis(now), Retention::of(state));
    assert_eq!(next(&state, 100_000), None, "their jobs may still come");
    let removal = Command::RemovePipelines { pipelines: vec![PipelineId(1)], extensions: Extensions::default() };
    assert_eq!(next(&state, 7_200_000), Some(removal.clone()));
    apply(&mut state, Caller::Node(1), removal);
    assert_eq!(next(&state, 7_200_000), None);
}
