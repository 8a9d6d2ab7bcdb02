//! Sends and fetches files over one connection, for clients and for the programs of jobs.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    io::{self, Cursor, Read as _, Write},
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use cluster_tests::workload::training::{PADDING_BYTES, PADDING_FILE};
use futures::{StreamExt as _, stream};
use hodei_api_types::convert::files;
use hodei_bundle::{
    Kind, Reader, SpooledTar,
    parts::{Owner, Part, PartCache, PartSink},
};
use hodei_proto::v1::{
    AddPartsRequest, AttemptRef, Bundle, BundleRange, FileSelector, FindPartsRequest, ListBundlesRequest, PartUpload,
    PlacedBundle, ReadBundlesRequest, UploadRequest, file_selector::Of, file_service_client::FileServiceClient,
    upload_response,
};
use tokio::{sync::oneshot, time::timeout};
use tonic::{Status, transport::Channel};

/// One bundle in this many is padded, and travels in parts.
const PARTED_ONE_IN: u64 = 4;
/// A bundle of at most this size travels in one message.
const SMALL_BYTES: u64 = 64 << 10;
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(8);

/// The content of each file, by its path.
pub type Files = BTreeMap<String, Vec<u8>>;

/// One file as a whole bundle.
pub struct Packed {
    pub bundle: Bundle,
    pub bytes: Bytes,
    /// The file's name and content, if it is to travel in parts instead.
    parted: Option<(String, Vec<u8>)>,
}

impl Packed {
    pub fn is_small(&self) -> bool {
        self.parted.is_none() && self.bundle.size <= SMALL_BYTES
    }
}

pub fn pack(name: &str, content: Vec<u8>) -> Packed {
    let is_parted = !content.is_empty() && xxhash_rust::xxh3::xxh3_64(&content).is_multiple_of(PARTED_ONE_IN);
    let file = (name.to_owned(), content);
    let mut bytes = Vec::new();
    let summary = hodei_bundle::from_contents(std::slice::from_ref(&file), &mut bytes).expect("memory takes it");
    let bundle = files::bundle(&files::bundle_info_from_summary(summary));
    Packed { bundle, bytes: bytes.into(), parted: is_parted.then_some(file) }
}

/// Uploads a bundle, and returns its digest. `attempt` is the attempt that produced it, or `None` for the input of a user.
pub async fn upload(channel: Channel, packed: &Packed, attempt: Option<AttemptRef>) -> Result<String, Status> {
    if let Some(file) = &packed.parted
        && let Some(digest) = upload_in_parts(channel.clone(), file, attempt.clone()).await?
    {
        return Ok(digest);
    }

    let first = UploadRequest { bundle: Some(packed.bundle.clone()), attempt, ..UploadRequest::default() };
    upload_bytes(channel, first, packed.bytes.clone()).await.map(|()| packed.bundle.digest.clone())
}

/// Returns `None` if the cluster takes no parts.
async fn upload_in_parts(
    channel: Channel,
    file: &(String, Vec<u8>),
    attempt: Option<AttemptRef>,
) -> Result<Option<String>, Status> {
    let mut client = FileServiceClient::new(channel.clone());
    let find = |digests| FindPartsRequest { digests, attempt: attempt.clone() };
    let Ok(owner) = in_time(client.find_parts(find(Vec::new()))).await?.into_inner().owner.try_into() else {
        return Ok(None);
    };

    let parts = cut(file, Owner(owner)).expect("a temporary file takes it");
    let digests: Vec<_> = parts.iter().map(|(part, _)| part.digest.0.to_vec()).collect();
    let mut missing =
        BTreeSet::from_iter(in_time(client.find_parts(find(digests.clone()))).await?.into_inner().missing);
    for (Part { digest, size }, bytes) in parts.into_iter().filter(|(part, _)| missing.remove(&part.digest.0[..])) {
        let bundle = Some(Bundle { digest: digest.to_string(), size, ..Bundle::default() });
        let part = Some(PartUpload::default());
        let first = UploadRequest { bundle, part, attempt: attempt.clone(), ..UploadRequest::default() };
        upload_bytes(channel.clone(), first, bytes).await?;
    }

    let added = in_time(client.add_parts(AddPartsRequest { digests, attempt })).await?.into_inner();
    Ok(Some(added.bundle.ok_or_else(|| Status::unavailable("a part was removed meanwhile"))?.digest))
}

/// The parts of a bundle with this file and the padding.
fn cut((name, content): &(String, Vec<u8>), owner: Owner) -> Result<Vec<(Part, Bytes)>, Box<dyn Error>> {
    let header = |size: u64| {
        let mut header = tar::Header::new_gnu();
        header.set_size(size);
        header.set_mode(0o644);
        header.set_mtime(0);
        header
    };
    let mut tar = tar::Builder::new(Vec::new());
    tar.append_data(&mut header(content.len() as u64), name, &content[..])?;
    tar.append_data(&mut header(PADDING_BYTES), PADDING_FILE, io::repeat(0).take(PADDING_BYTES))?;

    let scratch_dir = std::env::temp_dir();
    let spooled = SpooledTar::read(&mut &tar.into_inner()?[..], &scratch_dir, &|_| Ok(()))?;
    let mut sink = MemorySink::default();
    spooled.pack_parts(&mut PartCache::new(owner), &mut sink)?;
    Ok(sink.parts)
}

#[derive(Default)]
struct MemorySink {
    parts: Vec<(Part, Bytes)>,
    current: Vec<u8>,
}

impl Write for MemorySink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.current.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl PartSink for MemorySink {
    fn end_part(&mut self, part: Part) -> io::Result<()> {
        self.parts.push((part, std::mem::take(&mut self.current).into()));
        Ok(())
    }
}

/// Uploads the whole bundle or the part that `first` names.
async fn upload_bytes(channel: Channel, mut first: UploadRequest, bytes: Bytes) -> Result<(), Status> {
    // The first message describes the bundle, and carries its bytes if it is small.
    if bytes.len() as u64 <= SMALL_BYTES {
        first.data = bytes.clone();
    }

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
        reads_parts: true,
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
            let request = ReadBundlesRequest { ranges: vec![range], attempt: attempt.clone(), reads_parts: true };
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
    for entry in index.entries().iter().filter(|entry| entry.kind == Kind::File && !entry.path.ends_with(PADDING_FILE))
    {
        let mut content = Vec::new();
        reader.copy(entry, 0..entry.size, &mut content)?;
        files.insert(Path::new(folder).join(&entry.path).display().to_string(), content);
    }
    Ok(())
}

async fn in_time<T>(transfer: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(TRANSFER_TIMEOUT, transfer).await.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer in time")))
}
