//! Reads the output files of `wharf persist` (`docs/guides/persist.md`). Besides counting lines for the history, it checks that
//! each line has the published payload and that every completed package has a line.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::Context;
use serde_json::Value;

/// The payloads in a persister's files, by package id.
#[derive(Debug, Default)]
pub struct Persisted(BTreeMap<String, Vec<String>>);

impl Persisted {
    /// Reads the uncompressed files of a stopped persister. If it was killed, its open file may end with a torn line. Any other
    /// malformed line is an error.
    pub fn read(dir: &Path) -> anyhow::Result<Self> {
        let mut persisted = Self::default();
        for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
            let path = entry?.path();
            persisted.add(&path).with_context(|| path.display().to_string())?;
        }
        Ok(persisted)
    }

    fn add(&mut self, file: &Path) -> anyhow::Result<()> {
        let text = fs::read(file)?;
        let is_open = file.extension().is_some_and(|extension| extension == "part");
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            if !line.ends_with(b"\n") {
                anyhow::ensure!(is_open, "a closed file ends with a torn line");
                break;
            }
            let line: Value = serde_json::from_slice(line).context("a line is not valid JSON")?;
            let id = line["id"].as_str().context("a line has no id")?;
            let payload = line["payload"].as_str().unwrap_or_default();
            self.0.entry(id.to_owned()).or_default().push(payload.to_owned());
        }
        Ok(())
    }

    /// The number of lines for each package.
    pub fn lines(&self) -> BTreeMap<String, u64> {
        self.0.iter().map(|(id, lines)| (id.clone(), lines.len() as u64)).collect()
    }

    /// Compares the files with the `published` payloads once all packages are completed, and returns the differences.
    pub fn check(&self, published: &BTreeMap<String, String>) -> Vec<String> {
        let ids: BTreeSet<&String> = published.keys().chain(self.0.keys()).collect();
        let problem = |id: &String| {
            let lines = self.0.get(id).map(Vec::as_slice).unwrap_or_default();
            match (published.get(id), lines) {
                (None, _) => Some(format!("{id} was never published")),
                (Some(_), []) => Some(format!("{id} has no line")),
                (Some(payload), [line]) if payload == line => None,
                (Some(_), [_]) => Some(format!("the line of {id} has the wrong payload")),
                (Some(_), _) => Some(format!("{id} has {} lines", lines.len())),
            }
        };
        ids.into_iter().filter_map(problem).collect()
    }

    /// The `completed` ids that have no line.
    pub fn lacks(&self, completed: &[String]) -> Vec<String> {
        completed.iter().filter(|id| !self.0.contains_key(*id)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "{\"id\":\"a\",\"payload\":\"1\"}\n";
    const B: &str = "{\"id\":\"b\",\"payload\":\"2\"}\n";

    fn read(files: &[(&str, &str)]) -> anyhow::Result<Persisted> {
        let dir = tempfile::tempdir()?;
        for (name, text) in files {
            fs::write(dir.path().join(name), text)?;
        }
        Persisted::read(dir.path())
    }

    /// The problems found in these files if `a` and `b` were published.
    fn problems(files: &[(&str, &str)]) -> String {
        let published = [("a", "1"), ("b", "2")].map(|(id, payload)| (id.to_owned(), payload.to_owned()));
        match read(files) {
            Ok(persisted) => persisted.check(&published.into()).join(", "),
            Err(error) => error.root_cause().to_string(),
        }
    }

    #[test]
    fn bad_files_are_rejected() {
        let joined = |lines: &[&str]| lines.concat();
        for (text, problem) in [
            (joined(&[A]), "b has no line"),
            (joined(&[A, B, A]), "a has 2 lines"),
            (joined(&[A, &B.replace('2', "1")]), "the line of b has the wrong payload"),
            (joined(&[A, B, &B.replace("\"b", "\"c")]), "c was never published"),
            (joined(&[A, &B[..9]]), "a closed file ends with a torn line"),
            (joined(&[A, "{}\n", B]), "a line has no id"),
        ] {
            assert_eq!(problems(&[("1.jsonl", text.as_str())]), problem, "{text}");
        }
        assert_eq!(problems(&[("1.jsonl", A), ("2.jsonl", B), ("3.jsonl.part", A)]), "a has 2 lines");
        assert_eq!(problems(&[("1.jsonl.part", "torn\0\n")]), problems(&[("1.jsonl", "torn\0\n")]));
        assert_ne!(problems(&[("1.jsonl.part", "torn\0\n")]), "");
    }

    #[test]
    fn completed_packages_without_a_line_are_found() {
        let persisted = read(&[("1.jsonl", A), ("2.jsonl.part", &B[..9])]).unwrap();
        let completed = ["a", "b"].map(str::to_owned);
        assert_eq!(persisted.lacks(&completed), ["b"]);
        assert_eq!(persisted.lacks(&completed[..1]), [""; 0]);
    }

    #[test]
    fn good_files_are_accepted() {
        assert_eq!(problems(&[("1.jsonl", B), ("2.jsonl", A)]), "");
        let torn = [A, B, &A[..9]].concat();
        assert_eq!(problems(&[("1.jsonl.part", torn.as_str())]), "");
    }
}
