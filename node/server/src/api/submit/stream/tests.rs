use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize, Ordering},
};

use futures::{future, stream};
use hodei_proto::v1::JobSpec;
use hodei_state::ids::{Caller, UserId};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::*;

type Requests = stream::BoxStream<'static, Result<QueueJobsRequest, Status>>;

fn request(number: u64, id: &str) -> QueueJobsRequest {
    let job = QueueJobRequest { id: id.to_owned(), ..QueueJobRequest::default() };
    QueueJobsRequest { number, job: Some(job), timeout_ms: 0 }
}

/// A stream whose submissions are committed at once, except those with these ids.
fn serve(requests: Requests, rights: AccessCheck, stop: &CancellationToken) -> Submissions<Requests> {
    let submit = |call: Call, request: QueueJobRequest| match request.id.as_str() {
        "bad" => future::ready(Err(error::invalid("id", "a UUID"))).boxed(),
        "never" => future::pending().boxed(),
        "late" => sleep(Duration::from_secs(1)).map(|()| Ok(QueueJobResponse::default())).boxed(),
        "deadline" => {
            let left = format!("{:?}", call.deadline - Instant::now());
            future::ready(Ok(QueueJobResponse { id: left, ..QueueJobResponse::default() })).boxed()
        }
        _ => future::ready(Ok(QueueJobResponse { id: request.id, ..QueueJobResponse::default() })).boxed(),
    };
    Submissions {
        requests: Some(requests),
        end: None,
        call: Call::new(Caller::User(UserId(1)), Instant::now()),
        rights,
        submit: Box::new(submit),
        leader: Box::new(|| Some(Leader { node_id: 3, address: "c:1".to_owned() })),
        in_flight: FuturesUnordered::new(),
        bytes: 0,
        stopping: stop.clone().cancelled_owned().boxed(),
        stop_timer: None,
        abandoned: Vec::new(),
    }
}

fn all() -> AccessCheck {
    AccessCheck::new(|| Ok(()))
}

/// Each answer as its number and the id or the error's code; the end of the stream last.
async fn read(answers: Submissions<Requests>) -> Vec<String> {
    let shown = answers.map(|answer| match answer {
        Ok(QueueJobsResponse { number, result: Some(Answer::Job(job)), leader }) => {
            assert_eq!(leader.unwrap().address, "c:1");
            format!("{number} {}", job.id)
        }
        Ok(QueueJobsResponse { number, result: Some(Answer::Error(why)), .. }) => {
            format!("{number} {}", why.detail.unwrap().code)
        }
        Ok(_) => panic!("an answer without a result"),
        Err(status) => format!("end: {}", status.message()),
    });
    shown.collect().await
}

#[tokio::test(start_paused = true)]
async fn each_submission_has_its_own_answer_and_deadline() {
    let without_job = QueueJobsRequest { number: 3, job: None, timeout_ms: 0 };
    let hurried = QueueJobsRequest { timeout_ms: 2_000, ..request(5, "deadline") };
    let requests = [request(1, "late"), request(2, "bad"), without_job, request(4, "deadline"), hurried];
    let answers = serve(stream::iter(requests.map(Ok)).boxed(), all(), &CancellationToken::new());
    let mut answers = read(answers).await;
    assert_eq!(answers.pop().unwrap(), "1 ", "it does not keep the others waiting");
    answers.sort();
    assert_eq!(answers, ["2 invalid_argument", "3 invalid_argument", "4 9.5s", "5 1.8s"]);
}

#[tokio::test]
async fn who_is_revoked_submits_nothing_more() {
    let served = Arc::new(AtomicBool::new(true));
    let still = served.clone();
    let rights = AccessCheck::new(move || match still.load(Ordering::Relaxed) {
        true => Ok(()),
        false => Err(error::revoked(Caller::User(UserId(1)))),
    });
    let requests = stream::iter([1, 2, 3]).map(move |number| {
        served.store(number < 2, Ordering::Relaxed);
        Ok(request(number, "x"))
    });
    let mut answers = read(serve(requests.boxed(), rights, &CancellationToken::new())).await;
    answers.sort();
    assert_eq!(answers, ["1 x", "2 revoked", "3 revoked"]);
}

#[tokio::test]
async fn only_so_many_are_taken_at_once() {
    let taken = Arc::new(AtomicUsize::new(0));
    let count = taken.clone();
    let endless = |size: usize| {
        let count = count.clone();
        let spec = JobSpec { name: "x".repeat(size), ..JobSpec::default() };
        let requests = stream::repeat_with(move || {
            count.fetch_add(1, Ordering::Relaxed);
            let job =
                QueueJobRequest { id: "never".to_owned(), spec: Some(spec.clone()), ..QueueJobRequest::default() };
            Ok(QueueJobsRequest { number: 1, job: Some(job), timeout_ms: 0 })
        });
        serve(requests.boxed(), all(), &CancellationToken::new())
    };
    for (size, most) in [(0, MAX_IN_FLIGHT), (MAX_IN_FLIGHT_BYTES / 3, 3)] {
        let mut answers = endless(size);
        assert_eq!(taken.swap(0, Ordering::Relaxed), 0, "nothing is taken while nobody reads answers");
        assert!(future::poll_immediate(answers.next()).await.is_none());
        assert_eq!(taken.swap(0, Ordering::Relaxed), most);
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_that_stops_answers_what_it_took() {
    let stop = CancellationToken::new();
    let requests = stream::iter([request(1, "late"), request(2, "never")].map(Ok)).chain(stream::pending());
    let answers = tokio::spawn(read(serve(requests.boxed(), all(), &stop)));
    sleep(Duration::from_millis(10)).await;
    stop.cancel();
    assert_eq!(answers.await.unwrap(), ["1 ", "2 outcome_unknown", "end: the node is stopping"]);
}

#[tokio::test]
async fn a_request_that_cannot_be_read_ends_the_stream_after_its_answers() {
    let requests = stream::iter([Ok(request(1, "x")), Err(Status::new(Code::OutOfRange, "too large"))]);
    let answers = serve(requests.boxed(), all(), &CancellationToken::new());
    assert_eq!(read(answers).await, ["1 x", "end: too large"]);
}

#[tokio::test]
async fn many_submissions_do_not_hold_each_other_up() {
    const STEPS: usize = 20; // messages to other tasks, of which tokio allows 128 before another task gets its turn
    let polls = Arc::new(AtomicUsize::new(0));
    let count = polls.clone();
    let requests = (0..MAX_IN_FLIGHT as u64).map(|number| Ok(request(number, "x")));
    let mut answers = serve(stream::iter(requests).boxed(), all(), &CancellationToken::new());
    answers.submit = Box::new(move |_, _| {
        let count = count.clone();
        let mut steps = Box::pin(async {
            for _ in 0..STEPS {
                tokio::task::coop::consume_budget().await;
            }
            Ok(QueueJobResponse::default())
        });
        future::poll_fn(move |context| {
            count.fetch_add(1, Ordering::Relaxed);
            steps.poll_unpin(context)
        })
        .boxed()
    });
    assert_eq!(read(answers).await.len(), MAX_IN_FLIGHT);
    assert_eq!(polls.load(Ordering::Relaxed), MAX_IN_FLIGHT, "each one is polled once, and not in vain");
}
