//! Notes are hints for the user that accompany a response, for example that a name has selected another user's job.
//! They travel in headers, so any response can carry them.

use std::cell::RefCell;

use hodei_client::net::NOTE_KEY;
use http::{HeaderValue, Response};

/// Keeps a response's headers within their size limit.
const MAX_NOTES: usize = 4;

tokio::task_local! {
    static NOTES: RefCell<Vec<HeaderValue>>;
}

/// Adds an ASCII note to the response to the current request.
pub fn add(note: &str) {
    let Ok(note) = HeaderValue::from_str(note) else { return };
    // Drop the note if there is no current request, as when one of the leader's loops calls a handler.
    let _ = NOTES.try_with(|notes| {
        let mut notes = notes.borrow_mut();
        if notes.len() < MAX_NOTES && !notes.contains(&note) {
            notes.push(note);
        }
    });
}

/// Runs a handler, and adds its notes to the response's headers.
pub async fn attach<B, E>(answering: impl Future<Output = Result<Response<B>, E>>) -> Result<Response<B>, E> {
    let noting = async {
        let mut response = answering.await?;
        for note in NOTES.with(RefCell::take) {
            response.headers_mut().append(NOTE_KEY, note);
        }
        Ok(response)
    };
    NOTES.scope(RefCell::default(), noting).await
}
