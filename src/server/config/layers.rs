//! The sources of settings (file, environment and command line), and errors that name the source of a bad value.

use std::path::Path;

use figment::value::{Dict, Map, Value};
use figment::{Figment, Metadata, Profile, Provider};
use wharf_base::input::{self, TextFile};

use super::{DEFAULT_FILE, Error, Flags, KEYS, Problem};

const ENVIRONMENT: &str = "the environment";
const COMMAND_LINE: &str = "the command line";

/// The values from one source. Errors report its name.
pub struct Layer {
    name: &'static str,
    values: Flags,
}

impl Layer {
    pub fn from_flags(values: Flags) -> Self {
        Self { name: COMMAND_LINE, values }
    }

    pub fn from_environment(vars: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut values = Vec::new();
        for (name, text) in vars {
            let Some(key) = KEYS.iter().find(|key| env_name(key) == name) else { continue };
            // An empty variable is unset, except where it is an empty list.
            if !text.trim().is_empty() || *key == "cluster.nodes" {
                // A value that is not valid TOML is a string.
                values.push((*key, text.parse().unwrap_or_else(|_| Value::from(text))));
            }
        }
        Self { name: ENVIRONMENT, values }
    }
}

impl Provider for Layer {
    fn metadata(&self) -> Metadata {
        Metadata::named(self.name)
    }

    fn data(&self) -> Result<Map<Profile, Dict>, figment::Error> {
        let mut dict = Dict::new();
        for (key, value) in &self.values {
            match key.split_once('.') {
                None => drop(dict.insert((*key).to_owned(), value.clone())),
                Some((section, key)) => {
                    let section = dict.entry(section.to_owned()).or_insert_with(|| Value::from(Dict::new()));
                    if let Value::Dict(_, section) = section {
                        section.insert(key.to_owned(), value.clone());
                    }
                }
            }
        }
        Ok(Profile::Default.collect(dict))
    }
}

pub fn env_name(key: &str) -> String {
    format!("WHARF_{}", key.replace('.', "_").to_ascii_uppercase())
}

pub fn read_file(file: Option<&Path>) -> Result<Option<TextFile>, Error> {
    match TextFile::read(file.unwrap_or(Path::new(DEFAULT_FILE))) {
        Ok(file) => Ok(Some(file)),
        Err(error) if file.is_none() && error.io == Some(std::io::ErrorKind::NotFound) => Ok(None),
        Err(error) => Err(file_problem(error)),
    }
}

pub fn file_problem(error: input::Error) -> Error {
    Error { problems: vec![Problem { key: error.place(), message: error.message }] }
}

/// Adds to each problem the file and line, variable or flag that set its key.
pub struct Origins<'a> {
    pub figment: &'a Figment,
    pub file: Option<&'a TextFile>,
}

impl Origins<'_> {
    /// Converts figment's errors about unknown keys and values of the wrong type.
    pub fn invalid(&self, error: figment::Error) -> Error {
        let problems =
            error.into_iter().map(|error| Problem { key: error.path.join("."), message: error.kind.to_string() });
        self.locate(Error { problems: problems.collect() })
    }

    pub fn locate(&self, error: Error) -> Error {
        let locate = |Problem { key, message }| {
            let message = input::Error::new("", None, message).message;
            let message = match self.origin(&key) {
                Some(origin) => format!("{message} ({origin})"),
                None => message,
            };
            Problem { key: input::escape(&input::shorten(&key, 80)).into_owned(), message }
        };
        Error { problems: error.problems.into_iter().map(locate).collect() }
    }

    fn origin(&self, key: &str) -> Option<String> {
        match self.figment.find_metadata(key).map(|metadata| &*metadata.name) {
            Some(ENVIRONMENT) => Some(format!("{} in {ENVIRONMENT}", env_name(key))),
            Some(COMMAND_LINE) => Some(format!("--{} on {COMMAND_LINE}", flag_name(key))),
            _ => {
                let error = self.file?.error_in(&key.split('.').collect::<Vec<_>>(), "");
                error.line.map(|_| format!("in {}", error.place()))
            }
        }
    }
}

fn flag_name(key: &str) -> String {
    match key {
        "cluster.nodes" => "cluster-node".into(),
        "cluster.join" => "join".into(),
        "auth.admin_token_file" => "admin-token-file".into(),
        _ => key.replace(['.', '_'], "-"),
    }
}
