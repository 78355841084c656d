//! Input with one record per line, read as a stream.

use std::io::{BufRead, Read};

use bytesize::ByteSize;

use super::text::{BYTE_ORDER_MARK, Error, decode};

/// One line, without its line ending.
#[derive(Debug, PartialEq, Eq)]
pub struct Line {
    /// Counted from 1, including skipped lines.
    pub number: usize,
    pub bytes: Vec<u8>,
}

/// Iterates over lines. Removes byte order marks and `\r\n` endings, skips blank lines, and refuses those that are not
/// UTF-8 or contain NUL.
///
/// After an error that has a line number, iteration can continue with the next line.
pub struct Lines<R> {
    name: String,
    source: R,
    limit: u64,
    raw: bool,
    number: usize,
    /// The rest of a line that was too long has not been read yet.
    cut_short: bool,
}

impl<R: BufRead> Lines<R> {
    /// Reads lines of at most `limit` bytes. Errors refer to the input as `name`.
    pub fn new(name: &str, source: R, limit: u64) -> Self {
        Self { name: name.to_owned(), source, limit, raw: false, number: 0, cut_short: false }
    }

    /// If `raw` is set, splits at `\n` and keeps every other byte, and blank lines.
    pub fn raw(self, raw: bool) -> Self {
        Self { raw, ..self }
    }

    /// Yields each line's number and text, and refuses invalid UTF-8.
    pub fn utf8(self) -> impl Iterator<Item = Result<(usize, String), Error>> {
        let name = self.name.clone();
        self.map(move |line| {
            let Line { number, bytes } = line?;
            Ok((number, decode(&name, number, &bytes)?.to_owned()))
        })
    }

    fn read(&mut self) -> Result<Option<Line>, Error> {
        if std::mem::take(&mut self.cut_short) {
            self.source.skip_until(b'\n').map_err(|error| Error::io(&self.name, &error))?;
        }
        loop {
            let mut bytes = Vec::new();
            let mut source = (&mut self.source).take(self.limit + (BYTE_ORDER_MARK.len() + "\r\n".len()) as u64);
            if source.read_until(b'\n', &mut bytes).map_err(|error| Error::io(&self.name, &error))? == 0 {
                return Ok(None);
            }
            self.number += 1;
            let error = |message: &str| Error::new(&self.name, Some(self.number), message);
            let ended = bytes.pop_if(|byte| *byte == b'\n').is_some();
            self.cut_short = !ended && source.limit() == 0;
            if !self.raw {
                bytes.pop_if(|byte| *byte == b'\r');
                // Concatenated files have a mark at the start of each.
                if bytes.starts_with(BYTE_ORDER_MARK) {
                    bytes.drain(..BYTE_ORDER_MARK.len());
                }
                if self.number == 1 && !ended && bytes.contains(&b'\r') {
                    return Err(error("lines end with CR alone; save the input with LF or CRLF line endings"));
                }
            }
            if bytes.len() as u64 > self.limit {
                return Err(error(&format!("line is longer than the limit of {}", ByteSize::b(self.limit))));
            }
            if !self.raw {
                decode(&self.name, self.number, &bytes).map_err(|error| match self.number {
                    // In another encoding, a later line can be valid UTF-8 by chance.
                    1 => Error::new(&self.name, None, format_args!("line 1: {}", error.message)),
                    _ => error,
                })?;
            }
            if self.raw || !bytes.trim_ascii().is_empty() {
                return Ok(Some(Line { number: self.number, bytes }));
            }
        }
    }
}

impl<R: BufRead> Iterator for Lines<R> {
    type Item = Result<Line, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().transpose()
    }
}
