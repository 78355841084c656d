//! Where what programs write goes.

use std::fs::File;
use std::io::Write;
use std::process::Stdio;
use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use wharf_base::types::limits;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub enum Outlet {
    /// Our own, as it comes.
    Ours,
    /// Our own, each line behind a name.
    Named(Arc<str>),
    File(Arc<File>),
}

#[derive(Clone, Copy, Debug)]
pub enum Stream {
    Output,
    Error,
}

impl Outlet {
    /// What a program gets that writes without us. None: it is to be passed on.
    pub fn direct(&self) -> std::io::Result<Option<Stdio>> {
        match self {
            Self::File(file) => Ok(Some(file.try_clone()?.into())),
            Self::Ours | Self::Named(_) => Ok(None),
        }
    }

    /// Passes on what comes until its end, and shows it to `look`.
    pub async fn pass_on(&self, stream: Stream, mut from: impl AsyncRead + Unpin, mut look: impl FnMut(&[u8])) {
        let mut lines = Lines::default();
        let mut buffer = vec![0; 4096];
        while let Ok(read @ 1..) = from.read(&mut buffer).await {
            look(&buffer[..read]);
            match self {
                Self::Named(name) => write(stream, &lines.feed(name, &buffer[..read])).await,
                Self::Ours => write(stream, &buffer[..read]).await,
                // Its disk may be full: the program goes on all the same.
                Self::File(file) => drop((&**file).write_all(&buffer[..read])),
            }
        }
        if let Self::Named(name) = self {
            write(stream, &lines.end(name)).await;
        }
    }
}

/// Whoever reads us may be gone; there is nobody left to tell.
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

/// Whole lines of what comes in pieces.
#[derive(Default)]
struct Lines {
    held: Vec<u8>,
}

impl Lines {
    /// The lines that are whole now, each behind the name.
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

    /// What is left at the end.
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
    fn each_line_stands_behind_its_name() {
        let mut lines = Lines::default();
        assert_eq!(lines.feed("a", b"one\ntw"), b"a | one\n");
        assert_eq!(lines.feed("a", b"o\n\nthr"), b"a | two\na | \n");
        assert_eq!(lines.end("a"), b"a | thr\n");
        assert_eq!(lines.end("a"), b"");
    }

    #[test]
    fn a_line_without_end_is_broken() {
        let mut lines = Lines::default();
        let most = limits::MONITOR_LINE_BYTES;
        assert_eq!(lines.feed("a", &vec![b'x'; most]), b"");
        let broken = lines.feed("a", b"yy");
        assert_eq!(broken.len(), "a | \n".len() + most);
        assert_eq!(lines.end("a"), b"a | yy\n");
    }

    #[tokio::test]
    async fn a_file_gets_it_as_it_comes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let outlet = Outlet::File(Arc::new(file.reopen().unwrap()));
        let mut seen = Vec::new();
        outlet.pass_on(Stream::Error, &b"one\ntwo"[..], |bytes| seen.extend_from_slice(bytes)).await;
        assert_eq!(std::fs::read(file.path()).unwrap(), b"one\ntwo");
        assert_eq!(seen, b"one\ntwo");
        assert!(outlet.direct().unwrap().is_some() && Outlet::Ours.direct().unwrap().is_none());
    }
}
