//! Reads the files of `wharf persist`, for the history, and judges what histories do not tell: that each line has what was
//! published, and that whatever is completed has it already (`docs/guides/persist.md`).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::Context;
use serde_json::Value;

/// What the lines of a directory tell: the payloads under each id.
#[derive(Debug, Default)]
pub struct Kept(BTreeMap<String, Vec<String>>);

impl Kept {
    /// Reads the files of a persister that does not run; they must not be packed. If it was killed, the one that it wrote may
    /// end with a torn line. Err: another line is none.
    pub fn read(dir: &Path) -> anyhow::Result<Self> {
        let mut kept = Self::default();
        for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
            let path = entry?.path();
            kept.add(&path).with_context(|| path.display().to_string())?;
        }
        Ok(kept)
    }

    fn add(&mut self, file: &Path) -> anyhow::Result<()> {
        let text = fs::read(file)?;
        let is_open = file.extension().is_some_and(|extension| extension == "part");
        for line in text.split_inclusive(|byte| *byte == b'\n') {
            if !line.ends_with(b"\n") {
                anyhow::ensure!(is_open, "it was closed with a torn line");
                break;
            }
            let line: Value = serde_json::from_slice(line).context("a line is none")?;
            let id = line["id"].as_str().context("a line has no id")?;
            let payload = line["payload"].as_str().unwrap_or_default();
            self.0.entry(id.to_owned()).or_default().push(payload.to_owned());
        }
        Ok(())
    }

    /// So many lines there are of each package.
    pub fn lines(&self) -> BTreeMap<String, u64> {
        self.0.iter().map(|(id, lines)| (id.clone(), lines.len() as u64)).collect()
    }

    /// What is wrong once everything is completed. `published`: the payloads, by id.
    pub fn check(&self, published: &BTreeMap<String, String>) -> Vec<String> {
        let ids: BTreeSet<&String> = published.keys().chain(self.0.keys()).collect();
        let problem = |id: &String| {
            let lines = self.0.get(id).map(Vec::as_slice).unwrap_or_default();
            match (published.get(id), lines) {
                (None, _) => Some(format!("{id} was never published")),
                (Some(_), []) => Some(format!("{id} has no line")),
                (Some(payload), [line]) if payload == line => None,
                (Some(_), [_]) => Some(format!("the line of {id} tells something else")),
                (Some(_), _) => Some(format!("{id} has {} lines", lines.len())),
            }
        };
        ids.into_iter().filter_map(problem).collect()
    }

    /// Of those that are completed, which have no line.
    pub fn lacks(&self, completed: &[String]) -> Vec<String> {
        completed.iter().filter(|id| !self.0.contains_key(*id)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "{\"id\":\"a\",\"payload\":\"1\"}\n";
    const B: &str = "{\"id\":\"b\",\"payload\":\"2\"}\n";

    fn read(files: &[(&str, &str)]) -> anyhow::Result<Kept> {
        let dir = tempfile::tempdir()?;
        for (name, text) in files {
            fs::write(dir.path().join(name), text)?;
        }
        Kept::read(dir.path())
    }

    /// What is found wrong where `a` and `b` were published.
    fn judge(files: &[(&str, &str)]) -> String {
        let published = [("a", "1"), ("b", "2")].map(|(id, payload)| (id.to_owned(), payload.to_owned()));
        match read(files) {
            Ok(kept) => kept.check(&published.into()).join(", "),
            Err(error) => error.root_cause().to_string(),
        }
    }

    #[test]
    fn bad_files_are_rejected() {
        let joined = |lines: &[&str]| lines.concat();
        for (text, problem) in [
            (joined(&[A]), "b has no line"),
            (joined(&[A, B, A]), "a has 2 lines"),
            (joined(&[A, &B.replace('2', "1")]), "the line of b tells something else"),
            (joined(&[A, B, &B.replace("\"b", "\"c")]), "c was never published"),
            (joined(&[A, &B[..9]]), "it was closed with a torn line"),
            (joined(&[A, "{}\n", B]), "a line has no id"),
        ] {
            assert_eq!(judge(&[("1.jsonl", text.as_str())]), problem, "{text}");
        }
        assert_eq!(judge(&[("1.jsonl", A), ("2.jsonl", B), ("3.jsonl.part", A)]), "a has 2 lines");
        assert_eq!(judge(&[("1.jsonl.part", "torn\0\n")]), judge(&[("1.jsonl", "torn\0\n")]));
        assert_ne!(judge(&[("1.jsonl.part", "torn\0\n")]), "");
    }

    #[test]
    fn what_is_completed_has_its_line() {
        let kept = read(&[("1.jsonl", A), ("2.jsonl.part", &B[..9])]).unwrap();
        let completed = ["a", "b"].map(str::to_owned);
        assert_eq!(kept.lacks(&completed), ["b"]);
        assert_eq!(kept.lacks(&completed[..1]), [""; 0]);
    }

    #[test]
    fn good_files_are_accepted() {
        assert_eq!(judge(&[("1.jsonl", B), ("2.jsonl", A)]), "");
        let torn = [A, B, &A[..9]].concat();
        assert_eq!(judge(&[("1.jsonl.part", torn.as_str())]), "");
    }
}
