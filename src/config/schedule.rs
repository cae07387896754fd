//! A cron expression, evaluated in UTC so that all nodes agree on the times.

use std::str::FromStr;

use croner::Cron;
use jiff::Timestamp;
use jiff::civil::DateTime;
use jiff::tz::Offset;

/// A cron schedule in UTC. Its methods take and return seconds since the Unix epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule(Box<Cron>);

impl Schedule {
    /// Returns the first scheduled time after `second`.
    pub(crate) fn after(&self, second: u64) -> Option<u64> {
        to_second(self.0.find_next_occurrence(&to_utc(second)?, false).ok()?)
    }

    /// Returns the last scheduled time before `second`.
    pub fn before(&self, second: u64) -> Option<u64> {
        let time = self.0.find_previous_occurrence(&to_utc(second)?, false);
        to_second(time.ok()?)
    }
}

impl FromStr for Schedule {
    type Err = String;

    fn from_str(text: &str) -> Result<Schedule, String> {
        let wrong =
            |error| format!("must be a cron expression such as '0 3 * * *' or @daily ({error})");
        let schedule = Schedule(Box::new(text.parse().map_err(wrong)?));
        if schedule.after(0).is_some() {
            Ok(schedule)
        } else {
            Err("the schedule matches no date".to_owned())
        }
    }
}

/// Joins the fields of a cron expression, so that it needs no quotes in a configuration file.
pub(super) fn words(words: &[String], _previous: &str) -> Result<String, String> {
    Ok(words.join(" ").trim().to_owned())
}

fn to_utc(second: u64) -> Option<DateTime> {
    Some(Offset::UTC.to_datetime(Timestamp::from_second(second.try_into().ok()?).ok()?))
}

fn to_second(time: DateTime) -> Option<u64> {
    let timestamp = Offset::UTC.to_timestamp(time).ok()?;
    timestamp.as_second().try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_and_previous_backup_times_are_utc_and_exclude_the_given_time() {
        const DAY: u64 = 86_400;
        let nightly: Schedule = "0 3 * * *".parse().unwrap();
        let three = 20_000 * DAY + 3 * 3600;
        assert_eq!(
            (nightly.after(three - 1), nightly.after(three)),
            (Some(three), Some(three + DAY))
        );
        assert_eq!(
            (nightly.before(three + 1), nightly.before(three)),
            (Some(three), Some(three - DAY))
        );
        assert_eq!(
            "@hourly".parse::<Schedule>().unwrap().after(three),
            Some(three + 3600)
        );
        assert_eq!(nightly.after(u64::MAX), None);
    }
}
