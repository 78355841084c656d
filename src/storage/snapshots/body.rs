//! Reads a snapshot's state frame by frame, including its parts, and verifies the checksums.
//!
//! Invariant: the reader reports the end of the file only after a valid end frame. A part's digest is verified at the part's end.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use wharf_base::types::limits;

use super::{END_BYTES, FRAME_HEAD_BYTES, PART, Snapshot, digest, frame_crc, u32_at};
use crate::disk::read_full;
use crate::error::Error;

pub struct Body {
    own: Frames,
    /// The number of parts that have been read, and the current part.
    parts: usize,
    part: Option<Frames>,
    frame: Bytes,
    ended: bool,
    /// The first error, which every later read returns too.
    failed: Option<String>,
}

impl Body {
    pub(super) fn new(snapshot: Snapshot) -> Self {
        Self { own: Frames::new(snapshot), parts: 0, part: None, frame: Bytes::new(), ended: false, failed: None }
    }

    /// Verifies the unread frames. It also fails if an earlier read failed.
    pub(super) fn check_rest(&mut self) -> io::Result<()> {
        while !self.take_frame()?.is_empty() {}
        Ok(())
    }

    /// Returns the rest of the current frame, or the next frame. It is empty at the end.
    pub(super) fn take_frame(&mut self) -> io::Result<Bytes> {
        self.fill()?;
        Ok(std::mem::take(&mut self.frame))
    }

    /// Loads the next frame if the current one is used up.
    fn fill(&mut self) -> io::Result<()> {
        if let Some(why) = &self.failed {
            return Err(io::Error::other(why.clone()));
        }
        while self.frame.is_empty() && !self.ended {
            self.step().inspect_err(|error| {
                self.failed = Some(error.to_string());
                self.own.snapshot.distrust();
            })?;
        }
        Ok(())
    }

    fn step(&mut self) -> io::Result<()> {
        if self.part.is_some() {
            return self.step_in_part();
        }
        match self.own.next()? {
            Frame::State(bytes) => self.frame = bytes,
            Frame::End => self.ended = true,
            Frame::Part if self.parts < self.own.snapshot.parts.len() => self.step_in_part()?,
            Frame::Part => return Err(self.own.damaged("the snapshot has more parts than its header lists")),
        }
        Ok(())
    }

    fn step_in_part(&mut self) -> io::Result<()> {
        let part = &self.own.snapshot.parts[self.parts];
        let mut frames = self.part.take().map_or_else(|| part.open().map(Frames::new), Ok)?;
        match frames.next()? {
            Frame::State(bytes) => (self.frame, self.part) = (bytes, Some(frames)),
            Frame::End if frames.digest == part.reference.digest => {
                self.own.state_bytes += frames.state_bytes;
                self.parts += 1;
            }
            Frame::End | Frame::Part => return Err(frames.damaged("this part does not match the snapshot's header")),
        }
        Ok(())
    }
}

impl Read for Body {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if buf.is_empty() {
            return Ok(0);
        }
        self.fill()?;
        (&mut self.frame).reader().read(buf)
    }
}

enum Frame {
    State(Bytes),
    Part,
    End,
}

struct Frames {
    snapshot: Snapshot,
    at: u64,
    count: u64,
    digest: u32,
    state_bytes: u64,
}

impl Frames {
    fn new(snapshot: Snapshot) -> Self {
        Self { at: snapshot.body.0, snapshot, count: 0, digest: 0, state_bytes: 0 }
    }

    fn damaged(&self, what: &str) -> io::Error {
        Error::Damaged { file: self.snapshot.path.clone(), offset: self.at, what: what.to_owned() }.into()
    }

    fn next(&mut self) -> io::Result<Frame> {
        let file = &*self.snapshot.file;
        let mut head = [0; FRAME_HEAD_BYTES];
        if read_full(file, &mut head, self.at)? < head.len() {
            return Err(self.damaged("the snapshot is truncated"));
        }
        let (len, crc) = (u32_at(&head, 0), u32_at(&head, 4));
        let mut bytes = match len {
            PART => Vec::new(),
            // The end frame holds the state's length.
            0 => vec![0; END_BYTES - FRAME_HEAD_BYTES],
            len if len as usize <= limits::SNAPSHOT_FRAME_BYTES => vec![0; len as usize],
            _ => return Err(self.damaged("a frame is too long")),
        };
        if read_full(file, &mut bytes, self.at + FRAME_HEAD_BYTES as u64)? < bytes.len() {
            return Err(self.damaged("the file ends inside a frame"));
        }
        if frame_crc(self.snapshot.body.1, self.count, &bytes) != crc {
            return Err(self.damaged("a frame fails its checksum"));
        }
        let end = self.at + (FRAME_HEAD_BYTES + bytes.len()) as u64;
        if len == 0 && (file.size()? != end || bytes != self.state_bytes.to_le_bytes()) {
            return Err(self.damaged("the length does not match the recorded length"));
        }
        (self.at, self.count, self.digest) = (end, self.count + 1, digest(self.digest, crc));
        Ok(match len {
            PART => Frame::Part,
            0 => Frame::End,
            len => {
                self.state_bytes += u64::from(len);
                Frame::State(bytes.into())
            }
        })
    }
}
