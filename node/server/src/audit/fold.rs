//! Keeps submissions, uploads and refused requests from filling the disk. There can be thousands a second, and each job
//! records its submitter anyway. After [`MAX_UNFOLDED_LINES`] lines in a minute with the same caller, endpoint and
//! result, the rest of that minute is folded into one line with a count.

use std::collections::HashMap;

use super::line::{Actor, Endpoint, Line};

/// How many lines each caller gets in a minute before they are folded.
pub const MAX_UNFOLDED_LINES: u32 = 10;
/// The maximum number of callers tracked in a minute. Further callers share one anonymous entry.
const MAX_CALLERS: usize = 10_000;

/// Counts one minute's foldable lines by caller, endpoint and result.
#[derive(Debug, Default)]
pub struct Fold(HashMap<(Actor, Endpoint, String), LineGroup>);

#[derive(Debug, Default)]
struct LineGroup {
    lines: u32,
    folded: Option<Line>,
}

impl Fold {
    /// Counts a line. Returns it if it must be written now, and `None` if it was folded into the minute's summary line.
    pub fn add(&mut self, mut line: Line) -> Option<Line> {
        if !line.is_foldable {
            return Some(line);
        }

        let mut key = (line.actor, line.endpoint, line.result.clone());
        let has_too_many_callers = self.0.len() >= MAX_CALLERS && !self.0.contains_key(&key);
        if has_too_many_callers {
            line.actor = Actor::default();
            key.0 = line.actor;
        }

        let group = self.0.entry(key).or_default();
        if group.lines < MAX_UNFOLDED_LINES {
            group.lines += 1;
            return Some(line);
        }

        match &mut group.folded {
            Some(folded) => {
                folded.requests += line.requests;
                folded.submitted += line.submitted;
            }
            None => group.folded = Some(Line { object: None, ..line }),
        }
        None
    }

    /// Ends the minute and returns its folded lines.
    pub fn end(&mut self) -> Vec<Line> {
        let mut folded: Vec<_> = self.0.drain().filter_map(|(_, group)| group.folded).collect();
        folded.sort_by_key(|line| line.at_ms);
        folded
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use super::*;

    const SUBMIT: Endpoint = Endpoint::Rpc("/hodei.v1.JobExecutionService/QueueJob");

    fn line(last: u8, many: bool) -> Line {
        let from = Some(IpAddr::V4(Ipv4Addr::new(10, 0, 0, last)));
        let on = Some("x".to_owned());
        Line { object: on, submitted: 1, is_foldable: many, ..Line::new(Actor { from, ..Actor::default() }, SUBMIT) }
    }

    #[test]
    fn a_minute_has_ten_lines_of_a_caller_and_one_for_the_rest() {
        let mut fold = Fold::default();
        let written = (0..1_000).filter_map(|_| fold.add(line(1, true))).count();
        assert_eq!(written, 10);
        assert!(fold.add(line(2, true)).is_some(), "another caller has lines of its own");
        let rest = fold.end();
        assert_eq!(rest.len(), 1);
        assert_eq!((rest[0].requests, rest[0].submitted, &rest[0].object), (990, 990, &None));
        assert!(fold.add(line(1, true)).is_some(), "the next minute begins anew");
    }

    #[test]
    fn other_changes_are_never_folded() {
        let mut fold = Fold::default();
        assert_eq!((0..1_000).filter_map(|_| fold.add(line(1, false))).count(), 1_000);
        assert!(fold.end().is_empty());
    }

    #[test]
    fn very_many_callers_share_their_lines() {
        let mut fold = Fold::default();
        for caller in 0..MAX_CALLERS + 100 {
            let [.., a, b, c] = u32::try_from(caller).unwrap().to_be_bytes();
            let from = Some(IpAddr::V4(Ipv4Addr::new(10, a, b, c)));
            fold.add(Line { is_foldable: true, ..Line::new(Actor { from, ..Actor::default() }, SUBMIT) });
        }
        assert_eq!(fold.0.len(), MAX_CALLERS + 1);
        assert_eq!(fold.end().iter().map(|line| line.requests).sum::<u64>(), 90);
    }
}
