//! The limits of a quota, from flags or from a topology file.

use serde::{Deserialize, Deserializer, Serialize};
use wharf_base::input;
use wharf_client::Quota;

/// `None` means no limit.
pub type Limit = Option<u64>;

pub fn limit(text: &str, parse: fn(&str) -> Result<u64, String>) -> Result<Limit, String> {
    (!text.eq_ignore_ascii_case("none")).then(|| parse(text)).transpose()
}

pub fn count(text: &str) -> Result<Limit, String> {
    limit(text, |text| text.parse().map_err(|_| "expected a whole number, or `none`".to_owned()))
}

/// A quota in a topology file.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    #[serde(deserialize_with = "count_in_file")]
    packages: Limit,
    #[serde(deserialize_with = "size_in_file")]
    bytes: Limit,
    #[serde(deserialize_with = "count_in_file")]
    queues: Limit,
}

fn count_in_file<'de, D: Deserializer<'de>>(from: D) -> Result<Limit, D::Error> {
    input::de::with(from, "a whole number, or \"none\"", count)
}

fn size_in_file<'de, D: Deserializer<'de>>(from: D) -> Result<Limit, D::Error> {
    input::de::with(from, "a size such as \"256MiB\", or \"none\"", |text| limit(text, input::size))
}

impl Limits {
    pub fn of(quota: &Quota) -> Self {
        Self { packages: quota.max_packages, bytes: quota.max_bytes, queues: quota.max_queues }
    }

    pub fn for_pattern(self, pattern: &str) -> Quota {
        Quota {
            pattern: pattern.to_owned(),
            max_packages: self.packages,
            max_bytes: self.bytes,
            max_queues: self.queues,
            usage: None,
        }
    }
}
