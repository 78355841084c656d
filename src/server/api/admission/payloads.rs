//! The door: payloads are checked against the schemas of their queues before anything is proposed
//! (docs/adr/0014-validation-before-proposal.md). The other rules of a queue are the machine's.
//!
//! Invariants: what a schema says is never part of the state; it holds for what comes to the leader after it was set.
//! Where no queue has a schema, nothing is looked at. A schema is compiled once for as long as it stays what it is;
//! at most `MAX_SCHEMAS_COMPILED` are kept. What may take long happens aside, for `SCHEMA_CHECKS_AT_ONCE` requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use wharf_base::types::limits;
use wharf_machine::Reject;
use wharf_machine::command::NewPackage;
use wharf_machine::reject::{Rule, Violation};

use super::schema::{Problem, Schema};
use super::validate::{At, Problems};
use crate::raft;
use crate::raft::handle::ProposeError;

/// Validates payloads against their queues' schemas.
pub struct Validator {
    raft: raft::Handle,
    shelf: Arc<Shelf>,
    places: Arc<Semaphore>,
}

/// A payload, and what it must satisfy.
pub struct Case {
    /// Its place among the packages asked about.
    place: usize,
    queue: String,
    field: String,
    payload: Bytes,
    schema: Bytes,
}

impl Validator {
    pub fn new(raft: raft::Handle) -> Self {
        Self { raft, shelf: Arc::default(), places: Arc::new(Semaphore::new(limits::SCHEMA_CHECKS_AT_ONCE)) }
    }

    /// Which of these packages are to be checked; `field` is the path of a payload.
    pub fn cases(&self, packages: &[NewPackage], field: impl Fn(usize) -> String) -> Vec<Case> {
        if !self.raft.knows_schemas() {
            return Vec::new();
        }
        let schemas: Vec<Option<Bytes>> =
            self.raft.view(|machine| packages.iter().map(|package| machine.schema_for(package)).collect());
        let each = packages.iter().zip(schemas).enumerate();
        let cases = each.filter_map(|(place, (package, schema))| {
            let (queue, payload) = (package.queue.clone(), package.payload.clone());
            Some(Case { place, queue, field: field(place), payload, schema: schema? })
        });
        cases.collect()
    }

    /// Checks packages that the cluster submits later against their queues' schemas, which a topology may be about to set.
    pub async fn check_templates(
        &self,
        packages: &[NewPackage],
        declared: &[wharf_machine::command::CreateQueue],
        field: impl Fn(usize) -> String,
    ) -> Result<(), crate::api::errors::Refusal> {
        let declared: std::collections::BTreeMap<_, _> =
            declared.iter().map(|queue| (&queue.name, &queue.settings)).collect();
        let cases = packages.iter().enumerate().filter_map(|(place, package)| {
            let schema = match declared.get(&package.queue) {
                Some(settings) => settings.as_ref()?.payload_schema.clone().filter(|schema| !schema.is_empty()),
                None => self.raft.view(|machine| machine.schema_for(package)),
            };
            Some(Case {
                place,
                queue: package.queue.clone(),
                field: field(place),
                payload: package.payload.clone(),
                schema: schema?,
            })
        });
        self.judge(cases.collect()).await?.into_iter().next().map_or(Ok(()), |(_, reject)| Err(reject.into()))
    }

    /// What the schemas have against them, in the order of their places.
    pub async fn judge(&self, cases: Vec<Case>) -> Result<Vec<(usize, Reject)>, ProposeError> {
        if cases.is_empty() {
            return Ok(Vec::new());
        }
        let shelf = self.shelf.clone();
        let short = is_short(&cases) && cases.iter().all(|case| shelf.has(&case.queue, &case.schema));
        let work = move || cases.iter().filter_map(|case| case.judge(&shelf)).collect::<Vec<_>>();
        let refused = if short { work() } else { self.aside(work).await? };
        refused.iter().for_each(|(_, reject)| self.raft.count_refused(reject));
        Ok(refused)
    }

    /// A schema must be one before it is set.
    pub async fn check_schema(
        &self,
        schema: Option<&Bytes>,
        at: At,
        problems: &mut Problems,
    ) -> Result<(), ProposeError> {
        let Some(schema) = schema.filter(|schema| !schema.is_empty()).cloned() else { return Ok(()) };
        if let Err(problem) = self.aside(move || Schema::compile(&schema).map(drop)).await? {
            problems.bad(at, "payload_schema", problem);
        }
        Ok(())
    }

    /// Few at once. A caller that goes away does not make room for another before its work has ended.
    async fn aside<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Result<T, ProposeError> {
        let place = self.places.clone().acquire_owned().await.map_err(|_| ProposeError::ShuttingDown)?;
        self.raft
            .aside(move || {
                let done = work();
                drop(place);
                done
            })
            .await
    }
}

/// Worth no other thread.
fn is_short(cases: &[Case]) -> bool {
    let bytes: usize = cases.iter().map(|case| case.payload.len()).sum();
    cases.len() <= limits::SCHEMA_INLINE_PACKAGES && bytes <= limits::SCHEMA_INLINE_BYTES
}

impl Case {
    fn judge(&self, shelf: &Shelf) -> Option<(usize, Reject)> {
        let violation = |problem| Violation { rule: Rule::Schema, field: self.field.clone(), problem };
        let violations: Vec<_> = match &*shelf.get(&self.queue, &self.schema) {
            Ok(schema) => schema.check(&self.payload).iter().map(|broken| violation(broken.to_string())).collect(),
            // Set by another version of this program.
            Err(problem) => {
                vec![violation(format!("cannot be validated because the queue's schema is invalid: {problem}"))]
            }
        };
        let queue = self.queue.clone();
        (!violations.is_empty()).then_some((self.place, Reject::Invalid { queue, violations }))
    }
}

/// What a queue's schema became.
type Compiled = Arc<Result<Schema, Problem>>;

/// Compiled schemas by queue.
#[derive(Default)]
struct Shelf {
    kept: Mutex<Kept>,
}

#[derive(Default)]
struct Kept {
    by_queue: BTreeMap<String, Entry>,
    uses: u64,
}

struct Entry {
    text: Bytes,
    compiled: Compiled,
    /// The number of its last use.
    used: u64,
}

impl Shelf {
    fn has(&self, queue: &str, text: &Bytes) -> bool {
        self.kept.lock().by_queue.get(queue).is_some_and(|entry| same(&entry.text, text))
    }

    fn get(&self, queue: &str, text: &Bytes) -> Compiled {
        if let Some(compiled) = self.kept.lock().take(queue, text) {
            return compiled;
        }
        // Two may do it at once: the later stays.
        let compiled: Compiled = Arc::new(Schema::compile(text));
        self.kept.lock().put(queue, Entry { text: text.clone(), compiled: compiled.clone(), used: 0 });
        compiled
    }
}

impl Kept {
    fn take(&mut self, queue: &str, text: &Bytes) -> Option<Compiled> {
        let entry = self.by_queue.get_mut(queue).filter(|entry| same(&entry.text, text))?;
        self.uses += 1;
        entry.used = self.uses;
        Some(entry.compiled.clone())
    }

    /// In the place of the one that was not used for longest, if there is no room.
    fn put(&mut self, queue: &str, entry: Entry) {
        self.uses += 1;
        self.by_queue.insert(queue.to_owned(), Entry { used: self.uses, ..entry });
        while self.by_queue.len() > limits::MAX_SCHEMAS_COMPILED {
            let oldest = self.by_queue.iter().min_by_key(|(_, entry)| entry.used).map(|(queue, _)| queue.clone());
            oldest.map(|queue| self.by_queue.remove(&queue));
        }
    }
}

/// Mostly the same bytes, not only equal ones.
fn same(one: &Bytes, other: &Bytes) -> bool {
    (one.as_ptr() == other.as_ptr() && one.len() == other.len()) || one == other
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_schema_is_compiled_once_until_it_changes() {
        let shelf = Shelf::default();
        let text = Bytes::from_static(br#"{"type": "object"}"#);
        let first = shelf.get("q", &text);
        assert!(Arc::ptr_eq(&first, &shelf.get("q", &Bytes::copy_from_slice(&text))));
        let changed = Bytes::from_static(b"true");
        assert!(!shelf.has("q", &changed));
        assert!(!Arc::ptr_eq(&first, &shelf.get("q", &changed)));
        assert!(shelf.has("q", &changed) && !shelf.has("q", &text));
    }

    #[test]
    fn what_was_not_used_for_longest_goes_first() {
        let shelf = Shelf::default();
        let text = Bytes::from_static(b"true");
        for number in 0..limits::MAX_SCHEMAS_COMPILED {
            shelf.get(&format!("q{number}"), &text);
        }
        shelf.get("q0", &text);
        shelf.get("new", &text);
        assert!(shelf.has("q0", &text) && shelf.has("new", &text) && !shelf.has("q1", &text));
        assert_eq!(shelf.kept.lock().by_queue.len(), limits::MAX_SCHEMAS_COMPILED);
    }

    #[test]
    fn only_few_small_payloads_are_checked_at_once() {
        let case = |len: usize| Case {
            place: 0,
            queue: "q".into(),
            field: "f".into(),
            payload: vec![b' '; len].into(),
            schema: Bytes::from_static(b"true"),
        };
        assert!(is_short(&[case(limits::SCHEMA_INLINE_BYTES)]));
        assert!(!is_short(&[case(limits::SCHEMA_INLINE_BYTES), case(1)]));
        let many = |count| (0..count).map(|_| case(1)).collect::<Vec<_>>();
        assert!(is_short(&many(limits::SCHEMA_INLINE_PACKAGES)));
        assert!(!is_short(&many(limits::SCHEMA_INLINE_PACKAGES + 1)));
    }

    #[test]
    fn a_schema_that_cannot_be_read_lets_nothing_in() {
        let case = Case {
            place: 3,
            queue: "q".into(),
            field: "packages[3].payload".into(),
            payload: Bytes::from_static(b"1"),
            schema: Bytes::from_static(b"{"),
        };
        let (place, Reject::Invalid { violations, .. }) = case.judge(&Shelf::default()).expect("refused") else {
            panic!("refused otherwise")
        };
        assert_eq!((place, violations[0].rule), (3, Rule::Schema));
        assert!(violations[0].problem.starts_with("cannot be validated"), "{}", violations[0].problem);
    }
}
