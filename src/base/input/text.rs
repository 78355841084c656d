//! Text files that are read whole: configuration, manifests and schemas.

use std::fmt::{self, Display};
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use bytesize::ByteSize;
use serde::de::DeserializeOwned;

use super::{EXCERPT_CHARS, escape, shorten};

/// Size limit of a configuration file, manifest or schema file.
pub const MAX_FILE_BYTES: u64 = 16 << 20;

/// What some Windows programs write at the start of a UTF-8 file.
pub const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Characters of a parser's message that are kept. It can quote a value of any length.
const MESSAGE_CHARS: usize = 800;

/// A problem with an input file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Error {
    /// The path as the user gave it, or "standard input".
    pub name: String,
    /// Counted from 1.
    pub line: Option<usize>,
    pub message: String,
    /// Set if the file could not be read, as opposed to having invalid contents.
    pub io: Option<io::ErrorKind>,
}

impl Error {
    pub fn new(name: &str, line: Option<usize>, message: impl Display) -> Self {
        let message = escape(&shorten(&message.to_string(), MESSAGE_CHARS)).into_owned();
        Self { name: escape(name).into_owned(), line, message, io: None }
    }

    pub(super) fn io(name: &str, error: &io::Error) -> Self {
        Self { io: Some(error.kind()), ..Self::new(name, None, format_args!("cannot read the file: {error}")) }
    }

    /// The file and, if known, the line.
    pub fn place(&self) -> String {
        match self.line {
            Some(line) => format!("{}, line {line}", self.name),
            None => self.name.clone(),
        }
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place(), self.message)
    }
}

/// Reads a file of at most `limit` bytes without interpreting it. `-` is standard input.
pub fn read_bytes(path: &Path, limit: u64) -> Result<Vec<u8>, Error> {
    if path == Path::new("-") {
        read_limited(&name_of(path), io::stdin().lock(), limit)
    } else {
        read_file(path, limit)
    }
}

fn name_of(path: &Path) -> String {
    if path == Path::new("-") { "standard input".into() } else { path.display().to_string() }
}

fn read_file(path: &Path, limit: u64) -> Result<Vec<u8>, Error> {
    let name = path.display().to_string();
    let file = File::open(path).map_err(|error| Error::io(&name, &error))?;
    if file.metadata().is_ok_and(|metadata| metadata.is_file() && metadata.len() > limit) {
        return Err(too_large(&name, limit));
    }
    read_limited(&name, file, limit)
}

/// Pipes and devices have no size, so the limit also applies while reading.
fn read_limited(name: &str, source: impl Read, limit: u64) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    source.take(limit + 1).read_to_end(&mut bytes).map_err(|error| Error::io(name, &error))?;
    if bytes.len() as u64 > limit { Err(too_large(name, limit)) } else { Ok(bytes) }
}

fn too_large(name: &str, limit: u64) -> Error {
    Error::new(name, None, format_args!("input is too large: the limit is {}", ByteSize::b(limit)))
}

/// Decodes text that begins at the line `first_line` of the input `name`. UTF-16 without a byte order mark can be valid UTF-8, but
/// it has NUL bytes.
pub(super) fn decode<'a>(name: &str, first_line: usize, bytes: &'a [u8]) -> Result<&'a str, Error> {
    let (offset, problem) = match str::from_utf8(bytes) {
        Ok(text) => match text.find('\0') {
            None => return Ok(text),
            Some(offset) => (offset, "contains NUL"),
        },
        Err(error) => (error.valid_up_to(), "is not valid UTF-8"),
    };
    let byte = 1 + bytes[..offset].iter().rev().take_while(|byte| **byte != b'\n').count();
    let line = first_line - 1 + line_at(bytes, offset);
    Err(Error::new(name, Some(line), format_args!("input {problem} at byte {byte}; save it as UTF-8")))
}

/// A UTF-8 file, without its byte order mark and with `\n` line endings.
#[derive(Clone, Debug)]
pub struct TextFile {
    name: String,
    text: String,
}

impl TextFile {
    /// Reads a file of at most [`MAX_FILE_BYTES`].
    pub fn read(path: &Path) -> Result<Self, Error> {
        Self::decode(&path.display().to_string(), &read_file(path, MAX_FILE_BYTES)?)
    }

    /// Like [`TextFile::read`], but `-` is standard input.
    pub fn read_or_stdin(path: &Path) -> Result<Self, Error> {
        Self::decode(&name_of(path), &read_bytes(path, MAX_FILE_BYTES)?)
    }

    /// Decodes bytes that were read from `name`.
    pub fn decode(name: &str, bytes: &[u8]) -> Result<Self, Error> {
        let text = decode(name, 1, bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(bytes))?;
        let ending = if text.contains('\n') { "\r\n" } else { "\r" };
        Ok(Self { name: name.to_owned(), text: text.replace(ending, "\n") })
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// Parses the file as TOML. An error has the line, the column and an excerpt.
    pub fn toml<T: DeserializeOwned>(&self) -> Result<T, Error> {
        toml::from_str(&self.text).map_err(|error| {
            let message =
                error.message().trim().replace("\nexpected", "; expected").replace("\nduplicate", "; duplicate");
            let message = if message.is_empty() { "invalid TOML".to_owned() } else { message };
            match error.span() {
                Some(span) => self.error_at(span.start, &message),
                None => Error::new(&self.name, None, message),
            }
        })
    }

    /// An error at a byte offset, with an excerpt of the line around it.
    pub fn error_at(&self, offset: usize, message: &str) -> Error {
        let offset = self.text.floor_char_boundary(offset);
        let before = self.text[..offset].rsplit('\n').next().unwrap_or_default();
        let after = self.text[offset..].split('\n').next().unwrap_or_default();
        let column = before.chars().count();
        let skipped = column.saturating_sub(EXCERPT_CHARS / 2);
        let mut rest = before.chars().chain(after.chars()).skip(skipped);
        let excerpt: String = rest.by_ref().take(EXCERPT_CHARS).collect();
        let (open, close) = (if skipped > 0 { "…" } else { "" }, if rest.next().is_some() { "…" } else { "" });
        let message = format!("{message} (column {} of `{open}{excerpt}{close}`)", column + 1);
        Error::new(&self.name, Some(line_at(self.text.as_bytes(), offset)), message)
    }

    /// The line of a TOML key such as `["queue", "jobs", "lease"]`, or else of its closest parent in the file. A number
    /// selects an array element.
    pub fn line_of(&self, path: &[&str]) -> Option<usize> {
        let document = toml_edit::Document::parse(self.text.as_str()).ok()?;
        let (mut item, mut span) = (document.as_item(), None);
        for part in path {
            let (key, next) = match item.as_table_like() {
                Some(table) => table.get_key_value(part).map(|(key, next)| (key.span(), next)).unzip(),
                None => (None, part.parse::<usize>().ok().and_then(|index| item.get(index))),
            };
            let Some(next) = next else { break };
            (item, span) = (next, key.flatten().or(next.span()).or(span));
        }
        span.map(|span| line_at(self.text.as_bytes(), span.start))
    }

    /// An error at a TOML key; see [`TextFile::line_of`].
    pub fn error_in(&self, path: &[&str], message: impl Display) -> Error {
        Error::new(&self.name, self.line_of(path), message)
    }
}

fn line_at(bytes: &[u8], offset: usize) -> usize {
    1 + bytes[..offset].iter().filter(|byte| **byte == b'\n').count()
}
