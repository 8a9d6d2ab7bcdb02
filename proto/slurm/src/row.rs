//! The table of jobs. `squeue`, `sacct` and `scontrol show job` are its views.

use crate::{hostlist, pattern};

/// For how long `squeue` and `scontrol` show an ended job: Slurm's default `MinJobAge`.
pub const MIN_JOB_AGE_SECONDS: i64 = 300;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum State {
    #[default]
    Pending,
    Running,
    /// The job was cancelled, and its processes are in their grace period.
    Completing,
    Completed,
    Cancelled,
    Failed,
    Timeout,
    NodeFail,
    Preempted,
    Deadline,
    OutOfMemory,
}

const STATES: [(State, &str, &str); 11] = [
    (State::Pending, "PENDING", "PD"),
    (State::Running, "RUNNING", "R"),
    (State::Completing, "COMPLETING", "CG"),
    (State::Completed, "COMPLETED", "CD"),
    (State::Cancelled, "CANCELLED", "CA"),
    (State::Failed, "FAILED", "F"),
    (State::Timeout, "TIMEOUT", "TO"),
    (State::NodeFail, "NODE_FAIL", "NF"),
    (State::Preempted, "PREEMPTED", "PR"),
    (State::Deadline, "DEADLINE", "DL"),
    (State::OutOfMemory, "OUT_OF_MEMORY", "OOM"),
];
/// Slurm's other states. A filter may name them, but no job has them.
const UNUSED_STATES: &str = "SUSPENDED S BOOT_FAIL BF CONFIGURING CF RESIZING RS RESV_DEL_HOLD RD REQUEUED RQ REQUEUE_FED RF \
    REQUEUE_HOLD RH REVOKED RV SIGNALING SI SPECIAL_EXIT SE STAGE_OUT SO STOPPED ST";

impl State {
    pub fn name(self) -> &'static str {
        STATES[self as usize].1
    }

    pub fn code(self) -> &'static str {
        STATES[self as usize].2
    }

    pub fn has_ended(self) -> bool {
        !matches!(self, Self::Pending | Self::Running | Self::Completing)
    }

    /// Parses a list of states such as `PD,running` or `all`.
    ///
    /// # Errors
    /// If a word is not a Slurm state.
    pub fn list(text: &str) -> Result<Vec<Self>, String> {
        let mut states = Vec::new();
        for word in text.split(',').filter(|word| !word.is_empty()) {
            let is_word = |name: &str| name.eq_ignore_ascii_case(word);
            let before = states.len();
            let matching = STATES.iter().filter(|(_, name, code)| is_word("all") || is_word(name) || is_word(code));
            states.extend(matching.map(|(state, ..)| *state));
            if states.len() == before && !UNUSED_STATES.split(' ').any(is_word) {
                return Err(format!("Invalid job state specified: {word}"));
            }
        }
        Ok(states)
    }
}

/// Which tasks of an array a row stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Array {
    /// The array's job number.
    pub number: u64,
    /// The task numbers in ascending order. Exactly one, unless `is_range`.
    pub tasks: Vec<u32>,
    /// Whether the row stands for tasks that have not started, and is shown as a range: `7_[3-9]`.
    pub is_range: bool,
    /// How many tasks may run at once. 0 means no limit.
    pub max_parallel: u32,
}

impl Array {
    /// A task that has a row of its own.
    pub fn task(number: u64, task: u32) -> Self {
        Self { number, tasks: vec![task], ..Self::default() }
    }

    /// Formats the task numbers as `3` or `3-4,6-9%2`.
    pub fn task_list(&self) -> String {
        let range = |run: &[u32]| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        };
        let list = self.tasks.chunk_by(|a, b| b - a == 1).map(range).collect::<Vec<_>>().join(",");
        if self.is_range && self.max_parallel > 0 { format!("{list}%{}", self.max_parallel) } else { list }
    }
}

/// A job, a task of an array, or the tasks of an array that have not started. An empty string means "unknown".
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Row {
    /// `SLURM_JOB_ID`.
    pub number: u64,
    pub array: Option<Array>,
    pub name: String,
    pub user: String,
    pub uid: Option<u32>,
    /// The values of `--user` that select the job.
    pub user_aliases: Vec<String>,
    /// The job belongs to the caller's identity: `--me`.
    pub is_mine: bool,
    pub account: String,
    pub partition: String,
    pub priority: i64,
    pub state: State,
    /// Slurm's word for why the job is pending or has failed, such as `Dependency`.
    pub reason: String,
    pub exit_code: i32,
    pub signal: i32,
    /// The uid of the user who cancelled the job.
    pub cancelled_by: Option<u32>,
    /// How often the job was requeued.
    pub restarts: u32,
    pub submitted_at: i64,
    /// The start of the last attempt. For a pending job: its earliest or expected start time.
    pub started_at: Option<i64>,
    pub ended_at: Option<i64>,
    /// The time limit. 0 means no limit.
    pub limit_seconds: u64,
    pub hosts: Vec<String>,
    pub nodes: u64,
    /// `cpus` and `tasks` are totals over all nodes.
    pub cpus: u64,
    pub tasks: u64,
    pub cpus_per_task: u64,
    /// `memory_mb`, `gpus` and `storage_mb` are per node.
    pub memory_mb: u64,
    pub gpus: u64,
    pub storage_mb: u64,
    /// `cpu_ms`, `peak_memory_kib` and `live_memory_kib` are those of the first node.
    pub cpu_ms: Option<u64>,
    pub peak_memory_kib: Option<u64>,
    pub live_memory_kib: Option<u64>,
    /// The sums of the other nodes' CPU time and peak memory.
    pub other_nodes_cpu_ms: u64,
    pub other_nodes_memory_kib: u64,
    /// The script's path.
    pub command: String,
    pub work_dir: String,
    pub stdin: String,
    pub stdout: String,
    pub stderr: String,
    pub dependency: String,
}

impl Row {
    /// The id in Slurm's notation: `7` for a job, `7_3` for an array task, or `7_[3-9]` for several tasks.
    pub fn id(&self) -> String {
        match &self.array {
            None => self.number.to_string(),
            Some(array) if array.is_range => format!("{}_[{}]", array.number, array.task_list()),
            Some(array) => format!("{}_{}", array.number, array.task_list()),
        }
    }

    /// Splits a row such as `7_[3-9]` into a row for each task. Any other row is returned unchanged.
    #[must_use]
    pub fn each_task(mut self) -> Vec<Self> {
        let Some(range) = self.array.take_if(|array| array.is_range) else { return vec![self] };
        range.tasks.iter().map(|task| Self { array: Some(Array::task(range.number, *task)), ..self.clone() }).collect()
    }

    /// Whether the job ended so long ago that `squeue` and `scontrol` no longer show it.
    pub fn is_forgotten(&self, now: i64) -> bool {
        self.state.has_ended() && self.ended_at.is_some_and(|end| now - end > MIN_JOB_AGE_SECONDS)
    }

    /// For how many seconds the last attempt has run.
    pub fn elapsed(&self, now: i64) -> u64 {
        let start = self.started_at.filter(|_| self.state != State::Pending);
        start.map_or(0, |start| u64::try_from(self.ended_at.unwrap_or(now) - start).unwrap_or(0))
    }

    /// When the job ended, or when it will reach its time limit.
    pub fn expected_end(&self) -> Option<i64> {
        let limit = i64::try_from(self.limit_seconds).ok().filter(|limit| *limit > 0);
        self.ended_at.or_else(|| Some(self.started_at?.saturating_add(limit?)))
    }

    /// Expands a file name pattern such as `%x-%4a.out` for this job. A placeholder stays until its value is known.
    pub fn file_name(&self, pattern: &str) -> String {
        let task = self.array.as_ref().filter(|array| !array.is_range).and_then(|array| array.tasks.first());
        pattern::expand(pattern, &|letter, width| {
            let padded = |number: u64| format!("{number:0width$}");
            match letter {
                'A' => Some(padded(self.array.as_ref().map_or(self.number, |array| array.number))),
                'a' => task.map(|task| padded((*task).into())),
                'j' | 'J' if self.array.is_none() || task.is_some() => Some(padded(self.number)),
                'n' | 't' => Some(padded(0)),
                'N' => self.hosts.first().cloned(),
                's' => Some("batch".to_owned()),
                'u' => Some(self.user.clone()),
                'x' => Some(self.name.clone()),
                '%' => Some("%".to_owned()),
                _ => None,
            }
        })
    }

    pub(crate) fn total_cpu_ms(&self) -> Option<u64> {
        Some(self.cpu_ms? + self.other_nodes_cpu_ms)
    }

    pub(crate) fn total_peak_memory_kib(&self) -> Option<u64> {
        Some(self.peak_memory_kib? + self.other_nodes_memory_kib)
    }

    pub(crate) fn node_list(&self) -> String {
        hostlist::compress(&self.hosts)
    }

    pub(crate) fn exit(&self) -> String {
        format!("{}:{}", self.exit_code, self.signal)
    }

    pub(crate) fn limit(&self, show: fn(u64) -> String) -> String {
        if self.limit_seconds == 0 { "UNLIMITED".to_owned() } else { show(self.limit_seconds) }
    }

    /// The job's resources: `cpu=2,mem=4G,node=1,billing=2`.
    pub(crate) fn tres(&self) -> String {
        let memory =
            if self.memory_mb > 0 { format!(",mem={}", size(self.memory_mb * self.nodes)) } else { String::new() };
        let gpus = if self.gpus > 0 { format!(",gres/gpu={}", self.gpus * self.nodes) } else { String::new() };
        format!("cpu={0}{memory},node={1},billing={0}{gpus}", self.cpus, self.nodes)
    }
}

/// Formats a size in the largest unit in which it is a multiple of 0.5: `1500M`, `2G`, `1.50G`.
pub(crate) fn size_of_kib(kib: u64) -> String {
    let mut halves = kib.saturating_mul(2);
    let mut unit = 0;
    while unit < 4 && halves >= 2_048 && halves.is_multiple_of(1_024) {
        halves /= 1_024;
        unit += 1;
    }

    let unit = if kib == 0 { "" } else { ["K", "M", "G", "T", "P"][unit] };
    format!("{}{}{unit}", halves / 2, if halves % 2 == 1 { ".50" } else { "" })
}

pub(crate) fn size(mebibytes: u64) -> String {
    size_of_kib(mebibytes.saturating_mul(1_024))
}

/// Returns `text`, or the placeholder `absent` if it is empty.
pub(crate) fn or_placeholder(text: &str, absent: &str) -> String {
    if text.is_empty() { absent } else { text }.to_owned()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// At the time 1,000: a running, a failed and a held job, one that `squeue` has forgotten, and an array with one
    /// running task.
    pub(crate) fn examples() -> Vec<Row> {
        let job = |number, name: &str, state| Row {
            number,
            name: name.to_owned(),
            state,
            user: "ada".to_owned(),
            user_aliases: vec!["ada".to_owned()],
            is_mine: true,
            partition: "main".to_owned(),
            nodes: 1,
            cpus: 2,
            tasks: 1,
            cpus_per_task: 2,
            memory_mb: 2_048,
            submitted_at: 100,
            ..Row::default()
        };
        let started = |row| Row { started_at: Some(200), hosts: vec!["n1".to_owned()], ..row };
        let range = Array { number: 20, tasks: vec![2, 3, 4, 6], is_range: true, max_parallel: 1 };
        vec![
            Row { limit_seconds: 5_400, ..started(job(1, "a-long-name-indeed", State::Running)) },
            Row {
                ended_at: Some(900),
                exit_code: 3,
                peak_memory_kib: Some(1_500),
                ..started(job(2, "bad", State::Failed))
            },
            Row {
                reason: "JobHeldUser".to_owned(),
                user: "bob".to_owned(),
                user_aliases: vec!["bob".to_owned()],
                is_mine: false,
                ..job(3, "held", State::Pending)
            },
            Row { ended_at: Some(300), ..started(job(4, "old", State::Completed)) },
            Row { array: Some(Array::task(20, 1)), ..started(job(25, "sweep", State::Running)) },
            Row { array: Some(range), reason: "JobArrayTaskLimit".to_owned(), ..job(20, "sweep", State::Pending) },
        ]
    }

    pub(crate) fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn states_have_their_names() {
        assert!(STATES.iter().all(|(state, name, code)| state.name() == *name && state.code() == *code));
        assert_eq!(State::list("pd,Running,S,requeued"), Ok(vec![State::Pending, State::Running]));
        assert!(State::list("PD,done").is_err());
    }

    #[test]
    fn tasks_are_listed_as_ranges() {
        let list = |tasks: &[u32]| Array { tasks: tasks.to_vec(), ..Array::default() }.task_list();
        assert_eq!([list(&[3]), list(&[1, 3]), list(&[1, 3, 5]), list(&[1, 2, 3, 5])], ["3", "1,3", "1,3,5", "1-3,5"]);
    }

    #[test]
    fn a_file_name_has_the_values_that_are_known() {
        let names: Vec<_> = examples()[4..].iter().map(|row| row.file_name("%x-%A_%3a.%j.%N%%%é")).collect();
        assert_eq!(names, ["sweep-20_001.25.n1%%é", "sweep-20_%3a.%j.%N%%é"]);
    }

    #[test]
    fn sizes_are_exact() {
        assert_eq!([0, 512, 1_500, 1_536, 2_048, 1 << 20].map(size), ["0", "512M", "1500M", "1.50G", "2G", "1T"]);
    }
}
