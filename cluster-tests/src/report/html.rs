//! The report of `scripts/jepsen.sh`: one HTML page about one run, without scripts or other files.
//!
//! A [`Page`] shows the verdict and the [`Setup`], the operations that are not linearizable (`anomaly`), the plots (`latency`,
//! `leader`), and a row for each checker (`rules`). Each picture is also written as a file, for the manual.

#[cfg(test)]
mod tests;

use std::{cmp::Reverse, fmt::Write as _, fs, io, path::Path};

use serde::{Deserialize, Serialize};

use super::{
    anomaly, latency, leader,
    rules::{self, Rule},
    svg::escape,
    time_axis::TimeAxis,
};
use crate::{
    check::{
        Report, Reports, Verdict, timeline,
        wgl::{self, Counterexample},
    },
    history::Evidence,
};

pub const REPORT_FILE: &str = "report.html";
const PICTURE_FILES: [&str; 3] = ["latency.svg", "leader.svg", "anomaly.svg"];
/// How many counterexamples are drawn, and how many findings of each checker are listed.
const MAX_EXAMPLES: usize = 5;

/// The options of a run that its history does not record.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Setup {
    /// The deliberate bug that was enabled.
    pub bug: Option<String>,
    /// Why the cluster was simulated. `None` for real processes.
    pub simulated_because: Option<String>,
}

/// A verdict as the page shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Status {
    /// The checker has found nothing to judge.
    Unjudged,
    Valid,
    /// Only time bounds were missed, and by so little that a busy machine explains it.
    Slow,
    Unknown,
    Invalid,
}

impl Status {
    fn class_and_label(self) -> (&'static str, &'static str) {
        match self {
            Self::Unjudged => ("unjudged", "not judged"),
            Self::Valid => ("valid", "valid"),
            Self::Slow => ("slow", "slow"),
            Self::Unknown => ("unknown", "unknown"),
            Self::Invalid => ("invalid", "invalid"),
        }
    }
}

pub struct Page<'a> {
    evidence: &'a Evidence,
    reports: &'a Reports,
    setup: &'a Setup,
    time: TimeAxis<'a>,
    counterexamples: Vec<Counterexample>,
}

impl<'a> Page<'a> {
    pub fn new(evidence: &'a Evidence, reports: &'a Reports, setup: &'a Setup) -> Self {
        Self { evidence, reports, setup, time: TimeAxis::of(evidence), counterexamples: wgl::counterexamples(evidence) }
    }

    pub fn is_valid(&self) -> bool {
        matches!(self.status(), Status::Valid | Status::Slow)
    }

    pub fn counterexamples(&self) -> &[Counterexample] {
        &self.counterexamples[..self.counterexamples.len().min(MAX_EXAMPLES)]
    }

    /// The verdict as a word, and a sentence or two about it.
    pub fn verdict(&self) -> (&'static str, String) {
        let status = self.status();
        let with_status = self.reports.0.iter().filter(|report| self.status_of(report) == status);
        let names: Vec<_> = with_status.map(|report| report.name).collect();
        let count = names.len();
        let names = names.join(", ");

        match status {
            Status::Unjudged => ("Unknown", "No checker had anything to judge.".to_owned()),
            Status::Valid => ("Valid", format!("{count} checkers judged the history, and found no violation.")),
            Status::Slow => {
                let text = "No safety rule was broken. A time bound was missed by less than 10 s, as on a busy machine";
                ("Valid, but slow", format!("{text}. See {names}."))
            }
            Status::Unknown => ("Unknown", format!("The history is not enough for a verdict. See {names}.")),
            Status::Invalid => ("Invalid", format!("The history breaks the rules of: {names}.")),
        }
    }

    /// The checkers' verdicts and worst findings, for a terminal.
    pub fn table(&self) -> String {
        let mut table = String::new();
        for report in &self.reports.0 {
            let verdict = self.status_of(report).class_and_label().1;
            let unit = rules::of(report.name).unit;
            let _ = writeln!(table, "{:<12} {verdict:<10} {:>7} {unit}", report.name, report.judged);
            for finding in worst_findings(report) {
                let _ = writeln!(table, "    {finding}");
            }
        }
        table
    }

    /// Removes the files of an earlier report, so that a run that fails leaves none.
    pub fn remove(dir: &Path) -> io::Result<()> {
        let files = PICTURE_FILES.into_iter().chain([REPORT_FILE]).map(|name| dir.join(name));
        files.filter(|file| file.exists()).try_for_each(fs::remove_file)
    }

    /// Writes the page, and beside it the plots and the first counterexample.
    pub fn write(&self, dir: &Path) -> io::Result<()> {
        let plots = [latency::plot(self.evidence, &self.time), leader::plot(self.evidence, &self.time)];
        let anomaly = self.counterexamples.first().map(|example| anomaly::plot(example, &self.time));
        for (name, picture) in PICTURE_FILES.into_iter().zip(plots.iter().chain(&anomaly)) {
            fs::write(dir.join(name), picture)?;
        }
        fs::write(dir.join(REPORT_FILE), self.html(&plots))
    }

    fn status(&self) -> Status {
        self.reports.0.iter().map(|report| self.status_of(report)).max().unwrap_or(Status::Unjudged)
    }

    fn status_of(&self, report: &Report) -> Status {
        // Simulated time does not depend on the machine, so every bound counts there.
        let is_real = self.setup.simulated_because.is_none();
        let worst = report.findings.iter().map(|finding| match finding.verdict {
            _ if is_real && finding.is_excused() => Status::Slow,
            Verdict::Invalid => Status::Invalid,
            Verdict::Valid | Verdict::Unknown => Status::Unknown,
        });
        worst.max().unwrap_or(if report.judged == 0 { Status::Unjudged } else { Status::Valid })
    }

    fn html(&self, [latency, leader]: &[String; 2]) -> String {
        let (verdict, summary) = self.verdict();
        format!(
            include_str!("html/page.html"),
            style = include_str!("html/page.css"),
            class = self.status().class_and_label().0,
            verdict = verdict,
            summary = summary,
            facts = self.facts(),
            anomalies = self.anomalies(),
            latency = latency,
            leader = leader,
            checkers = self.reports.0.iter().map(|report| self.checker_row(report)).collect::<String>(),
        )
    }

    fn facts(&self) -> String {
        let nodes = timeline::members(self.evidence).map_or(0, <[u64]>::len);
        let cluster = match &self.setup.simulated_because {
            None => format!("{nodes} <b>real nodes</b>: processes on one machine, each in its own network namespace"),
            Some(why) => format!("{nodes} <b>simulated nodes</b>, on simulated time, because {}", escape(why)),
        };
        let history = format!(
            "{} operations and {} faults in {:.0} s",
            self.evidence.ops().count(),
            self.time.faults(),
            self.time.seconds(self.evidence.end_ns())
        );
        let repeated = match self.setup.simulated_because {
            None => "The seed repeats the schedule of faults. The timing of real processes varies.",
            Some(_) => "The seed repeats the whole history.",
        };

        let mut facts = vec![("Cluster", cluster), ("History", history)];
        if let Some(bug) = &self.setup.bug {
            facts.push(("Deliberate bug", format!("<code>{}</code> was enabled, to test the checkers", escape(bug))));
        }
        facts.push(("Repeat it", format!("<code>{}</code><br><small>{repeated}</small>", escape(&self.command()))));
        facts.iter().map(|(name, value)| format!("<dt>{name}</dt><dd>{value}</dd>\n")).collect()
    }

    fn command(&self) -> String {
        let mut command = format!("scripts/jepsen.sh --seed {}", self.evidence.run().seed);
        if let Some(bug) = &self.setup.bug {
            let _ = write!(command, " --bug {bug}");
        }
        if self.setup.simulated_because.is_some() {
            command.push_str(" --simulate");
        }
        command
    }

    fn anomalies(&self) -> String {
        if self.counterexamples.is_empty() {
            return String::new();
        }

        let mut html = format!(
            "<h2>Not linearizable</h2>\n<p>Each operation must appear to take effect at one instant between its request and its \
             answer, which are the ends of its bar. Objects for which no such order exists: {}. Drawn here: {}.</p>\n",
            self.counterexamples.len(),
            self.counterexamples().len(),
        );
        for example in self.counterexamples() {
            let object = escape(&example.object);
            let reason = escape(&example.reason);
            let _ = writeln!(html, "<h3>{object}</h3>\n<p>{reason}</p>\n{}", anomaly::plot(example, &self.time));
        }
        html
    }

    fn checker_row(&self, report: &Report) -> String {
        let Report { name, judged, judged_promises, remark, .. } = report;
        let (class, verdict) = self.status_of(report).class_and_label();
        let Rule { text: rule, unit } = rules::of(name);

        let mut details = format!("<small>{}</small>", escape(remark));
        if !report.findings.is_empty() {
            let items: Vec<_> = worst_findings(report).iter().map(|finding| escape(finding)).collect();
            let _ = write!(details, "<ul><li>{}</li></ul>", items.join("</li><li>"));
        }

        let promises = judged_promises.iter().filter(|promise| **promise != "run");
        let promises = promises.copied().collect::<Vec<_>>().join(" ");

        format!(
            "<tr><td><code>{name}</code></td><td class=\"{class}\"><b>{verdict}</b></td><td class=\"rule\">{rule}{details}</td>\
             <td class=\"count\">{judged}</td><td>{unit}</td><td><small>{promises}</small></td></tr>\n"
        )
    }
}

fn worst_findings(report: &Report) -> Vec<String> {
    let mut worst_first: Vec<_> = report.findings.iter().collect();
    worst_first.sort_by_key(|finding| (finding.is_delay, Reverse(finding.verdict)));

    let mut items: Vec<String> = worst_first.iter().take(MAX_EXAMPLES).map(|finding| finding.text.clone()).collect();
    if worst_first.len() > MAX_EXAMPLES {
        items.push(format!("… and {} more", worst_first.len() - MAX_EXAMPLES));
    }
    items
}
