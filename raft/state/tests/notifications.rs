//! The bound on undelivered notifications. The transcript `notifications` has the other rules.

use hodei_state::{
    command::{Command, Submission, SubmitJob},
    ids::JobId,
    notification::{MAX_NOTIFICATIONS, NotifyOn},
    spec::{Body, JobSpec, defaults},
};

use crate::world::{ADMIN, World};

#[test]
fn a_full_queue_drops_its_oldest_notifications() {
    let mut world = World::with_workers([]);
    for job in (1..).take(MAX_NOTIFICATIONS + 2).map(|number: u128| JobId(number << 80)) {
        let spec =
            JobSpec { lost_after_ms: defaults::LOST_AFTER_MS, body: Body::Inline(vec![1]), ..JobSpec::default() };
        let submitted = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
        let submission = Submission { job: submitted, notify: Some(NotifyOn::Always), ..Submission::default() };
        world.apply(ADMIN, submission.into_command());
        world.apply(ADMIN, Command::CancelJob { job, reason: String::new() });
    }

    let state = &world.state;
    assert_eq!(state.notifications_after(0).count(), MAX_NOTIFICATIONS);
    assert_eq!(state.notifications_after(0).next(), Some(3));
    assert_eq!(state.dropped_notifications(state.stamp()), 2);
}
