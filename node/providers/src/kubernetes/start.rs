//! Waits until a Pod's agent runs, or until it is known that it will not.
//!
//! Only a permanent failure, such as a missing image, ends the wait at once. Kubernetes itself retries after transient ones: no
//! capacity, a failing registry, a volume that is not ready. Meanwhile users see its message ([`Step::Waits`]).

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{
    Kubernetes,
    cluster::Cluster,
    create::POLL_INTERVAL_RANGE,
    id::Id,
    observe,
    trouble::{Trouble, lacks, trouble},
};
use crate::{Failure, FailureKind, Observed, Phase, Step, Steps, WorkerSpec};

/// How long a transient failure may keep a scheduled Pod from starting. Kubelets retry after 10 and 30 seconds. Later, the cluster
/// creates new Pods, one at a time.
const TRANSIENT_FAILURE_TIMEOUT: Duration = Duration::from_secs(60);
/// For a Pod to start, while no image is pulled. After five minutes without a step, the state gives the worker up.
const START_TIMEOUT: Duration = Duration::from_secs(285);
/// Kubelets do not report the progress of a pull, but their runtimes abort one that stalls.
const PULL_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How long the API server may be unreachable. Pods start without it.
const API_OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Tells users what a worker waits for, whenever that changes.
pub(super) struct WaitReporter<'a> {
    steps: Steps<'a>,
    last: String,
}

impl<'a> WaitReporter<'a> {
    pub(super) const fn new(steps: Steps<'a>) -> Self {
        Self { steps, last: String::new() }
    }

    pub(super) fn say(&mut self, words: String) {
        if words != self.last {
            (self.steps)(Step::Waits(words.clone()));
            self.last = words;
        }
    }

    fn step(&self, step: Step) {
        (self.steps)(step);
    }
}

impl Kubernetes {
    /// `begun`: when the call for the worker began.
    pub(super) async fn wait(
        &self,
        cluster: &Cluster,
        spec: &WorkerSpec,
        id: &Id,
        begun: Instant,
        words: &mut WaitReporter<'_>,
    ) -> Result<Observed, Failure> {
        let mut has_pulled = false;
        let mut is_pulling = false;
        let mut pause = POLL_INTERVAL_RANGE.0;
        let mut heard = begun;
        let mut moved = begun;
        let mut troubled = None;
        loop {
            let pod = match cluster.pod(&id.name).await {
                Err(refusal) if refusal.is_passing() && heard.elapsed() < API_OUTAGE_TIMEOUT => {
                    sleep(POLL_INTERVAL_RANGE.1).await;
                    continue;
                }
                answer => answer?,
            };
            heard = Instant::now();
            let gone = || Failure::new(FailureKind::StartTimeout, "the Pod was deleted while it was starting");
            let pod = pod.filter(|pod| id.is_of(&pod.metadata)).ok_or_else(gone)?;
            // Also at the end, because a short pull may be over by then.
            let events = cluster.events(id).await;
            if !has_pulled && events.has_pulled(&spec.image) {
                words.step(Step::Pulling);
                has_pulled = true;
            }
            if is_pulling != events.is_pulling() {
                (is_pulling, moved) = (!is_pulling, heard);
            }
            let observed = observe::observe(&self.settings.owner, &pod)?;
            let is_coming = observed.phase == Phase::Created;
            words.say(
                match trouble(&pod, &events).filter(|trouble| is_coming || matches!(trouble, Trouble::Final(_))) {
                    None => String::new(),
                    Some(Trouble::Final(failure)) => return Err(failure),
                    Some(Trouble::Room(failure)) if begun.elapsed() >= self.wait_limit(spec) => return Err(failure),
                    Some(Trouble::Room(failure)) => lacks(&failure.words),
                    Some(Trouble::Passing(failure))
                        if troubled.get_or_insert(heard).elapsed() >= TRANSIENT_FAILURE_TIMEOUT =>
                    {
                        return Err(failure);
                    }
                    Some(Trouble::Passing(failure)) => failure.words,
                    Some(Trouble::Preempting) => {
                        "waits for a machine: other Pods are being preempted for it".to_owned()
                    }
                },
            );
            if !is_coming {
                // The kubelet does not say when a pull ends, only that the container runs.
                words.step(Step::Created);
                words.step(Step::Started);
                return Ok(observed);
            }
            let limit = if is_pulling { PULL_TIMEOUT } else { START_TIMEOUT };
            if moved.elapsed() >= limit {
                let why = if words.last.is_empty() { &observed.words } else { &words.last };
                let words = format!("the Pod did not start within {limit:?}: {why}");
                return Err(Failure::new(FailureKind::StartTimeout, words.trim_end_matches(": ")));
            }
            sleep(pause).await;
            pause = pause.mul_f64(1.15).min(POLL_INTERVAL_RANGE.1);
        }
    }

    /// How long a worker may wait for capacity.
    pub(super) fn wait_limit(&self, spec: &WorkerSpec) -> Duration {
        let usual = if spec.may_wait { super::MAX_NODE_WAIT } else { Duration::ZERO };
        self.settings.node_wait.unwrap_or(usual)
    }
}
