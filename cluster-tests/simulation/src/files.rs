//! Sends and fetches files over one connection, for clients and for the programs of jobs.

use std::{collections::BTreeMap, io::Cursor, path::Path, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use hodei_api_types::convert::files;
use hodei_bundle::{Kind, Reader};
use hodei_proto::v1::{
    AttemptRef, Bundle, BundleRange, FileSelector, ListBundlesRequest, PlacedBundle, ReadBundlesRequest, UploadRequest,
    file_selector::Of, file_service_client::FileServiceClient, upload_response,
};
use tokio::{sync::oneshot, time::timeout};
use tonic::{Status, transport::Channel};

/// A bundle of at most this size travels in one message.
pub const SMALL_BYTES: u64 = 64 << 10;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(8);

/// The content of each file, by its path.
pub type Files = BTreeMap<String, Vec<u8>>;

#[derive(Clone)]
pub struct Packed {
    pub bundle: Bundle,
    pub bytes: Bytes,
}

pub fn pack(name: &str, content: Vec<u8>) -> Packed {
    let mut bytes = Vec::new();
    let summary = hodei_bundle::from_contents(&[(name.to_owned(), content)], &mut bytes).expect("memory takes it");
    Packed { bundle: files::bundle(&files::bundle_info_from_summary(summary)), bytes: bytes.into() }
}

/// Uploads a bundle. `attempt` is the attempt that produced it, or `None` for the input of a user.
pub async fn upload(channel: Channel, packed: &Packed, attempt: Option<AttemptRef>) -> Result<(), Status> {
    let Packed { bundle, bytes } = packed.clone();

    // The first message describes the bundle, and carries its bytes if it is small.
    let data = if bundle.size <= SMALL_BYTES { bytes.clone() } else { Bytes::new() };
    let first = UploadRequest { bundle: Some(bundle), attempt, data, ..UploadRequest::default() };

    // The rest of the bundle is sent only if the node asks for it, from the offset that the node names.
    let (offset_sender, requested_offset) = oneshot::channel::<u64>();
    let rest = stream::once(requested_offset).filter_map(move |offset| {
        let data = offset.ok().map(|offset| bytes.slice(offset as usize..)).filter(|data| !data.is_empty());
        async move { Some(UploadRequest { data: data?, ..UploadRequest::default() }) }
    });

    in_time(async {
        let requests = stream::iter([first]).chain(rest);
        let mut responses = FileServiceClient::new(channel).upload(requests).await?.into_inner();
        let mut offset_sender = Some(offset_sender);
        while let Some(response) = responses.message().await? {
            match response.kind {
                Some(upload_response::Kind::Stored(_)) => return Ok(()),
                Some(upload_response::Kind::Offset(offset)) => {
                    if let Some(sender) = offset_sender.take() {
                        let _ = sender.send(offset);
                    }
                }
                None => {}
            }
        }
        Err(Status::unavailable("the upload ended early"))
    })
    .await
}

/// Downloads the outputs of a job, or the inputs of an attempt.
pub async fn download(channel: Channel, owner: Of) -> Result<Files, Status> {
    let attempt = if let Of::Attempt(attempt) = &owner { Some(attempt.clone()) } else { None };
    let request = ListBundlesRequest {
        files: Some(FileSelector { of: Some(owner), inputs: attempt.is_some(), ..FileSelector::default() }),
    };

    in_time(async {
        let mut client = FileServiceClient::new(channel);
        let mut pages = client.list_bundles(request).await?.into_inner();
        let mut listed = Vec::new();
        while let Some(page) = pages.message().await? {
            listed.extend(page.bundles);
        }

        // Read each listed bundle in full, and unpack it into its folder.
        let mut files = Files::new();
        for PlacedBundle { bundle, job_id, folder, .. } in listed {
            let range = BundleRange { digest: bundle.unwrap_or_default().digest, job_id, offset: 0, length: 0 };
            let request = ReadBundlesRequest { ranges: vec![range], attempt: attempt.clone() };
            let mut chunks = client.read_bundles(request).await?.into_inner();
            let mut bytes = Vec::new();
            while let Some(chunk) = chunks.message().await? {
                bytes.extend_from_slice(&chunk.data);
            }
            unpack(&bytes, &folder, &mut files).map_err(|error| Status::data_loss(error.to_string()))?;
        }
        Ok(files)
    })
    .await
}

fn unpack(bundle: &[u8], folder: &str, files: &mut Files) -> hodei_bundle::Result<()> {
    let mut reader = Reader::new(Cursor::new(bundle))?;
    let index = reader.index().clone();
    for entry in index.entries().iter().filter(|entry| entry.kind == Kind::File) {
        let mut content = Vec::new();
        reader.copy(entry, 0..entry.size, &mut content)?;
        files.insert(Path::new(folder).join(&entry.path).display().to_string(), content);
    }
    Ok(())
}

async fn in_time<T>(transfer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(TRANSFER_TIMEOUT, transfer).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
}
