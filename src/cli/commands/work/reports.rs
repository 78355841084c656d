//! The files in which the `--exec` command reports its progress or asks for a snooze or a pause. The last line of each counts.

use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use tempfile::TempPath;
use wharf_client::{Delivery, Failure};

use crate::input::args;
use crate::output;

const PROGRESS: &str = "WHARF_PROGRESS";
const SNOOZE: &str = "WHARF_SNOOZE";
const PAUSE_GROUP: &str = "WHARF_PAUSE_GROUP";
const READ_EVERY: Duration = Duration::from_millis(500);
/// How much of the end of a file is read.
const TAIL_BYTES: u64 = 16 << 10;

/// Dropping it deletes the files. Without a temporary directory, their variables are unset.
pub struct Reports {
    progress: Option<TempPath>,
    snooze: Option<TempPath>,
    pause_group: Option<TempPath>,
    last_progress: String,
    warned: bool,
}

impl Reports {
    pub fn new() -> Self {
        let file = |prefix| Some(tempfile::Builder::new().prefix(prefix).tempfile().ok()?.into_temp_path());
        Self {
            progress: file("wharf-progress-"),
            snooze: file("wharf-snooze-"),
            pause_group: file("wharf-pause-"),
            last_progress: String::new(),
            warned: false,
        }
    }

    pub fn variables(&self) -> impl Iterator<Item = (&str, &Path)> {
        [(PROGRESS, &self.progress), (SNOOZE, &self.snooze), (PAUSE_GROUP, &self.pause_group)]
            .into_iter()
            .filter_map(|(name, path)| Some((name, path.as_deref()?)))
    }

    /// Forwards progress until it is dropped.
    pub async fn follow_progress(&mut self, delivery: &Delivery) -> ! {
        loop {
            tokio::time::sleep(READ_EVERY).await;
            self.forward_progress(delivery);
        }
    }

    pub fn forward_progress(&mut self, delivery: &Delivery) {
        let Ok(Some(line)) = last_line(self.progress.as_deref()) else { return };
        match parse_progress(&line) {
            Some((fraction, message)) if line != self.last_progress => delivery.progress(fraction, message),
            None if !std::mem::replace(&mut self.warned, true) => output::note(format_args!(
                "{}: ignoring a line in {PROGRESS}: it must start with a fraction, such as 0.4, 40% or 2/5",
                delivery.lease_name()
            )),
            _ => {}
        }
        self.last_progress = line;
    }

    /// The pause or else the snooze that the command asked for, if any.
    pub fn suspension(&self, has_children: bool) -> Result<Option<Failure>, Failure> {
        let read = |name: &str, code: &str, path: &Option<TempPath>| {
            let failure = |problem: &str| Failure::new(format!("{name}: {problem}")).with_code(code);
            match last_line(path.as_deref()).map_err(|error| failure(&error.to_string()))? {
                None => Ok(None),
                Some(_) if has_children => Err(failure("a command that snoozes or pauses cannot also submit children")),
                Some(line) => args::duration(&line).map(Some).map_err(|problem| failure(&problem)),
            }
        };
        let pause = read(PAUSE_GROUP, "pause", &self.pause_group)?.map(Failure::pause_group);
        Ok(pause.or(read(SNOOZE, "snooze", &self.snooze)?.map(Failure::snooze)))
    }
}

/// The last line that is not blank. It is empty, and not `None`, if there are only blank lines, as after `echo $UNSET`.
fn last_line(path: Option<&Path>) -> std::io::Result<Option<String>> {
    // Opening a named pipe in its place would block forever. An empty file needs no descriptor, of which there may be none.
    let has_content = |path: &&Path| path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0);
    let Some(path) = path.filter(has_content) else { return Ok(None) };
    let (mut file, mut tail) = (std::fs::File::open(path)?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata()?.len().saturating_sub(TAIL_BYTES)))?;
    file.take(TAIL_BYTES).read_to_end(&mut tail)?;
    let line = String::from_utf8_lossy(&tail).trim_end().lines().last().unwrap_or_default().trim().to_owned();
    Ok((!tail.is_empty()).then_some(line))
}

fn parse_progress(line: &str) -> Option<(f64, &str)> {
    let (amount, message) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let percent = amount.strip_suffix('%').map(|done| (done, "100"));
    let (done, total) = percent.or(amount.split_once('/')).unwrap_or((amount, "1"));
    let fraction = done.parse::<f64>().ok()? / total.parse::<f64>().ok()?;
    (0.0..=1.0).contains(&fraction).then_some((fraction, message.trim_start()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_a_fraction_and_a_message() {
        for line in ["0.4 page two", "40%  page two", "2/5\tpage two"] {
            assert_eq!(parse_progress(line), Some((0.4, "page two")), "{line}");
        }
        assert_eq!(parse_progress("1"), Some((1.0, "")));
        for line in ["", "40", "-1", "0/0", "NaN", "half done"] {
            assert_eq!(parse_progress(line), None, "{line}");
        }
    }
}
