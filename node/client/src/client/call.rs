//! Erases the types of a gRPC call, so that the retry loop and tonic's client are compiled only once.

use std::any::Any;

use futures::{FutureExt as _, TryFutureExt as _, future::BoxFuture};
use hodei_proto::{MAX_MESSAGE_BYTES, Rpc, StreamRpc};
use http::uri::PathAndQuery;
use prost::{
    DecodeError, Message,
    bytes::{BufMut as _, Bytes},
};
use tonic::{
    Request, Response, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use super::Conn;
use crate::failure::Failure;

/// The result of a request, after all its tries.
pub type Reply<'a, T> = BoxFuture<'a, Result<T, Failure>>;

pub type AnyResponse = Box<dyn Any + Send>;

/// A decoded message of any type. Unlike [`AnyResponse`], which may hold a stream, it is `Sync`, as tonic requires.
pub type AnyMessage = Box<dyn Any + Send + Sync>;

type AnyTry<'a> = BoxFuture<'a, Result<Response<AnyResponse>, Status>>;

pub struct AnyCall<'a>(Box<dyn FnMut(Conn) -> AnyTry<'a> + Send + 'a>);

impl<'a> AnyCall<'a> {
    pub fn send(&mut self, conn: Conn) -> AnyTry<'a> {
        self.0(conn)
    }
}

pub fn erased<'a, T, Fut>(mut call: impl FnMut(Conn) -> Fut + Send + 'a) -> AnyCall<'a>
where
    T: Send + 'static,
    Fut: Future<Output = Result<Response<T>, Status>> + Send + 'a,
{
    AnyCall(Box::new(move |conn| call(conn).map_ok(erase_response).boxed()))
}

fn erase_response<T: Send + 'static>(response: Response<T>) -> Response<AnyResponse> {
    response.map(|message| -> AnyResponse { Box::new(message) })
}

pub fn typed<T: 'static>(reply: Reply<'_, AnyResponse>) -> Reply<'_, T> {
    reply.map_ok(downcast).boxed()
}

pub fn downcast<T: 'static>(response: AnyResponse) -> T {
    *response.downcast().expect("a response has the type of its call")
}

pub fn unary<'a, R: Rpc>(request: &R) -> AnyCall<'a> {
    send_encoded(R::PATH, request.encode_to_vec().into(), AnyCodec(decode::<R::Response>), CallKind::Unary)
}

/// A server-streaming call without a deadline. Its response is a `Streaming<AnyMessage>`.
pub fn streamed<'a, R: StreamRpc>(request: &R) -> AnyCall<'a> {
    send_encoded(R::PATH, request.encode_to_vec().into(), AnyCodec(decode::<R::Response>), CallKind::Streaming)
}

fn decode<T: Message + Default + 'static>(bytes: &mut DecodeBuf<'_>) -> Result<AnyMessage, DecodeError> {
    Ok(Box::new(T::decode(bytes)?))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    Unary,
    Streaming,
}

fn send_encoded<'a>(path: &'static str, message: Bytes, codec: AnyCodec, kind: CallKind) -> AnyCall<'a> {
    let is_stream = kind == CallKind::Streaming;
    AnyCall(Box::new(move |conn: Conn| {
        let request = if is_stream { Request::new(message.clone()) } else { conn.request(message.clone()) };
        let mut grpc = Grpc::new(conn.channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Box::pin(async move {
            grpc.ready().await.map_err(|error| Status::unknown(format!("the connection is not ready: {error}")))?;
            if is_stream {
                return grpc
                    .server_streaming(request, PathAndQuery::from_static(path), codec)
                    .await
                    .map(erase_response);
            }
            let response = grpc.unary(request, PathAndQuery::from_static(path), codec).await?;
            Ok(response.map(|message| -> AnyResponse { message }))
        })
    }))
}

/// Sends a request that is already encoded, and decodes the response with this function.
#[derive(Clone, Copy)]
struct AnyCodec(fn(&mut DecodeBuf<'_>) -> Result<AnyMessage, DecodeError>);

impl Codec for AnyCodec {
    type Encode = Bytes;
    type Decode = AnyMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for AnyCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&message);
        Ok(())
    }
}

impl Decoder for AnyCodec {
    type Item = AnyMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<AnyMessage>, Status> {
        self.0(bytes).map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
