//! Reads the Standard Workload Format: comments that start with `;`, and a line of 18 numbers for each job.
//! A value that is not known is -1.

/// The user is the last field that the replay reads.
const MIN_FIELDS: usize = 12;

#[derive(Debug, PartialEq, Eq)]
pub struct Log {
    /// The size of the machine: the header `MaxProcs`, or else `MaxNodes`.
    pub processors: Option<usize>,
    /// In the order of submission.
    pub records: Vec<Record>,
}

/// A line of the log. Times are in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Record {
    pub submit: Option<u32>,
    pub run_time: Option<u32>,
    pub processors: Option<u32>,
    pub requested_time: Option<u32>,
    pub user: Option<u32>,
}

pub fn parse(bytes: &[u8]) -> Result<Log, String> {
    if bytes.contains(&0) {
        return Err("the log is not plain text; a compressed log's name must end in .gz or .xz".to_string());
    }
    // Comments of old logs are in Latin-1.
    let text = String::from_utf8_lossy(bytes);
    let text = text.trim_start_matches('\u{feff}');
    let mut records = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let data = line.split(';').next().unwrap_or_default();
        let fields: Vec<_> = data.split_whitespace().collect();
        if !fields.is_empty() {
            records.push(record(&fields).map_err(|error| format!("line {} of the log: {error}", index + 1))?);
        }
    }
    records.sort_by_key(|record| record.submit);
    Ok(Log { processors: header(text, "MaxProcs").or_else(|| header(text, "MaxNodes")), records })
}

/// The number in a comment such as `; MaxProcs: 128 (two partitions)`.
fn header(text: &str, name: &str) -> Option<usize> {
    text.lines().find_map(|line| {
        let (key, value) = line.trim_start().strip_prefix(';')?.split_once(':')?;
        let number = value.split_whitespace().next()?.parse().ok()?;
        (key.trim() == name && number > 0).then_some(number)
    })
}

fn record(fields: &[&str]) -> Result<Record, String> {
    if fields.len() < MIN_FIELDS {
        return Err(format!("expected 18 fields separated by spaces, found {}", fields.len()));
    }
    let field = |position: usize, name: &str| {
        let text = fields[position - 1];
        number(text).map_err(|expected| format!("field {position} ({name}): expected {expected}, found {text:?}"))
    };
    let positive = |position, name| field(position, name).map(|value| value.filter(|value| *value > 0));
    Ok(Record {
        submit: field(2, "submit time")?,
        run_time: positive(4, "run time")?,
        processors: positive(8, "requested processors")?.or(positive(5, "allocated processors")?),
        requested_time: positive(9, "requested time")?,
        user: field(12, "user")?,
    })
}

/// A number without its fraction, or `None` if it is negative. The error says what was expected.
fn number(text: &str) -> Result<Option<u32>, &'static str> {
    let magnitude = text.strip_prefix('-').unwrap_or(text);
    let (whole, fraction) = magnitude.split_once('.').unwrap_or((magnitude, ""));
    if whole.is_empty() || !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return Err("a number");
    }
    if text.starts_with('-') {
        return Ok(None);
    }
    whole.parse().map(Some).map_err(|_| "at most 4294967295")
}
