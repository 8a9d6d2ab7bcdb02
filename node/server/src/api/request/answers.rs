//! Response streams that end with an error if they are cut short. A client takes any other end for success.

use futures::{FutureExt as _, future::BoxFuture};
use tokio::sync::mpsc::{self, OwnedPermit};
use tonic::Status;

use crate::{api::ResponseStream, error};

pub type Sender<T> = mpsc::Sender<Result<T, Status>>;

/// Returns a stream that buffers `capacity` responses, and the future that fills it by running `send`. If the future
/// fails or is dropped early, the stream ends with an error, even if the buffer is full.
pub fn produce<T, F>(capacity: usize, send: impl FnOnce(Sender<T>) -> F) -> (ResponseStream<T>, BoxFuture<'static, ()>)
where
    T: Send + 'static,
    F: Future<Output = Result<(), Status>> + Send + 'static,
{
    let (sender, receiver) = mpsc::channel(capacity + 1);
    let mut error_slot = ErrorSlot(sender.clone().try_reserve_owned().ok());
    (receiver, send(sender).map(move |outcome| error_slot.end(outcome)).boxed())
}

/// The channel slot that is reserved for a final error.
struct ErrorSlot<T>(Option<OwnedPermit<Result<T, Status>>>);

impl<T> ErrorSlot<T> {
    fn end(&mut self, outcome: Result<(), Status>) {
        if let (Some(permit), Err(status)) = (self.0.take(), outcome) {
            permit.send(Err(status));
        }
    }
}

impl<T> Drop for ErrorSlot<T> {
    fn drop(&mut self) {
        if self.0.is_some() {
            self.end(Err(error::unavailable("the node is stopping")));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use tonic::Code;

    use super::*;

    /// What a reader gets if the work sends `count` answers into a queue of two, and is dropped as soon as it has to wait.
    fn read(count: u8, outcome: Result<(), Status>) -> Vec<Result<u8, Code>> {
        let (mut answers, work) = produce(2, |sender| async move {
            for answer in 0..count {
                sender.send(Ok(answer)).await.unwrap();
            }
            outcome
        });
        work.now_or_never();
        iter::from_fn(|| answers.try_recv().ok()).map(|answer| answer.map_err(|status| status.code())).collect()
    }

    #[test]
    fn only_complete_answers_end_without_an_error() {
        assert_eq!(read(2, Ok(())), [Ok(0), Ok(1)]);
        assert_eq!(read(2, Err(Status::not_found(""))), [Ok(0), Ok(1), Err(Code::NotFound)]);
        assert_eq!(read(3, Ok(())), [Ok(0), Ok(1), Err(Code::Unavailable)]);
    }
}
