//! The functions of expressions that take or give Unix time in seconds. All use UTC, and give null for what is no time.

use bytes::Bytes;
use jiff::civil::Date;
use jiff::fmt::strtime::{BrokenDownTime, Config, PosixCustom};
use jiff::tz::{Offset, TimeZone};
use jiff::{Timestamp, ZonedDateTime};

use super::datum::Datum;

const DAY_SECONDS: i64 = 86_400;
/// Redis gives null for a longer text.
const MAX_FORMATTED_BYTES: usize = 1_023;

fn timestamp_of(seconds: f64) -> Option<Timestamp> {
    Timestamp::from_second(seconds.is_finite().then_some(seconds as i64)?).ok()
}

/// Rounds a time down, or gives its place in the calendar. As in C, only the days of a month count from 1.
pub(super) fn part_of_time(function: &str, time: &Datum) -> Datum {
    let Some(time) = time.number().filter(|it| *it >= 0.0).and_then(timestamp_of) else {
        return Datum::Null;
    };
    let (seconds, date) = (time.as_second(), Offset::UTC.to_datetime(time).date());
    let rounded = |unit| seconds - seconds % unit;
    let part: i64 = match function {
        "minute" => rounded(60),
        "hour" => rounded(3_600),
        "day" => rounded(DAY_SECONDS),
        "month" => rounded(DAY_SECONDS) - i64::from(date.day() - 1) * DAY_SECONDS,
        "dayofweek" => date.weekday().to_sunday_zero_offset().into(),
        "dayofmonth" => date.day().into(),
        "dayofyear" => (date.day_of_year() - 1).into(),
        "monthofyear" => (date.month() - 1).into(),
        _ => date.year().into(),
    };
    Datum::Number(part as f64)
}

/// Formats like C's `strftime`.
pub(super) fn format_time(time: &Datum, pattern: Bytes) -> Datum {
    let format = || {
        let time = BrokenDownTime::from(&ZonedDateTime::new(
            timestamp_of(time.number()?)?,
            TimeZone::UTC,
        ));
        let config = Config::new().custom(PosixCustom::new()).lenient(true);
        let text = time
            .to_string_with_config(
                &config,
                pattern
                    .get(..)
                    .filter(|it| it.len() <= 4 * MAX_FORMATTED_BYTES)?,
            )
            .ok()?;
        (1..=MAX_FORMATTED_BYTES)
            .contains(&text.len())
            .then(|| Datum::Text(text.into()))
    };
    format().unwrap_or(Datum::Null)
}

/// Parses like C's `strptime`: text may be left over, an offset is ignored, and the parts that are not given count from the day
/// before 1900.
pub(super) fn parse_time(text: &[u8], pattern: &[u8]) -> Datum {
    let parse = || {
        let (parts, _) = BrokenDownTime::parse_prefix(pattern, text).ok()?;
        if let Some(time) = parts.timestamp() {
            return Some(time.as_second());
        }
        let month = Date::new(parts.year().unwrap_or(1900), parts.month().unwrap_or(1), 1).ok()?;
        let day = parts
            .day()
            .map(i64::from)
            .or(parts.day_of_year().map(i64::from));
        let [hour, minute, second] =
            [parts.hour(), parts.minute(), parts.second()].map(|it| i64::from(it.unwrap_or(0)));
        let start = Offset::UTC.to_timestamp(month.into()).ok()?.as_second();
        Some(start + (day.unwrap_or(0) - 1) * DAY_SECONDS + hour * 3_600 + minute * 60 + second)
    };
    parse().map_or(Datum::Null, |it| Datum::Number(it as f64))
}
