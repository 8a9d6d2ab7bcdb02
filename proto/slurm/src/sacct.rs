//! `sacct`: the jobs of a period. Each job has a second line for its script, which is the step `batch`.

use crate::{
    CLUSTER,
    clock::{Clock, duration},
    columns::pad,
    filter::Filter,
    getopt::{self, Opt, ParsedArgs, Until},
    row::{Row, State, or_placeholder, size_of_kib},
};

const OPTIONS: [Opt; 27] = [
    Opt::value("account").short('A').alias("accounts"),
    Opt::switch("allclusters").short('L'),
    Opt::switch("allocations").short('X'),
    Opt::switch("allusers").short('a'),
    Opt::switch("array"),
    Opt::switch("brief").short('b'),
    Opt::value("clusters").short('M'),
    Opt::value("delimiter"),
    Opt::switch("duplicates").short('D'),
    Opt::value("endtime").short('E'),
    Opt::value("format").short('o').alias("fields"),
    Opt::switch("helpformat").short('e'),
    Opt::value("jobs").short('j'),
    Opt::switch("local"),
    Opt::switch("long").short('l'),
    Opt::value("name"),
    Opt::switch("noconvert"),
    Opt::value("nodelist").short('N'),
    Opt::switch("noheader").short('n'),
    Opt::switch("parsable").short('p'),
    Opt::switch("parsable2").short('P'),
    Opt::value("partition").short('r'),
    Opt::value("starttime").short('S'),
    Opt::value("states").short('s'),
    Opt::switch("truncate").short('T'),
    Opt::value("units"),
    Opt::value("user").short('u').alias("uid"),
];

const DEFAULT_FORMAT: &str = "jobid,jobname,partition,account,alloccpus,state,exitcode";
const BRIEF_FORMAT: &str = "jobid,state,exitcode";
const LONG_FORMAT: &str = "jobid,jobidraw,jobname,partition,maxrss,maxrssnode,ntasks,alloccpus,elapsed,state,exitcode,reqmem,reqtres,alloctres";
pub(crate) const STEP: &str = "batch";
/// The index of mebibytes in the units `KMGTP`.
const MEBIBYTE_UNIT: usize = 1;
const MAX_WIDTH: i32 = 10_000;
/// The pending reasons of jobs that could not start even if resources were free.
const INELIGIBLE: [&str; 3] = ["JobHeldUser", "Dependency", "BeginTime"];

/// A line of the output.
struct Line<'a> {
    row: &'a Row,
    is_step: bool,
    clock: &'a Clock<'a>,
    /// The unit of sizes, as an index into `KMGTP`. `None`: chosen for each size.
    unit: Option<usize>,
}

/// Whether a field has a value on a job's own line, on the line of its `batch` step, or on both.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ShownOn {
    Job,
    Step,
    Both,
}

#[derive(Clone, Copy)]
struct Field {
    name: &'static str,
    /// The default column width. A negative width aligns the column to the left.
    width: i32,
    shown_on: ShownOn,
    value: fn(&Line) -> String,
}

const fn field(name: &'static str, width: i32, shown_on: ShownOn, value: fn(&Line) -> String) -> Field {
    Field { name, width, shown_on, value }
}

/// A field that Hodei does not record. It is empty, as on a Slurm cluster that does not gather it.
const fn blank(name: &'static str, width: i32) -> Field {
    field(name, width, ShownOn::Both, |_| String::new())
}

/// The fields in Slurm's order, which matters because an abbreviation selects the first field that it matches.
static FIELDS: [Field; 60] = [
    field("Account", 10, ShownOn::Both, |line| line.row.account.clone()),
    field("AllocCPUS", 10, ShownOn::Both, |line| line.cpus().to_string()),
    field("AllocNodes", 10, ShownOn::Both, |line| line.hosts().len().to_string()),
    field("AllocTRES", 10, ShownOn::Both, |line| if line.start().is_some() { tres(line) } else { String::new() }),
    blank("AveCPU", 10),
    blank("AveDiskRead", 14),
    blank("AveDiskWrite", 14),
    blank("AvePages", 10),
    field("AveRSS", 10, ShownOn::Step, |line| line.row.live_memory_kib.map_or_default(|kib| line.size(kib))),
    blank("AveVMSize", 10),
    field("Cluster", 10, ShownOn::Both, |_| CLUSTER.to_owned()),
    blank("Comment", 14),
    blank("Constraints", 19),
    blank("ConsumedEnergy", 14),
    field("CPUTime", 10, ShownOn::Both, |line| duration(line.elapsed() * line.cpus())),
    field("CPUTimeRAW", 10, ShownOn::Both, |line| (line.elapsed() * line.cpus()).to_string()),
    field("DerivedExitCode", 15, ShownOn::Job, |_| "0:0".to_owned()),
    field("Elapsed", 10, ShownOn::Both, |line| duration(line.elapsed())),
    field("ElapsedRaw", 10, ShownOn::Both, |line| line.elapsed().to_string()),
    field("Eligible", 19, ShownOn::Both, |line| {
        line.clock.show(line.submit().filter(|_| is_eligible(line.row)), "Unknown")
    }),
    field("End", 19, ShownOn::Both, |line| line.clock.show(line.row.ended_at, "Unknown")),
    field("ExitCode", 8, ShownOn::Both, exit_code),
    blank("Group", 9),
    field("JobID", -12, ShownOn::Both, |line| line.with_step(line.row.id())),
    field("JobIDRaw", -12, ShownOn::Both, |line| line.with_step(line.row.number.to_string())),
    field("JobName", 10, ShownOn::Both, |line| if line.is_step { STEP } else { &line.row.name }.to_owned()),
    blank("MaxDiskRead", 12),
    blank("MaxDiskWrite", 12),
    blank("MaxPages", 8),
    field("MaxRSS", 10, ShownOn::Step, |line| line.row.peak_memory_kib.map_or_default(|kib| line.size(kib))),
    field("MaxRSSNode", 10, ShownOn::Step, |line| line.row.peak_memory_kib.map_or_default(|_| line.hosts().concat())),
    blank("MaxVMSize", 10),
    blank("MinCPU", 10),
    field("NCPUS", 10, ShownOn::Both, |line| line.cpus().to_string()),
    field("NNodes", 8, ShownOn::Both, |line| line.nodes().to_string()),
    field("NodeList", 15, ShownOn::Both, |line| {
        or_placeholder(&crate::hostlist::compress(line.hosts()), "None assigned")
    }),
    field("NTasks", 8, ShownOn::Step, |_| "1".to_owned()),
    field("Partition", 10, ShownOn::Job, |line| line.row.partition.clone()),
    field("Planned", 10, ShownOn::Job, wait_time),
    field("Priority", 10, ShownOn::Job, |line| line.row.priority.to_string()),
    field("QOS", 10, ShownOn::Job, |_| "normal".to_owned()),
    field("Reason", 22, ShownOn::Job, |line| {
        or_placeholder(if line.start().is_none() { &line.row.reason } else { "" }, "None")
    }),
    field("ReqCPUS", 8, ShownOn::Both, |line| line.cpus().to_string()),
    field("ReqMem", 10, ShownOn::Job, |line| line.size(line.memory_kib())),
    field("ReqNodes", 8, ShownOn::Both, |line| line.nodes().to_string()),
    field("ReqTRES", 10, ShownOn::Job, tres),
    blank("Reservation", 20),
    field("Reserved", 10, ShownOn::Job, wait_time),
    field("Restarts", 8, ShownOn::Job, |line| line.row.restarts.to_string()),
    field("Start", 19, ShownOn::Both, start),
    field("State", 10, ShownOn::Both, state),
    field("Submit", 19, ShownOn::Both, |line| line.clock.show(line.submit(), "Unknown")),
    field("Suspended", 10, ShownOn::Both, |_| duration(0)),
    field("Timelimit", 10, ShownOn::Job, |line| line.row.limit(duration)),
    field("TimelimitRaw", 10, ShownOn::Job, |line| line.row.limit(|seconds| seconds.div_ceil(60).to_string())),
    field("TotalCPU", 10, ShownOn::Both, total_cpu),
    field("UID", 6, ShownOn::Job, |line| line.row.uid.map_or_default(|uid| uid.to_string())),
    field("User", 9, ShownOn::Job, |line| line.row.user.clone()),
    blank("WCKey", 10),
    field("WorkDir", 20, ShownOn::Job, |line| line.row.work_dir.clone()),
];

/// Slurm's other fields, which are all empty. They are no part of `--format=all`, and lose abbreviations to [`FIELDS`],
/// so that the output of release 0.6 stays.
const OTHER_FIELDS: &str = "\
    AdminComment AssocID AveCPUFreq BlockID ConsumedEnergyRaw Container DBIndex Extra FailedNode Flags GID Layout \
    Licenses MaxDiskReadNode MaxDiskReadTask MaxDiskWriteNode MaxDiskWriteTask MaxPagesNode MaxPagesTask MaxRSSTask \
    MaxVMSizeNode MaxVMSizeTask McsLabel MinCPUNode MinCPUTask Pids PlannedCPU PlannedCPURAW QOSRAW QOSREQ \
    ReqCPUFreq ReqCPUFreqGov ReqCPUFreqMax ReqCPUFreqMin ReqReservation ReservationId ResvCPU ResvCPURAW SegmentSize \
    SLUID StdErr StdIn StdOut SubmitLine SystemComment SystemCPU TRESUsageInAve TRESUsageInMax TRESUsageInMaxNode \
    TRESUsageInMaxTask TRESUsageInMin TRESUsageInMinNode TRESUsageInMinTask TRESUsageInTot TRESUsageOutAve \
    TRESUsageOutMax TRESUsageOutMaxNode TRESUsageOutMaxTask TRESUsageOutMin TRESUsageOutMinNode TRESUsageOutMinTask \
    TRESUsageOutTot UserCPU WCKeyID";

fn all_fields() -> impl Iterator<Item = Field> {
    let others = OTHER_FIELDS.split(' ').map(|name| blank(name, i32::try_from(name.len()).unwrap_or(0).max(10)));
    FIELDS.iter().copied().chain(others)
}

impl Line<'_> {
    fn with_step(&self, id: String) -> String {
        if self.is_step { format!("{id}.{STEP}") } else { id }
    }

    fn start(&self) -> Option<i64> {
        self.row.started_at.filter(|_| self.row.state != State::Pending)
    }

    fn submit(&self) -> Option<i64> {
        if self.is_step { self.start() } else { Some(self.row.submitted_at) }
    }

    fn elapsed(&self) -> u64 {
        self.row.elapsed(self.clock.now)
    }

    /// The number of nodes. The batch step runs only on the first one.
    fn nodes(&self) -> u64 {
        if self.is_step { 1 } else { self.row.nodes }
    }

    fn hosts(&self) -> &[String] {
        self.row.hosts.get(..1).filter(|_| self.is_step).unwrap_or(&self.row.hosts)
    }

    fn cpus(&self) -> u64 {
        self.row.cpus / self.row.nodes.max(1) * self.nodes()
    }

    fn memory_kib(&self) -> u64 {
        self.row.memory_mb.saturating_mul(1_024 * self.nodes())
    }

    fn size(&self, kib: u64) -> String {
        let Some(unit) = self.unit.filter(|_| kib > 0) else { return size_of_kib(kib) };
        let divisor = 1 << (10 * unit);
        let decimals = if kib.is_multiple_of(divisor) { 0 } else { 2 };
        format!("{:.decimals$}{}", kib as f64 / divisor as f64, &"KMGTP"[unit..=unit])
    }
}

fn is_eligible(row: &Row) -> bool {
    row.state != State::Pending || row.restarts > 0 || !INELIGIBLE.contains(&row.reason.as_str())
}

/// The state that `sacct` shows. A cancelled job is `CANCELLED` even while its processes are still stopping.
fn recorded_state(row: &Row) -> State {
    if row.state == State::Completing { State::Cancelled } else { row.state }
}

fn state(line: &Line) -> String {
    match (recorded_state(line.row), line.is_step, line.row.cancelled_by) {
        (State::Cancelled, false, Some(uid)) => format!("CANCELLED by {uid}"),
        (State::Timeout | State::NodeFail | State::Preempted, true, _) => "CANCELLED".to_owned(),
        (State::Failed, true, _) if line.row.signal != 0 => "CANCELLED".to_owned(),
        (state, ..) => state.name().to_owned(),
    }
}

fn exit_code(line: &Line) -> String {
    match line.row.state {
        State::OutOfMemory => "0:125".to_owned(),
        State::Cancelled | State::Timeout if !line.is_step => "0:0".to_owned(),
        _ => line.row.exit(),
    }
}

fn start(line: &Line) -> String {
    line.clock.show(line.start(), if line.row.state.has_ended() { "None" } else { "Unknown" })
}

fn tres(line: &Line) -> String {
    let parts = [
        (!line.is_step).then(|| format!("billing={}", line.cpus())),
        Some(format!("cpu={}", line.cpus())),
        (line.row.gpus > 0).then(|| format!("gres/gpu={}", line.row.gpus * line.nodes())),
        (line.row.memory_mb > 0).then(|| format!("mem={}", line.size(line.memory_kib()))),
        Some(format!("node={}", line.nodes())),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(",")
}

fn wait_time(line: &Line) -> String {
    let until = line.start().or(line.row.ended_at).unwrap_or(line.clock.now);
    duration(u64::try_from(until - line.row.submitted_at).ok().filter(|_| is_eligible(line.row)).unwrap_or(0))
}

fn total_cpu(line: &Line) -> String {
    let cpu_ms = if line.is_step { line.row.cpu_ms } else { line.row.total_cpu_ms() };
    match cpu_ms.unwrap_or(0) {
        ms @ 1..3_600_000 => format!("{:02}:{:02}.{:03}", ms / 60_000, ms / 1_000 % 60, ms % 1_000),
        ms => duration(ms / 1_000),
    }
}

/// Parses a column such as `state%20` into its field and width.
fn column(text: &str) -> Result<(Field, i32), String> {
    let invalid = || format!("Invalid field requested: \"{text}\"");
    let (name, width) = text.split_once('%').map_or((text, None), |(name, width)| (name, Some(width)));
    let fits = |field: &Field| field.name.get(..name.len()).is_some_and(|start| start.eq_ignore_ascii_case(name));
    let field = all_fields().find(fits).filter(|_| !name.is_empty()).ok_or_else(invalid)?;
    let width = width.map_or(Some(field.width), |width| width.parse().ok());
    Ok((field, width.filter(|width| (-MAX_WIDTH..=MAX_WIDTH).contains(width)).ok_or_else(invalid)?))
}

/// A command line of `sacct`.
pub struct Query {
    /// Selects jobs by everything but their state. `--state` is in [`Self::states`] instead, because in `sacct` it
    /// matches any state that a job had during the period, not only the current one.
    pub filter: Filter,
    /// The start of the queried period, in Unix seconds.
    pub since: i64,
    /// The end of the queried period. With `None`, the period has no upper bound.
    until: Option<i64>,
    states: Option<Vec<State>>,
    columns: Vec<(Field, i32)>,
    unit: Option<usize>,
    parsed: ParsedArgs,
}

impl Query {
    /// Parses the arguments of `sacct`. `format` replaces the default format. `read_time` parses times like
    /// `now-2days`.
    pub fn parse(
        words: &[String],
        format: Option<&str>,
        now: i64,
        read_time: &dyn Fn(&str) -> Option<i64>,
    ) -> Result<Self, String> {
        let parsed = getopt::parse(&OPTIONS, words, Until::End).map_err(|error| error.to_string())?;
        if let Some(operand) = parsed.operands.first() {
            return Err(format!("Unknown arguments: {operand}"));
        }
        Self::from_arguments(parsed, format, now, read_time)
    }

    pub(crate) fn from_arguments(
        parsed: ParsedArgs,
        format: Option<&str>,
        now: i64,
        read_time: &dyn Fn(&str) -> Option<i64>,
    ) -> Result<Self, String> {
        let mut filter = Filter::read(&parsed)?;
        if parsed.has("jobs") && filter.jobs.is_empty() {
            return Err("--jobs: expected job ids".to_owned());
        }
        filter.only_mine = !parsed.has("allusers") && !parsed.has("user") && !parsed.has("jobs");
        let states = filter.states.take();

        // As in Slurm, the default period depends on whether jobs or states are named.
        let time = |text| read_time(text).ok_or_else(|| format!("Invalid time specification: {text}"));
        let start = parsed.get("starttime").map(time).transpose()?;
        let end = parsed.get("endtime").map(time).transpose()?;
        let since = match start {
            Some(start) => start,
            None if parsed.has("jobs") => 0,
            None if states.is_some() => now,
            None => time("today")?,
        };
        let until = end.or(start.filter(|_| states.is_some()));
        if until.is_some_and(|until| until < since) {
            return Err("Start time is after end time".to_owned());
        }

        let unit = match parsed.get("units").map(str::to_ascii_uppercase) {
            Some(unit) => {
                Some("KMGTP".find(&unit).filter(|_| unit.len() == 1).ok_or("--units: expected K, M, G, T or P")?)
            }
            None => parsed.has("noconvert").then_some(MEBIBYTE_UNIT),
        };

        // A period that ends now has no upper bound.
        let until = until.filter(|until| *until != now);
        let columns = columns(&parsed, format.filter(|format| !format.is_empty()).unwrap_or(DEFAULT_FORMAT))?;
        Ok(Self { filter, since, until, states, columns, unit, parsed })
    }

    /// Whether the query shows a field that the cluster's brief job records lack, so that full records must be read.
    pub fn needs_details(&self) -> bool {
        self.columns.iter().any(|(field, _)| field.name == "WorkDir")
    }

    /// The list of fields, if `--helpformat` was given.
    pub fn help(&self) -> Option<String> {
        let line = |fields: &[Field]| {
            fields.iter().map(|field| format!("{:20}", field.name)).collect::<Vec<_>>().concat() + "\n"
        };
        self.parsed.has("helpformat").then(|| all_fields().collect::<Vec<_>>().chunks(4).map(line).collect())
    }

    /// Renders the output. `rows` must be in submission order.
    pub fn render(&self, rows: &[Row], clock: &Clock) -> String {
        let mut rows = self.filter.select(rows.iter().filter(|row| self.is_in_period(row)));
        if self.parsed.has("array") {
            rows = rows.into_iter().flat_map(Row::each_task).collect();
        }

        let mut output = String::new();
        if !self.parsed.has("noheader") {
            self.write(&mut output, "", |field, _| field.name.to_owned());
            if self.delimiter().is_none() {
                self.write(&mut output, "", |field, width| {
                    "-".repeat(if width == 0 { field.name.len() } else { width })
                });
            }
        }

        // Each job gets a line, and a started job another for its `batch` step. An id such as `7.batch` in `--jobs`
        // selects only the step's line.
        let names_only_jobs = self.filter.jobs.iter().all(|job| job.step.is_none());
        for mut row in rows {
            if self.parsed.has("truncate") {
                self.truncate(&mut row, clock.now);
            }
            let job_refs = || self.filter.jobs.iter().filter(|job| job.matches(&row));

            let job_line = Line { row: &row, is_step: false, clock, unit: self.unit };
            if names_only_jobs || job_refs().any(|job| job.step.is_none()) {
                self.write_line(&mut output, &job_line);
            }

            let has_step = job_line.start().is_some() && !self.parsed.has("allocations");
            let wants_step = names_only_jobs || job_refs().any(|job| matches!(job.step.as_deref(), None | Some(STEP)));
            if has_step && wants_step {
                self.write_line(&mut output, &Line { is_step: true, ..job_line });
            }
        }
        output
    }

    fn is_in_period(&self, row: &Row) -> bool {
        let overlaps = |from: i64, to: Option<i64>| {
            self.until.is_none_or(|until| from <= until) && to.is_none_or(|to| to >= self.since)
        };
        let start = row.started_at.filter(|_| row.state != State::Pending);
        let had = |state: &State| match state {
            State::Pending => overlaps(row.submitted_at, start.or(row.ended_at)),
            State::Running => start.is_some_and(|start| overlaps(start, row.ended_at)),
            _ => recorded_state(row) == *state && overlaps(row.ended_at.unwrap_or(row.submitted_at), row.ended_at),
        };

        (is_eligible(row) || !self.filter.jobs.is_empty())
            && overlaps(row.submitted_at, row.ended_at)
            && self.states.as_ref().is_none_or(|states| states.iter().any(had))
    }

    fn truncate(&self, row: &mut Row, now: i64) {
        let until = self.until.unwrap_or(now).max(self.since);
        if row.state != State::Pending {
            row.started_at = row.started_at.map(|start| start.clamp(self.since, until));
            row.ended_at = Some(row.ended_at.unwrap_or(now).min(until));
        }
    }

    fn delimiter(&self) -> Option<&str> {
        let is_parsable = self.parsed.has("parsable") || self.parsed.has("parsable2");
        is_parsable.then(|| self.parsed.get("delimiter").unwrap_or("|"))
    }

    fn write_line(&self, output: &mut String, line: &Line) {
        let absent = if line.is_step { ShownOn::Job } else { ShownOn::Step };
        self.write(output, "+", |field, _| if field.shown_on == absent { String::new() } else { (field.value)(line) });
    }

    /// Appends a line. A cell that is too long is truncated and ends in `cut_mark`.
    fn write(&self, output: &mut String, cut_mark: &str, cell: impl Fn(&Field, usize) -> String) {
        let delimiter = self.delimiter();
        for (field, signed_width) in &self.columns {
            let width = signed_width.unsigned_abs() as usize;
            let text = cell(field, width);
            match delimiter {
                Some(_) => output.push_str(&text),
                None if width > 0 && text.chars().count() > width => {
                    output.extend(text.chars().take(width - cut_mark.len()));
                    output.push_str(cut_mark);
                }
                None => pad(output, &text, width, *signed_width > 0),
            }
            output.push_str(delimiter.unwrap_or(" "));
        }

        if let Some(delimiter) = delimiter.filter(|_| self.parsed.has("parsable2")) {
            output.truncate(output.len() - delimiter.len());
        }
        output.push('\n');
    }
}

/// The columns of all `--format`, `--brief` and `--long` together.
fn columns(parsed: &ParsedArgs, default: &str) -> Result<Vec<(Field, i32)>, String> {
    let formats = parsed.options.iter().filter_map(|(option, value)| match *option {
        "format" => Some(value.as_str()),
        "brief" => Some(BRIEF_FORMAT),
        "long" => Some(LONG_FORMAT),
        _ => None,
    });
    let mut names: Vec<_> =
        formats.flat_map(|format| format.split([',', ' '])).filter(|name| !name.is_empty()).collect();
    if names.is_empty() {
        names.extend(default.split(','));
    }

    let mut columns = Vec::new();
    for name in names {
        if name.eq_ignore_ascii_case("all") {
            columns.extend(FIELDS.iter().map(|field| (*field, field.width)));
        } else {
            columns.push(column(name)?);
        }
    }
    Ok(columns)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        clock::test_zone,
        row::tests::{examples, words},
    };

    fn sacct(line: &str) -> String {
        let read_time = |text: &str| if text == "today" { Some(400) } else { text.parse().ok() };
        let query = Query::parse(&words(line), None, 1_000, &read_time);
        query.map_or_else(|error| error, |query| query.render(&examples(), &Clock::new(1_000, &test_zone)))
    }

    #[test]
    fn a_job_that_has_started_has_a_line_for_its_script() {
        let expected = [
            "JobID           JobName  Partition    Account  AllocCPUS      State ExitCode ",
            "------------ ---------- ---------- ---------- ---------- ---------- -------- ",
            "1            a-long-na+       main                     2    RUNNING      0:0 ",
            "1.batch           batch                                2    RUNNING      0:0 ",
            "3                  held       main                     2    PENDING      0:0 ",
        ];
        assert_eq!(sacct("-j 1 -j 3").lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn the_period_and_the_states_select_jobs() {
        for (options, expected) in [
            ("", "1 2 20_1 20_[2-4,6%1]"),
            ("-S 0 -a", "1 2 4 20_1 20_[2-4,6%1]"),
            ("-S 0 -E 50", ""),
            ("-s R", "1 20_1"),
            ("-s F,CD", ""),
            ("-s F,CD -S 0 -E 500", "4"),
            ("-s R -S 250", "1 2 4 20_1"),
            ("-j 3,4,20,99", "3 4 20_1 20_[2-4,6%1]"),
            ("-j 20_[3-4] --array", "20_3 20_4"),
            ("-j 1.0", ""),
            ("--name bad,old -u ada", "2"),
        ] {
            assert_eq!(words(&sacct(&format!("-nXP -o jobid {options}"))).join(" "), expected, "{options}");
        }
    }

    #[test]
    fn formats_have_widths_abbreviations_and_units() {
        for (line, expected) in [
            ("-n -j 2 -X -o stat%-8,exit%4 -o jobname%2", "FAILED    3:0 b+ \n"),
            ("-np --delim , -j 2 -o jobid,maxrss,reqmem", "2,,2G,\n2.batch,1500K,,\n"),
            ("-nP -j 2.batch --units=M -o maxrss,alloctres", "1.46M|cpu=2,mem=2048M,node=1\n"),
            ("-nXPT -j 2 -S 300 -E 400 -o elapsed,cputimeraw", "00:01:40|200\n"),
            ("-XP -j 2 -o a,admincomment,UserCPU", "Account|AdminComment|UserCPU\n||\n"),
            ("-o nam", "Invalid field requested: \"nam\""),
            ("-o state%x", "Invalid field requested: \"state%x\""),
            ("-S soon", "Invalid time specification: soon"),
        ] {
            assert_eq!(sacct(line), expected, "{line}");
        }
    }
}
