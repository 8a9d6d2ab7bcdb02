//! Tasks whose panics and delays are recorded as violations, so that the run goes on and its history is kept.

use std::{any::Any, panic::AssertUnwindSafe, time::Duration};

use futures::FutureExt as _;
use tokio::{task::JoinHandle, time::timeout};

use super::RunContext;

/// A client that runs in a task of its own. Dropping the `Task` aborts the client.
#[derive(Debug)]
pub struct Task<T> {
    /// The name of the client in violations.
    name: String,
    handle: JoinHandle<T>,
    is_over: bool,
}

impl<T: Send + 'static> Task<T> {
    pub fn spawn(name: impl Into<String>, client: impl Future<Output = T> + Send + 'static) -> Self {
        Self { name: name.into(), handle: tokio::spawn(client), is_over: false }
    }

    /// Waits for the result of the client, but not longer than `limit`. A panic is recorded as a violation.
    pub async fn end(&mut self, context: &RunContext, limit: Duration) -> Option<T> {
        if self.is_over {
            return None;
        }
        let end = timeout(limit, &mut self.handle).await.ok()?;
        self.is_over = true;
        end.inspect_err(|error| context.violation(format!("{} panicked: {error}", self.name))).ok()
    }

    /// Like [`Task::end`], but also records a violation if the client does not end in time.
    pub async fn joined(mut self, context: &RunContext, limit: Duration) -> Option<T> {
        let end = self.end(context, limit).await;
        if !self.is_over {
            context.violation(format!("{} does not end within {limit:?}", self.name));
        }
        end
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.handle.abort();
    }
}

/// The output of a future, or the message of the panic that ended it.
///
/// # Errors
/// If it panics.
pub async fn caught<T>(future: impl Future<Output = T>) -> Result<T, String> {
    // This is unwind safe: a panic drops everything unfinished, and poisons the locks of shared state.
    AssertUnwindSafe(future).catch_unwind().await.map_err(|panic| message(&*panic))
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    text.or_else(|| panic.downcast_ref::<String>().cloned()).unwrap_or_else(|| "a panic without a message".to_owned())
}

#[cfg(test)]
mod tests {
    use std::{future::pending, path::PathBuf};

    use super::*;
    use crate::{
        context::Witnesses,
        history::{Capacity, Note},
    };

    const SHORT_TIMEOUT: Duration = Duration::from_millis(10);

    fn context() -> RunContext {
        RunContext::new(1, PathBuf::new(), Witnesses::default(), Capacity::default())
    }

    fn violations(context: &RunContext) -> Vec<String> {
        let evidence = context.history().evidence().unwrap();
        let violation_text =
            |note: &Note| if let Note::Violation(violation) = note { Some(violation.what.clone()) } else { None };
        evidence.notes().filter_map(|(_, note)| violation_text(note)).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_panic_and_a_delay_are_recorded() {
        let context = context();
        assert_eq!(Task::spawn("one", async { 7 }).joined(&context, SHORT_TIMEOUT).await, Some(7));
        assert_eq!(violations(&context), [""; 0]);
        assert_eq!(Task::spawn("one", pending::<u32>()).joined(&context, SHORT_TIMEOUT).await, None);
        assert_eq!(Task::spawn("two", async { panic!("no luck") }).joined(&context, SHORT_TIMEOUT).await, None::<u32>);
        let recorded = violations(&context);
        assert!(
            recorded[0].starts_with("one does not end") && recorded[1].contains("no luck") && recorded.len() == 2,
            "{recorded:?}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_that_is_late_can_be_awaited_again() {
        let context = context();
        let (done, wait) = tokio::sync::oneshot::channel::<()>();
        let mut task = Task::spawn("one", wait);
        assert!(task.end(&context, SHORT_TIMEOUT).await.is_none());
        drop(done);
        assert!(task.joined(&context, SHORT_TIMEOUT).await.is_some());
        assert_eq!(violations(&context), [""; 0]);
    }

    #[tokio::test]
    async fn a_panic_gives_its_message() {
        assert_eq!(caught(async { panic!("node {} is gone", 2) }).await, Err::<(), _>("node 2 is gone".to_owned()));
        assert_eq!(caught(async { 7 }).await, Ok(7));
    }
}
