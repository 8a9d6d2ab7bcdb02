//! Reads GPU utilization and memory usage from `nvidia-smi`.

use std::{
    io::Read as _,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use hodei_proto::v1::GpuUsage;
use parking_lot::Mutex;

const QUERY: [&str; 2] =
    ["--query-gpu=index,uuid,utilization.gpu,memory.used,memory.total", "--format=csv,noheader,nounits"];
/// How long `nvidia-smi` may take. This is slightly shorter than the node's timeout for the whole usage request.
pub const QUERY_TIMEOUT: Duration = Duration::from_millis(1_500);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long a report is cached.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The cached report. It stays locked during a query, so at most one `nvidia-smi` can hang on a stuck driver.
static REPORT: Mutex<Option<(Instant, String)>> = Mutex::new(None);

/// The usage of these GPUs. Omits any that `nvidia-smi` does not report. Blocking.
#[must_use]
pub fn read(ids: &[String]) -> Vec<GpuUsage> {
    if ids.is_empty() {
        return Vec::new();
    }

    let Some(mut newest) = REPORT.try_lock_for(QUERY_TIMEOUT) else { return Vec::new() };
    newest.take_if(|(at, _)| at.elapsed() > MAX_AGE);
    let (_, report) = newest.get_or_insert_with(|| {
        let report = query().unwrap_or_default();
        (Instant::now(), report)
    });
    ids.iter().filter_map(|id| report.lines().find_map(|line| parse(line, id))).collect()
}

fn query() -> Option<String> {
    let deadline = Instant::now() + QUERY_TIMEOUT;
    let mut command = Command::new("nvidia-smi");
    let mut child =
        command.args(QUERY).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;

    while child.try_wait().ok()?.is_none() {
        if Instant::now() >= deadline {
            let _ = child.kill();
            let _ = child.wait();
            return None;
        }
        thread::sleep(POLL_INTERVAL);
    }

    // Ignore the exit code: `nvidia-smi` fails if one GPU has failed, but still reports the others.
    let mut report = String::new();
    child.stdout?.read_to_string(&mut report).ok()?;
    Some(report)
}

/// Parses a line of the report; `None` unless `id` is the GPU's index or a prefix of its UUID.
fn parse(line: &str, id: &str) -> Option<GpuUsage> {
    let mut fields = line.split(',').map(str::trim);
    let index = fields.next()?;
    let uuid = fields.next()?;

    let mut number = || fields.next()?.parse().ok();
    (index == id || uuid.starts_with(id)).then(|| GpuUsage {
        utilization_percent: number(),
        memory_mb: number(),
        total_memory_mb: number(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gpu_is_found_by_index_or_uuid_and_may_lack_values() {
        let line = "10, GPU-8932f937-d72c-4106-c12f-20bd9faed9f6, [N/A], 30123, 81920";
        let usage = GpuUsage { utilization_percent: None, memory_mb: Some(30_123), total_memory_mb: Some(81_920) };
        assert_eq!(parse(line, "10"), Some(usage));
        assert_eq!(parse(line, "GPU-8932f937"), Some(usage));
        assert_eq!(parse(line, "1"), None);
        assert_eq!(parse("No devices were found", "0"), None);
    }
}
