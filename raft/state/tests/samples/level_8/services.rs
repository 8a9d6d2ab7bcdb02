//! An array with a service, a worker on which that service fails, and its output.

use hodei_state::{
    array::{TaskNumbers, TaskSet},
    command::{Command, OrderWorker, PutPool, PutProvider, SaveServiceOutput, SubmitWithOptions},
    extensions::Extensions,
    files::{BundleInfo, StoredBundle},
    ids::{JobId, WorkerId},
    provider::{Failure, Phase, Pull},
    registry::Capacity,
    service::Service,
};

use crate::samples::{ADMIN, History, NODE, level_3::submit};

pub(in crate::samples) const NAME: &str = "services";
const JOB: JobId = JobId(0x85e0);
pub(super) const WORKER: WorkerId = WorkerId(0x85e1);
pub(in crate::samples) const SIZE: Capacity = Capacity { slots: 1, cpu_millis: 0, memory_mb: 0, storage_mb: 0, gpu: 0 };

pub(super) fn add(history: &mut History) {
    add_pool(history);
    let services = vec![Service {
        name: "db".to_owned(),
        image: "postgres:17".to_owned(),
        port: 5432,
        env: [("POSTGRES_PASSWORD".to_owned(), "test".to_owned())].into(),
        command: vec!["-N".to_owned(), "50".to_owned()],
        memory_mb: 512,
        extensions: Extensions::default(),
    }];

    let numbers = vec![TaskNumbers { first: 1, step: 1, count: 2 }];
    let tasks = TaskSet { numbers, max_parallel: 0, max_fails: 0, has_entries: false };
    let options = Extensions::default().with(SubmitWithOptions::TASKS, &tasks);
    submit(history, JOB.0, None, options.with(SubmitWithOptions::SERVICES, &services));

    let order = OrderWorker {
        worker: WORKER,
        secret: [0x5e; 32],
        pool: NAME.to_owned(),
        number: 1,
        provider: NAME.to_owned(),
        image: None,
        size: SIZE,
        extensions: Extensions::default().with(OrderWorker::SERVICES, &services),
    };
    history.push(NODE, Command::OrderWorker(Box::new(order)));

    let info = BundleInfo { digest: [0x5e; 32], size: 300, unpacked: 200, files: 1 };
    let bundle = StoredBundle { info, holders: vec![1, 2] };
    let save = SaveServiceOutput { worker: WORKER, jobs: vec![JOB], bundle, extensions: Extensions::default() };
    history.push(NODE, Command::SaveServiceOutput(Box::new(save)));

    let phase = Phase::Failed { failure: Failure::ServiceFailed, message: "the service db exited".to_owned() };
    let extensions = Extensions::default();
    history.push(NODE, Command::WorkerProgress { worker: WORKER, phase, engine_id: None, extensions });
}

pub(in crate::samples) fn add_pool(history: &mut History) {
    let kind = "docker".to_owned();
    let provider =
        PutProvider { name: NAME.to_owned(), kind, settings: [].into(), node: None, extensions: Extensions::default() };
    history.push(ADMIN, Command::PutProvider(Box::new(provider)));

    let pool = PutPool {
        name: NAME.to_owned(),
        providers: vec![NAME.to_owned()],
        image: Some("app".to_owned()),
        allowed_images: Vec::new(),
        size: SIZE,
        labels: [].into(),
        max: 1,
        warm: 0,
        idle_ms: 0,
        jobs_per_worker: 0,
        pull: Pull::Missing,
        extensions: Extensions::default(),
    };
    history.push(ADMIN, Command::PutPool(Box::new(pool)));
}
