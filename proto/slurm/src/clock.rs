//! Points in time and durations, as Slurm's commands print them. A point in time is in Unix seconds.

/// A local date and time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CivilTime {
    pub year: i32,
    /// 1 to 12.
    pub month: u8,
    /// 1 to 31.
    pub day: u8,
    pub hour: u8,
    pub minute: u8,
    pub second: u8,
}

/// The current time, and the caller's time zone.
#[derive(Clone, Copy)]
pub struct Clock<'a> {
    pub now: i64,
    local: &'a dyn Fn(i64) -> CivilTime,
    notation: Option<&'a dyn Fn(i64) -> String>,
}

impl<'a> Clock<'a> {
    pub fn new(now: i64, local: &'a dyn Fn(i64) -> CivilTime) -> Self {
        Self { now, local, notation: None }
    }

    /// Prints times in another notation, as `SLURM_TIME_FORMAT` asks.
    #[must_use]
    pub fn with_notation(self, notation: &'a dyn Fn(i64) -> String) -> Self {
        Self { notation: Some(notation), ..self }
    }

    pub fn local(&self, time: i64) -> CivilTime {
        (self.local)(time)
    }

    /// Formats a time as `2026-12-31T09:05:00`. Returns `absent` if there is no time.
    pub fn show(&self, time: Option<i64>, absent: &str) -> String {
        let Some(time) = time else { return absent.to_owned() };
        if let Some(notation) = self.notation {
            return notation(time);
        }
        let CivilTime { year, month, day, hour, minute, second } = self.local(time);
        format!("{year}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}")
    }

    /// The line above a long listing: `Thu Dec 31 09:05:00 2026`.
    pub fn heading(&self) -> String {
        const DAYS: [&str; 7] = ["Thu", "Fri", "Sat", "Sun", "Mon", "Tue", "Wed"];
        const MONTHS: [&str; 12] = ["Jan", "Feb", "Mar", "Apr", "May", "Jun", "Jul", "Aug", "Sep", "Oct", "Nov", "Dec"];

        let civil = self.local(self.now);
        let CivilTime { year, month, day, hour, minute, second } = civil;
        let weekday = DAYS[civil.days().rem_euclid(7) as usize];
        let month = MONTHS[usize::from(month.clamp(1, 12)) - 1];
        format!("{weekday} {month} {day:02} {hour:02}:{minute:02}:{second:02} {year}\n")
    }
}

impl CivilTime {
    /// Days since 1970-01-01.
    fn days(self) -> i64 {
        // Count years from March, so that the leap day is the last day of a year.
        let year = i64::from(self.year) - i64::from(self.month <= 2);
        let month = (i64::from(self.month) + 9) % 12;
        let leap_days = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
        year * 365 + leap_days + (153 * month + 2) / 5 + i64::from(self.day) - 719_469
    }
}

/// `00:01:05` or `2-00:01:05`, as in `sacct` and `scontrol`.
pub fn duration(seconds: u64) -> String {
    let clock = format!("{:02}:{:02}:{:02}", seconds / 3_600 % 24, seconds / 60 % 60, seconds % 60);
    match seconds / 86_400 {
        0 => clock,
        days => format!("{days}-{clock}"),
    }
}

/// `1:05`, `3:01:05` or `2-00:01:05`, as in `squeue` and `sinfo`.
pub fn short_duration(seconds: u64) -> String {
    match seconds {
        ..3_600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{}:{:02}:{:02}", seconds / 3_600, seconds / 60 % 60, seconds % 60),
        _ => duration(seconds),
    }
}

/// A time zone for tests. It is one hour ahead of UTC and supports only January 1970.
#[cfg(test)]
pub(crate) fn test_zone(time: i64) -> CivilTime {
    let time = time + 3_600;
    let part = |unit: i64, count: i64| (time / unit % count) as u8;
    CivilTime {
        year: 1970,
        month: 1,
        day: part(86_400, 31) + 1,
        hour: part(3_600, 24),
        minute: part(60, 60),
        second: part(1, 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_shown_and_read_in_the_local_zone() {
        let clock = Clock::new(90_061, &test_zone);
        assert_eq!(clock.show(Some(clock.now), "N/A"), "1970-01-02T02:01:01");
        assert_eq!(clock.heading(), "Fri Jan 02 02:01:01 1970\n");
        assert_eq!(CivilTime { year: 2024, month: 3, day: 1, ..CivilTime::default() }.days(), 19_783);
    }

    #[test]
    fn durations_grow_by_their_units() {
        assert_eq!([0, 65, 3_600, 90_061].map(short_duration), ["0:00", "1:05", "1:00:00", "1-01:01:01"]);
        assert_eq!([65, 90_061].map(duration), ["00:01:05", "1-01:01:01"]);
    }
}
