//! Rewrites the API's field errors, such as `packages[3].delay`, in terms of the flag or file key that the user typed.

use wharf_client::Error;

/// API fields whose flag or file key has another name: (field, flag, key).
const RENAMED: &[(&str, &str, &str)] = &[
    ("labels", "label", "labels"),
    ("kinds", "kind", "kinds"),
    ("webhook_headers", "webhook-header", "webhook_headers"),
    ("webhook_secret", "webhook-secret-file", "webhook_secret"),
    ("group_key", "group", "group"),
    ("ids", "id", "ids"),
    ("origin_queue", "origin", "origin_queue"),
    ("error_contains", "error", "error_contains"),
    ("error_pattern", "pattern", "error_pattern"),
    ("time_zone", "tz", "tz"),
    ("names", "alarm", "alarms"),
    ("queues", "to", "queues"),
    ("step", "from-step", "step"),
    ("key", "message-key", "key"),
    ("duration", "for", "duration"),
    ("worker", "name", "name"),
    ("allowed_kinds", "allow-kind", "allowed_kinds"),
    ("allowed_content_types", "allow-content-type", "allowed_content_types"),
    ("required_labels", "require-label", "required_labels"),
];

/// Formats an error with each invalid field listed once, under the name that `name` gives it.
pub fn describe(error: &Error, name: impl Fn(&str) -> String) -> String {
    if error.violations().is_empty() {
        return error.to_string();
    }
    let problems = error.violations().iter().map(|(field, problem)| format!("{}: {problem}", name(field)));
    format!("{} ({})", problems.collect::<Vec<_>>().join("; "), error.reason())
}

/// The file key for an API field: `backoff_max` for `topology.queues[0].settings.backoff.max`.
pub fn key(field: &str) -> String {
    let parts = parts(field);
    match parts[..] {
        [.., "backoff", name] => format!("backoff_{name}"),
        [.., "debounce", "max_wait"] => "debounce_max_wait".into(),
        [.., "rate_limit", "burst"] => "rate_burst".into(),
        [.., "group_rate_limit", "burst"] => "group_rate_burst".into(),
        [.., name @ ("debounce" | "after" | "rate_limit" | "group_rate_limit"), _] => name.into(),
        [.., "alert" | "alerts", "queue"] => "to".into(),
        [.., "alert" | "alerts", "when"] => "on".into(),
        [.., "alert" | "alerts", _, "queue"] => "of".into(),
        [.., name] => RENAMED.iter().find(|(field, ..)| *field == name).map_or(name, |(.., key)| key).into(),
        [] => String::new(),
    }
}

/// The flag of a subcommand for an API field, or the field's own name if it has none.
pub fn flag(command: &clap::Command, field: &str) -> String {
    let key = key(field);
    let renamed = RENAMED.iter().find(|(.., renamed)| *renamed == key).map(|(_, flag, _)| *flag);
    let long = renamed.map_or_else(|| key.replace('_', "-"), str::to_owned);
    // A payload or value can also come from an argument, a file or a line.
    let is_flag =
        !matches!(&*key, "payload" | "value") && command.get_arguments().any(|arg| arg.get_long() == Some(&long));
    if is_flag { format!("--{long}") } else { key }
}

/// The names in a field path, without indexes and map keys.
fn parts(field: &str) -> Vec<&str> {
    let path = field.split("[\"").next().unwrap_or(field);
    path.split('.').filter_map(|part| part.split('[').next()).collect()
}
