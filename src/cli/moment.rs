//! The moments of `redynamo restore --at` and `--before`.

use std::io;

use jiff::civil::DateTime;
use jiff::tz::Offset;
use jiff::{SignedDuration, Timestamp};

use super::client::{NodeClient, field, int, items, text};
use super::output::eprint_line;
use redynamo_commands::core::operator::LATEST_MOMENT;
use redynamo_config::parse_duration;
use redynamo_node::moment_text;

/// An event is dated by the clock of its node, which may be slightly ahead of the archive's.
const EVENT_MARGIN_MS: u64 = 100;
const EVENTS_SEARCHED: &str = "1000";

/// Parses a time as people write it, and returns it in milliseconds since the Unix epoch.
pub(super) fn parse_time(written: &str, now: Timestamp) -> io::Result<u64> {
    let text = written.trim().to_ascii_uppercase();
    let text = text
        .strip_suffix("UTC")
        .map_or(text.clone(), |it| format!("{}Z", it.trim_end()));
    if text == "LATEST" {
        return Ok(LATEST_MOMENT);
    }
    let ago = text.strip_suffix("AGO").and_then(parse_duration);
    let ago = ago.and_then(|it| now.checked_sub(SignedDuration::try_from(it).ok()?).ok());
    let time = ago
        .or_else(|| text.parse().ok())
        .or_else(|| latest_time_of_day(&text, now));
    if let Some(ms) = time.and_then(|it| u64::try_from(it.as_millisecond()).ok()) {
        return Ok(ms);
    }
    // Guessing the zone could restore a state that is hours off.
    let lacks_zone =
        text.parse::<DateTime>().is_ok() || latest_time_of_day(&format!("{text}Z"), now).is_some();
    Err(io::Error::other(if lacks_zone {
        format!(
            "'{written}' needs a time zone: add Z for UTC, which 'redynamo events' shows, or an offset such as +01:00"
        )
    } else {
        format!(
            "'{written}' is no time: write 2027-01-04T14:02:00Z, 14:02+01:00, '5m ago' or latest"
        )
    }))
}

/// Returns the last time up to `now` at which clocks showed a time of day such as `14:02+01:00`.
fn latest_time_of_day(text: &str, now: Timestamp) -> Option<Timestamp> {
    let today = Offset::UTC.to_datetime(now).date();
    let days = [
        today.tomorrow().ok()?,
        today,
        today.yesterday().ok()?,
        today.yesterday().ok()?.yesterday().ok()?,
    ];
    let times = days
        .into_iter()
        .filter_map(|day| format!("{day}T{text}").parse().ok());
    times.filter(|it| text.contains(':') && *it <= now).max()
}

/// Returns a time just before the latest event that is of the kind `what`, or else has it in its text.
pub(super) fn time_before_event(client: &mut NodeClient, what: &str) -> io::Result<u64> {
    let history = client.ask(&["DYNAMO.EVENTS", EVENTS_SEARCHED])?;
    let (events, what) = (items(field(&history, "events")), what.to_lowercase());
    let of_kind = events.iter().rfind(|it| text(field(it, "kind")) == what);
    let event = of_kind.or(events
        .iter()
        .rfind(|it| text(field(it, "text")).to_lowercase().contains(&what)));
    let at_ms = event.and_then(|it| u64::try_from(int(field(it, "at-ms"))?).ok());
    let (Some(event), Some(at_ms)) = (event, at_ms) else {
        return Err(io::Error::other(format!(
            "'redynamo events' shows no event '{what}'"
        )));
    };
    for why in items(field(&history, "missing")) {
        eprint_line(format!(
            "{}: a later event may be known only there",
            text(why)
        ));
    }
    eprint_line(format!(
        "Before {} at {}",
        text(field(event, "text")),
        moment_text(at_ms)
    ));
    Ok(at_ms.saturating_sub(EVENT_MARGIN_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_is_read_as_people_write_it_and_never_in_a_guessed_zone() {
        let now = "2027-01-04T14:05:00Z".parse().unwrap();
        let read = |text| {
            parse_time(text, now)
                .map(moment_text)
                .map_err(|it| it.to_string())
        };
        for text in [
            "2027-01-04T14:02:00Z",
            " 2027-01-04 14:02 utc",
            "2027-01-04t15:02:00.000+01:00",
            "14:02z",
            "09:02:00-05:00",
            "02:02+12:00",
            "3m ago",
            "180 seconds AGO",
        ] {
            assert_eq!(
                read(text).as_deref(),
                Ok("2027-01-04T14:02:00.000Z"),
                "{text}"
            );
        }
        assert_eq!(read("14:06Z").as_deref(), Ok("2027-01-03T14:06:00.000Z"));
        for text in ["14:02", "2027-01-04 14:02:00", "2027-01-04"] {
            assert!(
                read(text).unwrap_err().contains("needs a time zone"),
                "{text}"
            );
        }
        for text in ["", "ago", "3 ago", "14Z", "1799071320", "1900-01-01T00:00Z"] {
            assert!(read(text).unwrap_err().contains("is no time"), "{text}");
        }
    }
}
