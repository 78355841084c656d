//! Finds probable mistakes in a valid cron expression, such as `*/90` in the minute field.

/// The name of each field, and the number of its values.
const FIELDS: [(&str, u32); 5] =
    [("minute", 60), ("hour", 24), ("day of month", 31), ("month", 12), ("day of week", 7)];

pub fn find(expression: &str) -> impl Iterator<Item = String> {
    let fields: Vec<&str> = expression.split_whitespace().collect();
    let mut found = Vec::new();
    let [minute, hour, day, month, weekday] = fields[..] else { return found.into_iter() };
    for (field, (name, size)) in fields.iter().zip(FIELDS) {
        found.extend(field.split(',').find_map(|part| step_mistake(part, name, size)));
    }
    if minute == "*" && (hour.parse::<u32>().is_ok() || (hour.starts_with("*/") && hour != "*/1")) {
        found.push("the minute `*` runs 60 times in each matching hour; to run once, use `0`".to_owned());
    }
    if !day.starts_with(['*', '?']) && !weekday.starts_with(['*', '?']) {
        found.push("a day matches if either the day of month or the day of week does, not only if both do".to_owned());
    }
    if matches!(day, "30" | "31") && month == "*" {
        found.push(format!("months without a day {day} are skipped; for the last day of each month, use `L`"));
    }
    found.into_iter()
}

fn step_mistake(part: &str, name: &str, size: u32) -> Option<String> {
    let (range, step) = part.split_once('/')?;
    let step: u32 = step.parse().ok()?;
    let span = range.split_once('-').and_then(|(from, to)| to.parse::<u32>().ok()?.checked_sub(from.parse().ok()?));
    let effect = if step > span.unwrap_or(size) {
        "exceeds its range, so only the first value matches"
    } else if range == "*" && step < size && step > size / 2 {
        "restarts at the end of its range, so the intervals are uneven"
    } else {
        return None;
    };
    Some(format!("the {name} step {step} {effect}; for a fixed interval, use `every` (--every) instead of `cron`"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cron::calendar::Calendar;

    #[test]
    fn only_misleading_expressions_are_reported() {
        for (expression, expected) in [
            ("*/90 * * * *", "minute step 90 exceeds"),
            ("0 */36 * * *", "hour step 36 exceeds"),
            ("0 1,9-17/30 * * *", "hour step 30 exceeds"),
            ("0 0 * * */14", "day of week step 14 exceeds"),
            ("*/45 * * * *", "uneven"),
            ("0 0 */30 * *", "uneven"),
            ("* */2 * * *", "60 times"),
            ("0 9 1-7 * MON", "either"),
            ("0 0 31 * *", "skipped"),
        ] {
            assert!(find(expression).collect::<String>().contains(expected), "{expression}");
        }
        for fine in
            ["@daily", "* * * * *", "*/30 */12 * * *", "*/60 * * * *", "* 9-17 * * 1-5", "0 0 1-7 * */7", "0 0 L * *"]
        {
            assert!(Calendar::cron(fine, "").is_ok() && find(fine).next().is_none(), "{fine}");
        }
    }
}
