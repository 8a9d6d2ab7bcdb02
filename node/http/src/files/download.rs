//! Sends one file, or many as a tar.
//!
//! An error gets an HTTP status only before the first byte. Later it breaks the connection, so that a partial download
//! never looks complete.

use std::{
    io::{self, BufWriter, ErrorKind, Write},
    path::PathBuf,
    sync::Arc,
};

use axum::{
    body::{Body, Bytes},
    extract::{Path, State},
    http::{HeaderMap, HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use futures::{StreamExt as _, future, stream};
use hodei_api_types::error;
use hodei_bundle::{Hasher, Kind, Reader, TarWriter, choose_if};
use hodei_server::api::{
    Call,
    storage::files::{Contents, OpenBundle, bundle_error},
};
use hodei_web::error::HttpError;
use serde::Deserialize;
use tokio::{runtime::Handle, sync::mpsc};
use tonic::Status;
use utoipa::IntoParams;

use super::{
    CLIENT_IDLE_TIMEOUT, Owner, Selection,
    headers::{self, RequestedRange, attachment, value},
    transfer,
};
use crate::{Api, wire::input::Params};

/// The maximum size of a chunk of the response body. A download buffers only a few chunks.
const CHUNK_SIZE: usize = 256 << 10;

/// What to download.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DownloadQuery {
    /// Download the input files instead of the outputs.
    #[serde(default)]
    inputs: bool,
    /// The outputs of this attempt of a job. By default, those of the newest attempt with files or, if the job has
    /// succeeded, of its last attempt.
    #[param(minimum = 1)]
    attempt: Option<u32>,
    /// A job's newest checkpoint instead of its outputs.
    #[serde(default)]
    checkpoint: bool,
    /// A job's unconfirmed checkpoint, which a crash has left, instead of its outputs.
    #[serde(default)]
    unconfirmed: bool,
    /// One file, as the list names it. The request may have `Range`, `If-Range` and `If-None-Match`. Without it, the
    /// response is a tar.
    #[param(example = "dist/app.deb")]
    path: Option<String>,
    /// Instead of `path`: the tar has only the files that match, as in the list.
    pattern: Option<String>,
    /// Return the available files even if jobs have not ended or files are missing. By default, both are errors.
    #[serde(default)]
    partial: bool,
}

/// Defines a GET route and an identical POST route.
macro_rules! download_routes {
    ($get:ident, $post:ident, $path:literal, $owner:path, $summary:literal) => {
        download_routes!(get $get, $path, $owner, $summary);
        download_routes!(post $post, $path, $owner, "The same as GET, for a browser, which posts the API key as the field `key` of a form.");
    };
    ($method:ident $name:ident, $path:literal, $owner:path, $summary:literal) => {
        #[doc = $summary]
        #[utoipa::path(
            $method, path = $path, tag = "files", params(("id" = String, Path), DownloadQuery),
            responses(
                (status = 200, content_type = "application/octet-stream", body = Vec<u8>),
                (status = 206, description = "The range of a file", content_type = "application/octet-stream", body = Vec<u8>),
                (status = 304, description = "The file has the `ETag` of `If-None-Match`"),
            )
        )]
        pub async fn $name(
            State(api): State<Api>,
            call: Call,
            Path(id): Path<String>,
            Params(query): Params<DownloadQuery>,
            headers: HeaderMap,
        ) -> Result<Response, HttpError> {
            download(&api, call, $owner(id)?, query, &headers).await
        }
    };
}

download_routes!(
    of_job,
    of_job_by_form,
    "/jobs/{id}/files/download",
    Owner::job,
    "Download a file of a job, or all as a tar."
);
download_routes!(
    of_pipeline,
    of_pipeline_by_form,
    "/pipelines/{id}/files/download",
    Owner::pipeline,
    "Download a file of a pipeline, or all as a tar."
);

async fn download(
    api: &Api,
    call: Call,
    owner: Owner,
    query: DownloadQuery,
    request: &HeaderMap,
) -> Result<Response, HttpError> {
    if query.path.is_some() && query.pattern.is_some() {
        return Err(HttpError::invalid("pattern", "either `path` or `pattern`"));
    }

    let selection = Selection {
        inputs: query.inputs,
        attempt: query.attempt,
        checkpoint: query.checkpoint || query.unconfirmed,
        unconfirmed: query.unconfirmed,
    };
    let contents = owner.contents(api, call, selection, query.pattern).await?;

    // A client that polls for a job's result must not get the file of an interrupted attempt.
    if let Some(attempt) = contents.attempt().filter(|_| contents.is_fallback() && !query.partial) {
        let what = format!("no final outputs (`attempt={attempt}` gives those of an earlier attempt)");
        return Err(owner.failed()(missing(&what, contents.unfinished())));
    }

    let count = contents.unsuccessful();
    let note = (count > 0).then(|| [("hodei-note", format!("{count} jobs or tasks did not succeed"))]);

    let response = match query.path {
        Some(path) => file(call, contents, &path, request).await,
        None => {
            let kind = match selection {
                Selection { inputs: true, .. } => "inputs",
                Selection { checkpoint: true, .. } => "checkpoint",
                _ => "outputs",
            };
            let name = format!("{}-{kind}.tar", owner.id);
            tar(call, contents, &name, query.partial).await
        }
    };
    Ok((note, response.map_err(owner.failed())?).into_response())
}

/// Responds with one file, or with the part that the `Range` header selects. Supports conditional requests.
async fn file(call: Call, contents: Contents, path: &str, request: &HeaderMap) -> Result<Response, Status> {
    let unfinished = contents.unfinished();
    let found = contents.find(PathBuf::from(path), call.deadline).await?;
    let (OpenBundle { info, source, .. }, index, entry) =
        found.ok_or_else(|| missing(&format!("no file {path:?}"), unfinished))?;

    let refusal = match &entry.kind {
        Kind::File => None,
        Kind::Directory => Some(format!("{path:?} is a folder: download it with `pattern`")),
        Kind::Link(target) => Some(format!("{path:?} is a link to {target:?}, and links are not followed")),
    };
    if let Some(refusal) = refusal {
        return Err(error::failed_precondition(refusal));
    }

    // A bundle never changes, so its digest and the path identify the file's content.
    let mut etag = Hasher::new();
    etag.update(&info.digest);
    etag.update(entry.path.as_os_str().as_encoded_bytes());
    let etag = format!("\"{}\"", etag.finish());

    let size = entry.size;
    let requested_range = headers::requested_range(request, &etag, size);
    let mut headers = attachment(&entry.path.file_name().unwrap_or_default().to_string_lossy());
    headers.insert(header::ETAG, value(etag));
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));

    let (status, range) = match requested_range {
        RequestedRange::Whole => (StatusCode::OK, 0..size),
        RequestedRange::Part(range) => {
            headers.insert(header::CONTENT_RANGE, value(format!("bytes {}-{}/{size}", range.start, range.end - 1)));
            (StatusCode::PARTIAL_CONTENT, range)
        }
        RequestedRange::NotModified => return Ok((StatusCode::NOT_MODIFIED, headers).into_response()),
        RequestedRange::Unsatisfiable => {
            let failed = HttpError::invalid("Range", format!("a range within {size} bytes"))
                .with_status(StatusCode::RANGE_NOT_SATISFIABLE);
            return Ok(([(header::CONTENT_RANGE, format!("bytes */{size}"))], failed).into_response());
        }
    };

    headers.insert(header::CONTENT_LENGTH, (range.end - range.start).into());
    let body =
        stream_body(call, move |out| Reader::with_index(source, index).copy(&entry, range, out).map_err(bundle_error));
    Ok((status, headers, body.await?).into_response())
}

/// Responds with all selected files as a tar. Unless `is_partial`, fails if jobs are unfinished or files are missing.
async fn tar(call: Call, mut contents: Contents, name: &str, is_partial: bool) -> Result<Response, Status> {
    if contents.unfinished() > 0 && !is_partial {
        return Err(missing("only some files, which `partial=true` gives,", contents.unfinished()));
    }

    let body = stream_body(call, move |out| {
        let mut tar = TarWriter::new(out);
        let mut is_empty = true;
        while let Some((OpenBundle { source, filter, .. }, index)) = contents.next_bundle()? {
            let mut reader = Reader::with_index(source, index);
            let index = Arc::clone(reader.index());
            let (entries, ..) = choose_if(&index, &mut |path| filter.selects(path));
            is_empty &= entries.is_empty();
            tar.append_entries(&mut reader, &filter.folder, entries).map_err(bundle_error)?;
        }

        // Fail before the tar's end marker, so that an incomplete tar does not look complete.
        if is_empty || !is_partial {
            contents.check_gone()?;
        }
        if is_empty {
            return Err(missing("no files", contents.unfinished()));
        }
        if contents.incomplete() > 0 && !is_partial {
            let reason =
                format!("{} jobs or tasks did not succeed; `partial=true` gives the rest", contents.incomplete());
            return Err(error::failed_precondition(reason));
        }

        tar.finish().map(drop).map_err(bundle_error)
    });
    Ok((attachment(name), body.await?).into_response())
}

fn missing(what: &str, unfinished: u32) -> Status {
    match unfinished {
        0 => error::not_found("unknown_file", what),
        1 => error::failed_precondition(format!("{what} so far: a job has not ended")),
        _ => error::failed_precondition(format!("{what} so far: {unfinished} jobs have not ended")),
    }
}

/// Runs `write` on a thread, and returns its output as a response body. Waits for the first chunk, so that an early
/// error can still set the HTTP status. The thread ends when the body is dropped, which a HEAD request does at once.
async fn stream_body(
    call: Call,
    write: impl FnOnce(&mut BufWriter<BodyWriter>) -> Result<(), Status> + Send + 'static,
) -> Result<Body, Status> {
    let (sender, mut chunks) = mpsc::channel(2);
    let writing = transfer(call, move || {
        let mut out = BufWriter::with_capacity(CHUNK_SIZE, BodyWriter(sender));
        let written = write(&mut out).and_then(|()| out.flush().map_err(|reason| bundle_error(reason.into())));
        // Discard any bytes that are still buffered after an error. Simply dropping the writer would send them.
        drop(out.into_parts());
        written
    })
    .await?;

    let outcome = async { writing.await.map_err(error::internal)? };
    let Some(first) = chunks.recv().await else { return outcome.await.map(|()| Body::empty()) };
    let rest = stream::poll_fn(move |context| chunks.poll_recv(context));
    let failure = stream::once(outcome).filter_map(|outcome| future::ready(outcome.err().map(Err)));
    Ok(Body::from_stream(stream::iter([first]).chain(rest).map(Ok).chain(failure)))
}

/// Lets a blocking thread write the response's body.
struct BodyWriter(mpsc::Sender<Bytes>);

impl Write for BodyWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = bytes.len().min(CHUNK_SIZE);
        let sending = self.0.send_timeout(Bytes::copy_from_slice(&bytes[..len]), CLIENT_IDLE_TIMEOUT);
        // A disconnected client is not the node's fault, so this is not an internal error.
        let gone = |_| io::Error::new(ErrorKind::BrokenPipe, error::too_slow("the download is not being read"));
        Handle::current().block_on(sending).map(|()| len).map_err(gone)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
