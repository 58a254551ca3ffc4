//! Points in time as people type them.

use anyhow::{Context as _, anyhow, ensure};
use jiff::civil::{Date, DateTime, Time};
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, Zoned};

const EXAMPLES: &str = "write it as \"2027-01-31 14:30\", \"yesterday 9:00\" or \"2h ago\", and add a zone \
    such as UTC, Europe/Berlin or +01:00 unless it is this machine's";
/// Spellings of a time of day, for `strptime`.
const CLOCKS: [&str; 5] = ["%H:%M:%S%.f", "%H:%M", "%I:%M:%S%p", "%I:%M%p", "%I%p"];

/// Parses a time that has passed. One without a zone is in that of `now`.
pub(super) fn parse(text: &str, now: &Zoned) -> anyhow::Result<Zoned> {
    let without_commas = text.replace(',', " ");
    let mut words = Vec::from_iter(without_commas.split_whitespace());
    let zone = take_zone(&mut words);
    let now = zone.map_or_else(|| now.clone(), |zone| now.with_time_zone(zone));
    let words = words.join(" ").to_lowercase();
    let moment = if let Ok(exact) = words.parse::<Timestamp>() {
        exact.to_zoned(now.time_zone().clone())
    } else if let Some(local) = local_time(&words, now.date()) {
        let candidates = now.time_zone().to_ambiguous_zoned(local);
        let why = "the clocks were changed then, so add the offset from UTC, such as +01:00";
        candidates.unambiguous().map_err(|_| anyhow!("{text:?} is not one moment: {why}"))?
    } else {
        let span = if words == "now" {
            Some(Span::new())
        } else {
            words.parse::<Span>().ok().filter(|_| words.ends_with("ago"))
        };
        let earlier = span.and_then(|span| now.checked_add(span).ok());
        earlier.with_context(|| format!("{text:?} is no time: {EXAMPLES}"))?
    };
    ensure!(moment <= now, "{} is in the future: it is now {}", spell(&moment), spell(&now));
    Ok(moment)
}

/// Spells a time to the second, with its offset from UTC.
pub(super) fn spell(moment: &Zoned) -> String {
    moment.strftime("%F %T %:z").to_string()
}

/// Removes the zone from the end of a time. An offset comes before a name beside it, as Go and a plan print
/// both.
fn take_zone(words: &mut Vec<&str>) -> Option<TimeZone> {
    let offset = |word: &str| {
        DateTimeParser::new().parse_time_zone(word).ok().filter(|_| word.starts_with(['+', '-']))
    };
    let (count, zone) = match words[..] {
        [_, .., "UTC" | "GMT", last] if offset(last).is_some() => (2, offset(last)),
        [_, .., number, name] if offset(number).is_some() && !name.contains(char::is_numeric) => {
            (2, offset(number))
        }
        [_, .., last] => (1, offset(last).or_else(|| zone_of(last))),
        _ => return None,
    };
    zone.inspect(|_| words.truncate(words.len() - count))
}

/// Looks a zone up by its name. An abbreviation such as EST is none, because it does not follow the seasons.
fn zone_of(name: &str) -> Option<TimeZone> {
    if ["utc", "gmt", "z"].contains(&name.to_lowercase().as_str()) {
        return Some(TimeZone::UTC);
    }
    basalt_plan::schedule::time_zone(name).filter(|_| name.contains('/'))
}

/// Parses a day, a time of today, or both. A day alone stands for its beginning.
fn local_time(words: &str, today: Date) -> Option<DateTime> {
    let (first, rest) = words.split_once(' ').unwrap_or((words, ""));
    let (day, clock) = match first {
        "today" => (today, rest),
        "yesterday" => (today.yesterday().ok()?, rest),
        _ => first
            .parse::<Date>()
            .ok()
            .filter(|_| first.len() == "YYYY-MM-DD".len())
            .map_or((today, words), |day| (day, rest)),
    };
    if clock.is_empty() && !words.is_empty() {
        return Some(day.into());
    }
    let clock = clock.trim_start_matches("at ").replace(' ', "").replace("noon", "12:00");
    let time = CLOCKS.iter().find_map(|spelling| Time::strptime(spelling, &clock).ok());
    time.map(|time| day.to_datetime(time)).or_else(|| words.parse().ok().filter(|_| !words.contains('[')))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> anyhow::Result<String> {
        let now: Timestamp = "2026-11-03T16:00+01:00".parse().unwrap();
        parse(text, &now.to_zoned(zone_of("Europe/Berlin").unwrap())).map(|it| spell(&it))
    }

    #[test]
    fn times_are_taken_as_people_type_them() {
        for (text, expected) in [
            ("2026-11-02 14:30", "2026-11-02 14:30:00 +01:00"),
            (" 2026-11-02T14:30:05 ", "2026-11-02 14:30:05 +01:00"),
            ("2026-11-02T14:30:05Z", "2026-11-02 15:30:05 +01:00"),
            ("2026-11-02 14:30:05.123 UTC", "2026-11-02 14:30:05 +00:00"),
            ("2026-11-02 14:30:05 -0500 EST", "2026-11-02 14:30:05 -05:00"),
            ("2026-11-02 14:30:05 +01:00", "2026-11-02 14:30:05 +01:00"),
            ("2026-07-02 9:30 america/new_york", "2026-07-02 09:30:00 -04:00"),
            ("2026-07-02", "2026-07-02 00:00:00 +02:00"),
            ("Yesterday at 3 PM", "2026-11-02 15:00:00 +01:00"),
            ("yesterday", "2026-11-02 00:00:00 +01:00"),
            ("today 9:15am", "2026-11-03 09:15:00 +01:00"),
            ("14:30:00", "2026-11-03 14:30:00 +01:00"),
            ("2h ago", "2026-11-03 14:00:00 +01:00"),
            ("1 day 30 minutes ago", "2026-11-02 15:30:00 +01:00"),
            ("90m ago", "2026-11-03 14:30:00 +01:00"),
            ("yesterday, noon", "2026-11-02 12:00:00 +01:00"),
            ("2026-07-02 14:30:00 +0200 CEST", "2026-07-02 14:30:00 +02:00"),
            ("2026-07-02 14:30:00 -04:00 (America/New_York)", "2026-07-02 14:30:00 -04:00"),
            ("2026-07-02 14:30 UTC +01:00", "2026-07-02 14:30:00 +01:00"),
            ("2026-11-02\u{a0}2:30\u{202f}PM\r\n", "2026-11-02 14:30:00 +01:00"),
            ("now", "2026-11-03 16:00:00 +01:00"),
        ] {
            assert_eq!(parsed(text).unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn a_time_that_is_unclear_is_refused_with_its_cause() {
        for (text, cause) in [
            ("", "is no time"),
            ("02/11/2026", "is no time"),
            ("2026-02-30 10:00", "is no time"),
            ("2026-07-02 14:30 CEST", "is no time"),
            ("2026-07-02 14:30 EST", "is no time"),
            ("2026-07-02T14:30:00[America/New_York]", "is no time"),
            ("26-07-02", "is no time"),
            ("14h", "is no time"),
            ("99999 years ago", "is no time"),
            ("2026-10-25 02:30", "clocks were changed"),
            ("2026-03-29 02:30", "clocks were changed"),
            ("17:00", "in the future"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.contains(cause), "{text}: {error}");
        }
    }
}
