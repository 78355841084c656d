//! Permissions, such as `submit:orders/*`, and the names that they match.
//!
//! The state machine evaluates them too, so a change to what a pattern matches needs a new machine version.

use std::fmt;

use super::limits;
use super::name::PRIVATE;

/// The principal of callers without credentials.
pub const ANONYMOUS: &str = "anonymous";
/// The permission that includes all others, and the name of the first principal.
pub const ADMIN: &str = "admin";

/// What a permission allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    Submit,
    Work,
    Read,
    ReadPayload,
    Manage,
    Publish,
    Subscribe,
    ReadAttribute,
    WriteAttribute,
    Admin,
    Signal,
}

const NAMES: [(Action, &str); 11] = [
    (Action::Submit, "submit"),
    (Action::Work, "work"),
    (Action::Read, "read"),
    (Action::ReadPayload, "read-payload"),
    (Action::Manage, "manage"),
    (Action::Publish, "publish"),
    (Action::Subscribe, "subscribe"),
    (Action::ReadAttribute, "read-attribute"),
    (Action::WriteAttribute, "write-attribute"),
    (Action::Admin, ADMIN),
    (Action::Signal, "signal"),
];

impl Action {
    pub fn as_str(self) -> &'static str {
        NAMES[self as usize].1
    }

    fn includes(self, other: Self) -> bool {
        self == other
            || matches!(
                (self, other),
                (Self::Admin, _)
                    | (Self::ReadPayload | Self::Manage, Self::Read)
                    | (Self::WriteAttribute, Self::ReadAttribute)
                    | (Self::Manage, Self::Signal)
            )
    }

    fn is_on_subjects(self) -> bool {
        matches!(self, Self::Publish | Self::Subscribe)
    }

    /// Whether its patterns are those of queue names.
    pub fn is_on_queues(self) -> bool {
        self <= Self::Manage || self == Self::Signal
    }
}

/// A set of permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions(Vec<(Action, String)>);

impl Permissions {
    pub fn admin() -> Self {
        Self(vec![(Action::Admin, "*".to_owned())])
    }

    /// Parses entries of the form `admin` or `ACTION[,ACTION]:PATTERN`.
    pub fn parse<S: AsRef<str>>(entries: &[S]) -> Result<Self, String> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        for entry in entries {
            let entry = entry.as_ref().trim();
            let (actions, pattern) = entry.split_once(':').map_or((entry, None), |(a, p)| (a, Some(p.trim())));
            for action in actions.split(',') {
                let one = parse_one(action.trim(), pattern)?;
                bytes += one.0.as_str().len() + 1 + one.1.len();
                if bytes > limits::MAX_PERMISSIONS_BYTES {
                    let most = limits::MAX_PERMISSIONS_BYTES;
                    return Err(format!("the permissions exceed {most} bytes; use wider patterns"));
                }
                all.push(one);
            }
        }
        all.sort();
        all.dedup();
        Ok(Self(all))
    }

    /// Parses a principal's stored entries. A permission of a later version grants nothing.
    pub fn stored(entries: &[String]) -> Self {
        Self(entries.iter().flat_map(|entry| Self::parse(&[entry]).unwrap_or_default().0).collect())
    }

    /// The canonical entries, one action each.
    pub fn entries(&self) -> Vec<String> {
        self.0.iter().map(|(action, pattern)| Needed(*action, pattern).to_string()).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the action is allowed on anything at all.
    pub fn allows_some(&self, action: Action) -> bool {
        self.patterns(action).next().is_some()
    }

    /// Whether the action is allowed on a name. For a subject glob: on every subject that it matches.
    pub fn allows(&self, action: Action, name: &str) -> bool {
        self.patterns(action).any(|pattern| match pattern {
            "*" => true,
            _ if action.is_on_subjects() => covers_subjects(pattern, name),
            _ if action.is_on_queues() => matches_queue(pattern, name),
            _ => matches(pattern, name),
        })
    }

    /// Whether the action is allowed on every canonical queue name that starts with `prefix`.
    pub fn allows_prefix(&self, action: Action, prefix: &str) -> bool {
        self.patterns(action).any(|pattern| pattern.ends_with('*') && matches(pattern, prefix))
    }

    /// Whether the action is allowed on a private queue by a pattern that does not match all private queues.
    pub fn names_private(&self, action: Action, name: &str) -> bool {
        self.patterns(action)
            .any(|pattern| pattern.starts_with(PRIVATE) && !matches(pattern, PRIVATE) && matches(pattern, name))
    }

    /// Whether a permission on queues, other than one on all of them, covers the name or is in its namespace.
    pub fn claims(&self, name: &str) -> bool {
        let namespace = name.find('/').map(|end| &name[..=end]);
        let mut patterns = self.0.iter().filter(|(action, _)| action.is_on_queues()).map(|(_, pattern)| pattern);
        patterns.any(|pattern| match namespace {
            Some(namespace) => pattern.starts_with(namespace),
            None => pattern.find('*').is_some_and(|at| at > 0) && matches(pattern, name),
        })
    }

    /// The patterns that describe the principal's own queues, best first.
    pub fn homes(&self) -> impl Iterator<Item = &str> {
        let patterns =
            [Action::Manage, Action::Work, Action::Submit].into_iter().flat_map(|action| self.patterns(action));
        patterns.filter(|pattern| *pattern != "*" && !pattern.starts_with(PRIVATE))
    }

    /// The patterns of the principal's own team: those that it manages, or else works on, or else submits to. The permission to
    /// submit to a single queue is how a client calls another team's service, so it does not count.
    pub fn own_patterns(&self) -> Vec<&str> {
        let of = |action| {
            let patterns = self.patterns(action).filter(|pattern| *pattern != "*" && !pattern.starts_with(PRIVATE));
            patterns.filter(|pattern| action != Action::Submit || pattern.contains('*')).collect::<Vec<_>>()
        };
        [Action::Manage, Action::Work, Action::Submit]
            .into_iter()
            .map(of)
            .find(|found| !found.is_empty())
            .unwrap_or_default()
    }

    /// Only the permission `read`, on the same names.
    pub fn metadata_only(&self) -> Self {
        Self(self.patterns(Action::Read).map(|pattern| (Action::Read, pattern.to_owned())).collect())
    }

    fn patterns(&self, action: Action) -> impl Iterator<Item = &str> {
        self.0.iter().filter(move |(granted, _)| granted.includes(action)).map(|(_, pattern)| pattern.as_str())
    }
}

/// Displays the permission for an action on a name.
pub struct Needed<'a>(pub Action, pub &'a str);

impl fmt::Display for Needed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Action::Admin => f.write_str(ADMIN),
            action => write!(f, "{}:{}", action.as_str(), self.1),
        }
    }
}

fn parse_one(action: &str, pattern: Option<&str>) -> Result<(Action, String), String> {
    let shown = |text: &str| text.chars().take(80).flat_map(char::escape_debug).collect::<String>();
    let Some((action, name)) = NAMES.into_iter().find(|(_, name)| name.eq_ignore_ascii_case(&action.replace('_', "-")))
    else {
        let valid = NAMES.map(|(_, name)| name).join(", ");
        return Err(format!("unknown action `{}`; the valid actions are {valid}", shown(action)));
    };
    let pattern = match (action, pattern) {
        (Action::Admin, None | Some("*")) => return Ok((action, "*".to_owned())),
        (Action::Admin, Some(_)) => {
            return Err("`admin` applies to everything; use `manage:PATTERN` instead".to_owned());
        }
        (_, None | Some("")) => return Err(format!("`{name}` needs a pattern, as in `{name}:orders*` or `{name}:*`")),
        (_, Some(pattern)) => pattern,
    };
    let (is_valid, expected) = if action.is_on_queues() {
        let in_names = |byte: u8| byte.is_ascii_alphanumeric() || b"._-/*".contains(&byte);
        let is_valid = pattern.bytes().all(in_names) && pattern.matches('/').count() <= 1 && !pattern.ends_with('/');
        (is_valid, "a queue name, in which `*` matches any characters")
    } else if action.is_on_subjects() {
        let rest = pattern.strip_suffix(".>").unwrap_or(pattern);
        let is_word = |word: &str| word == "*" || !(word.is_empty() || word.contains(['*', '>']));
        (
            pattern == ">" || rest.split('.').all(is_word),
            "a subject, in which `*` matches one word and a final `>` the rest",
        )
    } else {
        (true, "an attribute name, in which `*` matches any characters")
    };
    if !is_valid || !pattern.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(format!("`{}` is not a valid pattern for `{name}`: expected {expected}", shown(pattern)));
    }
    Ok((action, if pattern == ">" && action.is_on_subjects() { "*" } else { pattern }.to_owned()))
}

/// Checks a pattern of queue names.
pub fn check_pattern(pattern: &str) -> Result<(), String> {
    // A pattern is valid if some name matches it.
    super::QueueName::canonical(&pattern.replace('*', "x"))
        .map(drop)
        .map_err(|_| "must be a queue name in which `*` matches any characters, such as `billing/*`".to_owned())
}

/// Checks the name of a principal.
pub fn check_name(name: &str) -> Result<(), String> {
    let in_names = |byte: u8| byte.is_ascii_alphanumeric() || b"._-@".contains(&byte);
    let starts_well = name.starts_with(|first: char| first.is_ascii_alphanumeric());
    if starts_well && name.len() <= limits::MAX_PRINCIPAL_BYTES && name.bytes().all(in_names) {
        return Ok(());
    }
    let most = limits::MAX_PRINCIPAL_BYTES;
    Err(format!("must be 1 to {most} letters, digits, `.`, `_`, `-` or `@`, and start with a letter or digit"))
}

/// Queues in the default namespace have two spellings, and so have patterns.
pub fn matches_queue(pattern: &str, name: &str) -> bool {
    let name = name.strip_prefix("default/").unwrap_or(name);
    match pattern.strip_prefix("default/") {
        Some(pattern) => !name.contains('/') && matches(pattern, name),
        None => matches(pattern, name),
    }
}

/// `*` matches any characters.
pub fn matches(pattern: &str, name: &str) -> bool {
    let Some((head, tail)) = pattern.split_once('*') else { return pattern == name };
    let (middle, end) = tail.rsplit_once('*').unwrap_or(("", tail));
    let rest = name.strip_prefix(head).and_then(|rest| rest.strip_suffix(end));
    rest.and_then(|rest| middle.split('*').try_fold(rest, |rest, part| Some(rest.split_once(part)?.1))).is_some()
}

/// Whether `pattern` matches every subject that `glob` matches.
fn covers_subjects(pattern: &str, glob: &str) -> bool {
    let mut words = glob.split('.');
    for wanted in pattern.split('.') {
        match (wanted, words.next()) {
            (">", Some(_)) => return true,
            ("*", Some(word)) if word != ">" => {}
            (wanted, Some(word)) if wanted == word => {}
            _ => return false,
        }
    }
    words.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::Action::*;
    use super::*;

    fn of(entry: &str) -> Permissions {
        Permissions::parse(&[entry]).expect("valid")
    }

    #[test]
    fn patterns_match_only_what_they_name() {
        for (entry, action, allowed, denied) in [
            ("submit:orders/*", Submit, &["orders/eu"][..], &["orders", "orders2/eu", "x/orders/eu"][..]),
            ("submit:mail", Submit, &["mail", "default/mail"], &["mail2", "a/mail", "Mail"]),
            ("work:default/*", Work, &["mail", "default/mail"], &["orders/eu"]),
            ("work:default*", Work, &["defaults"], &["default/mail"]),
            ("manage:*/a*a", Read, &["x/aa", "x/aba"], &["x/a", "aa", "x/ab"]),
            ("publish:a.*.c", Publish, &["a.b.c"], &["a.b.b.c", "a.c", "a.b.c.d"]),
            ("subscribe:a.>", Subscribe, &["a.b", "a.*.c", "a.>"], &["a", ">", "*.b", "ab.c"]),
            ("subscribe:a.*", Subscribe, &["a.b", "a.*"], &["a.>", "a.b.c"]),
            ("subscribe:>", Subscribe, &[">", "a"], &[]),
            ("write-attribute:locks/*", ReadAttribute, &["locks/a/b"], &["default/locks/a", "locks"]),
            ("admin", WriteAttribute, &["anything"], &[]),
        ] {
            assert!(allowed.iter().all(|name| of(entry).allows(action, name)), "{entry}");
            assert!(!denied.iter().any(|name| of(entry).allows(action, name)), "{entry}");
        }
        let manage = of("manage:orders/*");
        assert!(manage.allows_prefix(Manage, "orders/") && !manage.allows_prefix(Manage, "orders"));
        assert!(![Submit, Work, ReadPayload, Admin].into_iter().any(|action| manage.allows_some(action)));
    }

    #[test]
    fn entries_are_normalized_or_rejected_with_the_reason() {
        assert_eq!(of(" Read_Payload, SUBMIT : q ").entries(), ["submit:q", "read-payload:q"]);
        for (entry, reason) in [
            ("write:q", "valid actions"),
            ("submit", "needs a pattern"),
            ("admin:orders/*", "applies to everything"),
            ("submit:a,b", "queue name"),
            ("submit:orders/", "queue name"),
            ("publish:orders*", "one word"),
            ("read-attribute:a b", "attribute name"),
            (&format!("read:{}", "q".repeat(limits::MAX_PERMISSIONS_BYTES)), "exceed"),
        ] {
            assert!(Permissions::parse(&[entry]).expect_err(entry).contains(reason), "{entry}");
        }
        assert!(check_name("ci@example.org").is_ok());
        assert!(
            ["", "-a", "a b", &"a".repeat(limits::MAX_PRINCIPAL_BYTES + 1)]
                .iter()
                .all(|name| check_name(name).is_err())
        );
    }
}
