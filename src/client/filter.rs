//! The filter that selects packages.

use std::time::SystemTime;

use tonic::Code;
use wharf_base::proto::v1::PackageFilter;
use wharf_base::proto::v1::package_filter::Condition;

use super::{Error, State};

/// Selects the packages that meet all of its conditions.
///
/// A call fails if it was given an empty value, such as an empty list of ids, because that would select more packages.
#[derive(Clone, Debug)]
#[must_use]
pub struct Filter {
    message: PackageFilter,
    /// The first field that was given an empty value.
    empty: Option<&'static str>,
}

/// In the message, an empty field is no condition.
impl From<PackageFilter> for Filter {
    fn from(message: PackageFilter) -> Self {
        Self { message, empty: None }
    }
}

impl Filter {
    /// The packages that this queue stores.
    pub fn queue(queue: impl Into<String>) -> Self {
        let mut filter = Self::from(PackageFilter::default());
        filter.message.queue = filter.given("queue", queue.into());
        filter
    }

    /// The packages of every queue that the caller may read or, for an action, manage.
    pub fn all_queues() -> Self {
        PackageFilter { all_queues: true, ..Default::default() }.into()
    }

    /// Only this queue's own packages and its dead letters.
    pub fn origin_queue(mut self, queue: impl Into<String>) -> Self {
        self.message.origin_queue = self.given("origin_queue", queue.into());
        self.message.all_queues = false;
        self
    }

    /// Only packages with one of these ids, at most 1,000.
    pub fn ids(mut self, ids: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.message.ids = self.given("ids", ids.into_iter().map(Into::into).collect());
        self
    }

    /// Only packages in one of these states.
    pub fn states(mut self, states: impl IntoIterator<Item = State>) -> Self {
        self.message.states = self.given("states", states.into_iter().map(i32::from).collect());
        self
    }

    /// Only packages in one of these conditions.
    pub fn conditions(mut self, conditions: impl IntoIterator<Item = Condition>) -> Self {
        self.message.conditions = self.given("conditions", conditions.into_iter().map(i32::from).collect());
        self
    }

    /// Only packages of this kind.
    pub fn kind(mut self, kind: impl Into<String>) -> Self {
        self.message.kind = self.given("kind", kind.into());
        self
    }

    /// Only packages of this group.
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.message.group_key = self.given("group", group.into());
        self
    }

    /// Only members of this batch.
    pub fn batch(mut self, batch: impl Into<String>) -> Self {
        self.message.batch = self.given("batch", batch.into());
        self
    }

    /// Only packages that this schedule submitted.
    pub fn schedule(mut self, schedule: impl Into<String>) -> Self {
        self.message.schedule = self.given("schedule", schedule.into());
        self
    }

    /// Only packages whose last failure contains this text, ignoring case.
    pub fn error_contains(mut self, text: impl Into<String>) -> Self {
        self.message.error_contains = self.given("error_contains", text.into());
        self
    }

    /// Only packages whose last failure has exactly this error pattern.
    pub fn error_pattern(mut self, pattern: impl Into<String>) -> Self {
        self.message.error_pattern = Some(pattern.into());
        self
    }

    /// Requires this label. If called repeatedly, all of the labels are required.
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.message.labels.insert(key.into(), value.into());
        self
    }

    /// Only packages that were created at or after this time.
    pub fn since(mut self, time: SystemTime) -> Self {
        self.message.since = Some(time.into());
        self
    }

    /// Only packages that were created before this time.
    pub fn until(mut self, time: SystemTime) -> Self {
        self.message.until = Some(time.into());
        self
    }

    /// Only packages that last failed at or after this time.
    pub fn failed_since(mut self, time: SystemTime) -> Self {
        self.message.failed_since = Some(time.into());
        self
    }

    /// Only packages that last failed before this time.
    pub fn failed_until(mut self, time: SystemTime) -> Self {
        self.message.failed_until = Some(time.into());
        self
    }

    /// Only packages that have not changed their state since this revision.
    pub fn max_revision(mut self, revision: u64) -> Self {
        self.message.max_revision = self.given("max_revision", revision);
        self
    }

    fn given<T: Default + PartialEq>(&mut self, field: &'static str, value: T) -> T {
        self.empty = self.empty.or((value == T::default()).then_some(field));
        value
    }

    pub(super) fn pinned_at(&self) -> Option<u64> {
        Some(self.message.max_revision).filter(|revision| *revision > 0)
    }

    pub(super) fn message(&self) -> Result<PackageFilter, Error> {
        match self.empty {
            Some(field) => {
                Err(Error::refused(Code::InvalidArgument, format!("the filter's `{field}` must not be empty")))
            }
            None => Ok(self.message.clone()),
        }
    }
}
