//! Conversions between `std` durations and those of messages.

use std::time::Duration;

/// For a message. What does not fit is as long as can be.
pub fn duration(value: Duration) -> prost_types::Duration {
    /// Ten thousand years, by the definition of durations in messages.
    const MOST: Duration = Duration::from_secs(315_576_000_000);
    let value = value.min(MOST);
    prost_types::Duration { seconds: value.as_secs() as i64, nanos: value.subsec_nanos() as i32 }
}

/// From a message. What is negative or not set is zero.
pub fn std_duration(value: Option<prost_types::Duration>) -> Duration {
    value.and_then(|value| Duration::try_from(value).ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lasts_for_ever_is_as_long_as_a_message_can_say() {
        let most = prost_types::Duration { seconds: 315_576_000_000, nanos: 0 };
        assert_eq!(duration(Duration::MAX), most);
        let short = Duration::from_millis(1_500);
        assert_eq!(std_duration(Some(duration(short))), short);
    }
}
