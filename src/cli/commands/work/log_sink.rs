//! Forwards the output of child processes to this process's output or to a log file.

use std::fs::File;
use std::io::Write;
use std::process::Stdio;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use wharf_base::types::limits;

/// The destination of a child's output. Cheap to clone.
#[derive(Clone, Debug)]
pub enum LogSink {
    /// This process's own streams, unmodified.
    Inherit,
    /// This process's own streams, with a name before each line.
    Named(Arc<str>),
    File(Arc<File>),
}

#[derive(Clone, Copy, Debug)]
pub enum Stream {
    Output,
    Error,
}

impl LogSink {
    /// A file that the child can write to directly. `None` means that its output must be forwarded.
    pub fn direct(&self) -> std::io::Result<Option<Stdio>> {
        match self {
            Self::File(file) => Ok(Some(file.try_clone()?.into())),
            Self::Inherit | Self::Named(_) => Ok(None),
        }
    }

    /// Forwards a stream until it ends, and passes each chunk to `inspect`.
    pub async fn forward(&self, stream: Stream, mut from: impl AsyncRead + Unpin, mut inspect: impl FnMut(&[u8])) {
        let mut lines = Lines::default();
        let mut buffer = vec![0; 4096];
        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            inspect(&buffer[..read]);
            match self {
                Self::Named(name) => write(stream, &lines.feed(name, &buffer[..read])).await,
                Self::Inherit => write(stream, &buffer[..read]).await,
                // The program continues even if the disk is full.
                Self::File(file) => drop((&**file).write_all(&buffer[..read])),
            }
        }
        if let Self::Named(name) = self {
            write(stream, &lines.end(name)).await;
        }
    }
}

/// Ignores errors, because the reader may have gone and there is nowhere else to report them.
async fn write(stream: Stream, bytes: &[u8]) {
    if bytes.is_empty() {
        return;
    }
    match stream {
        Stream::Output => {
            let mut output = tokio::io::stdout();
            let _ = output.write_all(bytes).await;
            let _ = output.flush().await;
        }
        Stream::Error => {
            let mut error = tokio::io::stderr();
            let _ = error.write_all(bytes).await;
            let _ = error.flush().await;
        }
    }
}

/// Assembles chunks into lines.
#[derive(Default)]
struct Lines {
    held: Vec<u8>,
}

impl Lines {
    /// Returns the lines that are now complete, each prefixed with the name.
    fn feed(&mut self, name: &str, bytes: &[u8]) -> Vec<u8> {
        self.held.extend_from_slice(bytes);
        let (mut out, mut at) = (Vec::new(), 0);
        loop {
            let rest = &self.held[at..];
            let window = &rest[..rest.len().min(limits::MONITOR_LINE_BYTES)];
            let end = match window.iter().position(|byte| *byte == b'\n') {
                Some(end) => end + 1,
                None if rest.len() > window.len() => window.len(),
                None => break,
            };
            line(&mut out, name, &rest[..end]);
            at += end;
        }
        self.held.drain(..at);
        out
    }

    /// Returns the unterminated last line, if there is one.
    fn end(&mut self, name: &str) -> Vec<u8> {
        let mut out = Vec::new();
        if !self.held.is_empty() {
            line(&mut out, name, &std::mem::take(&mut self.held));
        }
        out
    }
}

fn line(out: &mut Vec<u8>, name: &str, text: &[u8]) {
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b" | ");
    out.extend_from_slice(text.strip_suffix(b"\n").unwrap_or(text));
    out.push(b'\n');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_prefixed_with_the_name() {
        let mut lines = Lines::default();
        assert_eq!(lines.feed("a", b"one\ntw"), b"a | one\n");
        assert_eq!(lines.feed("a", b"o\n\nthr"), b"a | two\na | \n");
        assert_eq!(lines.end("a"), b"a | thr\n");
        assert_eq!(lines.end("a"), b"");
    }

    #[test]
    fn an_overlong_line_is_split() {
        let mut lines = Lines::default();
        let max = limits::MONITOR_LINE_BYTES;
        assert_eq!(lines.feed("a", &vec![b'x'; max]), b"");
        let broken = lines.feed("a", b"yy");
        assert_eq!(broken.len(), "a | \n".len() + max);
        assert_eq!(lines.end("a"), b"a | yy\n");
    }

    #[tokio::test]
    async fn a_file_receives_the_output_unmodified() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log_sink = LogSink::File(Arc::new(file.reopen().unwrap()));
        let mut seen = Vec::new();
        log_sink.forward(Stream::Error, &b"one\ntwo"[..], |bytes| seen.extend_from_slice(bytes)).await;
        assert_eq!(std::fs::read(file.path()).unwrap(), b"one\ntwo");
        assert_eq!(seen, b"one\ntwo");
        assert!(log_sink.direct().unwrap().is_some() && LogSink::Inherit.direct().unwrap().is_none());
    }
}
