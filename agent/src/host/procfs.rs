//! Reads the kernel's virtual files, such as those in `/proc`.

use std::{
    fmt::Display,
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    str::FromStr,
    sync::OnceLock,
};

use nix::{sys::signal::Signal, unistd::Pid};

/// How many bytes are read at a time.
const READ_CHUNK_BYTES: usize = 1 << 10;
/// The unit of times in `/proc`. It does not depend on the kernel's tick rate.
const TICK_MS: u64 = 10;

/// A file that is read repeatedly, such as a counter. It stays open, because opening it costs more than reading it.
#[derive(Debug, Default)]
pub struct KernelFile(OnceLock<Option<File>>);

impl KernelFile {
    /// A file that is not open yet.
    pub const fn new() -> Self {
        Self(OnceLock::new())
    }

    /// The current content; `None` if the file cannot be read. Later calls ignore `path`.
    pub fn read(&self, path: impl AsRef<Path>) -> Option<String> {
        let file = self.0.get_or_init(|| File::open(path).ok()).as_ref()?;
        read(file).ok()
    }
}

fn read(file: &File) -> io::Result<String> {
    let mut text = vec![0; READ_CHUNK_BYTES];
    let mut end = 0;
    loop {
        let len = file.read_at(&mut text[end..], end as u64)?;
        end += len;
        if len == 0 {
            text.truncate(end);
            return String::from_utf8(text).map_err(io::Error::other);
        }
        text.resize(end + READ_CHUNK_BYTES, 0);
    }
}

/// Reads up to 4 KiB of a kernel file with a single `read` call. `fs::read` would make six calls.
fn read_record(path: String) -> Option<String> {
    let mut text = [0; 4 * READ_CHUNK_BYTES];
    let len = File::open(path).ok()?.read_at(&mut text, 0).ok()?;
    Some(String::from_utf8_lossy(&text[..len]).into_owned())
}

/// The fields of `/proc/<pid>/stat` after the command name, which is in parentheses and may contain any character.
pub struct Stat(String);

impl Stat {
    /// `pid` may also be a thread's directory, as returned by [`threads`].
    pub fn of(pid: impl Display) -> Option<Self> {
        Some(Self(read_record(format!("/proc/{pid}/stat"))?.rsplit_once(')')?.1.to_owned()))
    }

    /// A field, by its number in proc_pid_stat(5).
    fn field<T: FromStr>(&self, field: usize) -> Option<T> {
        self.0.split_whitespace().nth(field - 3)?.parse().ok()
    }

    pub fn parent(&self) -> Option<Pid> {
        self.field(4).map(Pid::from_raw)
    }

    /// Whether the process has a handler for `signal`.
    pub fn handles(&self, signal: Signal) -> bool {
        self.has_signal(34, signal)
    }

    pub fn ignores(&self, signal: Signal) -> bool {
        self.has_signal(33, signal)
    }

    fn has_signal(&self, field: usize, signal: Signal) -> bool {
        // The lowest bit is signal 1.
        self.field::<u64>(field).is_some_and(|mask| mask & (1 << (signal as u32 - 1)) != 0)
    }

    pub fn is_held_by_tracer(&self) -> bool {
        self.field(3) == Some('t')
    }

    /// Whether the thread is stopped or has exited.
    pub fn is_halted(&self) -> bool {
        matches!(self.field(3), Some('T' | 'Z' | 'X'))
    }

    /// Whether all threads of the process have exited.
    pub fn has_ended(&self) -> bool {
        matches!(self.field(3), Some('Z' | 'X')) && self.field::<u32>(20) <= Some(1)
    }

    /// The size of the address space in bytes, and the resident pages.
    pub fn sizes(&self) -> [u64; 2] {
        [23, 24].map(|field| self.field(field).unwrap_or(0))
    }

    /// The user and the system CPU time, including that of reaped children.
    pub fn cpu_ms(&self) -> [u64; 2] {
        let ticks = |field| self.field::<u64>(field).unwrap_or(0);
        [14, 15].map(|own| (ticks(own) + ticks(own + 2)) * TICK_MS)
    }
}

/// A field of `/proc/<pid>/stat`, by its number in proc_pid_stat(5).
pub fn stat_field<T: FromStr>(pid: impl Display, field: usize) -> Option<T> {
    Stat::of(pid)?.field(field)
}

/// The directories of a process' threads, relative to `/proc`.
pub fn threads(pid: Pid) -> impl Iterator<Item = String> {
    let entries = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    entries.map(move |entry| format!("{pid}/task/{}", entry.file_name().display()))
}

/// Like [`children_of`], but faster: it reads each thread's `children` file if the kernel provides it.
pub fn children_of_threads(pid: Pid) -> Vec<Pid> {
    let lists: io::Result<String> =
        threads(pid).map(|thread| fs::read_to_string(format!("/proc/{thread}/children"))).collect();
    match lists {
        Ok(lists) => lists.split_whitespace().flat_map(str::parse).map(Pid::from_raw).collect(),
        Err(_) => children_of(pid),
    }
}

pub fn peak_memory_kib(pid: Pid) -> Option<u64> {
    read_kib(pid, "status", "\nVmHWM:")
}

pub fn resident_kib(pid: Pid) -> Option<u64> {
    read_kib(pid, "status", "\nVmRSS:")
}

/// The proportional set size (PSS), in which a shared page is divided among its processes. Reading it walks the page
/// tables, may block on the process, and requires ptrace permission.
pub fn proportional_kib(pid: Pid) -> Option<u64> {
    read_kib(pid, "smaps_rollup", "\nPss:")
}

fn read_kib(pid: Pid, file: &str, key: &str) -> Option<u64> {
    let record = read_record(format!("/proc/{pid}/{file}"))?;
    let (_, after_key) = record.split_once(key)?;
    after_key.split_whitespace().next()?.parse().ok()
}

/// Resets the process's peak memory to its current size, if the kernel permits it.
pub fn reset_peak_memory(pid: Pid) {
    let _ = fs::write(format!("/proc/{pid}/clear_refs"), "5");
}

/// When a process was started, in clock ticks after boot.
pub fn start_time(pid: i32) -> Option<u64> {
    stat_field(pid, 22)
}

pub fn started_after_boot(pid: u32) -> Option<std::time::Duration> {
    start_time(pid.cast_signed()).map(|ticks| std::time::Duration::from_millis(ticks * TICK_MS))
}

pub fn boot_id() -> String {
    static ID: OnceLock<String> = OnceLock::new();
    let read = || fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned();
    ID.get_or_init(read).clone()
}

/// The children of any process. Reads all of `/proc`.
pub fn children_of(process: Pid) -> Vec<Pid> {
    processes().filter(|pid| stat_field(pid, 4) == Some(process.as_raw())).collect()
}

/// All processes of the machine.
pub fn processes() -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).map(Pid::from_raw)
}

pub fn read_number(path: impl AsRef<Path>) -> Option<u64> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_call_returns_the_whole_current_content() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("counter");
        let counter = KernelFile::new();
        for text in ["1".repeat(3 * READ_CHUNK_BYTES), "2".to_owned()] {
            fs::write(&path, &text).unwrap();
            assert_eq!(counter.read(&path), Some(text));
        }
        let absent = KernelFile::new();
        assert_eq!(absent.read(dir.path().join("absent")), None);
    }
}
