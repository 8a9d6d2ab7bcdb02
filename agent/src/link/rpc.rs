//! gRPC calls on already encoded messages. A generated client would duplicate a lot of code for each message type.

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::Message;
use tonic::{
    Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    codegen::http::uri::PathAndQuery,
    transport::Channel,
};

pub const ENROLL: &str = "/hodei.v1.ClusterService/Enroll";
pub const RENEW: &str = "/hodei.v1.ClusterService/Renew";
pub const REGISTER: &str = "/hodei.v1.WorkerAgentService/Register";
pub const UPDATE_WORKER_STATUS: &str = "/hodei.v1.WorkerAgentService/UpdateWorkerStatus";
pub const UNREGISTER_WORKER: &str = "/hodei.v1.WorkerAgentService/UnregisterWorker";
pub const ATTACH_TO_ROUND: &str = "/hodei.v1.TerminalService/AttachToRound";

/// Calls a unary RPC with an encoded request, and returns the encoded response.
pub async fn unary(channel: Channel, path: &'static str, request: Vec<u8>) -> Result<Bytes, Status> {
    let mut client = Grpc::new(channel);
    client.ready().await.map_err(|error| Status::unknown(format!("Service was not ready: {error}")))?;
    Ok(client.unary(Request::new(request.into()), PathAndQuery::from_static(path), Encoded).await?.into_inner())
}

pub fn decode<M: Message + Default>(answer: Bytes) -> Result<M, Status> {
    M::decode(answer).map_err(|error| Status::internal(error.to_string()))
}

/// The codec for messages that are encoded already.
#[derive(Clone, Copy)]
pub struct Encoded;

impl Codec for Encoded {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put_slice(&message);
        Ok(())
    }
}

impl Decoder for Encoded {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}
