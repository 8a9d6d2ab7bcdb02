//! A [`Launch`] describes the process that a watchdog is to start. It is sent with the order: inside the message or, if
//! it is too large, in an attached in-memory file. It is never written to disk.
//!
//! The format is a line of JSON, a zero byte, and then every string with a zero byte after it.

use std::{
    collections::VecDeque,
    ffi::{CStr, CString, OsString},
    io,
    os::{fd::OwnedFd, unix::ffi::OsStringExt as _},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{checkpoint::CheckpointSettings, suspension::SuspensionLimits, wire::Order};
use crate::{
    host::{cgroup::Cgroup, clock::BootTime, disk, job_dir::User},
    process::spawn::{Image, SandboxHandle, c_string},
};

/// A process to start, and the limits under which it runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Launch {
    pub image: Image,
    /// The cgroup through which the process is killed.
    pub cgroup: Option<PathBuf>,
    /// Additional cgroups, which limit the job's resources.
    pub limits: Vec<PathBuf>,
    /// Whether this job is the only job that runs in the agent's container.
    pub is_alone: bool,
    /// Until when the process may run, unless the lease is extended.
    pub deadline: BootTime,
    /// `None` if the process is killed at the deadline, instead of being frozen.
    pub suspension: Option<SuspensionLimits>,
    /// How long the process may run, from its start or from the end of its setup.
    pub timeout: Option<Duration>,
    /// How long a new process may take to report that it is ready.
    pub setup_timeout: Option<Duration>,
    /// Set if the process may be kept warm for further attempts.
    pub warm: Option<WarmOptions>,
    /// The attempt's task file, for a reused process that takes it through the socket.
    pub task_file_base64: Option<String>,
    /// The time between SIGTERM and SIGKILL after the timeout, or when the agent stops.
    pub grace: Duration,
    /// The strings to mask in the output.
    pub masked: Vec<CString>,
    /// The job's private directory.
    pub private: PathBuf,
    /// Whether the job runs in a sandbox. If so, the file descriptors of the sandbox's namespaces are attached to the
    /// launch order, ahead of the descriptor for stdin.
    pub is_isolated: bool,
    /// See [`SandboxHandle::no_new_privs`].
    pub no_new_privs: bool,
    /// See [`super::oom_score::requested_permille`].
    pub memory_permille: Option<u16>,
    pub checkpoint: Option<CheckpointSettings>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmOptions {
    /// Whether to run the attempt in the watchdog's frozen process. If that process is gone, the attempt is not
    /// started.
    pub is_reused: bool,
    /// How long the process may stay idle after this attempt.
    pub idle_timeout: Duration,
}

/// The JSON line of an encoded [`Launch`]. The first five fields say how many strings of each kind follow.
#[derive(Serialize, Deserialize)]
struct Header {
    arguments: usize,
    environment: usize,
    limits: usize,
    masked: usize,
    cgroup: bool,
    is_alone: bool,
    is_isolated: bool,
    no_new_privs: bool,
    user: Option<User>,
    deadline: BootTime,
    timeout: Option<Duration>,
    setup_timeout: Option<Duration>,
    warmth: Option<WarmOptions>,
    grace: Duration,
    memory_part: Option<u16>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    checkpoint: Option<CheckpointSettings>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    task_file_base64: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    suspension: Option<SuspensionLimits>,
}

impl Launch {
    pub fn reuses_process(&self) -> bool {
        self.warm.is_some_and(|warmth| warmth.is_reused)
    }

    /// Encodes the launch for [`Launch::read`].
    pub fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let header = Header {
            arguments: self.image.arguments.len(),
            environment: self.image.environment.len(),
            limits: self.limits.len(),
            masked: self.masked.len(),
            cgroup: self.cgroup.is_some(),
            is_alone: self.is_alone,
            is_isolated: self.is_isolated,
            no_new_privs: self.no_new_privs,
            user: self.image.user.clone(),
            deadline: self.deadline,
            suspension: self.suspension,
            timeout: self.timeout,
            setup_timeout: self.setup_timeout,
            warmth: self.warm,
            grace: self.grace,
            memory_part: self.memory_permille,
            checkpoint: self.checkpoint.clone(),
            task_file_base64: self.task_file_base64.clone(),
        };
        let mut bytes = serde_json::to_vec(&header).map_err(io::Error::other)?;
        bytes.push(0);

        let groups = self.cgroup.iter().chain(&self.limits).map(c_string).collect::<io::Result<Vec<_>>>()?;
        let paths = [&self.image.program, &self.image.directory, &c_string(&self.private)?];
        let strings = paths
            .into_iter()
            .chain(&self.image.arguments)
            .chain(&self.image.environment)
            .chain(&groups)
            .chain(&self.masked);
        for string in strings {
            bytes.extend_from_slice(string.as_bytes_with_nul());
        }
        Ok(bytes)
    }

    /// Decodes the output of [`Launch::to_bytes`]: a JSON header followed by strings, each ending in a zero byte.
    pub fn read(bytes: &[u8]) -> io::Result<Self> {
        let mut strings = bytes.split_inclusive(|byte| *byte == 0);
        let mut next = || {
            let string = strings.next().and_then(|string| CStr::from_bytes_with_nul(string).ok());
            string.map(CStr::to_owned).ok_or_else(|| io::Error::from(io::ErrorKind::UnexpectedEof))
        };
        let header: Header = serde_json::from_slice(next()?.as_bytes()).map_err(io::Error::other)?;

        let program = next()?;
        let directory = next()?;
        let private = path(next()?);
        let mut take_strings = |count: usize| (0..count).map(|_| next()).collect::<io::Result<Vec<CString>>>();
        let arguments = take_strings(header.arguments)?;
        let environment = take_strings(header.environment)?;
        let cgroup = if header.cgroup { take_strings(1)?.pop().map(path) } else { None };
        let limits = take_strings(header.limits)?.into_iter().map(path).collect();
        let masked = take_strings(header.masked)?;

        let image = Image { program, arguments, environment, directory, user: header.user };
        let Header { is_alone, is_isolated, no_new_privs, deadline, timeout, setup_timeout, warmth, grace, .. } =
            header;
        Ok(Self {
            image,
            cgroup,
            limits,
            is_alone,
            deadline,
            suspension: header.suspension,
            timeout,
            setup_timeout,
            warm: warmth,
            task_file_base64: header.task_file_base64,
            grace,
            masked,
            private,
            is_isolated,
            no_new_privs,
            memory_permille: header.memory_part,
            checkpoint: header.checkpoint,
        })
    }
}

fn path(string: CString) -> PathBuf {
    PathBuf::from(OsString::from_vec(string.into_bytes()))
}

/// A job that waits for its start.
pub struct QueuedLaunch {
    pub attempt: String,
    pub launch: Launch,
    /// The stdin of the process, if it has one.
    pub stdin: Option<OwnedFd>,
    pub sandbox: Option<SandboxHandle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OrderEffect {
    NotQueued,
    StillQueued,
    Removed,
}

/// The queued jobs, in the order of their start.
#[derive(Default)]
pub struct LaunchQueue(VecDeque<QueuedLaunch>);

impl LaunchQueue {
    /// Queues a job. Its encoded [`Launch`] is in `inline` or, if that is empty, in the first attached file.
    pub fn add(&mut self, attempt: String, inline: &[u8], descriptors: Vec<OwnedFd>) -> io::Result<()> {
        let mut descriptors = descriptors.into_iter();
        let launch = if inline.is_empty() {
            let file = descriptors.next().ok_or(io::ErrorKind::UnexpectedEof)?;
            Launch::read(&disk::read_all(&file.into())?)?
        } else {
            Launch::read(inline)?
        };

        let mut next = || descriptors.next().ok_or(io::ErrorKind::UnexpectedEof);
        let namespaces = if launch.is_isolated { Some(Arc::new([next()?, next()?])) } else { None };
        let sandbox = namespaces.map(|namespaces| SandboxHandle { namespaces, no_new_privs: launch.no_new_privs });

        self.0.push_back(QueuedLaunch { attempt, launch, stdin: descriptors.next(), sandbox });
        Ok(())
    }

    /// Applies an order to a job in the queue. Every order that would end the job removes it from the queue.
    pub fn apply(&mut self, attempt: &str, order: &Order) -> OrderEffect {
        let Some(index) = self.0.iter().position(|queued| queued.attempt == attempt) else {
            return OrderEffect::NotQueued;
        };

        if let Order::Extend(to) = order {
            let deadline = &mut self.0[index].launch.deadline;
            *deadline = (*deadline).max(*to);
            return OrderEffect::StillQueued;
        }

        self.0.remove(index);
        OrderEffect::Removed
    }

    pub fn is_next(&self, attempt: &str) -> bool {
        self.0.front().is_some_and(|queued| queued.attempt == attempt)
    }

    pub fn pop(&mut self) -> Option<QueuedLaunch> {
        self.0.pop_front()
    }
}

impl QueuedLaunch {
    pub fn groups(&self) -> Vec<Cgroup> {
        self.launch.cgroup.iter().chain(&self.launch.limits).cloned().map(Cgroup::at).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_fixtures::assert_round_trip;

    #[test]
    fn what_is_written_is_read_back() {
        let whole = Launch {
            image: Image {
                program: c"/bin/sh".to_owned(),
                arguments: vec![c"sh".to_owned(), c"".to_owned(), c"a\nb".to_owned()],
                environment: vec![CString::new(vec![b'A', b'=', 0xff]).unwrap()],
                directory: c"/".to_owned(),
                user: Some(User { uid: 5, gid: 6, groups: vec![7, 8] }),
            },
            cgroup: Some("/sys/fs/cgroup/hodei-x".into()),
            limits: vec!["/a".into(), "/b".into()],
            is_alone: true,
            deadline: BootTime(Duration::from_nanos(1_234_567_890_123)),
            suspension: Some(SuspensionLimits { total: Duration::from_secs(9), without_agent: Duration::from_secs(8) }),
            timeout: Some(Duration::from_millis(5)),
            setup_timeout: Some(Duration::from_secs(7)),
            warm: Some(WarmOptions { is_reused: true, idle_timeout: Duration::from_secs(60) }),
            grace: Duration::from_secs(10),
            masked: vec![c"hunter2".to_owned()],
            private: "/work/1".into(),
            is_isolated: true,
            no_new_privs: true,
            memory_permille: Some(250),
            task_file_base64: Some("YQ==".to_owned()),
            checkpoint: Some(CheckpointSettings { directories: vec!["ckpt".into()], is_gang: true }),
        };
        let bytes = whole.to_bytes().unwrap();
        assert_eq!(Launch::read(&bytes).unwrap(), whole);
        assert_eq!(disk::read_all(&disk::memory_file(c"launch", &bytes).unwrap()).unwrap(), bytes);
        let least = Launch {
            image: Image { arguments: Vec::new(), environment: Vec::new(), user: None, ..whole.image },
            cgroup: None,
            limits: Vec::new(),
            timeout: None,
            masked: Vec::new(),
            ..whole
        };
        assert_eq!(Launch::read(&least.to_bytes().unwrap()).unwrap(), least);
        assert!(Launch::read(b"{}\0").is_err());
    }

    #[test]
    fn the_json_of_a_launch_is_stable() {
        assert_round_trip::<Header>(
            r#"{"arguments":1, "environment":2, "limits":3, "masked":4, "cgroup":true, "is_alone":true,
                "is_isolated":true, "no_new_privs":true, "user":{"uid":1000, "gid":100, "groups":[4]},
                "deadline":{"secs":5, "nanos":0}, "timeout":{"secs":6, "nanos":0}, "setup_timeout":{"secs":7,
                "nanos":0}, "warmth":{"is_reused":true, "idle_timeout":{"secs":8, "nanos":0}}, "grace":{"secs":9,
                "nanos":0}, "memory_part":10}"#,
        );
    }
}
