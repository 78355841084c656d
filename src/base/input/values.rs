//! One parser for each kind of value. An error quotes the value and shows the expected form.

use std::net::Ipv6Addr;
use std::time::Duration;

use bytesize::ByteSize;
use jiff::{SignedDuration, Span, SpanRelativeTo, Timestamp, civil};

use super::quote;

/// Default port of the gRPC API.
pub const CLIENT_PORT: u16 = 7411;
/// Default port for traffic between nodes.
pub const PEER_PORT: u16 = 7412;
/// Default port for health checks and metrics.
pub const ADMIN_PORT: u16 = 7413;

/// Parses a rate such as `100/s`, `10/min` or `500/1h` into its count and period.
pub fn rate(text: &str) -> Result<(u32, Duration), String> {
    let invalid = || {
        format!(
            "{} is not a valid rate: expected a count of 1 to 1000000000 and a period, such as 100/s or 500/1h",
            quote(text)
        )
    };
    let (count, period) = text.split_once('/').ok_or_else(invalid)?;
    let count = count.trim().replace('_', "").parse().ok().filter(|count| *count > 0).ok_or_else(invalid)?;
    let period = period.trim();
    let period =
        if period.starts_with(char::is_alphabetic) { duration(&format!("1{period}")) } else { duration(period) };
    Ok((count, period.ok().filter(|period| !period.is_zero()).ok_or_else(invalid)?))
}

/// Parses `500ms`, `1h 30m`, `7d`, `2 weeks`, `PT5S` or `0`, in any case. A day is 24 hours.
pub fn duration(text: &str) -> Result<Duration, String> {
    let invalid = |why: &str| format!("{} is not a valid duration: {why}", quote(text));
    let trimmed = text.trim();
    // jiff takes a comma for a decimal point, but it can also separate thousands.
    if trimmed.as_bytes().windows(2).any(|pair| pair[0].is_ascii_digit() && pair[1] == b',') {
        return Err(invalid("a comma in a number is ambiguous; write 3600s or 3.6s"));
    }
    let (number, unit) = split_number(trimmed);
    match (number.parse::<f64>(), unit) {
        (Ok(0.0), "") => return Ok(Duration::ZERO),
        (Ok(_), "") => return Err(invalid("the unit is missing; expected a duration such as 500ms, 30s, 5m or 7d")),
        (Ok(_), "M") => return Err(invalid("M could mean minutes or months; use m for minutes or d for days")),
        _ => {}
    }
    let lower = trimmed.to_lowercase();
    let with_days = || lower.parse::<Span>().ok()?.to_duration(SpanRelativeTo::days_are_24_hours()).ok();
    // jiff accepts a fraction only for hours and smaller units.
    let with_fraction = || {
        let one = format!("1{}", unit.to_lowercase()).parse::<Span>().ok()?;
        let hours = i32::try_from(one.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?.as_hours()).ok()?;
        let is_days = hours >= 24 && unit.chars().all(char::is_alphabetic);
        format!("{number}h").parse::<SignedDuration>().ok().filter(|_| is_days)?.checked_mul(hours)
    };
    match lower.parse::<SignedDuration>().ok().or_else(with_days).or_else(with_fraction) {
        Some(signed) => Duration::try_from(signed).map_err(|_| invalid("it must not be negative")),
        None if lower.parse::<Span>().is_ok() => Err(invalid("months and years vary in length; use days, as in 30d")),
        None if number.parse::<f64>().is_ok() && format!("1{unit}").parse::<Span>().is_ok() => {
            Err(invalid("it is out of range"))
        }
        None => Err(invalid("expected a number and a unit (ms, s, m, h, d or w), such as 30s, 7d or `1h 30m`")),
    }
}

/// Parses `1024`, `64KiB` or `1.5 GB`, in any case, as a number of bytes.
pub fn size(text: &str) -> Result<u64, String> {
    let plain = text.trim().replace('_', "").to_lowercase();
    if let Ok(bytes) = plain.parse() {
        return Ok(bytes);
    }
    let (number, unit) = split_number(&plain);
    let unit = if matches!(unit, "byte" | "bytes") { "b" } else { unit };
    match format!("{number}{unit}").parse::<ByteSize>().map(|size| size.as_u64()) {
        // bytesize saturates.
        Ok(u64::MAX) if number != u64::MAX.to_string() => Err(format!("size {} is out of range", quote(text))),
        Ok(bytes) => Ok(bytes),
        Err(_) => Err(format!("{} is not a valid size: expected a size such as 256MiB, 1GB or 1024", quote(text))),
    }
}

fn split_number(text: &str) -> (&str, &str) {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()));
    (number, unit.trim_start())
}

/// Parses RFC 3339, or a time followed by `UTC`, an offset or both, as in `UTC+5:30`. The time zone is required.
pub fn timestamp(text: &str) -> Result<Timestamp, String> {
    let trimmed = text.trim();
    if let Ok(at) = trimmed.parse() {
        return Ok(at);
    }
    let upper = trimmed.to_uppercase();
    if let Some(at) = with_named_offset(&upper) {
        return Ok(at);
    }
    let zoned = match ["UTC", "GMT", "Z"].iter().find_map(|zone| upper.strip_suffix(zone)) {
        Some(local) => local.trim_end().parse::<civil::DateTime>().ok().map(|local| format!("{local}Z")),
        None => None,
    };
    let offset = upper.replace(" +", "+").replace(" -", "-");
    let offset = offset.trim_end_matches("UTC").trim_end();
    if let Ok(at) = offset.parse().or_else(|_| zoned.unwrap_or_default().parse()) {
        return Ok(at);
    }
    Err(match trimmed.parse::<civil::DateTime>() {
        Ok(local) => format!(
            "the time zone is missing in {}; write {local}Z for UTC, or add an offset such as +01:00",
            quote(text)
        ),
        Err(_) => format!(
            "{} is not a valid time: expected a date, time and time zone, such as 2030-01-31T08:00:00Z",
            quote(text)
        ),
    })
}

/// Parses `2030-01-31 14:05:09 UTC+1`, as the console shows it.
fn with_named_offset(text: &str) -> Option<Timestamp> {
    let (local, offset) = text.split_once("UTC")?;
    let (sign, offset) = offset.split_at_checked(1).filter(|(sign, _)| matches!(*sign, "+" | "-"))?;
    let (hours, minutes) =
        Some(offset.split_once(':').unwrap_or((offset, "00"))).filter(|(hours, _)| !hours.is_empty())?;
    format!("{}{sign}{hours:0>2}:{minutes}", local.trim_end()).parse().ok()
}

/// Parses `host`, `host:port` or `http://host:port/` and returns `host:port`, with an IPv6 host in brackets.
pub fn address(text: &str, default_port: u16) -> Result<String, String> {
    let invalid = |why: &str| format!("{} is not a valid address: {why}", quote(text));
    let expected = || invalid(&format!("expected HOST or HOST:PORT, such as 127.0.0.1:{default_port}"));
    let rest = match text.trim().split_once("://") {
        None => text.trim(),
        Some((scheme, rest)) => match scheme.to_lowercase().as_str() {
            "http" | "grpc" | "tcp" | "wharf" => rest,
            "https" | "grpcs" => return Err(invalid("use HOST:PORT here; TLS has its own settings")),
            _ => return Err(expected()),
        },
    };
    let rest = rest.trim_end_matches('/');
    if rest.parse::<Ipv6Addr>().is_ok() {
        // In `::1:7411`, the last group may be a port.
        return match rest.rsplit_once(':').is_some_and(|(host, _)| host.parse::<Ipv6Addr>().is_ok()) {
            true => Err(invalid(&format!("put an IPv6 address in brackets, as in [::1]:{default_port}"))),
            false => Ok(format!("[{rest}]:{default_port}")),
        };
    }
    let (host, port) = match rest.rsplit_once(':').filter(|_| !rest.ends_with(']')) {
        Some((host, port)) => (host, port.parse::<u16>().map_err(|_| expected())?),
        None if rest.bytes().all(|byte| byte.is_ascii_digit()) => return Err(expected()),
        None => (rest, default_port),
    };
    let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
        Some(ip) => ip.split('%').next().is_some_and(|ip| ip.parse::<Ipv6Addr>().is_ok()),
        None => !host.is_empty() && host.chars().all(|c| c.is_alphanumeric() || matches!(c, '.' | '-' | '_')),
    };
    if is_host { Ok(format!("{host}:{port}")) } else { Err(expected()) }
}

/// Parses `true`, `yes`, `on`, `1` and their opposites, in any case.
pub fn boolean(text: &str) -> Result<bool, String> {
    match text.trim().to_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(format!("expected true or false, got {}", quote(text))),
    }
}
