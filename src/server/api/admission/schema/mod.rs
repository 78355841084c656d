//! A JSON Schema validator for payloads. This file compiles schemas, and `run` evaluates them.
//!
//! It supports drafts 6, 7, 2019-09 and 2020-12, with references only within the document. `format` and the content
//! keywords are annotations, as the standard specifies. Unsupported features that would change a verdict
//! (`$dynamicRef`, a nested `$id`) are rejected when the schema is set, so that no payload is accepted by mistake.
//!
//! The cost of validation is bounded by the payload's length (`SCHEMA_STEPS`) for any schema, so a schema cannot stall
//! a node. Patterns match in linear time, and nothing is fetched. Compilation visits each subschema once, without
//! recursion.

mod pattern;
mod run;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use pattern::Pattern;
use serde_json::{Map, Number, Value};
use wharf_base::types::limits;

use crate::api::text::cut;

/// A message that says why a schema is invalid.
pub type Problem = String;

/// A compiled schema.
pub struct Schema {
    /// The first is the root.
    nodes: Vec<Node>,
    /// The schema uses `unevaluatedItems` or `unevaluatedProperties`, so validation must track what was evaluated.
    tracks: bool,
}

/// The index of a [`Node`].
type Id = usize;

#[derive(Default)]
struct Node {
    /// Its location in the document, as a JSON pointer.
    path: String,
    /// Each rule with its keyword.
    rules: Vec<(&'static str, Rule)>,
}

enum Rule {
    Never,
    Type(Vec<Kind>),
    /// The values, and the [`run::enum_key`] of those that have one.
    Enum(Vec<Value>, BTreeSet<String>),
    Const(Value),
    MultipleOf(Number),
    Minimum {
        bound: Number,
        exclusive: bool,
    },
    Maximum {
        bound: Number,
        exclusive: bool,
    },
    MinLength(u64),
    MaxLength(u64),
    Pattern(Pattern),
    MinItems(u64),
    MaxItems(u64),
    UniqueItems,
    Items {
        first: Vec<Id>,
        rest: Option<Id>,
    },
    Contains {
        id: Id,
        min: u64,
        max: u64,
    },
    MinProperties(u64),
    MaxProperties(u64),
    Required(Vec<String>),
    Properties {
        named: BTreeMap<String, Id>,
        patterns: Vec<(Pattern, Id)>,
        rest: Option<Id>,
    },
    PropertyNames(Id),
    DependentRequired(BTreeMap<String, Vec<String>>),
    DependentSchemas(BTreeMap<String, Id>),
    AllOf(Vec<Id>),
    AnyOf(Vec<Id>),
    OneOf(Vec<Id>),
    Not(Id),
    If {
        condition: Id,
        then: Option<Id>,
        otherwise: Option<Id>,
    },
    Ref(Id),
    UnevaluatedItems(Id),
    UnevaluatedProperties(Id),
}

/// A value of the `type` keyword.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Null,
    Boolean,
    Integer,
    Number,
    String,
    Array,
    Object,
}

impl Kind {
    fn named(word: &str) -> Option<Self> {
        Some(match word {
            "null" => Self::Null,
            "boolean" => Self::Boolean,
            "integer" => Self::Integer,
            "number" => Self::Number,
            "string" => Self::String,
            "array" => Self::Array,
            "object" => Self::Object,
            _ => return None,
        })
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Integer => "integer",
            Self::Number => "number",
            Self::String => "string",
            Self::Array => "array",
            Self::Object => "object",
        }
    }
}

impl Schema {
    pub fn compile(text: &[u8]) -> Result<Self, Problem> {
        if text.len() > limits::MAX_SCHEMA_BYTES {
            return Err(format!("is {} bytes; the limit is {}", text.len(), limits::MAX_SCHEMA_BYTES));
        }
        let document: Value = serde_json::from_slice(text).map_err(|error| format!("is not valid JSON: {error}"))?;
        let mut compiler = Compiler::new(&document)?;
        compiler.node_for(&document, String::new());
        while let Some((id, value, path)) = compiler.todo.pop() {
            let rules = compiler.rules(value, &path)?;
            compiler.nodes[id] = Node { path: cut(path, PATH_BYTES), rules };
        }
        Ok(Self { nodes: compiler.nodes, tracks: compiler.tracks })
    }
}

/// Paths appear only in messages, and are truncated to this length.
const PATH_BYTES: usize = 128;

struct Compiler<'d> {
    document: &'d Value,
    /// The document's `$id`, which references may start with.
    name: &'d str,
    anchors: BTreeMap<&'d str, &'d Value>,
    /// Before 2019-09, keywords beside a `$ref` are ignored.
    lone_ref: bool,
    /// Before 2020-12: `items` may be a list.
    listed_items: bool,
    /// Node ids by the address of their value in the document, which does not move.
    known: BTreeMap<*const Value, Id>,
    todo: Vec<(Id, &'d Value, String)>,
    nodes: Vec<Node>,
    patterns: usize,
    tracks: bool,
}

impl<'d> Compiler<'d> {
    fn new(document: &'d Value) -> Result<Self, Problem> {
        let text = |key| document.get(key).and_then(Value::as_str).unwrap_or_default();
        let draft = text("$schema").trim_end_matches('#').trim_start_matches("https://").trim_start_matches("http://");
        let (lone_ref, listed_items) = match draft {
            "" | "json-schema.org/draft/2020-12/schema" => (false, false),
            "json-schema.org/draft/2019-09/schema" => (false, true),
            "json-schema.org/draft-07/schema" | "json-schema.org/draft-06/schema" => (true, true),
            other => {
                return Err(format!(
                    "`/$schema`: `{}` is not a supported JSON Schema dialect",
                    cut(other.to_owned(), PATH_BYTES)
                ));
            }
        };
        let mut anchors = BTreeMap::new();
        find_anchors(document, true, &mut anchors)?;
        Ok(Self {
            document,
            name: text("$id").trim_end_matches('#'),
            anchors,
            lone_ref,
            listed_items,
            known: BTreeMap::new(),
            todo: Vec::new(),
            nodes: Vec::new(),
            patterns: 0,
            tracks: false,
        })
    }

    /// Returns the node of a subschema, and queues it for compilation the first time. Very many may be queued, so each
    /// keeps only enough of its path to show that it is too long.
    fn node_for(&mut self, value: &'d Value, path: String) -> Id {
        let next = self.nodes.len();
        let id = *self.known.entry(std::ptr::from_ref(value)).or_insert(next);
        if id == next {
            self.nodes.push(Node::default());
            self.todo.push((id, value, cut(path, PATH_BYTES + char::MAX.len_utf8())));
        }
        id
    }

    fn rules(&mut self, value: &'d Value, path: &str) -> Result<Vec<(&'static str, Rule)>, Problem> {
        let object = match value {
            Value::Bool(true) => return Ok(Vec::new()),
            Value::Bool(false) => return Ok(vec![("", Rule::Never)]),
            Value::Object(object) => object,
            _ => return Err(bad(path, "must be an object, true or false")),
        };
        let mut rules = Vec::new();
        if let Some(reference) = object.get("$ref") {
            rules.push(("$ref", Rule::Ref(self.reference(reference, path)?)));
            if self.lone_ref {
                return Ok(rules);
            }
        }
        for (key, value) in object {
            let at = pointer_to(path, key);
            let rule = match self.assertion(key, value, &at)? {
                Some(rule) => Some(rule),
                None => self.applicator(key, value, &at)?,
            };
            rules.extend(rule);
        }
        rules.extend(self.dependencies(object, path)?);
        rules.extend(self.items(object, path)?);
        rules.extend(self.contains(object, path)?);
        rules.extend(self.properties(object, path)?);
        if let Some(condition) = object.get("if") {
            let condition = self.node_for(condition, pointer_to(path, "if"));
            let mut branch = |key| object.get(key).map(|value| self.node_for(value, pointer_to(path, key)));
            rules.push(("if", Rule::If { condition, then: branch("then"), otherwise: branch("else") }));
        }
        // These come last, because they depend on what the other rules evaluated.
        if let Some(value) = object.get("unevaluatedItems") {
            self.tracks = true;
            rules.push((
                "unevaluatedItems",
                Rule::UnevaluatedItems(self.node_for(value, pointer_to(path, "unevaluatedItems"))),
            ));
        }
        if let Some(value) = object.get("unevaluatedProperties") {
            self.tracks = true;
            let id = self.node_for(value, pointer_to(path, "unevaluatedProperties"));
            rules.push(("unevaluatedProperties", Rule::UnevaluatedProperties(id)));
        }
        Ok(rules)
    }

    /// Compiles a keyword that tests the value itself.
    fn assertion(&mut self, key: &str, value: &Value, at: &str) -> Result<Option<(&'static str, Rule)>, Problem> {
        Ok(Some(match key {
            "type" => ("type", Rule::Type(kinds(value, at)?)),
            "enum" => {
                let all = list(value, at)?;
                ("enum", Rule::Enum(all.clone(), all.iter().filter_map(run::enum_key).collect()))
            }
            "const" => ("const", Rule::Const(value.clone())),
            "multipleOf" => match number(value, at)? {
                by if by.as_f64().is_some_and(|by| by > 0.0) => ("multipleOf", Rule::MultipleOf(by)),
                _ => return Err(bad(at, "must be greater than 0")),
            },
            "minimum" => ("minimum", Rule::Minimum { bound: number(value, at)?, exclusive: false }),
            "maximum" => ("maximum", Rule::Maximum { bound: number(value, at)?, exclusive: false }),
            "exclusiveMinimum" => ("exclusiveMinimum", Rule::Minimum { bound: number(value, at)?, exclusive: true }),
            "exclusiveMaximum" => ("exclusiveMaximum", Rule::Maximum { bound: number(value, at)?, exclusive: true }),
            "minLength" => ("minLength", Rule::MinLength(count(value, at)?)),
            "maxLength" => ("maxLength", Rule::MaxLength(count(value, at)?)),
            "pattern" => ("pattern", Rule::Pattern(self.pattern(text(value, at)?, at)?)),
            "minItems" => ("minItems", Rule::MinItems(count(value, at)?)),
            "maxItems" => ("maxItems", Rule::MaxItems(count(value, at)?)),
            "uniqueItems" => match value {
                Value::Bool(true) => ("uniqueItems", Rule::UniqueItems),
                Value::Bool(false) => return Ok(None),
                _ => return Err(bad(at, "must be true or false")),
            },
            "minProperties" => ("minProperties", Rule::MinProperties(count(value, at)?)),
            "maxProperties" => ("maxProperties", Rule::MaxProperties(count(value, at)?)),
            "required" => ("required", Rule::Required(strings(value, at)?)),
            "dependentRequired" => {
                let each =
                    map(value, at)?.iter().map(|(key, value)| Ok((key.clone(), strings(value, &pointer_to(at, key))?)));
                ("dependentRequired", Rule::DependentRequired(each.collect::<Result<_, Problem>>()?))
            }
            "$dynamicRef" | "$recursiveRef" => return Err(bad(at, "is not supported: use `$ref`")),
            _ => return Ok(None),
        }))
    }

    /// Compiles a keyword that applies subschemas independently of other keywords.
    fn applicator(&mut self, key: &str, value: &'d Value, at: &str) -> Result<Option<(&'static str, Rule)>, Problem> {
        Ok(Some(match key {
            "allOf" => ("allOf", Rule::AllOf(self.subschemas(value, at)?)),
            "anyOf" => ("anyOf", Rule::AnyOf(self.subschemas(value, at)?)),
            "oneOf" => ("oneOf", Rule::OneOf(self.subschemas(value, at)?)),
            "not" => ("not", Rule::Not(self.node_for(value, at.to_owned()))),
            "propertyNames" => ("propertyNames", Rule::PropertyNames(self.node_for(value, at.to_owned()))),
            "dependentSchemas" => ("dependentSchemas", Rule::DependentSchemas(self.by_name(value, at)?)),
            // Definitions are checked even if nothing refers to them.
            "$defs" | "definitions" => {
                self.by_name(value, at)?;
                return Ok(None);
            }
            _ => return Ok(None),
        }))
    }

    /// The keyword of drafts 6 and 7. Each entry is a list of names or a schema.
    fn dependencies(
        &mut self,
        object: &'d Map<String, Value>,
        path: &str,
    ) -> Result<Vec<(&'static str, Rule)>, Problem> {
        let Some(value) = object.get("dependencies") else { return Ok(Vec::new()) };
        let at = pointer_to(path, "dependencies");
        let (mut names, mut schemas) = (BTreeMap::new(), BTreeMap::new());
        for (key, value) in map(value, &at)? {
            let at = pointer_to(&at, key);
            match value {
                Value::Array(_) => drop(names.insert(key.clone(), strings(value, &at)?)),
                _ => drop(schemas.insert(key.clone(), self.node_for(value, at))),
            }
        }
        Ok(vec![("dependencies", Rule::DependentRequired(names)), ("dependencies", Rule::DependentSchemas(schemas))])
    }

    fn subschemas(&mut self, value: &'d Value, at: &str) -> Result<Vec<Id>, Problem> {
        let each = list(value, at)?;
        if each.is_empty() {
            return Err(bad(at, "must not be empty"));
        }
        Ok(each.iter().enumerate().map(|(index, value)| self.node_for(value, format!("{at}/{index}"))).collect())
    }

    fn by_name(&mut self, value: &'d Value, at: &str) -> Result<BTreeMap<String, Id>, Problem> {
        let each = map(value, at)?.iter();
        Ok(each.map(|(key, value)| (key.clone(), self.node_for(value, pointer_to(at, key)))).collect())
    }

    fn items(&mut self, object: &'d Map<String, Value>, path: &str) -> Result<Option<(&'static str, Rule)>, Problem> {
        let (listed, rest) = match (object.get("prefixItems"), object.get("items")) {
            (None, Some(first @ Value::Array(_))) if self.listed_items => {
                (Some(("items", first)), object.get("additionalItems").map(|rest| ("additionalItems", rest)))
            }
            (first, rest) => (first.map(|first| ("prefixItems", first)), rest.map(|rest| ("items", rest))),
        };
        let first = match listed {
            Some((_, Value::Array(none))) if none.is_empty() => Vec::new(),
            Some((key, value)) => self.subschemas(value, &pointer_to(path, key))?,
            None => Vec::new(),
        };
        let rest = rest.map(|(key, value)| self.node_for(value, pointer_to(path, key)));
        Ok((!first.is_empty() || rest.is_some()).then_some(("items", Rule::Items { first, rest })))
    }

    fn contains(
        &mut self,
        object: &'d Map<String, Value>,
        path: &str,
    ) -> Result<Option<(&'static str, Rule)>, Problem> {
        let Some(value) = object.get("contains") else { return Ok(None) };
        let id = self.node_for(value, pointer_to(path, "contains"));
        let bound = |key: &str| object.get(key).map(|value| count(value, &pointer_to(path, key))).transpose();
        let (min, max) = (bound("minContains")?.unwrap_or(1), bound("maxContains")?.unwrap_or(u64::MAX));
        Ok(Some(("contains", Rule::Contains { id, min, max })))
    }

    fn properties(
        &mut self,
        object: &'d Map<String, Value>,
        path: &str,
    ) -> Result<Option<(&'static str, Rule)>, Problem> {
        let named = match object.get("properties") {
            Some(value) => self.by_name(value, &pointer_to(path, "properties"))?,
            None => BTreeMap::new(),
        };
        let mut patterns = Vec::new();
        if let Some(value) = object.get("patternProperties") {
            let at = pointer_to(path, "patternProperties");
            for (key, value) in map(value, &at)? {
                let at = pointer_to(&at, key);
                patterns.push((self.pattern(key, &at)?, self.node_for(value, at)));
            }
        }
        let rest = object.get("additionalProperties");
        let rest = rest.map(|value| self.node_for(value, pointer_to(path, "additionalProperties")));
        let nothing = named.is_empty() && patterns.is_empty() && rest.is_none();
        Ok((!nothing).then_some(("properties", Rule::Properties { named, patterns, rest })))
    }

    fn pattern(&mut self, pattern: &str, at: &str) -> Result<Pattern, Problem> {
        self.patterns += 1;
        if self.patterns > limits::MAX_SCHEMA_PATTERNS {
            return Err(bad(
                at,
                format_args!("exceeds the limit of {} patterns in a schema", limits::MAX_SCHEMA_PATTERNS),
            ));
        }
        Pattern::new(pattern).map_err(|problem| bad(at, problem))
    }

    fn reference(&mut self, value: &Value, path: &str) -> Result<Id, Problem> {
        let at = pointer_to(path, "$ref");
        let reference = text(value, &at)?;
        let within = match self.name {
            "" => reference,
            name => reference.strip_prefix(name).map_or(reference, |rest| if rest.is_empty() { "#" } else { rest }),
        };
        let Some(fragment) = within.strip_prefix('#') else {
            return Err(bad(&at, "is an external reference; only references that start with `#` are supported"));
        };
        let fragment = decoded(fragment);
        let target = match fragment.as_str() {
            "" => Some(self.document),
            pointer if pointer.starts_with('/') => self.document.pointer(pointer),
            anchor => self.anchors.get(anchor).copied(),
        };
        let target = target.ok_or_else(|| bad(&at, "refers to a location that does not exist in the schema"))?;
        let path = if fragment.is_empty() || fragment.starts_with('/') { fragment } else { format!("#{fragment}") };
        Ok(self.node_for(target, path))
    }
}

/// Collects the document's anchors. A nested `$id` is rejected, because it would change how references resolve.
fn find_anchors<'d>(value: &'d Value, top: bool, found: &mut BTreeMap<&'d str, &'d Value>) -> Result<(), Problem> {
    match value {
        Value::Object(object) => {
            let text = |key: &str| object.get(key).and_then(Value::as_str);
            match text("$id") {
                // How drafts 6 and 7 write an anchor.
                Some(id) if id.len() > 1 && id.starts_with('#') => drop(found.insert(&id[1..], value)),
                Some(_) if !top => return Err("`$id` is supported only at the root of the schema".to_owned()),
                _ => {}
            }
            for anchor in [text("$anchor"), text("$dynamicAnchor")].into_iter().flatten() {
                found.insert(anchor, value);
            }
            let inner =
                object.iter().filter(|(key, _)| !["const", "enum", "default", "examples"].contains(&key.as_str()));
            inner.map(|(_, value)| value).try_for_each(|value| find_anchors(value, false, found))
        }
        Value::Array(all) => all.iter().try_for_each(|value| find_anchors(value, false, found)),
        _ => Ok(()),
    }
}

fn bad(at: &str, problem: impl std::fmt::Display) -> Problem {
    format!("`{}`: {problem}", cut(if at.is_empty() { "/".to_owned() } else { at.to_owned() }, PATH_BYTES))
}

/// Appends a key to a JSON pointer, unless the pointer is already too long to display.
fn pointer_to(path: &str, key: &str) -> String {
    if path.len() > PATH_BYTES {
        return path.to_owned();
    }
    format!("{path}/{}", key.replace('~', "~0").replace('/', "~1"))
}

/// Percent-decodes a URI fragment.
fn decoded(fragment: &str) -> String {
    let mut bytes = Vec::with_capacity(fragment.len());
    let mut rest = fragment.as_bytes();
    while let Some((first, more)) = rest.split_first() {
        let digits = more.get(..2).and_then(|two| std::str::from_utf8(two).ok());
        match digits.and_then(|two| u8::from_str_radix(two, 16).ok()).filter(|_| *first == b'%') {
            Some(byte) => {
                bytes.push(byte);
                rest = &more[2..];
            }
            None => {
                bytes.push(*first);
                rest = more;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

fn number(value: &Value, at: &str) -> Result<Number, Problem> {
    value.as_number().cloned().ok_or_else(|| bad(at, "must be a number"))
}

/// A non-negative integer, which may be written as `2.0`.
fn count(value: &Value, at: &str) -> Result<u64, Problem> {
    let whole = value.as_f64().filter(|number| *number >= 0.0 && number.fract() == 0.0).map(|number| number as u64);
    value.as_u64().or(whole).ok_or_else(|| bad(at, "must be a non-negative integer"))
}

fn text<'v>(value: &'v Value, at: &str) -> Result<&'v str, Problem> {
    value.as_str().ok_or_else(|| bad(at, "must be a string"))
}

fn list<'v>(value: &'v Value, at: &str) -> Result<&'v Vec<Value>, Problem> {
    value.as_array().ok_or_else(|| bad(at, "must be an array"))
}

fn map<'v>(value: &'v Value, at: &str) -> Result<&'v Map<String, Value>, Problem> {
    value.as_object().ok_or_else(|| bad(at, "must be an object"))
}

fn strings(value: &Value, at: &str) -> Result<Vec<String>, Problem> {
    let each = list(value, at)?.iter().map(|value| text(value, at).map(str::to_owned));
    each.collect::<Result<_, _>>().map_err(|_| bad(at, "must be an array of strings"))
}

fn kinds(value: &Value, at: &str) -> Result<Vec<Kind>, Problem> {
    let named = |value: &Value| {
        let word = value.as_str().and_then(Kind::named);
        word.ok_or_else(|| {
            bad(at, "must be null, boolean, integer, number, string, array or object, or an array of these")
        })
    };
    match value {
        Value::Array(all) => all.iter().map(named).collect(),
        one => Ok(vec![named(one)?]),
    }
}
