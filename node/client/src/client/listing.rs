//! Lists the bundles and the files of a job, an array or a pipeline.

use futures::future::BoxFuture;
use hodei_proto::v1::{File, FileSelector, ListBundlesRequest, ListBundlesResponse, ListFilesRequest, PlacedBundle};
use prost::Message as _;

use super::{
    Client, Reply, TryError,
    transfer::{Link, Transfer},
};
use crate::failure::Failure;

/// Bundles, in the order in which to unpack them.
#[derive(Default)]
pub struct BundleList {
    /// The response pages. They stay encoded, which takes a third of the memory, because an array has a bundle for each
    /// task.
    pages: Vec<Vec<u8>>,
    /// The size of all files in the bundles.
    pub unpacked: u64,
    /// The number of jobs or tasks that declare outputs and have not ended yet.
    pub unfinished: u32,
    /// The number of jobs or tasks that have ended without success.
    pub unsuccessful: u32,
    /// The number of unsuccessful jobs or tasks that make the list incomplete.
    pub incomplete: u32,
    /// Whether an unfinished job is being cancelled, so that its outputs will arrive soon.
    pub stopping: bool,
    /// The attempt whose outputs these are; 0 if they are not the outputs of one attempt.
    pub attempt: u32,
    /// Whether the outputs of that attempt stand in for final outputs that the job does not have.
    pub is_fallback: bool,
}

impl BundleList {
    /// Decodes the bundles page by page.
    pub fn pages(&self) -> impl Iterator<Item = Vec<PlacedBundle>> {
        self.pages.iter().map(|page| ListBundlesResponse::decode(&page[..]).expect("it was encoded here").bundles)
    }
}

/// Receives a page of files, and returns whether to continue.
pub type TakeFiles<'a> = &'a mut (dyn FnMut(&[File]) -> Result<bool, Failure> + Send);

impl Client {
    pub fn list_bundles(&self, files: FileSelector) -> Reply<'_, BundleList> {
        let mut listing = BundleListing { files, list: BundleList::default() };
        Box::pin(async move { self.transfer(&mut listing).await.map(|()| listing.list) })
    }

    /// Passes the files to `take`, page by page. Returns how many jobs or tasks that declare outputs have not ended.
    ///
    /// # Errors
    /// As [`Client::read`]; or the stream broke after `take` got a part of the list.
    pub fn list_files<'a>(&'a self, request: ListFilesRequest, take: TakeFiles<'a>) -> Reply<'a, u32> {
        let mut listing = FileListing { request, take, unfinished: 0 };
        Box::pin(async move { self.transfer(&mut listing).await.map(|()| listing.unfinished) })
    }
}

struct BundleListing {
    files: FileSelector,
    list: BundleList,
}

impl Transfer for BundleListing {
    /// Restarts from the beginning, because tasks that have ended meanwhile shift the list.
    fn resume<'a>(&'a mut self, link: &'a mut Link) -> BoxFuture<'a, Result<(), TryError>> {
        Box::pin(async move {
            self.list = BundleList::default();
            let request = ListBundlesRequest { files: Some(self.files.clone()), reads_parts: true };
            let mut pages = link.start(link.service().list_bundles(request)).await?;

            while let Some(page) = link.step(pages.message()).await? {
                let bundles = page.bundles.iter().flat_map(|placed| &placed.bundle);
                self.list.unpacked += bundles.map(|bundle| bundle.unpacked).sum::<u64>();
                self.list.unfinished = page.unfinished;
                self.list.unsuccessful = page.unsuccessful;
                self.list.incomplete = page.incomplete;
                self.list.stopping = page.stopping;
                self.list.attempt = page.attempt;
                self.list.is_fallback = page.is_fallback;
                self.list.pages.push(page.encode_to_vec());
            }
            Ok(())
        })
    }
}

struct FileListing<'a> {
    request: ListFilesRequest,
    take: TakeFiles<'a>,
    unfinished: u32,
}

impl Transfer for FileListing<'_> {
    fn resume<'a>(&'a mut self, link: &'a mut Link) -> BoxFuture<'a, Result<(), TryError>> {
        Box::pin(async move {
            let mut pages = link.start(link.service().list_files(self.request.clone())).await?;
            let mut has_begun = false;
            loop {
                let page = match link.step(pages.message()).await {
                    Ok(Some(page)) => page,
                    Ok(None) => return Ok(()),
                    Err(error) => return Err(if has_begun { incomplete(error) } else { error }),
                };

                has_begun |= !page.files.is_empty();
                self.unfinished = page.unfinished;
                if !(self.take)(&page.files).map_err(TryError::Definite)? {
                    return Ok(());
                }
            }
        })
    }
}

fn incomplete(error: TryError) -> TryError {
    let failure = match error {
        TryError::Definite(failure) | TryError::AskAnother(failure) => failure,
        TryError::Retryable { reason, .. } => Failure::unreachable(reason),
    };
    TryError::Definite(Failure { message: format!("the list is incomplete: {failure}"), ..failure })
}
