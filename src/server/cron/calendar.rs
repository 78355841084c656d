//! Computes when a schedule occurs. croner matches expressions in civil time, and this file maps the matches to instants,
//! handling daylight saving as Debian's cron does.

use std::sync::LazyLock;

use chrono::{DateTime, NaiveDateTime};
use croner::Cron;
use croner::parser::{CronParser, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, Offset, TimeZone, TimeZoneDatabase};
use wharf_base::input::quote;
use wharf_base::types::Wall;
use wharf_machine::command::Schedule;

/// Bundled, so that all nodes of a release agree, whatever their hosts have installed.
static ZONES: LazyLock<TimeZoneDatabase> = LazyLock::new(TimeZoneDatabase::bundled);
/// The most occurrences, or offset changes of a time zone, that one search examines.
const MAX_STEPS: u64 = 200;
const SYNTAX: &str = "The fields are minute (0-59), hour (0-23), day of month (1-31), month (1-12 or JAN-DEC) and day of \
    week (0-7 or SUN-SAT), with ascending ranges. The shortcuts are @hourly, @daily, @weekly, @monthly and @yearly. For an \
    interval, use `every`";

pub enum Calendar {
    Every(u64),
    /// `is_fixed`: neither the minute nor the hour starts with `*`.
    Cron {
        cron: Box<Cron>,
        zone: TimeZone,
        is_fixed: bool,
    },
}

fn zone(name: &str) -> Result<TimeZone, String> {
    let zone =
        if name.is_empty() { Some(TimeZone::UTC) } else { ZONES.get(name).ok().filter(|zone| !zone.is_unknown()) };
    zone.ok_or_else(|| format!("{} is not an IANA time zone such as `Europe/Berlin`", quote(name)))
}

/// The canonical spelling. Empty for UTC.
pub fn zone_name(name: &str) -> Result<String, String> {
    Ok(zone(name.trim())?.iana_name().filter(|name| *name != "UTC").unwrap_or_default().to_owned())
}

/// RFC 3339 in UTC, with a fraction only if there is one.
pub fn format(time: Wall) -> String {
    Timestamp::from_millisecond(time.0 as i64).unwrap_or(Timestamp::MAX).to_string()
}

impl Calendar {
    pub fn of(schedule: &Schedule) -> Result<Self, String> {
        match schedule.every_ms {
            0 => Self::cron(&schedule.cron, &schedule.time_zone),
            every => Ok(Self::Every(every)),
        }
    }

    pub fn cron(expression: &str, time_zone: &str) -> Result<Self, String> {
        let expression = match expression.to_ascii_lowercase().as_str() {
            "@hourly" => "0 * * * *",
            "@midnight" => "@daily",
            _ => expression,
        };
        let fields: Vec<&str> = expression.split_whitespace().collect();
        if fields.len() != 5 && !expression.starts_with('@') {
            let expected = "minute, hour, day of month, month and day of week, as in `0 9 * * MON-FRI`";
            return Err(format!("{} has {} fields, but needs 5: {expected}", quote(expression), fields.len()));
        }
        let has_star =
            |indexes: [usize; 2]| indexes.iter().any(|at| fields.get(*at).is_some_and(|field| field.starts_with('*')));
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).sloppy_ranges(true);
        let cron = parser.dom_and_dow(has_star([2, 4])).build().parse(expression);
        let cron = cron.map_err(|_| format!("{} is not a valid cron expression. {SYNTAX}", quote(expression)))?;
        Ok(Self::Cron { cron: Box::new(cron), zone: zone(time_zone)?, is_fixed: !has_star([0, 1]) })
    }

    /// The first occurrence after a time.
    pub fn next(&self, after: Wall) -> Option<Wall> {
        let second = (after.0 / 1000) as i64;
        let next = match self {
            Self::Every(every) => return (after.0 / every + 1).checked_mul(*every).map(Wall),
            Self::Cron { cron, zone, is_fixed: true } => next_fixed(cron, zone, second),
            Self::Cron { cron, zone, is_fixed: false } => next_wildcard(cron, zone, second),
        };
        next.map(|second| Wall(second as u64 * 1000))
    }

    /// The number of occurrences after `from` and up to `until`, the last of them, and the one after that. It may stop early.
    pub fn between(&self, from: Wall, until: Wall) -> (u64, Option<Wall>, Option<Wall>) {
        if let Self::Every(every) = self {
            let count = (until.0 / every).saturating_sub(from.0 / every);
            return (count, (count > 0).then_some(Wall(until.0 / every * every)), self.next(until.max(from)));
        }
        let (mut count, mut latest, mut next) = (0, None, self.next(from));
        while let Some(time) = next.filter(|time| *time <= until && count < MAX_STEPS) {
            (count, latest, next) = (count + 1, next, self.next(time));
        }
        (count, latest, next)
    }
}

/// The next match after a civil time. Both count seconds as if the zone were UTC.
fn next_civil(cron: &Cron, after: i64) -> Option<i64> {
    let after: NaiveDateTime = DateTime::from_timestamp(after, 0)?.naive_utc();
    Some(cron.find_next_occurrence(&after, false).ok()?.and_utc().timestamp())
}

fn offset_at(zone: &TimeZone, second: i64) -> Option<i64> {
    Some(zone.to_offset(Timestamp::from_second(second).ok()?).seconds().into())
}

fn next_change(zone: &TimeZone, after: i64) -> Option<i64> {
    Some(zone.following(Timestamp::from_second(after).ok()?).next()?.timestamp().as_second())
}

/// A skipped time runs when the clock jumps, and a repeated time runs the first time.
fn next_fixed(cron: &Cron, zone: &TimeZone, after: i64) -> Option<i64> {
    let matches =
        std::iter::successors(Some(after + offset_at(zone, after)?), |civil| next_civil(cron, *civil)).skip(1);
    let mut instants = matches.map_while(|civil| {
        let minus = |offset: Offset| civil - i64::from(offset.seconds());
        match zone.to_ambiguous_timestamp(Offset::UTC.to_datetime(Timestamp::from_second(civil).ok()?)).offset() {
            AmbiguousOffset::Unambiguous { offset } | AmbiguousOffset::Fold { before: offset, .. } => {
                Some(minus(offset))
            }
            AmbiguousOffset::Gap { after, .. } => next_change(zone, minus(after)),
        }
    });
    instants.find(|instant| *instant > after)
}

/// Matches the local clock: never in a skipped hour, and twice in a repeated one.
fn next_wildcard(cron: &Cron, zone: &TimeZone, after: i64) -> Option<i64> {
    let mut from = after + 1;
    for _ in 0..MAX_STEPS {
        let offset = offset_at(zone, from)?;
        let instant = next_civil(cron, from - 1 + offset)? - offset;
        match next_change(zone, from).filter(|change| *change <= instant) {
            Some(change) => from = change,
            None => return Some(instant),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(expression: &str, zone: &str, after: &str, count: usize) -> String {
        let calendar = Calendar::cron(expression, zone).unwrap();
        let after = Wall(after.parse::<Timestamp>().unwrap().as_millisecond() as u64);
        let times = std::iter::successors(Some(after), |after| calendar.next(*after)).skip(1).take(count);
        times.map(|time| format(time)[5..16].to_owned()).collect::<Vec<_>>().join(" ")
    }

    /// Berlin skips 02:00 to 03:00 at 01:00 UTC on 28 March 2027, and repeats that hour from 01:00 UTC on 31 October.
    #[test]
    fn daylight_saving_is_handled_as_by_debian() {
        let (spring, autumn) = ("2027-03-27T23:50:00Z", "2027-10-30T23:50:00Z");
        for (expression, after, expected) in [
            ("30 2 * * *", spring, "03-28T01:00 03-29T00:30 03-30T00:30"),
            ("0,30 2-3 * * *", spring, "03-28T01:00 03-28T01:30 03-29T00:00"),
            ("*/30 2 * * *", spring, "03-29T00:00 03-29T00:30 03-30T00:00"),
            ("@hourly", spring, "03-28T00:00 03-28T01:00 03-28T02:00"),
            ("30 2 * * *", autumn, "10-31T00:30 11-01T01:30 11-02T01:30"),
            ("30 2 * * *", "2027-10-31T01:10:00Z", "11-01T01:30 11-02T01:30 11-03T01:30"),
            ("30 * * * *", autumn, "10-31T00:30 10-31T01:30 10-31T02:30"),
            ("*/40 2 * * *", "2027-10-31T00:30:00Z", "10-31T00:40 10-31T01:00 10-31T01:40"),
        ] {
            assert_eq!(times(expression, "Europe/Berlin", after, 3), expected, "{expression} after {after}");
        }
    }

    /// 1 January 2027 is a Friday.
    #[test]
    fn the_day_fields_are_combined_as_by_debian() {
        for (expression, expected) in [
            ("0 9 * * MON-FRI", "01-01T09:00 01-04T09:00 01-05T09:00"),
            ("0 0 13 * fri", "01-08T00:00 01-13T00:00 01-15T00:00"),
            ("0 0 */2 * 5", "01-15T00:00 01-29T00:00 02-05T00:00"),
            ("0 0 1-7 * */7", "01-03T00:00 02-07T00:00 03-07T00:00"),
            ("0 0 * * 7", "01-03T00:00 01-10T00:00 01-17T00:00"),
            ("0 0 * * 6-7", "01-02T00:00 01-03T00:00 01-09T00:00"),
            ("0 0 30 2 MON", "02-01T00:00 02-08T00:00 02-15T00:00"),
            ("0 0 29 feb *", "02-29T00:00 02-29T00:00 02-29T00:00"),
            ("@weekly", "01-03T00:00 01-10T00:00 01-17T00:00"),
            ("0 0 30 2 *", ""),
        ] {
            assert_eq!(times(expression, "", "2027-01-01T00:00:00.5Z", 3), expected, "{expression}");
        }
    }

    #[test]
    fn invalid_expressions_and_zones_are_refused() {
        for expression in
            ["", "* * * *", "0 * * * * *", "60 * * * *", "*/0 * * * *", "@reboot", "@often", "a b c d e", "0 0 0 * *"]
        {
            assert!(Calendar::cron(expression, "").is_err(), "{expression}");
        }
        assert!(zone_name("Mars/Olympus").is_err() && zone_name("../etc/passwd").is_err());
        assert_eq!([zone_name("europe/berlin").unwrap(), zone_name("utc").unwrap()], ["Europe/Berlin", ""]);
    }
}
