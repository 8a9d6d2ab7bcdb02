//! The connection of one MPI program, without I/O: splits its bytes into requests, and has its protocol answer them.

use bytes::BytesMut;

use super::{cleanup::Registration, layout::Layout, pmi, pmix, store::Store};
use crate::slurm::protocol::MpiReport;

/// The limit for one request, and for what a program publishes between two barriers. Real programs need a few KiB.
pub const MAX_INPUT_BYTES: usize = 1 << 20;

/// A request is malformed, too large, or meant for another world.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidRequest;

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Answer {
    pub reply: Vec<u8>,
    /// With [`MpiReport::Arrived`], the reply must wait until the barrier is released.
    pub report: Option<MpiReport>,
}

#[derive(Clone, Copy)]
enum Protocol {
    Pmi,
    Pmix,
}

pub struct Session<'a> {
    pub layout: &'a Layout,
    /// The bytes that were received, but not yet answered.
    pub input: BytesMut,
    /// Set by the handshake.
    pub task: Option<usize>,
    /// What the program has published since its last barrier.
    pub published: Store,
    /// Until then, the machine's store belongs to the previous program of the tasks.
    pub has_passed_barrier: bool,
    /// The tag of the latest PMIx request, which its reply repeats.
    pub tag: u32,
    /// The files that the latest request wants removed. The server takes them, and may reject the request.
    pub registration: Option<Registration>,
    protocol: Protocol,
}

impl<'a> Session<'a> {
    pub fn new(layout: &'a Layout) -> Self {
        Self {
            layout,
            input: BytesMut::new(),
            task: None,
            published: Store::default(),
            has_passed_barrier: false,
            tag: 0,
            registration: None,
            protocol: Protocol::Pmi,
        }
    }

    /// Removes the first request from the input, and answers it. Returns `None` if the request is incomplete.
    pub fn answer_next(&mut self, shared: &Store) -> Result<Option<Answer>, InvalidRequest> {
        if self.task.is_none() {
            self.protocol = if self.input.starts_with(b"cmd=") { Protocol::Pmi } else { Protocol::Pmix };
        }

        let length = match self.protocol {
            Protocol::Pmi => pmi::request_length(&self.input),
            Protocol::Pmix => pmix::request_length(self),
        };
        if length.unwrap_or(self.input.len()) > MAX_INPUT_BYTES {
            return Err(InvalidRequest);
        }
        let Some(length) = length.filter(|length| *length <= self.input.len()) else { return Ok(None) };

        let request = self.input.split_to(length);
        let answer = match self.protocol {
            Protocol::Pmi => pmi::answer(self, &request, shared),
            Protocol::Pmix => pmix::answer(self, &request, shared),
        };
        if answer.is_none() || self.published.written_bytes() > MAX_INPUT_BYTES {
            return Err(InvalidRequest);
        }
        Ok(answer)
    }

    /// The reply that makes the latest request fail.
    pub fn error_reply(&self) -> Vec<u8> {
        match self.protocol {
            Protocol::Pmi => pmi::error_reply(),
            Protocol::Pmix => pmix::error_reply(self.tag),
        }
    }

    /// Looks up what this program has published, or what another has published before a barrier.
    pub fn get<'s>(&'s self, key: &str, shared: &'s Store) -> Option<&'s [u8]> {
        self.published.get(key).or(shared.get(key).filter(|_| self.has_passed_barrier))
    }
}
