//! Warnings about values that are valid but probably mistaken. Responses carry them, so every client shows the same ones.

use wharf_base::input::quote;
use wharf_base::proto::internal::route::Pattern;
use wharf_base::types::permission::check_pattern;
use wharf_machine::command::{Route, Schedule};

use crate::cron::mistakes;

const MAX_WARNINGS: usize = 20;

pub fn of_schedule(Schedule { name, cron, .. }: &Schedule) -> Vec<String> {
    mistakes::find(cron).map(|mistake| format!("schedule `{name}`: in {}, {mistake}", quote(cron))).collect()
}

pub fn of_route(route: &Route) -> Vec<String> {
    route.pattern.iter().filter_map(of_pattern).map(|mistake| format!("route `{}`: {mistake}", route.name)).collect()
}

pub fn of_topology(routes: &[Route], schedules: &[Schedule]) -> Vec<String> {
    routes.iter().flat_map(of_route).chain(schedules.iter().flat_map(of_schedule)).take(MAX_WARNINGS).collect()
}

pub fn of_pattern(pattern: &Pattern) -> Option<String> {
    let (text, mistake) = match pattern {
        Pattern::Exact(text) | Pattern::Glob(text) => (text, in_subject(text)?),
        Pattern::Regex(text) => (text, in_regex(text)?),
    };
    Some(format!("the pattern {} {mistake}", quote(text)))
}

/// Takes canonical entries, which have one action each.
pub fn of_permissions(entries: &[String]) -> Vec<String> {
    let warning = |entry: &String| {
        let mistake = match entry.split_once(':')? {
            ("publish" | "subscribe", pattern) => in_subject(pattern)?,
            ("read-attribute" | "write-attribute", pattern) => in_attribute(pattern)?,
            (_, pattern) => check_pattern(pattern)
                .is_err()
                .then_some("matches no valid queue name; `*` alone matches any characters, as in `orders/*`")?,
        };
        Some(format!("the permission {} {mistake}", quote(entry)))
    };
    entries.iter().filter_map(warning).take(MAX_WARNINGS).collect()
}

fn in_subject(text: &str) -> Option<&'static str> {
    if text.split(['.', '/']).any(|word| matches!(word, "#" | "+" | "%")) {
        return Some(
            "has a wildcard of another system, which matches only itself; in a glob, `*` matches one word and a final `>` the rest",
        );
    }
    in_literal(text)
}

fn in_attribute(text: &str) -> Option<&'static str> {
    if text == ".*" || ["/", "/.*", ">", "#"].iter().any(|end| text.ends_with(end)) {
        return Some("does not match all names with that prefix; the only wildcard is `*`, as in `locks/*`");
    }
    in_literal(text)
}

fn in_literal(text: &str) -> Option<&'static str> {
    if text.starts_with(['\'', '"']) {
        Some("includes its quotation marks; remove them")
    } else if text.starts_with('^') || text.ends_with('$') || text.contains("\\.") {
        Some("looks like a regular expression, but is not matched as one")
    } else {
        text.contains([',', '|']).then_some("is one pattern, not a list; give each alternative separately")
    }
}

fn in_regex(text: &str) -> Option<&'static str> {
    if text.split('.').any(|word| matches!(word, ">" | "#")) {
        Some("is a regular expression, in which `>` and `#` are not wildcards; use a glob such as `orders.>`")
    } else {
        let is_delimited = text.starts_with("/^") || text.ends_with("$/");
        is_delimited.then_some("matches no subject; remove the slashes around it")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_mistaken_patterns_get_a_warning() {
        for (pattern, mistaken, fine) in [
            (Pattern::Exact as fn(String) -> Pattern, "a.# a,b 'a'", "a.b $SYS.a c++ issue#7"),
            (Pattern::Glob, r"a.+.c ^a\.b a.{b,c} a/#", "a.*.c a.> >"),
            (Pattern::Regex, "a.> a.#.c /^a/", r"^a\.(b|c)$ a.* a.+ (?P<x>.)"),
        ] {
            mistaken.split(' ').for_each(|text| assert!(of_pattern(&pattern(text.into())).is_some(), "{text}"));
            fine.split(' ').for_each(|text| assert_eq!(of_pattern(&pattern(text.into())), None));
        }
    }

    #[test]
    fn only_mistaken_permissions_get_a_warning() {
        for entry in ["publish:a.#", "subscribe:a,b", "submit:.*", "work:a/.*", "read:/a", "read-attribute:locks/"] {
            assert!(of_permissions(&[entry.into()]).concat().contains(entry), "{entry}");
        }
        let fine = ["admin", "publish:a.>", "submit:a.*", "work:*/*", "read:default/*", "write-attribute:locks/*"];
        assert_eq!(of_permissions(&fine.map(Into::into)), [""; 0]);
    }
}
