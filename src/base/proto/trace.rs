//! W3C trace context, which travels in two labels of a package.

use super::v1::{NewPackage, Package};
use crate::types::limits;

const TRACEPARENT: &str = "wharf.traceparent";
const TRACESTATE: &str = "wharf.tracestate";

/// The values of the W3C headers `traceparent` and `tracestate`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceContext {
    /// The trace and the span that submitted the package.
    pub traceparent: String,
    /// Vendor data, if any.
    pub tracestate: Option<String>,
}

impl TraceContext {
    /// The labels that carry it. Deduplication ignores them.
    pub const LABELS: [&str; 2] = [TRACEPARENT, TRACESTATE];

    /// Sets it on each package that has no trace context and has room for the labels.
    pub fn pass_on(&self, packages: &mut [NewPackage]) {
        for package in packages.iter_mut().filter(|package| !package.labels.contains_key(TRACEPARENT)) {
            for (key, value) in [(TRACEPARENT, Some(&self.traceparent)), (TRACESTATE, self.tracestate.as_ref())] {
                if let Some(value) = value.filter(|_| package.labels.len() < limits::MAX_LABELS) {
                    package.labels.insert(key.to_owned(), value.clone());
                }
            }
        }
    }
}

impl NewPackage {
    /// Attaches trace context. The handler receives it, and the package's children inherit it.
    pub fn with_trace_context(mut self, context: TraceContext) -> Self {
        self.labels.insert(TRACEPARENT.to_owned(), context.traceparent);
        match context.tracestate {
            Some(state) => self.labels.insert(TRACESTATE.to_owned(), state),
            None => self.labels.remove(TRACESTATE),
        };
        self
    }
}

impl Package {
    /// The trace context that the package was submitted with.
    pub fn trace_context(&self) -> Option<TraceContext> {
        let traceparent = self.labels.get(TRACEPARENT)?.clone();
        Some(TraceContext { traceparent, tracestate: self.labels.get(TRACESTATE).cloned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_inherit_it_unless_they_have_their_own_or_too_many_labels() {
        let parent = TraceContext { traceparent: "00-a".into(), tracestate: Some("k=v".into()) };
        let own = TraceContext { traceparent: "00-b".into(), tracestate: None };
        let child = || NewPackage::new("q", "");
        let full = (0..limits::MAX_LABELS).fold(child(), |child, key| child.with_label(key.to_string(), ""));
        let mut children = [child(), child().with_trace_context(own.clone()), full];
        parent.pass_on(&mut children);
        let contexts = children.map(|child| Package { labels: child.labels, ..Default::default() }.trace_context());
        assert_eq!(contexts, [Some(parent), Some(own), None]);
    }
}
