//! Reads the lists that nodes return in pages.

use std::mem;

use hodei_proto::{Rpc, v1};

use crate::{client::Client, exit::Failure};

/// A request for one page of a list.
pub trait Paged: Rpc {
    type Item;

    /// Makes this the request for the page after `page`. Returns false if `page` is the last one.
    fn advance(&mut self, page: &Self::Response) -> bool;
    fn items(page: Self::Response) -> Vec<Self::Item>;
}

macro_rules! paged {
    ($($request:ident => $items:ident: $item:ident,)*) => {$(
        impl Paged for v1::$request {
            type Item = v1::$item;

            fn advance(&mut self, page: &Self::Response) -> bool {
                self.page_token.clone_from(&page.next_page_token);
                !self.page_token.is_empty()
            }

            fn items(page: Self::Response) -> Vec<Self::Item> {
                page.$items
            }
        }
    )*};
}

paged! {
    GetAvailableWorkersRequest => workers: Worker,
    GetPipelineRequest => jobs: PipelineJob,
    ListJobsRequest => jobs: Job,
    ListKeysRequest => keys: ApiKey,
    ListPipelinesRequest => pipelines: Pipeline,
    ListSecretUsesRequest => uses: SecretUse,
    ListTasksRequest => tasks: Task,
    ListTokensRequest => tokens: Token,
    ListUsersRequest => users: User,
    ReadAuditRequest => lines: AuditLine,
}

/// The pages of a list, from the first to the last.
pub struct Pages<'a, R> {
    client: &'a Client,
    /// The request for the next page.
    pub request: R,
    has_more: bool,
}

impl<'a, R: Paged> Pages<'a, R> {
    pub fn new(client: &'a Client, request: R) -> Self {
        Self { client, request, has_more: true }
    }

    /// Reads the next page. It may be empty although more follow.
    pub async fn next(&mut self) -> Result<Option<R::Response>, Failure> {
        if !mem::take(&mut self.has_more) {
            return Ok(None);
        }

        let page = self.client.read(&self.request).await?;
        self.has_more = self.request.advance(&page);
        Ok(Some(page))
    }

    /// Reads the items of all pages.
    pub async fn all(mut self) -> Result<Vec<R::Item>, Failure> {
        let mut items = Vec::new();
        while let Some(page) = self.next().await? {
            items.extend(R::items(page));
        }
        Ok(items)
    }
}
