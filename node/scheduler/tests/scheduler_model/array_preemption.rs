//! An array preempts for all tasks that may start, and for no others.

use hodei_scheduler::Liveness;

use super::{Model, Work};

fn tasks(waiting: u32) -> Work {
    Work { queue: "ci".to_string(), gpu: 1, run_ticks: Some(100), waiting, ..Work::default() }
}

/// Eight GPUs, all held by fillers of this size.
fn filled(gpu: u32) -> Model {
    let mut model = Model::new(0, &[4, 4]);
    for _ in 0..8 / gpu {
        model.submit(Work { gpu, priority: -1, preemptible: true, ..tasks(1) });
    }
    model.tick();
    assert_eq!(model.gpus_in_use(), 8);
    model
}

/// Returns how many jobs an array preempts at once, and how many tasks start when those have ended.
fn reclaim(mut model: Model, work: &Work) -> (usize, u32) {
    let array = model.submit(work.clone());
    model.tick();
    let victims = model.preempted.len();

    model.tick();
    assert!(model.preempted.is_empty(), "{:?}", model.preempted);
    (victims, work.waiting - model.work[&array].waiting)
}

#[test]
fn all_tasks_preempt_at_once() {
    assert_eq!(reclaim(filled(1), &tasks(6)), (6, 6));
    assert_eq!(reclaim(filled(1).with_quota(8), &tasks(6)), (6, 6));
}

#[test]
fn tasks_share_a_large_victim() {
    assert_eq!(reclaim(filled(2), &tasks(6)), (3, 6));
}

#[test]
fn max_parallel_and_limits_bound_the_victims() {
    assert_eq!(reclaim(filled(1), &Work { is_capped: true, ..tasks(6) }), (1, 1));

    let mut model = filled(1);
    model.limits.insert("a", 2);
    model.put_limit("a".to_string(), Some(2), None);
    assert_eq!(reclaim(model, &Work { limits: vec!["a"], ..tasks(6) }), (2, 2));
}

#[test]
fn a_new_leader_reserves_for_all_tasks() {
    let mut model = filled(1);
    model.submit(tasks(6));
    model.tick();

    model.world.liveness = Liveness::elected(2, &model.world.state, model.world.now().mono);
    model.world.hear();
    model.submit(tasks(1));
    model.schedule();
    assert_eq!(model.preempted.len(), 7, "the later job needs a victim of its own");

    model.tick();
    assert!(model.waiting().all(|(_, work)| work.preemptible));
}
