//! Seeded lines: lines of output that show by themselves whether they are intact and in the right place.
//!
//! `<job> <attempt> <stream> <number> <filler> <CRC-32C of everything before the last space, 8 hex digits>`
//!
//! Witnessed jobs print [`Lines`]. Readers pass what they get to a [`PartBuilder`], which combines consecutive lines
//! into one [`LogPart`] for the history.

use crate::history::{LogPart, Part};

/// The lines that an attempt prints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lines {
    /// The job's id, or another name that no other output has.
    pub job: String,
    /// The number of the attempt, from 1.
    pub attempt: u32,
}

impl Lines {
    /// Line `number` of a stream (1 stdout, 2 stderr), without a newline. The filler has 0 to 47 bytes.
    pub fn line(&self, stream: u32, number: u64) -> String {
        let Self { job, attempt } = self;
        let seed = crc32c::crc32c(format!("{job} {attempt} {stream} {number}").as_bytes());
        let filler: String = format!("{seed:08x}").chars().cycle().take(seed as usize % 48).collect();
        let text = format!("{job} {attempt} {stream} {number} {filler}");
        format!("{text} {:08x}", crc32c::crc32c(text.as_bytes()))
    }

    /// The number of a line, if it is an intact line of this attempt and stream.
    pub fn number(&self, stream: u32, line: &[u8]) -> Option<u64> {
        let line = std::str::from_utf8(line).ok()?.trim_end_matches('\n');
        let mut fields = line.split(' ').skip(3);
        let number = fields.next()?.parse().ok()?;
        (line == self.line(stream, number)).then_some(number)
    }
}

/// An entry of a log, as a node sends it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entry<'a> {
    /// A line of output: its stream and its bytes.
    Line(u32, &'a [u8]),
    /// A gap record, with the number of lost lines.
    Gap(u64),
}

/// Combines consecutive lines into parts.
#[derive(Debug)]
pub struct PartBuilder {
    lines: Lines,
    open: Option<LogPart>,
}

impl PartBuilder {
    pub fn new(lines: Lines) -> Self {
        Self { lines, open: None }
    }

    /// Adds the next entry. Returns the part so far if the entry does not continue it.
    pub fn push(&mut self, sequence: u64, entry: &Entry<'_>) -> Option<LogPart> {
        let attempt = self.lines.attempt;
        let part = match *entry {
            Entry::Gap(lost) => Part::Gap { lost },
            Entry::Line(stream, bytes) => match self.lines.number(stream, bytes) {
                Some(first) => Part::Lines { stream, first, count: 1 },
                None if bytes.starts_with(b"hodei: frozen") || bytes.starts_with(b"hodei: thawed") => Part::Remark,
                None => Part::Damaged { text: String::from_utf8_lossy(&bytes[..bytes.len().min(200)]).into_owned() },
            },
        };
        if let Some(LogPart { sequence: from, part: Part::Lines { stream, first, count }, .. }) = &mut self.open
            && part == (Part::Lines { stream: *stream, first: *first + *count, count: 1 })
            && sequence == *from + *count
        {
            *count += 1;
            return None;
        }
        self.open.replace(LogPart { attempt, sequence, part })
    }

    /// Returns the last part. A reader whose stream breaks calls this, too, and goes on with a new part.
    pub fn finish(&mut self) -> Option<LogPart> {
        self.open.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines() -> Lines {
        Lines { job: "j".to_owned(), attempt: 2 }
    }

    #[test]
    fn a_line_is_recognized_only_intact_and_in_its_own_attempt_and_stream() {
        let line = lines().line(1, 7);
        assert_eq!(lines().number(1, line.as_bytes()), Some(7));
        assert_eq!(lines().number(1, format!("{line}\n").as_bytes()), Some(7));
        assert_eq!(lines().number(2, line.as_bytes()), None);
        assert_eq!(Lines { attempt: 1, ..lines() }.number(1, line.as_bytes()), None);
        for at in 0..line.len() {
            let mut bytes = line.clone().into_bytes();
            bytes[at] ^= 1;
            assert_eq!(lines().number(1, &bytes), None, "bit of byte {at}");
            assert_eq!(lines().number(1, &line.as_bytes()[..at]), None, "cut at {at}");
        }
    }

    #[test]
    fn a_part_ends_where_the_next_entry_does_not_continue_it() {
        let mut builder = PartBuilder::new(lines());
        let text: Vec<_> = (0..6).map(|number| lines().line(1, number)).collect();
        let entry = [(1, 0), (2, 1), (3, 2), (4, 4), (6, 5)];
        let mut parts: Vec<_> = entry
            .iter()
            .filter_map(|&(at, number)| builder.push(at, &Entry::Line(1, text[number].as_bytes())))
            .collect();
        parts.extend(builder.push(7, &Entry::Gap(3)));
        parts.extend(builder.push(8, &Entry::Line(1, b"noise")));
        parts.extend(builder.finish());
        let lines = |first, count| Part::Lines { stream: 1, first, count };
        let expected = [
            (1, lines(0, 3)),
            (4, lines(4, 1)),
            (6, lines(5, 1)),
            (7, Part::Gap { lost: 3 }),
            (8, Part::Damaged { text: "noise".to_owned() }),
        ];
        assert_eq!(parts, expected.map(|(sequence, part)| LogPart { attempt: 2, sequence, part }));
    }
}
