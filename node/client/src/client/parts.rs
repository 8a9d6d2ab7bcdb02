//! The calls before and after the uploads of a bundle's parts. Like those, they outlast a network outage.

use futures::future::BoxFuture;
use hodei_proto::v1::{AddPartsRequest, AddPartsResponse, FindPartsRequest, FindPartsResponse};
use tonic::Code;

use super::{
    Client, Reply, TryError,
    transfer::{Link, Transfer},
};

impl Client {
    /// Asks which of these parts must be uploaded. The answer has no owner if the cluster takes no parts.
    pub fn find_parts(&self, digests: Vec<Vec<u8>>) -> Reply<'_, FindPartsResponse> {
        let mut find = Find { request: FindPartsRequest { digests, attempt: None }, response: Default::default() };
        Box::pin(async move { self.transfer(&mut find).await.map(|()| find.response) })
    }

    /// Records the bundle that consists of these parts, unless some are missing.
    pub fn add_parts(&self, digests: Vec<Vec<u8>>) -> Reply<'_, AddPartsResponse> {
        let mut add = Add { request: AddPartsRequest { digests, attempt: None }, response: Default::default() };
        Box::pin(async move { self.transfer(&mut add).await.map(|()| add.response) })
    }
}

struct Find {
    request: FindPartsRequest,
    response: FindPartsResponse,
}

impl Transfer for Find {
    fn resume<'a>(&'a mut self, link: &'a mut Link) -> BoxFuture<'a, Result<(), TryError>> {
        Box::pin(async move {
            let finding = async {
                match link.service().find_parts(self.request.clone()).await {
                    Err(status) if status.code() == Code::Unimplemented => Ok(FindPartsResponse::default().into()),
                    found => found,
                }
            };
            self.response = link.start(finding).await?;
            Ok(())
        })
    }
}

struct Add {
    request: AddPartsRequest,
    response: AddPartsResponse,
}

impl Transfer for Add {
    fn resume<'a>(&'a mut self, link: &'a mut Link) -> BoxFuture<'a, Result<(), TryError>> {
        Box::pin(async move {
            self.response = link.start(link.service().add_parts(self.request.clone())).await?;
            Ok(())
        })
    }
}
