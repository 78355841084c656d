//! One payload against one schema, within a bounded number of steps.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt::{self, Write as _};

use serde_json::{Number, Value};
use wharf_base::types::limits;

use super::{Id, Kind, Node, PATH_BYTES, Rule, Schema};
use crate::api::text::cut;

/// A rule that a payload breaks. None of it is longer than a line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broken {
    /// Where in the payload, as a JSON pointer.
    pub place: String,
    pub problem: String,
    /// Where in the schema; empty if it is no rule of its own.
    pub rule: String,
}

impl fmt::Display for Broken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.place.is_empty() {
            write!(f, "`{}`: ", self.place)?;
        }
        f.write_str(&self.problem)?;
        if self.rule.is_empty() { Ok(()) } else { write!(f, " (schema rule `{}`)", self.rule) }
    }
}

impl Schema {
    /// What the payload breaks, the first of it; empty: nothing.
    pub fn check(&self, payload: &[u8]) -> Vec<Broken> {
        let whole = |problem: String| vec![Broken { place: String::new(), problem, rule: String::new() }];
        if payload.len() > limits::MAX_SCHEMA_PAYLOAD_BYTES {
            let limit = limits::MAX_SCHEMA_PAYLOAD_BYTES;
            return whole(format!("is {} bytes; the limit for a queue with a schema is {limit}", payload.len()));
        }
        let value: Value = match serde_json::from_slice(payload) {
            Ok(value) => value,
            Err(error) => return whole(format!("must be JSON: {error}")),
        };
        let steps = limits::SCHEMA_STEPS + limits::SCHEMA_STEPS_A_BYTE * payload.len() as u64;
        let mut run = Run { schema: self, steps, depth: 0, quiet: 0, place: Vec::new(), broken: Vec::new() };
        match run.check(0, &value, &mut Seen::default()) {
            Ok(_) | Err(Stop::Enough) => run.broken,
            Err(Stop::Steps) => {
                whole("takes too many steps to validate; simplify the payload or the schema".to_owned())
            }
            Err(Stop::Deep) => whole(format!("exceeds the limit of {} nested schemas", limits::MAX_SCHEMA_DEPTH)),
        }
    }
}

/// The check is over before its end.
enum Stop {
    /// As much is broken as is told.
    Enough,
    Steps,
    Deep,
}

/// Did it hold?
type Held = Result<bool, Stop>;

struct Run<'s, 'v> {
    schema: &'s Schema,
    /// How many are left.
    steps: u64,
    depth: usize,
    /// Above zero: what is broken is no fault yet.
    quiet: usize,
    place: Vec<Step<'v>>,
    broken: Vec<Broken>,
}

#[derive(Clone, Copy)]
enum Step<'v> {
    Key(&'v str),
    Index(usize),
}

/// The places of the items or properties of one value that rules looked at. Kept only for schemas that ask.
type Seen = BTreeSet<usize>;

impl<'s, 'v> Run<'s, 'v> {
    fn spend(&mut self, steps: u64) -> Result<(), Stop> {
        self.steps = self.steps.checked_sub(steps).ok_or(Stop::Steps)?;
        Ok(())
    }

    fn check(&mut self, id: Id, value: &'v Value, seen: &mut Seen) -> Held {
        self.spend(1)?;
        if self.depth >= limits::MAX_SCHEMA_DEPTH {
            return Err(Stop::Deep);
        }
        self.depth += 1;
        let schema = self.schema;
        let node = &schema.nodes[id];
        let mut own = Seen::default();
        let mut held = true;
        for (keyword, rule) in &node.rules {
            // What else is broken of a value whose rules failed, nobody looked at: that is no news.
            let rest = matches!(rule, Rule::UnevaluatedItems(_) | Rule::UnevaluatedProperties(_));
            if !held && (rest || self.quiet > 0) {
                break;
            }
            self.spend(1)?;
            held &= match self.plain(rule, value)? {
                Some(problem) => self.fail(node, keyword, problem)?,
                None => self.applied(node, keyword, rule, value, &mut own)?,
            };
        }
        if held && schema.tracks {
            self.spend(own.len() as u64)?;
            // To append them would take as long as there are others.
            seen.extend(own);
        }
        self.depth -= 1;
        Ok(held)
    }

    /// The same where failing is no fault.
    fn try_check(&mut self, id: Id, value: &'v Value, seen: &mut Seen) -> Held {
        self.quiet += 1;
        let held = self.check(id, value, seen)?;
        self.quiet -= 1;
        Ok(held)
    }

    /// What is wrong, if anybody hears of it.
    fn say(&self, problem: impl FnOnce() -> String) -> String {
        if self.quiet > 0 { String::new() } else { problem() }
    }

    /// A value within this one.
    fn check_inner(&mut self, step: Step<'v>, id: Id, value: &'v Value) -> Held {
        self.place.push(step);
        let held = self.check(id, value, &mut Seen::default())?;
        self.place.pop();
        Ok(held)
    }

    #[inline(never)]
    fn fail(&mut self, node: &Node, keyword: &str, problem: String) -> Held {
        if self.quiet > 0 {
            return Ok(false);
        }
        let mut place = String::new();
        for step in &self.place {
            // Writing to a string cannot fail.
            let _ = match step {
                Step::Key(key) => write!(place, "/{}", key.replace('~', "~0").replace('/', "~1")),
                Step::Index(index) => write!(place, "/{index}"),
            };
            if place.len() > PATH_BYTES {
                break;
            }
        }
        let rule = if keyword.is_empty() { node.path.clone() } else { format!("{}/{keyword}", node.path) };
        self.broken.push(Broken { place: cut(place, PATH_BYTES), problem: cut(problem, PATH_BYTES), rule });
        if self.broken.len() < limits::MAX_VIOLATIONS { Ok(false) } else { Err(Stop::Enough) }
    }

    /// Rules that look at the value itself: what is wrong with it.
    #[inline(never)]
    fn plain(&mut self, rule: &Rule, value: &Value) -> Result<Option<String>, Stop> {
        Ok(match (rule, value) {
            (Rule::Never, _) => Some("is not allowed".to_owned()),
            (Rule::Type(kinds), _) => {
                let is = kind_of(value);
                let held = kinds.iter().any(|kind| *kind == is || (*kind == Kind::Number && is == Kind::Integer));
                (!held).then(|| {
                    let wanted: Vec<_> = kinds.iter().map(|kind| kind.as_str()).collect();
                    format!("expected {}, got {}", wanted.join(" or "), is.as_str())
                })
            }
            (Rule::Enum(all, keys), _) => {
                if let Some(key) = enum_key(value) {
                    self.spend(1 + key.len() as u64 / 4)?;
                    if keys.contains(&key) {
                        return Ok(None);
                    }
                } else {
                    for one in all {
                        if self.same(one, value)? {
                            return Ok(None);
                        }
                    }
                }
                Some(self.say(|| format!("must be one of {}", shown(all))))
            }
            (Rule::Const(one), _) => {
                let held = self.same(one, value)?;
                (!held).then(|| self.say(|| format!("must be {}", shown(std::slice::from_ref(one)))))
            }
            (Rule::MultipleOf(by), Value::Number(number)) => {
                (!is_multiple(number, by)).then(|| format!("must be a multiple of {by}"))
            }
            (Rule::Least { bound, exclusive }, Value::Number(number)) => match (order(number, bound), exclusive) {
                (Ordering::Greater, _) | (Ordering::Equal, false) => None,
                (_, false) => Some(format!("must be at least {bound}")),
                (_, true) => Some(format!("must be greater than {bound}")),
            },
            (Rule::Most { bound, exclusive }, Value::Number(number)) => match (order(number, bound), exclusive) {
                (Ordering::Less, _) | (Ordering::Equal, false) => None,
                (_, false) => Some(format!("must be at most {bound}")),
                (_, true) => Some(format!("must be less than {bound}")),
            },
            (Rule::MinLength(least), Value::String(text)) => {
                let len = self.chars(text)?;
                (len < *least).then(|| format!("must have at least {least} characters, has {len}"))
            }
            (Rule::MaxLength(most), Value::String(text)) => {
                let len = self.chars(text)?;
                (len > *most).then(|| format!("must have at most {most} characters, has {len}"))
            }
            (Rule::Pattern(pattern), Value::String(text)) => {
                self.spend(pattern.cost(text))?;
                (!pattern.is_match(text)).then(|| self.say(|| format!("must match `{}`", pattern.text())))
            }
            (Rule::MinItems(least), Value::Array(items)) if (items.len() as u64) < *least => {
                Some(format!("must have at least {least} items, has {}", items.len()))
            }
            (Rule::MaxItems(most), Value::Array(items)) if items.len() as u64 > *most => {
                Some(format!("must have at most {most} items, has {}", items.len()))
            }
            (Rule::UniqueItems, Value::Array(items)) => self.repeated(items)?,
            (Rule::MinProperties(least), Value::Object(object)) if (object.len() as u64) < *least => {
                Some(format!("must have at least {least} properties, has {}", object.len()))
            }
            (Rule::MaxProperties(most), Value::Object(object)) if object.len() as u64 > *most => {
                Some(format!("must have at most {most} properties, has {}", object.len()))
            }
            (Rule::Required(names), Value::Object(object)) => {
                self.spend(names.iter().map(|name| cost(name)).sum())?;
                let missing = names.iter().find(|name| !object.contains_key(*name));
                missing.map(|name| self.say(|| format!("missing required property `{name}`")))
            }
            (Rule::DependentRequired(all), Value::Object(object)) => {
                let names = all.iter().flat_map(|(name, needs)| std::iter::once(name).chain(needs));
                self.spend(names.map(|name| cost(name)).sum())?;
                let present = all.iter().filter(|(name, _)| object.contains_key(*name));
                let mut wanted = present.flat_map(|(name, needs)| needs.iter().map(move |need| (name, need)));
                let missing = wanted.find(|(_, need)| !object.contains_key(*need));
                missing.map(|(name, need)| self.say(|| format!("missing property `{need}`, which `{name}` requires")))
            }
            _ => None,
        })
    }

    /// 1 is 1.0. Comparing costs what is compared.
    fn same(&mut self, one: &Value, other: &Value) -> Held {
        self.spend(1)?;
        match (one, other) {
            (Value::Number(one), Value::Number(other)) => Ok(order(one, other) == Ordering::Equal),
            (Value::String(one), Value::String(other)) => {
                self.spend(cost(one) - 1)?;
                Ok(one == other)
            }
            (Value::Array(one), Value::Array(other)) if one.len() == other.len() => {
                for (one, other) in one.iter().zip(other) {
                    if !self.same(one, other)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            (Value::Object(one), Value::Object(other)) if one.len() == other.len() => {
                for (key, one) in one {
                    self.spend(cost(key))?;
                    let Some(other) = other.get(key) else { return Ok(false) };
                    if !self.same(one, other)? {
                        return Ok(false);
                    }
                }
                Ok(true)
            }
            // Of different lengths, or plain.
            _ => Ok(one == other),
        }
    }

    fn chars(&mut self, text: &str) -> Result<u64, Stop> {
        self.spend(text.len() as u64 / 64)?;
        Ok(text.chars().count() as u64)
    }

    fn repeated(&mut self, items: &[Value]) -> Result<Option<String>, Stop> {
        let mut known = BTreeSet::new();
        for (index, item) in items.iter().enumerate() {
            let mut text = String::new();
            canonical(item, &mut text);
            self.spend(1 + text.len() as u64 / 4)?;
            if !known.insert(text) {
                return Ok(Some(format!("items must be unique, but item {index} is a duplicate")));
            }
        }
        Ok(None)
    }

    /// Rules that apply other schemas.
    fn applied(&mut self, node: &Node, keyword: &str, rule: &'s Rule, value: &'v Value, own: &mut Seen) -> Held {
        match rule {
            Rule::Ref(id) => self.check(*id, value, own),
            Rule::AllOf(all) => {
                let mut held = true;
                for id in all {
                    held &= self.check(*id, value, own)?;
                }
                Ok(held)
            }
            Rule::AnyOf(_) | Rule::OneOf(_) => self.some(node, keyword, rule, value, own),
            Rule::Not(id) => match self.try_check(*id, value, &mut Seen::default())? {
                true => self.fail(node, keyword, "must not match the `not` schema".to_owned()),
                false => Ok(true),
            },
            Rule::If { condition, then, otherwise } => {
                let branch = if self.try_check(*condition, value, own)? { then } else { otherwise };
                branch.map_or(Ok(true), |id| self.check(id, value, own))
            }
            Rule::DependentSchemas(all) => {
                let Value::Object(object) = value else { return Ok(true) };
                self.spend(all.keys().map(|name| cost(name)).sum())?;
                let mut held = true;
                for (_, id) in all.iter().filter(|(name, _)| object.contains_key(*name)) {
                    held &= self.check(*id, value, own)?;
                }
                Ok(held)
            }
            Rule::Items { .. } | Rule::Contains { .. } | Rule::UnevaluatedItems(_) => {
                self.items(node, keyword, rule, value, own)
            }
            Rule::Properties { .. } | Rule::PropertyNames(_) | Rule::UnevaluatedProperties(_) => {
                self.properties(node, keyword, rule, value, own)
            }
            _ => Ok(true),
        }
    }

    #[inline(never)]
    fn some(&mut self, node: &Node, keyword: &str, rule: &Rule, value: &'v Value, own: &mut Seen) -> Held {
        let (all, one) = match rule {
            Rule::AnyOf(all) => (all, false),
            Rule::OneOf(all) => (all, true),
            _ => return Ok(true),
        };
        let mut matching = 0;
        for id in all {
            matching += usize::from(self.try_check(*id, value, own)?);
            // The others are only looked at for what they look at.
            if matching > usize::from(one) && !self.schema.tracks {
                break;
            }
        }
        match (matching, one) {
            (1, _) | (2.., false) => Ok(true),
            (0, _) => self.fail(node, keyword, format!("matches none of {} alternatives", all.len())),
            (_, true) => self.fail(node, keyword, "matches more than one alternative".to_owned()),
        }
    }

    #[inline(never)]
    fn items(&mut self, node: &Node, keyword: &str, rule: &Rule, value: &'v Value, own: &mut Seen) -> Held {
        let Value::Array(items) = value else { return Ok(true) };
        let tracks = self.schema.tracks;
        match rule {
            Rule::Items { first, rest } => {
                let mut held = true;
                for (index, item) in items.iter().enumerate() {
                    let Some(id) = first.get(index).copied().or(*rest) else { break };
                    held &= self.check_inner(Step::Index(index), id, item)?;
                    if tracks {
                        own.insert(index);
                    }
                }
                Ok(held)
            }
            Rule::Contains { id, least, most } => {
                let mut matching = 0;
                for (index, item) in items.iter().enumerate() {
                    if self.try_check(*id, item, &mut Seen::default())? {
                        matching += 1;
                        if tracks {
                            own.insert(index);
                        }
                    }
                }
                match (matching < *least, matching > *most) {
                    (true, _) => self.fail(
                        node,
                        keyword,
                        format!("has {matching} items that match `contains`; at least {least} are required"),
                    ),
                    (_, true) => self.fail(
                        node,
                        keyword,
                        format!("has {matching} items that match `contains`; at most {most} are allowed"),
                    ),
                    _ => Ok(true),
                }
            }
            Rule::UnevaluatedItems(id) => {
                let mut held = true;
                for (index, item) in items.iter().enumerate() {
                    self.spend(1)?;
                    if own.insert(index) {
                        held &= self.check_inner(Step::Index(index), *id, item)?;
                    }
                }
                Ok(held)
            }
            _ => Ok(true),
        }
    }

    #[inline(never)]
    fn properties(&mut self, node: &Node, keyword: &str, rule: &Rule, value: &'v Value, own: &mut Seen) -> Held {
        let Value::Object(object) = value else { return Ok(true) };
        let tracks = self.schema.tracks;
        let mut held = true;
        match rule {
            Rule::Properties { named, patterns, rest } => {
                for (place, (key, value)) in object.iter().enumerate() {
                    self.spend(cost(key))?;
                    let mut looked = false;
                    if let Some(id) = named.get(key) {
                        looked = true;
                        held &= self.check_inner(Step::Key(key), *id, value)?;
                    }
                    for (pattern, id) in patterns {
                        self.spend(pattern.cost(key))?;
                        if pattern.is_match(key) {
                            looked = true;
                            held &= self.check_inner(Step::Key(key), *id, value)?;
                        }
                    }
                    if let Some(id) = rest.filter(|_| !looked) {
                        looked = true;
                        held &= self.check_inner(Step::Key(key), id, value)?;
                    }
                    if looked && tracks {
                        own.insert(place);
                    }
                }
            }
            Rule::PropertyNames(id) => {
                for key in object.keys() {
                    self.spend(cost(key))?;
                    held &= self.name_holds(*id, key)?
                        || self.fail(node, keyword, format!("`{key}` is not an allowed property name"))?;
                }
            }
            Rule::UnevaluatedProperties(id) => {
                for (place, (key, value)) in object.iter().enumerate() {
                    self.spend(1)?;
                    if own.insert(place) {
                        held &= self.check_inner(Step::Key(key), *id, value)?;
                    }
                }
            }
            _ => {}
        }
        Ok(held)
    }

    /// A name is a value of its own, which does not live as long as the payload's.
    fn name_holds(&mut self, id: Id, name: &str) -> Held {
        let name = Value::String(name.to_owned());
        let (steps, depth) = (self.steps, self.depth);
        let mut run = Run { schema: self.schema, steps, depth, quiet: 1, place: Vec::new(), broken: Vec::new() };
        let held = run.check(id, &name, &mut Seen::default())?;
        self.steps = run.steps;
        Ok(held)
    }
}

fn kind_of(value: &Value) -> Kind {
    match value {
        Value::Null => Kind::Null,
        Value::Bool(_) => Kind::Boolean,
        Value::Number(number) if whole(number).is_some() => Kind::Integer,
        Value::Number(number) if number.as_f64().is_some_and(|number| number.fract() == 0.0) => Kind::Integer,
        Value::Number(_) => Kind::Number,
        Value::String(_) => Kind::String,
        Value::Array(_) => Kind::Array,
        Value::Object(_) => Kind::Object,
    }
}

/// As far as it was written as a whole number.
fn whole(number: &Number) -> Option<i128> {
    number.as_i64().map(i128::from).or(number.as_u64().map(i128::from))
}

fn order(one: &Number, other: &Number) -> Ordering {
    match (whole(one), whole(other)) {
        (Some(one), Some(other)) => one.cmp(&other),
        // Both are finite.
        _ => one.as_f64().partial_cmp(&other.as_f64()).unwrap_or(Ordering::Equal),
    }
}

fn is_multiple(number: &Number, by: &Number) -> bool {
    if let (Some(number), Some(by)) = (whole(number), whole(by)) {
        return number % by == 0;
    }
    let (Some(number), Some(by)) = (number.as_f64(), by.as_f64()) else { return false };
    let times = number / by;
    // Decimals are not exact: 0.0075 is a multiple of 0.0001.
    times.is_finite() && (times - times.round()).abs() <= times.abs().max(1.0) * 4.0 * f64::EPSILON
}

/// The steps of looking for a name, or comparing a text.
fn cost(text: &str) -> u64 {
    1 + text.len() as u64 / 64
}

/// The key by which `enum` looks up a scalar. None for other values, and for numbers too large to be exact as floats.
pub(super) fn enum_key(value: &Value) -> Option<String> {
    let inexact = value.as_f64().is_some_and(|number| number.abs() >= 9e15);
    (!inexact && !value.is_array() && !value.is_object()).then(|| {
        let mut key = String::new();
        canonical(value, &mut key);
        key
    })
}

/// The same text for what is the same.
fn canonical(value: &Value, out: &mut String) {
    // Writing to a string cannot fail.
    let _ = match value {
        Value::Number(number) => match (whole(number), number.as_f64()) {
            (Some(whole), _) => write!(out, "{whole}"),
            (None, Some(float)) if float.fract() == 0.0 && float.abs() < 1e18 => write!(out, "{}", float as i64),
            (None, float) => write!(out, "{float:?}"),
        },
        Value::Array(all) => {
            out.push('[');
            for one in all {
                canonical(one, out);
                out.push(',');
            }
            write!(out, "]")
        }
        // In the order of their keys.
        Value::Object(object) => {
            let mut keys: Vec<_> = object.keys().collect();
            keys.sort_unstable();
            out.push('{');
            for key in keys {
                let _ = write!(out, "{key:?}:");
                canonical(&object[key], out);
                out.push(',');
            }
            write!(out, "}}")
        }
        Value::String(text) => write!(out, "{text:?}"),
        plain => write!(out, "{plain}"),
    };
}

/// Values of the schema, for people.
fn shown(values: &[Value]) -> String {
    let mut text = String::new();
    for value in values {
        let _ = write!(text, "{}`{}`", if text.is_empty() { "" } else { ", " }, cut(value.to_string(), PATH_BYTES));
        if text.len() > PATH_BYTES {
            break;
        }
    }
    text
}
