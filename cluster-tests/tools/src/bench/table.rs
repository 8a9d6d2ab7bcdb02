//! Formats the results as Markdown tables.

use std::{fmt::Write as _, time::Duration};

use hdrhistogram::Histogram;

use super::{
    backup,
    http::Http,
    images::Images,
    load::{Figures, both, millis},
    median,
    noop::{self, Round},
    started::StartLatency,
    submit::{Row, System},
};

/// A table with a header and aligned columns.
pub fn render(header: &[&str], rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column)).map(String::len);
        cells.chain([header[column].len()]).max().unwrap_or(0)
    };
    let widths: Vec<_> = (0..header.len()).map(width).collect();
    let line = |cells: Vec<&str>| {
        let padded = cells.iter().zip(&widths).map(|(cell, &width)| format!("{cell:>width$}"));
        format!("| {} |\n", padded.collect::<Vec<_>>().join(" | "))
    };
    let mut text = line(header.to_vec());
    let rule = widths.iter().map(|&width| "-".repeat(width - 1) + ":").collect::<Vec<_>>();
    text.push_str(&line(rule.iter().map(String::as_str).collect()));
    for row in rows {
        text.push_str(&line(row.iter().map(String::as_str).collect()));
    }
    text
}

pub fn submissions(rows: &[Row]) -> String {
    let of = |row: &Row, get: fn(&Figures) -> f64| median(&row.rounds.iter().map(get).collect::<Vec<_>>());
    let cells = rows.iter().map(|row| {
        let per_second = of(row, |f| f.per_second);
        let etcd = rows.iter().find(|other| other.clients == row.clients && other.system == System::Etcd);
        let ratio =
            etcd.map(|etcd| of(etcd, |f| f.per_second)).filter(|etcd| *etcd > 0.0).map(|etcd| per_second / etcd);
        vec![
            row.clients.to_string(),
            row.system.to_string(),
            format!("{per_second:.0}"),
            ratio.map_or_else(|| "-".to_owned(), |ratio| format!("{ratio:.2}")),
            format!("{:.2} / {:.2}", of(row, |f| f.p50_ms), of(row, |f| f.p99_ms)),
            format!("{:.0} + {:.0}", of(row, |f| f.servers_us), of(row, |f| f.clients_us)),
            row.rounds.iter().map(|f| f.errors).sum::<u64>().to_string(),
        ]
    });
    let header = ["clients", "", "writes/s", "to etcd", "p50 / p99 ms", "CPU us", "errors"];
    render(&header, &cells.collect::<Vec<_>>())
}

/// The time from submission to the start of the process.
pub fn started(figures: &StartLatency) -> String {
    let StartLatency { alone_ms, samples, p50_ms, p99_ms, max_ms } = figures;
    let times = [p50_ms, p99_ms, max_ms, alone_ms].map(|ms| format!("{ms:.2}"));
    let row = std::iter::once(samples.to_string()).chain(times).collect();
    render(&["jobs", "median ms", "p99 ms", "max ms", "started directly ms"], &[row])
}

pub fn noop(figures: &noop::Figures) -> String {
    let of = |rounds: &[Round], get: fn(&Round) -> f64| median(&rounds.iter().map(get).collect::<Vec<_>>());
    let alone = of(&figures.spawn, Round::slot_ms);
    let row = |name: &str, rounds: &[Round]| {
        let cpu = [0, 1, 2].map(|part| median(&rounds.iter().map(|round| round.cpu_us[part]).collect::<Vec<_>>()));
        let submitted = of(rounds, |round| round.submitted_per_second);
        let read = of(rounds, |round| round.read_seconds);
        vec![
            name.to_owned(),
            format!("{:.0}", of(rounds, |round| round.per_second)),
            format!("{:.2}", of(rounds, Round::slot_ms)),
            format!("{:.2}", of(rounds, Round::slot_ms) - alone),
            if submitted > 0.0 { format!("{submitted:.0}") } else { "-".to_owned() },
            if read > 0.0 { format!("{read:.2}") } else { "-".to_owned() },
            cpu.map(|cpu| format!("{cpu:.0}")).join(" + "),
        ]
    };
    let mut rows = vec![row("spawn and wait", &figures.spawn), row("hodei", &figures.hodei)];
    rows.extend((!figures.beside.is_empty()).then(|| row("other build", &figures.beside)));
    rows.extend((!figures.plain_user.is_empty()).then(|| row("plain user", &figures.plain_user)));
    rows.extend(figures.hyperqueue.iter().map(|rounds| row("hyperqueue", rounds)));
    render(&["", "jobs/s", "ms of a slot", "overhead ms", "submitted/s", "logs s", "CPU us"], &rows)
}

pub fn images(figures: &Images) -> String {
    let base = |peer: &[f64]| median(peer).max(f64::MIN_POSITIVE);
    let row = |name: &str, values: &[f64], peer: &[f64]| {
        let mut sorted = values.to_vec();
        sorted.sort_by(f64::total_cmp);
        let late = sorted.get(sorted.len() * 99 / 100).copied().unwrap_or(f64::NAN);
        let ratio = median(values) / base(peer);
        vec![name.to_owned(), format!("{:.0}", median(values)), format!("{late:.0}"), format!("{ratio:.2}")]
    };
    let rows = [
        row("docker run, to the process", &figures.docker_ms, &figures.docker_ms),
        row("job run --image, to the process", &figures.made_ms, &figures.docker_ms),
        row("job run, agent without provider, whole", &figures.plain_ms, &figures.plain_ms),
        row("job run, warm worker, whole", &figures.warm_ms, &figures.plain_ms),
    ];
    render(&["", "median ms", "p99 ms", "ratio"], &rows)
}

pub fn http(figures: &Http) -> String {
    let rate = |rounds: &[Figures]| median(&rounds.iter().map(|round| round.per_second).collect::<Vec<_>>());
    let (grpc, http) = (rate(&figures.grpc), rate(&figures.http));
    let both = |[median, late]: [f64; 2]| format!("{median:.1} ms, p99 {late:.1} ms");
    let rows = [
        ["submissions over gRPC", &format!("{grpc:.0}/s")],
        ["`POST /jobs`", &format!("{http:.0}/s, {:.0} % of that", http * 100.0 / grpc.max(1.0))],
        ["`GET /jobs`", &both(figures.page_ms)],
        ["a line at another node's client, after that of the agent's node", &both(figures.line_ms)],
        ["a whole log from another node, `batch=true`", &format!("{:.0} lines/s", figures.lines_per_second)],
    ];
    render(&["", ""], &rows.map(|row| row.map(str::to_owned).to_vec()))
}

/// Lines per second, compared with the first row.
pub fn rates(rates: &[(&str, f64)]) -> String {
    let row =
        |&(name, rate): &(&str, f64)| vec![name.to_owned(), format!("{rate:.0}"), format!("{:.2}", rate / rates[0].1)];
    render(&["way", "lines/s", "ratio"], &rates.iter().map(row).collect::<Vec<_>>())
}

/// Medians and 99th percentiles.
pub fn delays(delays: &[(&str, [f64; 2])]) -> String {
    let rows = delays
        .iter()
        .map(|&(name, [median, late])| vec![name.to_owned(), format!("{median:.1}"), format!("{late:.1}")]);
    render(&["delay", "median ms", "p99 ms"], &rows.collect::<Vec<_>>())
}

pub fn backup(figures: &backup::Figures) -> String {
    let submission = |rounds: &[Histogram<u64>]| {
        let [usual, late] = [0, 1].map(|at| median(&rounds.iter().map(|took| both(took)[at]).collect::<Vec<_>>()));
        let slowest: Vec<_> = rounds.iter().map(|took| millis(took.max())).collect();
        let each = slowest.iter().map(|ms| format!("{ms:.1}")).collect::<Vec<_>>().join(" ");
        format!("{usual:.1} ms, p99 {late:.1} ms, slowest {:.1} ms (in each round: {each})", median(&slowest))
    };
    let rows = [
        ["backup now", &format!("{:.1} s", median(&figures.backups))],
        ["a submission meanwhile", &submission(&figures.during)],
        ["a submission afterwards", &submission(&figures.after)],
        ["restore, to the first accepted job", &format!("{:.1} s", figures.restore.as_secs_f64())],
        ["of that, the node's start", &format!("{:.1} s", figures.start.as_secs_f64())],
    ];
    render(&["", ""], &rows.map(|row| row.map(str::to_owned).to_vec()))
}

/// The time from the leader's death to the next write.
pub fn failover(outages: &[Duration]) -> String {
    let ms: Vec<_> = outages.iter().map(|outage| outage.as_secs_f64() * 1000.0).collect();
    let worst = ms.iter().copied().fold(0.0, f64::max);
    let each = ms.iter().fold(String::new(), |mut text, ms| {
        write!(text, "{}{ms:.0}", if text.is_empty() { "" } else { " " }).expect("a String takes everything");
        text
    });
    let row = vec![ms.len().to_string(), format!("{:.0}", median(&ms)), format!("{worst:.0}"), each];
    render(&["kills", "median ms", "max ms", "each"], &[row])
}

#[cfg(test)]
mod tests {
    use super::render;

    #[test]
    fn columns_are_aligned() {
        let rows = [vec!["1".to_owned(), "12345".to_owned()], vec!["256".to_owned(), "9".to_owned()]];
        assert_eq!(
            render(&["n", "per s"], &rows),
            "|   n | per s |\n| --: | ----: |\n|   1 | 12345 |\n| 256 |     9 |\n"
        );
    }
}
