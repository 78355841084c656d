//! Decides which packages, history rows and other objects an erasure's selector matches.
//!
//! Text is compared with each field on its own. A match in the encoding around the fields would erase an unrelated package.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MapKey, Value};
use wharf_base::proto::internal::snapshot_record::Record;
use wharf_base::proto::internal::{NewPackage, SNAPSHOT_DESCRIPTOR_SET, SnapshotRecord};
use wharf_machine::erasure::letter_origins;
use wharf_storage::history::Text;
use wharf_storage::history::{Attempt, Failure, Finished, Log, Payload, Row};

use super::Selector;

type Labels = BTreeMap<String, String>;

pub struct Matcher {
    pub selector: Selector,
    text: Option<Text>,
}

/// What is known of a package's names and labels.
#[derive(Clone, Copy)]
pub struct Named<'a> {
    pub queue: &'a str,
    pub id: &'a str,
    pub labels: &'a Labels,
    /// The queue and id with which its job was submitted.
    pub original: Option<(&'a str, &'a str)>,
}

impl<'a> Named<'a> {
    pub fn new(queue: &'a str, id: &'a str, labels: &'a Labels) -> Self {
        Self { queue, id, labels, original: None }
    }

    pub fn of_template(package: &'a NewPackage) -> Self {
        Self::new(&package.queue, &package.id, &package.labels)
    }

    fn names(self) -> impl Iterator<Item = (&'a str, &'a str)> {
        std::iter::once((self.queue, self.id)).chain(self.original).chain(letter_origins(self.labels))
    }
}

impl Matcher {
    pub fn new(selector: Selector) -> Self {
        Self { text: (!selector.contains.is_empty()).then(|| Text::new(&selector.contains)), selector }
    }

    pub fn has_text(&self) -> bool {
        self.text.is_some()
    }

    /// Whether the text must vanish from everything, and not only from the packages of one queue.
    pub fn is_everywhere(&self) -> bool {
        self.has_text() && self.selector.queue.is_empty()
    }

    pub fn covers_queue(&self, queue: &str) -> bool {
        self.selector.queue.is_empty() || self.selector.queue == queue
    }

    /// Whether it is in the selected queue, or its job was.
    pub fn covers(&self, package: Named<'_>) -> bool {
        package.names().any(|(queue, _)| self.covers_queue(queue))
    }

    /// Whether the selector's ids or labels match a package that it covers.
    pub fn matches_name(&self, package: Named<'_>) -> bool {
        let Selector { ids, labels, .. } = &self.selector;
        package.names().any(|(queue, id)| self.covers_queue(queue) && ids.iter().any(|erased| erased == id))
            || (!labels.is_empty() && labels.iter().all(|(key, value)| package.labels.get(key) == Some(value)))
    }

    pub fn is_in(&self, bytes: impl AsRef<[u8]>) -> bool {
        self.text.as_ref().is_some_and(|text| text.is_in(bytes.as_ref()))
    }

    /// Whether any field has the text. Reflection covers fields that are added later.
    pub fn is_in_record(&self, record: Record) -> bool {
        static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
            DescriptorPool::decode(SNAPSHOT_DESCRIPTOR_SET).expect("the build made valid descriptors")
        });
        let Some(text) = &self.text else { return false };
        let encoded = SnapshotRecord { record: Some(record) }.encode_to_vec();
        text.may_be_in_part_of(&encoded) && {
            let descriptor = POOL.get_message_by_name("wharf.internal.v1.SnapshotRecord").expect("it is described");
            let message = DynamicMessage::decode(descriptor, &encoded[..]).expect("it has just been encoded");
            self.is_in_value(&Value::Message(message))
        }
    }

    fn is_in_value(&self, value: &Value) -> bool {
        match value {
            Value::String(text) => self.is_in(text),
            Value::Bytes(bytes) => self.is_in(bytes),
            Value::Message(message) => message.fields().any(|(_, value)| self.is_in_value(value)),
            Value::List(values) => values.iter().any(|value| self.is_in_value(value)),
            Value::Map(entries) => entries
                .iter()
                .any(|(key, value)| matches!(key, MapKey::String(key) if self.is_in(key)) || self.is_in_value(value)),
            _ => false,
        }
    }

    /// Whether any field of a history row has the text.
    pub fn is_in_row(&self, row: &Row) -> bool {
        let any = |texts: &[&String]| texts.iter().any(|text| self.is_in(text));
        let in_failure = |failure: &Option<Failure>| {
            failure.iter().any(|Failure { message, code, worker, cause: _, time_ms: _ }| any(&[message, code, worker]))
        };
        match row {
            Row::Finished(row) => {
                #[rustfmt::skip]
                let Finished {
                    queue, id, kind, content_type, labels, group_key, unique_key, worker, result, result_content_type,
                    moved_to, failure, options, priority: _, max_attempts: _, attempts: _, state: _, fence: _, not_before_ms: _,
                    expire_ms: _, create_ms: _, finish_ms: _, create_revision: _, revision: _, result_left_out: _,
                } = &**row;
                any(&[queue, id, kind, content_type, group_key, unique_key, worker, result_content_type, moved_to])
                    || labels.iter().any(|(key, value)| any(&[key, value]))
                    || options
                        .as_ref()
                        .is_some_and(|options| any(&[&options.reply_to, &options.forward_to, &options.batch]))
                    || self.is_in(result)
                    || in_failure(failure)
            }
            Row::Attempt(row) => {
                #[rustfmt::skip]
                let Attempt {
                    queue, id, worker, session, failure, create_revision: _, fence: _, begin_ms: _, end_ms: _, state: _,
                    cause: _, number: _, charged: _, run_micros: _, log_omission: _,
                } = &**row;
                any(&[queue, id, worker, session]) || in_failure(failure)
            }
            Row::Payload(row) => {
                let Payload { queue, content_type, bytes, create_revision: _, revision: _, time_ms: _ } = &**row;
                any(&[queue, content_type]) || bytes.as_ref().is_ok_and(|bytes| self.is_in(bytes))
            }
            Row::Log(row) => {
                let Log { queue, text, fence: _, dropped_bytes: _ } = &**row;
                self.is_in(queue) || self.is_in(text)
            }
            Row::Gap(_) => false,
        }
    }
}
