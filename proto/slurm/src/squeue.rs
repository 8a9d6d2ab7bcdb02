//! `squeue`: the jobs that have not ended, or have just ended.

use std::{cmp::Ordering, time::Duration};

use crate::{
    clock::{Clock, short_duration},
    columns::{Field, Format},
    filter::{Filter, JobRef},
    getopt::{self, Opt, Until},
    row::{Array, Row, State, or_placeholder, size},
};

/// The error if the only job that a command names is unknown. Tools look for these words.
pub const INVALID_JOB: &str = "Invalid job id specified";

const OPTIONS: [Opt; 24] = [
    Opt::value("account").short('A').alias("accounts"),
    Opt::switch("all").short('a'),
    Opt::switch("array").short('r'),
    Opt::value("clusters").short('M'),
    Opt::switch("federation"),
    Opt::value("format").short('o'),
    Opt::value("Format").short('O'),
    Opt::switch("hide"),
    Opt::value("iterate").short('i'),
    // The ids may also be the first operand.
    Opt::optional_value("jobs").short('j'),
    Opt::switch("local"),
    Opt::switch("long").short('l'),
    Opt::switch("me"),
    Opt::value("name").short('n'),
    Opt::switch("noconvert"),
    Opt::value("nodelist").short('w').alias("nodes"),
    Opt::switch("noheader").short('h'),
    Opt::value("partition").short('p').alias("partitions"),
    Opt::switch("priority").short('P'),
    Opt::switch("sibling"),
    Opt::value("sort").short('S'),
    Opt::switch("start"),
    Opt::value("states").short('t'),
    Opt::value("user").short('u').alias("users"),
];

const DEFAULT_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";
const DEFAULT_ORDER: &str = "P,t,-p";
/// The letters of the duration fields, which are never truncated.
const DURATIONS: &str = "lLM";
const NULL: &str = "(null)";
/// The fields that the cluster's brief job records lack. Showing one of them requires the full records.
const DETAILS: [&str; 5] = ["command", "stderr", "stdin", "stdout", "workdir"];

type Value = fn(&Row, &Clock) -> String;

const fn field(letter: char, name: &'static str, title: &'static str, value: Value) -> Field<Value> {
    Field { letter, name, title, value }
}

static FIELDS: [Field<Value>; 51] = [
    field('a', "account", "ACCOUNT", |row, _| or_placeholder(&row.account, NULL)),
    field('A', "jobid", "JOBID", |row, _| row.number.to_string()),
    field('b', "tres-per-node", "TRES_PER_NODE", gres),
    field('B', "batchhost", "EXEC_HOST", |row, _| row.hosts.first().map_or("n/a", String::as_str).to_owned()),
    field('c', "mincpus", "MIN_CPUS", |row, _| (row.cpus / row.nodes.max(1)).to_string()),
    field('C', "numcpus", "CPUS", |row, _| row.cpus.to_string()),
    field('d', "mintmpdisk", "MIN_TMP_DISK", |row, _| size(row.storage_mb)),
    field('D', "numnodes", "NODES", |row, _| row.nodes.to_string()),
    field('e', "endtime", "END_TIME", end_time),
    field('E', "dependency", "DEPENDENCY", |row, _| or_placeholder(&row.dependency, NULL)),
    field('F', "arrayjobid", "ARRAY_JOB_ID", |row, _| {
        row.array.as_ref().map_or(row.number, |array| array.number).to_string()
    }),
    field('i', "jobarrayid", "JOBID", |row, _| row.id()),
    field('j', "name", "NAME", |row, _| row.name.clone()),
    field('k', "comment", "COMMENT", |_, _| NULL.to_owned()),
    field('K', "arraytaskid", "ARRAY_TASK_ID", |row, _| row.array.as_ref().map_or("N/A".to_owned(), Array::task_list)),
    field('l', "timelimit", "TIME_LIMIT", |row, _| row.limit(short_duration)),
    field('L', "timeleft", "TIME_LEFT", time_left),
    field('m', "minmemory", "MIN_MEMORY", |row, _| size(row.memory_mb)),
    field('M', "timeused", "TIME", |row, clock| short_duration(row.elapsed(clock.now))),
    field('N', "nodelist", "NODELIST", |row, _| row.node_list()),
    field('o', "command", "COMMAND", |row, _| or_placeholder(&row.command, NULL)),
    field('p', "priority", "PRIORITY", |row, _| row.priority.to_string()),
    field('P', "partition", "PARTITION", |row, _| row.partition.clone()),
    field('q', "qos", "QOS", |_, _| "normal".to_owned()),
    field('Q', "prioritylong", "PRIORITY", |row, _| row.priority.to_string()),
    field('r', "reason", "REASON", |row, _| or_placeholder(&row.reason, "None")),
    field('R', "reasonlist", "NODELIST(REASON)", nodes_or_reason),
    field('S', "starttime", "START_TIME", |row, clock| clock.show(row.started_at.or(row.ended_at), "N/A")),
    field('t', "statecompact", "ST", |row, _| row.state.code().to_owned()),
    field('T', "state", "STATE", |row, _| row.state.name().to_owned()),
    field('u', "username", "USER", |row, _| row.user.clone()),
    field('U', "userid", "UID", |row, _| row.uid.map_or("N/A".to_owned(), |uid| uid.to_string())),
    field('v', "reservation", "RESERVATION", |_, _| NULL.to_owned()),
    field('V', "submittime", "SUBMIT_TIME", |row, clock| clock.show(Some(row.submitted_at), "")),
    field('w', "wckey", "WCKEY", |_, _| NULL.to_owned()),
    field('W', "licenses", "LICENSES", |_, _| NULL.to_owned()),
    field('Y', "schednodes", "SCHEDNODES", |_, _| NULL.to_owned()),
    field('Z', "workdir", "WORK_DIR", |row, _| or_placeholder(&row.work_dir, NULL)),
    field(' ', "cluster", "CLUSTER", |_, _| crate::CLUSTER.to_owned()),
    field(' ', "cpus-per-task", "CPUS_PER_TASK", |row, _| row.cpus_per_task.to_string()),
    field(' ', "exit_code", "EXIT_CODE", |row, _| ((row.exit_code << 8) + row.signal).to_string()),
    field(' ', "gres", "TRES_PER_NODE", gres),
    field(' ', "nodes", "NODELIST", |row, _| row.node_list()),
    field(' ', "numtasks", "TASKS", |row, _| row.tasks.to_string()),
    field(' ', "pendingtime", "PENDING_TIME", pending_time),
    field(' ', "restartcnt", "RESTART_COUNT", |row, _| row.restarts.to_string()),
    field(' ', "stderr", "STDERR", |row, _| row.stderr.clone()),
    field(' ', "stdin", "STDIN", |row, _| or_placeholder(&row.stdin, "/dev/null")),
    field(' ', "stdout", "STDOUT", |row, _| row.stdout.clone()),
    field(' ', "tres", "TRES_ALLOC", |row, _| row.tres()),
    field(' ', "tres-alloc", "TRES_ALLOC", |row, _| row.tres()),
];

fn gres(row: &Row, _: &Clock) -> String {
    if row.gpus == 0 { "N/A".to_owned() } else { format!("gres:gpu:{}", row.gpus) }
}

fn end_time(row: &Row, clock: &Clock) -> String {
    clock.show(row.expected_end(), if row.state == State::Pending { "N/A" } else { "NONE" })
}

fn time_left(row: &Row, clock: &Clock) -> String {
    match row.limit_seconds {
        0 => "UNLIMITED".to_owned(),
        limit => short_duration(limit.saturating_sub(row.elapsed(clock.now))),
    }
}

fn pending_time(row: &Row, clock: &Clock) -> String {
    let start = row.started_at.filter(|_| row.state != State::Pending).or(row.ended_at);
    (start.unwrap_or(clock.now) - row.submitted_at).max(0).to_string()
}

fn nodes_or_reason(row: &Row, _: &Clock) -> String {
    match row.state {
        State::Running | State::Completing | State::Completed | State::Cancelled | State::NodeFail => row.node_list(),
        _ => format!("({})", or_placeholder(&row.reason, "None")),
    }
}

fn interval(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse().ok().filter(|seconds: &u64| *seconds > 0);
    seconds.map(Duration::from_secs).ok_or("expected a positive number of seconds")
}

/// A command line of `squeue`.
pub struct Query {
    pub filter: Filter,
    /// `--start`: pending jobs show their expected start.
    pub needs_estimates: bool,
    /// `--iterate`: the query is repeated at this interval.
    pub interval: Option<Duration>,
    format: Format<Value>,
    /// The fields to sort by, each with whether its order is descending.
    order: Vec<(&'static Field<Value>, bool)>,
    has_header: bool,
    has_date: bool,
    splits_ranges: bool,
}

impl Query {
    /// Parses the arguments of `squeue`.
    pub fn parse(words: &[String]) -> Result<Self, String> {
        let mut parsed = getopt::parse(&OPTIONS, words, Until::End).map_err(|error| error.to_string())?;
        if let Some(operand) = parsed.operands.first().filter(|_| !parsed.has("jobs")) {
            return Err(format!("Unrecognized option: {operand}"));
        }

        // Treat every operand as a list of job ids, although Slurm reads only one. If a named job were missing from the
        // output, tools would conclude that it has ended.
        parsed.options.extend(parsed.operands.drain(..).map(|ids| ("jobs", ids)));
        let mut filter = Filter::read(&parsed)?;
        let is_start = parsed.has("start");
        let default_states =
            if is_start { vec![State::Pending] } else { vec![State::Pending, State::Running, State::Completing] };
        filter.states.get_or_insert(default_states);

        // `--format` takes field letters, and `--Format` takes field names. The last of these options wins.
        let format = match parsed.options.iter().rfind(|(name, _)| name.eq_ignore_ascii_case("format")) {
            Some(("format", letters)) => Format::parse_letters(&FIELDS, letters),
            Some((_, names)) => Format::parse_names(&FIELDS, names),
            None if is_start => Format::parse_letters(&FIELDS, START_FORMAT),
            None if parsed.has("long") => Format::parse_letters(&FIELDS, LONG_FORMAT),
            None => Format::parse_letters(&FIELDS, DEFAULT_FORMAT),
        }?;

        let order = parsed.get("sort").unwrap_or(if is_start { "S" } else { DEFAULT_ORDER });
        let has_header = !parsed.has("noheader");
        Ok(Self {
            filter,
            needs_estimates: is_start,
            interval: parsed.read("iterate", interval)?,
            format,
            order: sort_keys(order)?,
            has_header,
            has_date: has_header && (parsed.has("long") || parsed.has("iterate")),
            splits_ranges: parsed.has("array"),
        })
    }

    /// The jobs that the query names. Empty: all jobs.
    pub fn jobs(&self) -> &[JobRef] {
        &self.filter.jobs
    }

    /// Whether the query shows a field that requires a job's script or environment.
    pub fn needs_details(&self) -> bool {
        self.format.columns.iter().any(|column| DETAILS.contains(&column.field.name))
    }

    /// Whether the query shows a field that depends on the time limit.
    pub fn shows_limits(&self) -> bool {
        self.format.columns.iter().any(|column| ["timelimit", "timeleft", "endtime"].contains(&column.field.name))
    }

    /// Renders the output. `rows` must be in submission order.
    ///
    /// # Errors
    /// [`INVALID_JOB`] if the query names a single job, and that job is unknown.
    pub fn render(&self, rows: &[Row], clock: &Clock) -> Result<String, String> {
        let known = || rows.iter().filter(|row| !row.is_forgotten(clock.now));
        let has_number =
            |row: &Row, number| row.number == number || row.array.as_ref().is_some_and(|array| array.number == number);
        if let [only] = self.jobs()
            && !known().any(|row| has_number(row, only.number))
        {
            return Err(INVALID_JOB.to_owned());
        }

        let mut rows = self.filter.select(known());
        if self.splits_ranges {
            rows = rows.into_iter().flat_map(Row::each_task).collect();
        }

        let mut output = if self.has_date { clock.heading() } else { String::new() };
        if self.has_header {
            self.format.line(&mut output, "", |field| field.title.to_owned());
        }
        for row in self.sorted(&rows, clock) {
            self.format.line(&mut output, DURATIONS, |field| (field.value)(row, clock));
        }
        Ok(output)
    }

    fn sorted<'a>(&self, rows: &'a [Row], clock: &Clock) -> impl Iterator<Item = &'a Row> {
        let keys = |(index, row)| self.order.iter().map(|(field, _)| sort_key(field, row, index, clock)).collect();
        let mut keyed: Vec<(Vec<_>, _)> = rows.iter().enumerate().map(keys).zip(rows).collect();
        keyed.sort_by(|(a, _), (b, _)| {
            let keys = a.iter().zip(b).zip(&self.order);
            let mut orderings = keys.map(|((a, b), (_, descends))| if *descends { b.cmp(a) } else { a.cmp(b) });
            orderings.find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
        });
        keyed.into_iter().map(|(_, row)| row)
    }
}

/// Parses a sort order such as `P,t,-p`.
fn sort_keys(text: &str) -> Result<Vec<(&'static Field<Value>, bool)>, String> {
    let key = |item: &str| {
        let name = item.trim_start_matches(['+', '-']);
        let is_named = |field: &&Field<Value>| name.chars().eq([field.letter]) || field.name.eq_ignore_ascii_case(name);
        let field = FIELDS.iter().find(is_named).ok_or_else(|| format!("Invalid sort specification: {item}"))?;
        Ok((field, item.starts_with('-')))
    };
    text.split(',').filter(|item| !item.is_empty()).map(key).collect()
}

fn sort_key(field: &Field<Value>, row: &Row, index: usize, clock: &Clock) -> (i128, String) {
    let limit = if row.limit_seconds == 0 { u64::MAX } else { row.limit_seconds };
    let number = match field.letter {
        // Slurm's job numbers ascend in submission order. Hodei's are random, so sort by that order directly.
        'A' | 'F' | 'i' => index as i128,
        'C' => row.cpus.into(),
        'D' => row.nodes.into(),
        'e' => row.expected_end().unwrap_or(i64::MAX).into(),
        'l' => limit.into(),
        'L' => limit.saturating_sub(row.elapsed(clock.now)).into(),
        'm' => row.memory_mb.into(),
        'M' => row.elapsed(clock.now).into(),
        // In Slurm, a held job has the lowest priority.
        'p' | 'Q' if row.reason.starts_with("JobHeld") => i128::MIN,
        'p' | 'Q' => row.priority.into(),
        'S' => row.started_at.unwrap_or(i64::MAX).into(),
        'V' => row.submitted_at.into(),
        _ => return (0, (field.value)(row, clock)),
    };
    (number, String::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        clock::test_zone,
        row::tests::{examples, words},
    };

    fn squeue(line: &str) -> String {
        let output =
            Query::parse(&words(line)).and_then(|array| array.render(&examples(), &Clock::new(1_000, &test_zone)));
        output.unwrap_or_else(|error| error)
    }

    #[test]
    fn the_default_view_has_the_jobs_that_have_not_ended() {
        let expected = [
            "             JOBID PARTITION     NAME     USER ST       TIME  NODES NODELIST(REASON)",
            "      20_[2-4,6%1]      main    sweep      ada PD       0:00      1 (JobArrayTaskLimit)",
            "                 3      main     held      bob PD       0:00      1 (JobHeldUser)",
            "                 1      main a-long-n      ada  R      13:20      1 n1",
            "              20_1      main    sweep      ada  R      13:20      1 n1",
        ];
        assert_eq!(squeue("").lines().collect::<Vec<_>>(), expected);
    }

    #[test]
    fn options_choose_rows_and_columns() {
        for (line, expected) in [
            ("-h -j 1 -o <%5i|%.3j|%3l|%L|%e|%m>", "<1    |a-l|1:30:00|1:16:40|1970-01-01T02:33:20|2G>\n"),
            ("--noh --job=2 -t all -O jobid:3,state:.7|,exit_code:", "2   FAILED|768\n"),
            ("-hr -j20 -t PD -o %i,%A,%K", "20_2,20,2\n20_3,20,3\n20_4,20,4\n20_6,20,6\n"),
            ("-h -u bob,eve -o %i", "3\n"),
            ("-h --me --states=all -S -i -w n1 -o %i", "20_1\n2\n1\n"),
            ("-h -n old -t all", ""),
            ("-h -j 2", ""),
            ("-h -j 4,99", ""),
            ("-h -j 4", INVALID_JOB),
            ("-i 0", "--iterate=0: expected a positive number of seconds"),
            ("-t done", "Invalid job state specified: done"),
            ("-o %99999i", "99999i: expected a width of at most 10,000"),
            ("-o %é", "Invalid format specification, or one that Hodei lacks: %é"),
        ] {
            assert_eq!(squeue(line), expected, "{line}");
        }
    }
}
