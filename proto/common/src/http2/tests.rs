//! The peer in these tests writes raw frames, because a library would merge small ones.

use std::future;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::timeout,
};
use tonic::{
    body::Body,
    codegen::{BoxFuture, Context, Poll, Service, http},
    transport::server::TcpIncoming,
};

use super::*;

const DEADLINE: Duration = Duration::from_secs(60);

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;
const CANCEL: u32 = 8;
/// Method POST, scheme http, path /x.
const REQUEST: &[u8] = b"\x83\x86\x04\x02/x";
const STATUS_OK: &[u8] = b"\x88";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Begins stream 1, and fills its window with messages of one character each.
fn small_frames(headers: &[u8], window: u32) -> Vec<u8> {
    let message = b"\0\0\0\0\x03\x0a\x01.";
    let data = frame(DATA, 0, 1, message).repeat(window as usize / message.len());
    [frame(HEADERS, END_HEADERS, 1, headers), data].concat()
}

/// Reads up to a frame with this type and these flags. Fails if a stream or the connection ends first.
async fn wait_for(peer: &mut TcpStream, kind: u8, flags: u8) {
    loop {
        let mut head = [0; 9];
        peer.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        peer.read_exact(&mut payload).await.unwrap();

        assert!(![GOAWAY, RST_STREAM].contains(&head[3]), "{head:?}: {}", String::from_utf8_lossy(&payload));
        if head[3] == kind && head[4] & flags == flags {
            return;
        }
    }
}

async fn exchange_settings(peer: &mut TcpStream) {
    peer.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
    wait_for(peer, SETTINGS, 0).await;
    peer.write_all(&frame(SETTINGS, ACK, 0, &[])).await.unwrap();
}

async fn assert_survives(peer: &mut TcpStream, frames: &[u8]) {
    peer.write_all(frames).await.unwrap();
    peer.write_all(&frame(PING, 0, 0, &[7; 8])).await.unwrap();
    wait_for(peer, PING, ACK).await;
}

#[derive(Clone)]
struct NeverReads;

impl Service<http::Request<Body>> for NeverReads {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            let _unread = request;
            future::pending().await
        })
    }
}

async fn assert_server_survives(server: Server, frames: &[u8]) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut peer = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    // The peer answers no pings.
    let server = server.http2_keepalive_interval(None);

    let client = async {
        peer.write_all(PREFACE).await.unwrap();
        exchange_settings(&mut peer).await;
        assert_survives(&mut peer, frames).await;
    };
    tokio::select! {
        ended = server.serve_with_incoming(NeverReads, TcpIncoming::from(listener)) => panic!("{ended:?}"),
        checked = timeout(DEADLINE, client) => checked.unwrap(),
    }
}

#[tokio::test]
async fn a_client_may_cancel_many_calls_at_once() {
    // Each call is opened and cancelled in the same packet, before the server has accepted it.
    let mut frames = Vec::new();
    for stream in (1..2_000).step_by(2) {
        frames.extend(frame(HEADERS, END_HEADERS, stream, REQUEST));
        frames.extend(frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
    }

    assert_server_survives(internal_server(), &frames).await;
}

#[tokio::test]
async fn a_server_holds_a_window_of_small_unread_frames() {
    for server in [internal_server(), public_server()] {
        assert_server_survives(server, &small_frames(REQUEST, STREAM_WINDOW)).await;
    }
}

#[tokio::test]
async fn a_client_holds_a_window_of_small_unread_frames() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let mut channel = endpoint(&address, Keepalive::GAP_TOLERANT).unwrap().connect_lazy();
    future::poll_fn(|context| channel.poll_ready(context)).await.unwrap();
    let _unread = channel.call(http::Request::new(Body::empty()));

    let server = async {
        let (mut peer, _) = listener.accept().await.unwrap();
        peer.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        exchange_settings(&mut peer).await;
        wait_for(&mut peer, HEADERS, END_HEADERS).await;
        assert_survives(&mut peer, &small_frames(STATUS_OK, STREAM_WINDOW)).await;
    };
    timeout(DEADLINE, server).await.unwrap();
}
