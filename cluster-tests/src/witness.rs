//! Jobs that show from outside the cluster when they ran, for tests of single faults. (Whole runs use the program
//! `witness`.)
//!
//! The script of [`Witness::script`] appends `START`, a `BEAT` every 10 ms and `END` to a file, each with the attempt,
//! its fence and the time, and it prints numbered lines. No mark of an attempt may follow one of a later attempt.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use crate::wait;

/// How long a test waits for a job to write something. An attempt may have to wait until the lease of an earlier one
/// expires.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The file of one job.
#[derive(Debug)]
pub struct Witness {
    file: PathBuf,
}

/// A line of the file.
#[derive(Clone, Debug, PartialEq)]
pub struct Mark {
    /// The kind of mark: `START`, `BEAT` or `END`.
    pub what: String,
    pub attempt: u32,
    pub fence: u64,
    /// The time of the mark, in seconds since the epoch.
    pub at: f64,
}

impl Witness {
    /// A witness whose files are in `dir` and begin with `name`.
    pub fn new(dir: &Path, name: &str) -> Self {
        Self { file: dir.join(format!("{name}.witness")) }
    }

    /// A bash script that runs as long as `condition` holds, then exits with `code`.
    pub fn script(&self, condition: &str, code: u8) -> String {
        let file = self.file.display();
        format!(
            "say() {{ echo \"$1 $HODEI_ATTEMPT $HODEI_FENCE $EPOCHREALTIME\" >>{file}; }}
             trap '' TERM HUP
             say START; i=0
             while {condition}; do say BEAT; echo line $i; i=$((i+1)); sleep 0.01; done
             say END; echo done $i; exit {code}"
        )
    }

    /// Everything that the job has written so far.
    ///
    /// # Panics
    /// If a line is not a mark.
    pub fn marks(&self) -> Vec<Mark> {
        let text = fs::read_to_string(&self.file).unwrap_or_default();
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        let mark = |line: &str| {
            let [what, attempt, fence, at] = line.split(' ').collect::<Vec<_>>().try_into().ok()?;
            let what = what.to_owned();
            Some(Mark { what, attempt: attempt.parse().ok()?, fence: fence.parse().ok()?, at: at.parse().ok()? })
        };
        whole.lines().map(|line| mark(line).unwrap_or_else(|| panic!("not a mark: {line}"))).collect()
    }

    /// The time of the last mark.
    fn last(&self) -> f64 {
        self.marks().last().map_or(0.0, |mark| mark.at)
    }

    /// The time of an attempt's last mark.
    pub fn last_of(&self, attempt: u32) -> f64 {
        self.marks().iter().filter(|mark| mark.attempt == attempt).map(|mark| mark.at).fold(0.0, f64::max)
    }

    /// Checks that the first attempt ended less than `seconds` after `since`. A small miss fails only if
    /// [`crate::timing`] enforces time bounds.
    ///
    /// # Panics
    /// If the attempt ran at least ten seconds too long, even if time bounds are not enforced.
    #[track_caller]
    pub fn ended_within(&self, since: f64, seconds: f64) {
        let ran = (self.last_of(1) - since).max(0.0);
        assert!(ran < seconds + 10.0, "the job ran for {ran} s");
        crate::timing::within("the end of a job", Duration::from_secs_f64(ran), Duration::from_secs_f64(seconds));
    }

    /// The time of an attempt's first mark; infinite if there is none.
    pub fn first_of(&self, attempt: u32) -> f64 {
        let marks = self.marks();
        marks.iter().filter(|mark| mark.attempt == attempt).map(|mark| mark.at).fold(f64::INFINITY, f64::min)
    }

    /// How many attempts have started.
    pub fn starts(&self) -> usize {
        self.marks().iter().filter(|mark| mark.what == "START").count()
    }

    /// Waits until this number of attempts have started.
    pub async fn attempts(&self, count: usize) {
        let what = format!("attempt {count} begins");
        wait::until_true(&what, WAIT_TIMEOUT, || async { self.starts() >= count }).await;
    }

    /// Waits until the job writes a new mark.
    pub async fn beats(&self) {
        let before = self.last();
        wait::until_true("the job goes on", WAIT_TIMEOUT, || async { self.last() > before }).await;
    }

    /// Checks that no two attempts ran at the same time, and that fences grow.
    ///
    /// # Panics
    /// If attempts overlapped, or a fence went back.
    pub fn check(&self) {
        let marks = self.marks();
        let fences = marks.is_sorted_by(|a, b| a.attempt <= b.attempt && a.fence <= b.fence && a.at <= b.at + 1e-3);
        assert!(fences, "two attempts at once: {}", self.file.display());
    }
}

/// Checks that the output is `line 0` … `line n-1` and `done n`, with each line exactly once.
///
/// # Panics
/// If the output is different.
pub fn check_lines(out: &[u8]) {
    let text = String::from_utf8_lossy(out);
    let (lines, last) = text.trim_end().rsplit_once('\n').unwrap_or(("", text.trim_end()));
    let count: usize =
        last.strip_prefix("done ").and_then(|n| n.parse().ok()).unwrap_or_else(|| panic!("ends: {last}"));

    let expected: Vec<_> = (0..count).map(|at| format!("line {at}")).collect();
    let lines: Vec<_> = lines.lines().collect();
    assert!(lines == expected, "{} lines of {count}: {:?}", lines.len(), lines.last());
}

/// Seconds since the epoch, as in the marks.
///
/// # Panics
/// Never, after 1970.
pub fn now() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("it is later than 1970").as_secs_f64()
}
