//! Packs an uncompressed tar into a bundle while it is being uploaded, and stores the bundle.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs::File,
    io::{self, Read, Write},
};

use axum::{
    Json,
    body::{Body, Bytes},
    extract::State,
    http::StatusCode,
};
use futures::StreamExt as _;
use hodei_api_types::{convert, error, json};
use hodei_bundle::{
    Error, SpooledTar, Summary,
    parts::{MAX_WHOLE_BYTES, Owner, PartCache, PartedBundle, Stage, StagedPart},
};
use hodei_logs::bundles::{Bundles, Reservation};
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use tokio::{runtime::Handle, sync::mpsc, time::timeout};
use tonic::{Code, Status};

use super::{CLIENT_IDLE_TIMEOUT, transfer};
use crate::Api;

/// Disk space is reserved in steps of this size.
const RESERVATION_STEP: u64 = 4 << 20;

/// Upload files for jobs. Name the digest in `bundles` of a job, a pipeline or a schedule within a day.
///
/// The request may take any time as long as bytes arrive. The same files give the same digest, so it can be repeated.
#[utoipa::path(
    post, path = "/bundles", tag = "files",
    request_body(content = Vec<u8>, content_type = "application/octet-stream", description = "A tar that is not compressed"),
    responses((status = 201, body = json::Bundle))
)]
pub async fn bundle(
    State(api): State<Api>,
    call: Call,
    body: Body,
) -> Result<(StatusCode, Json<json::Bundle>), HttpError> {
    api.files.check_level(call).await?;
    let bundles = api.files.bundles.clone();
    let reservation = bundles.reserve(0).await?;

    let (sender, chunks) = mpsc::channel(8);
    let owner = api.files.owner_of_packed(call);
    let tar = BodyReader { chunks, rest: Bytes::new() };
    let packing = transfer(call, move || pack(&bundles, reservation, tar, owner).map_err(pack_error)).await?;
    receive(body, sender).await?;

    let stored = match packing.await.map_err(error::internal)?? {
        (Packed::Whole(summary), file) => api.files.put_packed(call, summary, file).await?,
        (Packed::Parts(bundle, staged), file) => api.files.put_packed_parts(call, bundle, (file, staged)).await?,
    };
    Ok((StatusCode::CREATED, Json(json::Bundle::from(&convert::files::bundle(&stored)))))
}

/// Forwards the body to the packing thread until the body ends or the thread rejects it. If this future fails or is
/// dropped, the thread sees a truncated tar and exits.
async fn receive(body: Body, sender: mpsc::Sender<Bytes>) -> Result<(), Status> {
    let mut body = body.into_data_stream();
    loop {
        let next = tokio::select! {
            next = timeout(CLIENT_IDLE_TIMEOUT, body.next()) => next,
            () = sender.closed() => return Ok(()),
        };
        let Some(chunk) = next.map_err(|_| error::unavailable("the upload of the tar has stalled"))? else {
            return Ok(());
        };

        let chunk = chunk.map_err(|cause| error::invalid("body", format!("a complete tar: {cause}")))?;
        if sender.send(chunk).await.is_err() {
            return Ok(());
        }
    }
}

enum Packed {
    Whole(Summary),
    Parts(PartedBundle, Vec<StagedPart>),
}

/// Packs a large tar in parts, if they can have an `owner`.
fn pack(
    bundles: &Bundles,
    reservation: Reservation,
    mut tar: BodyReader,
    owner: Option<Owner>,
) -> Result<(Packed, File), Error> {
    let space = DiskBudget { reservation: RefCell::new(reservation), unused: Cell::new(0) };
    let file = tempfile::tempfile_in(bundles.scratch_dir())?;
    let spooled = SpooledTar::read(&mut tar, bundles.scratch_dir(), &|len| space.take(len))?;

    let Some(owner) = owner.filter(|_| spooled.bytes() > MAX_WHOLE_BYTES) else {
        let mut out = ReservingWriter { file, space: &space };
        return Ok((Packed::Whole(spooled.pack(&mut out)?), out.file));
    };

    let reserved_len = Cell::new(0_u64);
    let reserve = |len: u64| {
        let growth = len.saturating_sub(reserved_len.get());
        reserved_len.set(reserved_len.get() + growth);
        space.take(growth as usize)
    };
    let mut stage = Stage::new(&file, BTreeSet::new(), &reserve);
    let bundle = spooled.pack_parts(&mut PartCache::new(owner), &mut stage)?;
    Ok((Packed::Parts(bundle, stage.finish()?), file))
}

fn pack_error(cause: Error) -> HttpError {
    match cause {
        Error::Invalid(cause) => HttpError::invalid("body", format!("a plain tar: {cause}")),
        Error::TooLarge(cause) => {
            HttpError::invalid("body", format!("a smaller tar: {cause}")).with_status(StatusCode::PAYLOAD_TOO_LARGE)
        }
        cause if cause.is_no_space() => {
            error::refused(Code::Unavailable, error::code::NO_SPACE, "this node's disk is full").into()
        }
        Error::Stream(cause) => cause.downcast::<Status>().unwrap_or_else(error::internal).into(),
        cause => error::internal(cause).into(),
    }
}

/// Lets a blocking thread read the request's body.
struct BodyReader {
    chunks: mpsc::Receiver<Bytes>,
    rest: Bytes,
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let Some(chunk) = self.chunks.blocking_recv() else { return Ok(0) };
            self.rest = chunk;
        }
        let len = buffer.len().min(self.rest.len());
        buffer[..len].copy_from_slice(&self.rest.split_to(len));
        Ok(len)
    }
}

/// The disk space of one upload: for the contents of the tar, and for the bundle.
struct DiskBudget {
    reservation: RefCell<Reservation>,
    /// Reserved and not used yet.
    unused: Cell<u64>,
}

impl DiskBudget {
    fn take(&self, len: usize) -> io::Result<()> {
        let additional = (len as u64).saturating_sub(self.unused.get()).next_multiple_of(RESERVATION_STEP);
        if additional > 0 {
            Handle::current().block_on(self.reservation.borrow_mut().grow(additional)).map_err(io::Error::other)?;
        }
        self.unused.set(self.unused.get() + additional - len as u64);
        Ok(())
    }
}

struct ReservingWriter<'a> {
    file: File,
    space: &'a DiskBudget,
}

impl Write for ReservingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.space.take(bytes.len())?;
        self.file.write_all(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
