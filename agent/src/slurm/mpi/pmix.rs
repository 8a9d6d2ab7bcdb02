//! PMIx, as Open MPI uses it. The standard defines only a C API, so this is version 3 of the wire format of its
//! implementation OpenPMIx. Later versions of that library speak it too.
//!
//! A message has a header of four 32-bit words: the sender, a tag that the reply repeats, the length of the body, and
//! padding. Numbers are big-endian, except in the header of the handshake. The handshake names the namespace and the
//! task, and its reply has no header.
//!
//! Any other body is a sequence of arrays, each behind its 32-bit count, which is nearly always 1. A string has a
//! 32-bit length and ends with NUL. A size has a 16-bit type and 64 bits. A process is a namespace and a 32-bit rank.
//!
//! | command | arguments | reply |
//! | --- | --- | --- |
//! | [`DESCRIBE`] | | the namespace, and attributes of the world and of each task |
//! | [`COMMIT`] | pairs of a scope and a buffer, which stays opaque | a status |
//! | [`FENCE`] | a size, and that many processes | a status, when all tasks have arrived |
//! | [`GET`] | a namespace and a rank | a status, and the buffer that this task has committed |
//! | [`ABORT`] | an exit code | a status |
//! | [`FINALIZE`] | | a status |
//! | [`JOB_CONTROL`] | a size and that many processes; a size and that many directives | a status |
//!
//! A directive is a key, 32 bits of flags, a 16-bit type and a value. An empty array is left out, with its count.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt as _, path::PathBuf};

use bytes::{Buf as _, BufMut as _};

use super::{
    cleanup::{Registration, Rejection, Scope},
    layout::Layout,
    session::{Answer, Session},
    store::{Store, take_field},
};
use crate::slurm::protocol::MpiReport;

const HEADER_BYTES: usize = 16;

// Commands.
const DESCRIBE: u8 = 0;
const ABORT: u8 = 1;
const COMMIT: u8 = 2;
const FENCE: u8 = 3;
const GET: u8 = 4;
const FINALIZE: u8 = 5;
const REGISTER_EVENTS: u8 = 13;
const DEREGISTER_EVENTS: u8 = 14;
const JOB_CONTROL: u8 = 18;

// Statuses.
const SUCCESS: i32 = 0;
const UNREACHABLE: i32 = -25;
const BAD_PARAMETER: i32 = -27;
const OUT_OF_RESOURCE: i32 = -29;
const NOT_FOUND: i32 = -46;
const NOT_SUPPORTED: i32 = -47;
const CONFLICTING_CLEANUP: i32 = -51;

// Types.
const UNDEFINED: u16 = 0;
const BOOL: u16 = 1;
const STRING: u16 = 3;
const UINT16: u16 = 13;
const UINT32: u16 = 14;
const UINT64: u16 = 15;
const BYTE_OBJECT: u16 = 27;

// Scopes: a program commits one buffer for the tasks on its own machine, and one for the others.
const LOCAL: u8 = 1;
const REMOTE: u8 = 2;

/// The rank that stands for all tasks.
const WILDCARD: u32 = u32::MAX - 1;

/// The length of the session's next request, if its header is complete.
pub fn request_length(session: &Session<'_>) -> Option<usize> {
    let mut word = session.input.get(8..HEADER_BYTES)?;
    let body_bytes = if session.task.is_none() { word.get_u32_ne() } else { word.get_u32() };
    Some(HEADER_BYTES.saturating_add(body_bytes as usize))
}

/// Returns `None` if the request is invalid.
pub fn answer(session: &mut Session<'_>, request: &[u8], shared: &Store) -> Option<Answer> {
    let (header, body) = request.split_at_checked(HEADER_BYTES)?;
    let Some(task) = session.task else { return handshake(session, body) };
    session.tag = header.get(4..)?.get_u32();

    let mut body = Reader(body);
    let (reply, report) = match body.single()?.byte()? {
        DESCRIBE => (describe(session.layout), None),
        COMMIT => (commit(&mut session.published, task, &mut body)?, None),
        FENCE => fence(session.layout, task, &mut body)?,
        GET => (get(session, shared, &mut body)?, None),
        ABORT => (status(SUCCESS), Some(MpiReport::Aborted(body.single()?.number()?.cast_signed()))),
        FINALIZE => (status(SUCCESS), Some(MpiReport::Finalized)),
        JOB_CONTROL => {
            session.registration = read_registration(session.layout, task, &mut body);
            (status(if session.registration.is_some() { SUCCESS } else { NOT_SUPPORTED }), None)
        }
        REGISTER_EVENTS => (status(SUCCESS), None),
        DEREGISTER_EVENTS => return Some(Answer::default()),
        _ => (status(NOT_SUPPORTED), None),
    };
    Some(Answer { reply: reply.into_message(session.tag), report })
}

pub fn error_reply(tag: u32) -> Vec<u8> {
    status(UNREACHABLE).into_message(tag)
}

pub fn rejection_reply(rejection: Rejection, tag: u32) -> Vec<u8> {
    let code = match rejection {
        Rejection::RelativePath => BAD_PARAMETER,
        Rejection::Conflict => CONFLICTING_CLEANUP,
        Rejection::TooLarge => OUT_OF_RESOURCE,
    };
    status(code).into_message(tag)
}

/// Reads the task's number, which follows the namespace. The credential before it is only a claim, and is ignored.
fn handshake(session: &mut Session<'_>, body: &[u8]) -> Option<Answer> {
    let namespace = session.layout.namespace() + "\0";
    let start = body.windows(namespace.len()).position(|window| window == namespace.as_bytes())?;
    let task = Reader(&body[start + namespace.len()..]).number()? as usize;
    if !session.layout.is_local(task) {
        return None;
    }
    session.task = Some(task);

    let mut reply = SUCCESS.to_be_bytes().to_vec();
    reply.put_u32(task as u32);
    Some(Answer { reply, report: Some(MpiReport::Initialized) })
}

fn describe(layout: &Layout) -> Writer {
    let mut reply = Writer::default();
    reply.single().string(&layout.namespace());
    for key in ["pmix.job.size", "pmix.univ.size", "pmix.max.size"] {
        reply.attribute(key, UINT32).number(layout.size());
    }
    reply.attribute("pmix.num.nodes", UINT32).number(layout.hostnames.len());

    let local_tasks = (0..layout.size()).filter(|task| layout.is_local(*task));
    let local_tasks: Vec<_> = local_tasks.map(|task| task.to_string()).collect();
    reply.attribute("pmix.local.size", UINT32).number(local_tasks.len());
    reply.attribute("pmix.lpeers", STRING).string(&local_tasks.join(","));

    let mut next_local_rank = vec![0_usize; layout.hostnames.len()];
    for (task, &machine) in layout.machine_of.iter().enumerate() {
        let mut process = Writer::default();
        process.single().number(task);
        for key in ["pmix.lrank", "pmix.nrank"] {
            process.attribute(key, UINT16).0.put_u16(next_local_rank[machine] as u16);
        }
        process.attribute("pmix.appnum", UINT32).number(0);
        process.attribute("pmix.nodeid", UINT32).number(machine);
        process.attribute("pmix.hname", STRING).string(&layout.hostnames[machine]);

        reply.attribute("pmix.pblob", BYTE_OBJECT).bytes(&process.0);
        next_local_rank[machine] += 1;
    }
    reply
}

fn commit(published: &mut Store, task: usize, body: &mut Reader<'_>) -> Option<Writer> {
    while !body.0.is_empty() {
        let scope = body.single()?.byte()?;
        let _buffer_type = body.single()?.byte()?;
        let length = body.size()?;
        published.put(&buffer_key(task, scope), body.0.split_off(..length)?);
    }
    Some(status(SUCCESS))
}

fn fence(layout: &Layout, task: usize, body: &mut Reader<'_>) -> Option<(Writer, Option<MpiReport>)> {
    let participants = body.single()?.size()?;
    let _count = body.number()?;
    let _namespace = body.string()?;
    let first = body.number()?;

    if first == WILDCARD || participants == layout.size() {
        return Some((status(SUCCESS), Some(MpiReport::Arrived)));
    }
    let is_alone = participants == 1 && first as usize == task;
    Some((status(if is_alone { SUCCESS } else { NOT_SUPPORTED }), None))
}

fn get(session: &Session<'_>, shared: &Store, body: &mut Reader<'_>) -> Option<Writer> {
    let namespace = session.layout.namespace();
    let is_own_world = body.single()?.string()? == namespace.as_bytes();
    let task = body.single()?.number()? as usize;
    let scope = if session.layout.is_local(task) { LOCAL } else { REMOTE };
    let buffer = session.get(&buffer_key(task, scope), shared).filter(|buffer| is_own_world && !buffer.is_empty());
    let Some(buffer) = buffer else { return Some(status(NOT_FOUND)) };

    let mut process = Writer::default();
    process.single().string(&namespace);
    process.number(task);
    process.0.put_slice(buffer);

    let mut reply = status(SUCCESS);
    reply.single().bytes(&process.0);
    Some(reply)
}

/// Reads a request for job control. Returns `None` if it asks for anything but the cleanup of files.
fn read_registration(layout: &Layout, task: usize, body: &mut Reader<'_>) -> Option<Registration> {
    // The targets are the processes whose end starts the cleanup. The end of the step is late enough for any of them.
    let mut registration = Registration::default();
    let targets = body.array()?;
    for _ in 0..targets {
        if body.string()? != layout.namespace().as_bytes() {
            return None;
        }
        if body.number()? as usize == task && targets == 1 {
            registration.scope = Scope::Program;
        }
    }

    let directives = body.array().filter(|count| *count > 0)?;
    for _ in 0..directives {
        let key = body.string()?;
        let _flags = body.number()?;
        match key {
            b"pmix.reg.cleanup" => registration.files.extend(body.paths()?),
            b"pmix.reg.cleanupdir" => registration.directories.extend(body.paths()?),
            b"pmix.clnup.ignore" => registration.ignored.extend(body.paths()?),
            b"pmix.clnup.recurse" => registration.options.is_recursive = body.switch()?,
            b"pmix.clnup.lvtop" => registration.options.keeps_top = body.switch()?,
            b"pmix.clnup.empty" => registration.options.keeps_files = body.switch()?,
            _ => return None,
        }
    }
    Some(registration)
}

/// The space keeps these keys apart from those of PMI-1.
fn buffer_key(task: usize, scope: u8) -> String {
    format!("{task} {scope}")
}

fn status(code: i32) -> Writer {
    let mut reply = Writer::default();
    reply.single().0.put_i32(code);
    reply
}

/// The unread part of a request.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Enters an array that must have one element.
    fn single(&mut self) -> Option<&mut Self> {
        (self.number()? == 1).then_some(self)
    }

    /// Enters an array that follows its size, and returns that size.
    fn array(&mut self) -> Option<usize> {
        let size = self.single()?.size()?;
        (size == 0 || self.number()? as usize == size).then_some(size)
    }

    /// Reads a typed value that is a list of paths, separated by commas.
    fn paths(&mut self) -> Option<Vec<PathBuf>> {
        self.0.try_get_u16().ok().filter(|kind| *kind == STRING)?;
        let paths = self.string()?.split(|byte| *byte == b',').filter(|path| !path.is_empty());
        Some(paths.map(|path| OsStr::from_bytes(path).into()).collect())
    }

    /// Reads a typed value that is a boolean. A directive without a value is true.
    fn switch(&mut self) -> Option<bool> {
        match self.0.try_get_u16().ok()? {
            UNDEFINED => Some(true),
            BOOL => Some(self.byte()? != 0),
            _ => None,
        }
    }

    fn byte(&mut self) -> Option<u8> {
        self.0.try_get_u8().ok()
    }

    fn number(&mut self) -> Option<u32> {
        self.0.try_get_u32().ok()
    }

    fn size(&mut self) -> Option<usize> {
        self.0.try_get_u16().ok().filter(|kind| *kind == UINT64)?;
        self.0.try_get_u64().ok()?.try_into().ok()
    }

    /// A null pointer has no bytes at all, and is read as an empty string.
    fn string(&mut self) -> Option<&'a [u8]> {
        Some(take_field(&mut self.0)?.strip_suffix(b"\0").unwrap_or_default())
    }
}

/// The body of a reply.
#[derive(Default)]
struct Writer(Vec<u8>);

impl Writer {
    /// Starts an array with one element.
    fn single(&mut self) -> &mut Self {
        self.number(1);
        self
    }

    /// Starts an attribute. A value of the type `kind` must follow.
    fn attribute(&mut self, key: &str, kind: u16) -> &mut Self {
        self.single().string(key);
        self.0.put_u16(kind);
        self
    }

    fn number(&mut self, number: usize) {
        self.0.put_u32(number as u32);
    }

    fn string(&mut self, string: &str) {
        self.number(string.len() + 1);
        self.0.put_slice(string.as_bytes());
        self.0.put_u8(0);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.0.put_u16(UINT64);
        self.0.put_u64(bytes.len() as u64);
        self.0.put_slice(bytes);
    }

    fn into_message(self, tag: u32) -> Vec<u8> {
        let mut message = Vec::new();
        for word in [0, tag, self.0.len() as u32, 0] {
            message.put_u32(word);
        }
        message.put_slice(&self.0);
        message
    }
}
