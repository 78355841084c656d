//! Conversions between `std` and protobuf durations.

use std::time::Duration;

/// Converts to a protobuf duration, saturating at its maximum.
pub fn duration(value: Duration) -> prost_types::Duration {
    /// 10,000 years, the maximum that protobuf defines.
    const MAX: Duration = Duration::from_secs(315_576_000_000);
    let value = value.min(MAX);
    prost_types::Duration { seconds: value.as_secs() as i64, nanos: value.subsec_nanos() as i32 }
}

/// Converts from a protobuf duration. A negative or missing one becomes zero.
pub fn std_duration(value: Option<prost_types::Duration>) -> Duration {
    value.and_then(|value| Duration::try_from(value).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_durations_saturate() {
        let most = prost_types::Duration { seconds: 315_576_000_000, nanos: 0 };
        assert_eq!(duration(Duration::MAX), most);
        let short = Duration::from_millis(1_500);
        assert_eq!(std_duration(Some(duration(short))), short);
    }
}
