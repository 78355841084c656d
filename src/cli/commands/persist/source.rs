//! The subjects that `wharf persist` captures, and the queue and route that it creates for them.

use std::fmt;

use clap::Args;
use wharf_base::types::limits;
use wharf_client::{Client, Error, Pattern, QueueSettings, Route};

use crate::exit::{Exit, Failure};
use crate::input::args;
use crate::input::pattern::PatternArgs;

/// The maximum length of a queue name that is derived from a pattern.
const NAME_BYTES: usize = 64;
/// The highest value allowed, so that crashes of the persister do not make packages DEAD.
const MAX_ATTEMPTS: u32 = 1_000_000;

#[derive(Args, Debug)]
#[group(required = true, multiple = false)]
pub struct Source {
    /// Subject pattern: `*` matches one dot-separated word, and a final `>` matches one or more.
    #[arg(long, visible_alias = "glob", value_name = "PATTERN")]
    subject: Option<String>,
    /// Match exactly this subject.
    #[arg(long, value_name = "SUBJECT")]
    exact: Option<String>,
    /// Regular expression. It matches anywhere in the subject unless anchored with ^ and $.
    #[arg(long, value_name = "EXPRESSION")]
    regex: Option<String>,
    /// Consume this existing queue instead of creating a queue and a route.
    #[arg(long, value_name = "QUEUE", value_parser = args::queue)]
    queue: Option<String>,
}

impl Source {
    /// The name of the queue to consume.
    pub fn queue_name(&self, name: Option<&str>) -> String {
        match (&self.queue, name, self.pattern()) {
            (Some(queue), _, _) => queue.clone(),
            (None, Some(name), _) => name.to_owned(),
            (None, None, Some(pattern)) => default_name(&pattern),
            (None, None, None) => String::new(),
        }
    }

    /// Creates the queue, and a route to it with the same name, unless they exist.
    pub async fn prepare(&self, client: &Client, name: &str) -> anyhow::Result<()> {
        let Some(pattern) = self.pattern() else {
            return Ok(client.get_queue(name).await.map(drop)?);
        };
        let route = absent_is_none(client.get_route(name).await)?;
        if let Some(route) = &route {
            check(route, name, &pattern)?;
        }
        let created = absent_is_none(client.get_queue(name).await)?.is_none();
        if created {
            client.create_queue(name, settings()).await?;
        }
        if route.is_some() {
            return Ok(());
        }
        let route = Route { name: name.into(), pattern: Some(pattern), queue: name.into(), ..Route::default() };
        if let Err(error) = client.create_route(route).await {
            if created && !error.is_unknown() {
                // Best effort: no route leads to the queue, so it stays empty if this fails.
                let _ = client.delete_queue(name, false).await;
            }
            return Err(error.into());
        }
        Ok(())
    }

    fn pattern(&self) -> Option<Pattern> {
        let flags = PatternArgs { exact: self.exact.clone(), glob: self.subject.clone(), regex: self.regex.clone() };
        flags.pattern()
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.pattern() {
            Some(pattern) => f.write_str(&text(&pattern)),
            None => write!(f, "queue {}", self.queue.as_deref().unwrap_or_default()),
        }
    }
}

/// An existing route is reused only if it has the same pattern and queue, and no filters.
fn check(route: &Route, name: &str, pattern: &Pattern) -> Result<(), Failure> {
    let takes_all = route.kinds.is_empty() && route.labels.is_empty() && !route.alternate;
    if takes_all && route.queue == name && route.pattern.as_ref() == Some(pattern) {
        return Ok(());
    }
    let other = route.pattern.as_ref().map_or(String::new(), text);
    let part = if takes_all { "" } else { "only some of " };
    let message = format!("route {name} already exists and sends {part}{other} to queue {}", route.queue);
    Err(Failure::new(Exit::Failed, message).next("repeat the command with a different --name"))
}

fn absent_is_none<T>(answer: Result<T, Error>) -> Result<Option<T>, Error> {
    match answer {
        Ok(found) => Ok(Some(found)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error),
    }
}

/// A publish fails if any matching queue rejects it, so this queue accepts the largest possible payload.
fn settings() -> QueueSettings {
    QueueSettings {
        max_attempts: Some(MAX_ATTEMPTS),
        max_payload: Some(limits::MAX_PAYLOAD_CEILING_BYTES),
        ..QueueSettings::default()
    }
}

fn text(pattern: &Pattern) -> String {
    match pattern {
        Pattern::Exact(text) | Pattern::Glob(text) => text.clone(),
        Pattern::Regex(text) => format!("/{text}/"),
    }
}

/// Derives a stable queue name from a pattern. Regular expressions can differ only in characters that a name cannot
/// contain, so their names end with a hash.
fn default_name(pattern: &Pattern) -> String {
    let (words, number) = match pattern {
        Pattern::Exact(text) => (text.clone(), None),
        Pattern::Glob(text) => (text.replace('*', "any").replace('>', "all"), None),
        Pattern::Regex(text) => (text.clone(), Some(xxhash_rust::xxh3::xxh3_64(text.as_bytes()) as u32)),
    };
    let mut name = "persist".to_owned();
    for word in words.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()) {
        name.push('-');
        name.push_str(word);
    }
    name.truncate(NAME_BYTES);
    number.map_or(name.clone(), |number| format!("{name}-{number:08x}"))
}

#[cfg(test)]
mod tests {
    use wharf_base::types::QueueName;

    use super::*;

    #[test]
    fn a_route_with_a_filter_is_not_reused() {
        let pattern = Pattern::Glob(">".into());
        let all = Route { name: "n".into(), pattern: Some(pattern.clone()), queue: "n".into(), ..Route::default() };
        assert!(check(&all, "n", &pattern).is_ok());
        for some in [
            Route { kinds: vec!["order".into()], ..all.clone() },
            Route { labels: [("user".to_owned(), "ann".to_owned())].into(), ..all.clone() },
            Route { alternate: true, ..all },
        ] {
            let error = check(&some, "n", &pattern).expect_err("the route has a filter").to_string();
            assert!(error.contains("only some of >"), "{error}");
        }
    }

    #[test]
    fn a_pattern_names_its_queue() {
        let name = |pattern| {
            let name = default_name(&pattern);
            assert_eq!(QueueName::parse(&name).expect("a valid queue name").as_str(), name);
            name
        };
        assert_eq!(name(Pattern::Glob(">".into())), "persist-all");
        assert_eq!(name(Pattern::Glob("orders.*.created".into())), "persist-orders-any-created");
        assert_eq!(name(Pattern::Exact("orders.eu".into())), "persist-orders-eu");
        let one = name(Pattern::Regex(r"^orders\.(eu|us)".into()));
        assert!(one.starts_with("persist-orders-eu-us-"), "{one}");
        assert_ne!(one, name(Pattern::Regex(r"^orders\.(eu|us)$".into())));
        name(Pattern::Exact("ü".into()));
        assert!(name(Pattern::Exact("long.".repeat(100))).len() <= NAME_BYTES);
    }
}
