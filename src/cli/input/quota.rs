//! The limits of a quota, from flags or from a topology file.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};
use wharf_base::input;
use wharf_client::{Client, Error, Quota, QuotaPolicy};

use crate::input::limit;
use crate::units::Rate;

/// `None` means no limit.
pub type Limit = Option<u64>;

/// `None` means the default.
pub fn ceiling(text: &str) -> Result<Limit, String> {
    match (!text.trim().eq_ignore_ascii_case("default")).then(|| input::size(text)).transpose() {
        Ok(Some(0)) => Err("expected a size above 0, or `default`".to_owned()),
        parsed => parsed,
    }
}

/// All quotas, each with its policy unless the cluster is too old to have one.
pub async fn list(client: &Client) -> Result<Vec<(Quota, Option<QuotaPolicy>)>, Error> {
    let (quotas, policies) = (client.list_quotas().await?, client.list_quota_policies().await?);
    let mut policies: BTreeMap<_, _> = policies.into_iter().map(|policy| (policy.pattern.clone(), policy)).collect();
    Ok(quotas
        .into_iter()
        .map(|quota| (policies.remove(&quota.pattern), quota))
        .map(|(policy, quota)| (quota, policy))
        .collect())
}

/// A quota in a topology file. An omitted limit is removed, but an omitted ceiling or submit rate is kept: an upgrade sets
/// ceilings that older files do not know.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Limits {
    #[serde(deserialize_with = "count_in_file")]
    pub packages: Limit,
    #[serde(deserialize_with = "size_in_file")]
    pub bytes: Limit,
    #[serde(deserialize_with = "count_in_file")]
    pub queues: Limit,
    #[serde(deserialize_with = "ceiling_in_file", skip_serializing_if = "Option::is_none")]
    pub ceiling: Option<Limit>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub submit_rate: Option<Rate>,
}

fn count_in_file<'de, D: Deserializer<'de>>(from: D) -> Result<Limit, D::Error> {
    input::de::with(from, "a whole number, or \"none\"", limit::count)
}

fn size_in_file<'de, D: Deserializer<'de>>(from: D) -> Result<Limit, D::Error> {
    input::de::with(from, "a size such as \"256MiB\", or \"none\"", |text| limit::removable(text, input::size))
}

fn ceiling_in_file<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Limit>, D::Error> {
    input::de::with(from, "a size such as \"1GiB\", or \"default\"", ceiling).map(Some)
}

impl Limits {
    /// Defaults are omitted.
    pub fn of((quota, policy): &(Quota, Option<QuotaPolicy>)) -> Self {
        Self {
            packages: quota.max_packages,
            bytes: quota.max_bytes,
            queues: quota.max_queues,
            ceiling: policy.as_ref().filter(|policy| !policy.is_default_ceiling).map(|policy| policy.ceiling_bytes),
            submit_rate: policy.as_ref().and_then(|policy| Rate::of(policy.submit_rate).0),
        }
    }

    /// Declares the default ceiling if the new `bytes` resets the current one, so that the change is shown.
    pub fn replacing(self, current: &Self) -> Self {
        let is_reset = |ceiling: &u64| self.bytes.map_or(current.bytes.is_some(), |bytes| bytes > *ceiling);
        Self { ceiling: self.ceiling.or(current.ceiling.flatten().filter(is_reset).map(|_| None)), ..self }
    }

    /// With exactly the optional keys that `declared` has, for comparing the two.
    pub fn like(self, declared: &Self) -> Self {
        let ceiling = declared.ceiling.map(|_| self.ceiling.flatten());
        Self { ceiling, submit_rate: declared.submit_rate.map(|_| self.submit_rate.unwrap_or_default()), ..self }
    }

    /// Finds what the cluster would refuse only after the limits have been set.
    pub fn check(&self) -> Result<(), String> {
        if Rate::limit(self.submit_rate, None)
            .and_then(|rate| rate.period)
            .is_some_and(|period| period.seconds > 365 * 86_400)
        {
            return Err("the period of the submit rate must be at most 365 days".to_owned());
        }
        match self.ceiling.flatten().zip(self.bytes).filter(|(ceiling, bytes)| ceiling < bytes) {
            Some((ceiling, bytes)) => {
                Err(format!("the ceiling of {ceiling} bytes is below the limit of {bytes} bytes"))
            }
            None => Ok(()),
        }
    }

    pub async fn set(self, client: &Client, pattern: &str) -> Result<(), Error> {
        let Self { packages: max_packages, bytes: max_bytes, queues: max_queues, ceiling, submit_rate } = self;
        client
            .set_quota(Quota { pattern: pattern.to_owned(), max_packages, max_bytes, max_queues, usage: None })
            .await?;
        if let Some(bytes) = ceiling {
            client.set_ceiling(pattern, bytes).await?;
        }
        if submit_rate.is_some() {
            client.set_submit_rate(pattern, Rate::limit(submit_rate, None)).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ceiling_is_declared_only_if_the_new_limit_resets_it() {
        let current = Limits { bytes: Some(10), ceiling: Some(Some(50)), ..Limits::default() };
        let ceiling = |bytes| Limits { bytes, ..Limits::default() }.replacing(&current).ceiling;
        assert_eq!([Some(50), Some(51), None].map(ceiling), [None, Some(None), Some(None)]);
    }
}
