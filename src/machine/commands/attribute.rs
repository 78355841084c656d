//! `SetAttribute` and `DeleteAttribute`. Attributes are small named values, independent of queues.

use std::sync::Arc;

use bytes::Bytes;
use wharf_base::types::{Revision, limits};

use crate::commands::expect;
use crate::lifecycle::validate::check_labels;
use crate::machine::Machine;
use crate::model::change::AttributeChange;
use crate::model::command::{Attribute, DeleteAttribute, Reply, SetAttribute};
use crate::model::reject::{Reject, Result};
use crate::model::view::{AttributeView, attribute_bytes};

impl Machine {
    pub(crate) fn on_set_attribute(&mut self, op: &SetAttribute) -> Result<Reply> {
        let wanted = op.attribute.clone().unwrap_or_default();
        check(&wanted)?;
        let before = self.state.attributes.get(wanted.name.as_str()).cloned();
        // A missing attribute has revision 0.
        expect(before.as_ref().map_or(Revision(0), |before| before.revision), op.if_revision)?;
        if before.is_none() && self.state.attributes.len() >= limits::MAX_ATTRIBUTES {
            return Err(Reject::AttributesFull { limit: limits::MAX_ATTRIBUTES as u64, unit: "attributes" });
        }
        let other_bytes = self.index.attribute_bytes - before.as_ref().map_or(0, |before| before.bytes());
        if other_bytes + attribute_bytes(&wanted) > limits::MAX_ATTRIBUTES_BYTES {
            return Err(Reject::AttributesFull { limit: limits::MAX_ATTRIBUTES_BYTES as u64, unit: "bytes" });
        }
        let revision = self.state.next_revision();
        // Copied: a slice of the entry would keep the whole entry in memory.
        let value = Bytes::copy_from_slice(&wanted.value);
        before.as_ref().inspect(|before| self.index.index_attribute(before, false));
        let view = Arc::new(AttributeView {
            expire: (wanted.ttl_ms > 0).then(|| self.state.ticks.plus(wanted.ttl_ms)),
            attribute: Attribute { value, ..wanted },
            create_revision: before.map_or(revision, |before| before.create_revision),
            revision,
            update: self.state.wall,
        });
        self.index.attribute_bytes = other_bytes + view.bytes();
        self.index.index_attribute(&view, true);
        self.state.attributes.insert(view.attribute.name.as_str().into(), view.clone());
        self.pending.attributes.push(AttributeChange { revision, attribute: view.clone(), deleted: false });
        Ok(Reply::Attribute(view))
    }

    pub(crate) fn on_delete_attribute(&mut self, op: &DeleteAttribute) -> Result<Reply> {
        expect(self.attribute(&op.name)?.revision, op.if_revision)?;
        self.delete_attribute(&op.name);
        Ok(Reply::Done)
    }

    /// The TTL of the attribute that was set at this revision has ended.
    pub(crate) fn attribute_due(&mut self, revision: u64) {
        if let Some(name) = self.index.catalog.names.get(&revision).cloned() {
            self.delete_attribute(&name);
            self.pending.work += 1;
        }
    }

    fn delete_attribute(&mut self, name: &str) {
        if let Some(attribute) = self.state.attributes.remove(name) {
            self.index.index_attribute(&attribute, false);
            self.index.attribute_bytes -= attribute.bytes();
            let revision = self.state.next_revision();
            self.pending.attributes.push(AttributeChange { revision, attribute, deleted: true });
        }
    }
}

fn check(attribute: &Attribute) -> Result<()> {
    let bad = |field: &str, problem: String| Err(Reject::BadField { field: field.to_owned(), problem });
    let Attribute { name, value, content_type, labels, ttl_ms: _ } = attribute;
    if name.is_empty() || name.len() > limits::MAX_ATTRIBUTE_NAME_BYTES {
        let max = limits::MAX_ATTRIBUTE_NAME_BYTES;
        return bad("name", format!("must be 1 to {max} bytes, got {}", name.len()));
    }
    if !name.bytes().all(|byte| byte.is_ascii_graphic()) {
        return bad("name", "must be printable ASCII without spaces".to_owned());
    }
    if value.len() > limits::MAX_ATTRIBUTE_BYTES {
        return bad("value", format!("is {} bytes; the limit is {}", value.len(), limits::MAX_ATTRIBUTE_BYTES));
    }
    if content_type.len() > limits::MAX_IDENTIFIER_BYTES {
        return bad(
            "content_type",
            format!("is {} bytes; the limit is {}", content_type.len(), limits::MAX_IDENTIFIER_BYTES),
        );
    }
    check_labels(labels).or_else(|problem| bad("labels", problem))
}
