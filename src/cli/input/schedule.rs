//! A schedule's definition in a topology file, and in the output of commands.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use wharf_base::input::de;
use wharf_base::proto::v1::new_package::{Expiry, Schedule as Start};
use wharf_client::schedule::{self, When};
use wharf_client::{Debounce, NewPackage, Schedule};

use crate::output::rows;
use crate::units::Span;

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Overlap {
    #[default]
    Skip,
    Allow,
}

impl From<Overlap> for i32 {
    fn from(overlap: Overlap) -> Self {
        match overlap {
            Overlap::Skip => schedule::Overlap::Skip.into(),
            Overlap::Allow => schedule::Overlap::Allow.into(),
        }
    }
}

/// The keys are named like the flags of `wharf schedule create`.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
pub struct Declared {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cron: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    #[serde(alias = "time_zone")]
    pub tz: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every: Option<Span>,
    #[serde(deserialize_with = "de::any_case")]
    pub overlap: Overlap,
    pub queue: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload_base64: Option<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub content_type: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delay: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_attempts: Option<u32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reply_to: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub forward_to: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub group: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub unique_key: String,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub unique_per_kind: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub debounce: Option<Span>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub debounce_max_wait: Option<Span>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
}

impl Declared {
    /// Finds the problems that the cluster cannot see.
    pub fn check(&self) -> Result<(), String> {
        match (&self.payload, &self.payload_base64) {
            _ if self.cron.is_some() == self.every.is_some() => Err("needs exactly one of `cron` and `every`".into()),
            _ if self.debounce.is_none() && self.debounce_max_wait.is_some() => {
                Err("`debounce_max_wait` needs `debounce`".into())
            }
            (Some(_), Some(_)) => Err("set `payload` or `payload_base64`, not both".into()),
            (None, Some(text)) => STANDARD.decode(text).map(drop).map_err(|error| format!("payload_base64: {error}")),
            _ => Ok(()),
        }
    }

    /// The schedule, once [`Self::check`] has passed.
    pub fn named(self, name: &str) -> Schedule {
        let binary = self.payload_base64.and_then(|text| STANDARD.decode(text).ok());
        let max_wait = self.debounce_max_wait.map(Into::into);
        let package = NewPackage {
            kind: self.kind,
            content_type: self.content_type,
            labels: self.labels,
            priority: self.priority,
            schedule: self.delay.map(|delay| Start::Delay(delay.into())),
            expiry: self.ttl.map(|ttl| Expiry::Ttl(ttl.into())),
            max_attempts: self.max_attempts,
            reply_to: self.reply_to,
            forward_to: self.forward_to,
            group_key: self.group,
            unique_key: self.unique_key,
            unique_per_kind: self.unique_per_kind,
            debounce: self.debounce.map(|delay| Box::new(Debounce { delay: Some(delay.into()), max_wait })),
            ..NewPackage::new(self.queue, self.payload.map(String::into_bytes).or(binary).unwrap_or_default())
        };
        Schedule {
            name: name.to_owned(),
            when: self.cron.map(When::Cron).or(self.every.map(|every| When::Every(every.into()))),
            time_zone: self.tz,
            package: Some(package),
            overlap: self.overlap.into(),
            ..Default::default()
        }
    }
}

impl From<Schedule> for Declared {
    fn from(schedule: Schedule) -> Self {
        let overlap = if schedule.overlap() == schedule::Overlap::Allow { Overlap::Allow } else { Overlap::Skip };
        let package = schedule.package.unwrap_or_default();
        let (payload, debounce) = (rows::text_or_base64(&package.payload), package.debounce.unwrap_or_default());
        let (cron, every) = match schedule.when {
            Some(When::Cron(cron)) => (Some(cron), None),
            Some(When::Every(every)) => (None, Some(every.into())),
            None => (None, None),
        };
        Self {
            cron,
            tz: schedule.time_zone,
            every,
            overlap,
            queue: package.queue,
            payload: payload.clone().and_then(Result::ok),
            payload_base64: payload.and_then(Result::err),
            kind: package.kind,
            content_type: package.content_type,
            priority: package.priority,
            delay: if let Some(Start::Delay(delay)) = package.schedule { Some(delay.into()) } else { None },
            ttl: if let Some(Expiry::Ttl(ttl)) = package.expiry { Some(ttl.into()) } else { None },
            max_attempts: package.max_attempts,
            reply_to: package.reply_to,
            forward_to: package.forward_to,
            group: package.group_key,
            unique_key: package.unique_key,
            unique_per_kind: package.unique_per_kind,
            debounce: debounce.delay.map(Into::into),
            debounce_max_wait: debounce.max_wait.map(Into::into),
            labels: package.labels,
        }
    }
}
