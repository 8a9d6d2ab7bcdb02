//! What a request leaves in the log, from its beginning to the end of its answer.

use futures::StreamExt as _;
use hodei_state::ids::{Caller, JobId, UserId};

use super::*;

const SECRET: Endpoint = Endpoint::Rpc("/hodei.v1.SecretService/PutSecret");
const SUBMIT: Endpoint = Endpoint::Rpc("/hodei.v1.JobExecutionService/QueueJobs");

fn submitted(job: u128) -> Outcome {
    Outcome::Submitted { job: JobId(job), existing: false }
}

fn admin() -> Actor {
    Actor { caller: Some(Caller::Admin(UserId(7))), ..Actor::default() }
}

/// The line of a request whose handler does this.
async fn line(handler: impl FnOnce() -> http::Response<Body>) -> Line {
    let (log, mut lines) = Log::new();
    log.audit(admin(), SECRET, async { Ok(handler()) }).await.unwrap();
    let line = lines.receiver.try_recv().expect("a line");
    assert!(lines.receiver.try_recv().is_err(), "one line");
    line
}

#[tokio::test]
async fn a_change_has_one_line_with_its_first_object() {
    let line = line(|| {
        record_object(|| Some("db/password".to_owned()));
        record_object(|| Some("another".to_owned()));
        http::Response::new(Body::empty())
    })
    .await;
    let (date, text) = line.write(2, Some("ana"));
    assert_eq!(date.len(), 10);
    let after = text.split_once("\"node\"").unwrap().1;
    assert_eq!(
        after,
        ":2,\"who\":\"admin/00000000-0000-0000-0000-000000000007\",\"name\":\"ana\",\"did\":\"SecretService/PutSecret\",\
         \"on\":\"db/password\",\"result\":\"done\"}"
    );
}

#[tokio::test]
async fn a_retry_names_the_old_and_the_new_object() {
    for (id, expected) in [("new", "old, as new"), ("old", "old"), ("", "old")] {
        let line = line(|| {
            record_object(|| Some("old".to_owned()));
            record_created(id);
            http::Response::new(Body::empty())
        });
        assert_eq!(line.await.object.unwrap(), expected);
    }
}

#[tokio::test]
async fn a_certificate_for_a_key_that_the_cluster_does_not_know_is_marked() {
    let line =
        Line { actor: Actor { has_unknown_key: true, ..admin() }, ..line(|| http::Response::new(Body::empty())).await };
    assert!(line.write(1, None).1.contains(r#""by":"ca_key""#));
}

#[tokio::test]
async fn a_failed_change_has_the_code_that_the_client_gets() {
    let refused = || error::not_found(error::code::UNKNOWN_SECRET, "no secret x");
    assert_eq!(line(|| refused().into_http()).await.result, "unknown_secret");
    let http = || axum::response::IntoResponse::into_response(hodei_web::error::HttpError::from(refused()));
    assert_eq!(line(|| http().map(Body::new)).await.result, "unknown_secret");
    assert_eq!(line(|| Status::aborted("by another").into_http()).await.result, "aborted");
}

#[tokio::test]
async fn a_request_that_nobody_waits_for_has_a_line_too() {
    let (log, mut lines) = Log::new();
    let handler = log.audit(admin(), SECRET, std::future::pending());
    assert!(tokio::time::timeout(std::time::Duration::from_millis(1), handler).await.is_err());
    assert_eq!(lines.receiver.try_recv().unwrap().result, "unanswered");
}

#[tokio::test]
async fn an_omitted_request_has_no_line() {
    let (log, mut lines) = Log::new();
    let handler = async {
        omit();
        Ok(Status::aborted("try again").into_http())
    };
    log.audit(admin(), SECRET, handler).await.unwrap();
    assert!(lines.receiver.try_recv().is_err());
}

#[tokio::test]
async fn a_stream_of_submissions_is_one_line_with_their_number() {
    let (log, mut lines) = Log::new();
    let answers = futures::stream::iter(1..=3).map(|job| {
        record_outcome(&submitted(job));
        Ok::<_, Status>(bytes::Bytes::from_static(b"x"))
    });
    let mut response = http::Response::new(Body::new(axum::body::Body::from_stream(answers)));
    response.extensions_mut().insert(DrainsOnShutdown);
    let response = log.audit(admin(), SUBMIT, async { Ok(response) }).await.unwrap();
    assert!(lines.receiver.try_recv().is_err(), "the stream goes on");
    axum::body::to_bytes(axum::body::Body::new(response.into_body()), 100).await.unwrap();
    let line = lines.receiver.try_recv().unwrap();
    assert_eq!((line.submitted, line.object, line.result), (3, Some(JobId(1).to_string()), "done".to_owned()));
}

#[tokio::test]
async fn an_upload_that_breaks_off_is_not_done() {
    let line = line(|| {
        record_upload("ab12");
        http::Response::new(Body::empty())
    })
    .await;
    assert_eq!((line.object.as_deref(), line.result.as_str(), line.is_foldable), (Some("ab12"), "unanswered", true));
}

#[tokio::test]
async fn requests_never_wait_for_the_log() {
    let (log, lines) = Log::new();
    for _ in 0..QUEUE_CAPACITY + 5 {
        log.put(Line::new(admin(), SECRET));
    }
    assert_eq!(lines.missed.load(Ordering::Relaxed), 5);
}

/// The body of a gRPC stream that ends without a message.
struct Trailers(Option<http::HeaderMap>);

impl HttpBody for Trailers {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Self::Data>, Status>>> {
        Poll::Ready(self.0.take().map(Frame::trailers).map(Ok))
    }
}

#[tokio::test]
async fn a_read_has_a_line_only_if_it_is_refused() {
    const LOGS: Endpoint = Endpoint::Rpc("/hodei.v1.LogStreamService/GetLogs");
    let in_trailers = |status: Status| {
        let headers = status.into_http::<Body>().into_parts().0.headers;
        http::Response::new(Body::new(Trailers(Some(headers))))
    };

    for (response, has_line) in [
        (http::Response::new(Body::empty()), false),
        (Status::not_found("no job").into_http(), false),
        (in_trailers(Status::unavailable("stopping")), false),
        (error::not_allowed("private").into_http(), true),
        (in_trailers(error::not_allowed("private")), true),
    ] {
        let (log, mut lines) = Log::new();
        let handler = async {
            record_object(|| Some("job".to_owned()));
            Ok(response)
        };
        let body = log.audit_if_refused(admin(), LOGS, handler).await.unwrap().into_body();
        axum::body::to_bytes(axum::body::Body::new(body), 100).await.unwrap();

        let line = lines.receiver.try_recv().ok();
        let found = line.as_ref().map(|line| (line.object.as_deref(), line.result.as_str(), line.is_foldable));
        assert_eq!(found, has_line.then_some((Some("job"), "not_allowed", true)));
    }
}

#[tokio::test]
async fn refused_changes_are_folded() {
    assert!(line(|| error::not_allowed("not yours").into_http()).await.is_foldable);
}

#[tokio::test]
async fn a_refused_submission_of_a_stream_has_its_own_line() {
    let (log, mut lines) = Log::new();
    let handler = async {
        item_failed(&Status::invalid_argument("no command"));
        item_failed(&error::not_allowed("not your secret"));
        Ok(http::Response::new(Body::empty()))
    };
    log.audit(admin(), SUBMIT, handler).await.unwrap();

    assert_eq!(lines.receiver.try_recv().unwrap().result, "not_allowed");
    assert_eq!(lines.receiver.try_recv().unwrap().result, "done");
}
