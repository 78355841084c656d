//! The variables that describe a package to the `--exec` command.

use std::collections::BTreeMap;

use tempfile::NamedTempFile;
use wharf_client::{Package, TraceContext};

use crate::output::rows;

const LABEL_PREFIX: &str = "WHARF_LABEL_";
/// Linux refuses to start a program with a variable of 128 KiB.
const MAX_VARIABLE_BYTES: usize = 127 << 10;

/// Names the file of [`inputs`].
pub const INPUTS: &str = "WHARF_INPUTS";

/// A file with the results of the package's dependencies, one JSON object per line. Returns `None` if it has none.
pub fn inputs(package: &Package) -> std::io::Result<Option<NamedTempFile>> {
    if package.inputs.is_empty() {
        return Ok(None);
    }
    let mut lines = Vec::new();
    for input in &package.inputs {
        serde_json::to_writer(&mut lines, &rows::Input::from(input.clone()))?;
        lines.push(b'\n');
    }
    let file = tempfile::Builder::new().prefix("wharf-inputs-").tempfile()?;
    std::fs::write(file.path(), lines)?;
    Ok(Some(file))
}

/// The variables for a package. `None` removes one that the command would inherit from this process.
pub fn of(package: &Package) -> BTreeMap<String, Option<String>> {
    let inherited = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let mut variables: BTreeMap<_, _> =
        inherited.filter(|name| name.starts_with(LABEL_PREFIX)).map(|name| (name, None)).collect();
    // A value that cannot be in an environment must not keep the command from starting.
    let mut set = |name: &str, value: Option<&str>| {
        let value = value.filter(|value| !value.contains('\0') && value.len() <= MAX_VARIABLE_BYTES);
        variables.insert(name.to_owned(), value.map(str::to_owned));
    };
    let label = |key: &str| package.labels.get(key).map(String::as_str);
    set("WHARF_QUEUE", Some(&package.queue));
    set("WHARF_ID", Some(&package.id));
    set("WHARF_KIND", Some(&package.kind));
    set("WHARF_CONTENT_TYPE", Some(&package.content_type));
    set("WHARF_GROUP", Some(&package.group_key));
    set("WHARF_BATCH", Some(&package.batch));
    set(INPUTS, None);
    set("WHARF_SUBJECT", Some(label("wharf.subject").unwrap_or_default()));
    set("WHARF_LABELS", serde_json::to_string(&package.labels).ok().as_deref());
    for (key, value) in &package.labels {
        let name = key.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
        set(&format!("{LABEL_PREFIX}{name}"), Some(value));
    }
    for (key, name) in TraceContext::LABELS.into_iter().zip(["TRACEPARENT", "TRACESTATE"]) {
        set(name, label(key));
    }
    variables
}

#[cfg(test)]
mod tests {
    use super::*;

    fn package(labels: &[(&str, &str)]) -> Package {
        let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        Package { kind: "mail".into(), labels, ..Package::default() }
    }

    #[test]
    fn a_package_is_described_by_variables() {
        let variables = of(&package(&[("user-id", "7"), ("nul", "\0"), ("wharf.traceparent", "00-a")]));
        for (name, value) in [
            ("WHARF_KIND", Some("mail")),
            ("WHARF_SUBJECT", Some("")),
            ("WHARF_LABEL_USER_ID", Some("7")),
            ("WHARF_LABEL_NUL", None),
            ("WHARF_LABELS", Some(r#"{"nul":"\u0000","user-id":"7","wharf.traceparent":"00-a"}"#)),
            ("TRACEPARENT", Some("00-a")),
            ("TRACESTATE", None),
        ] {
            assert_eq!(variables[name].as_deref(), value, "{name}");
        }
    }
}
