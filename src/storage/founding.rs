//! Records whether a node formed a cluster alone, and whether another cluster has called it as a member. The server uses both
//! to keep a node that lost its disk from serving as a second cluster.
//!
//! The file exists only until the node's cluster has a second member. Releases before 0.4.0 neither write nor read it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::disk::{Disk, ignore_missing, read_whole, write_whole};

const NAME: &str = "founding";
const MAX_BYTES: u64 = 4096;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Founding {
    /// The node formed its cluster alone, from an empty directory.
    pub formed_alone: bool,
    /// The incarnation that another cluster expects of this node. 0: none has called.
    pub expected: u64,
    /// A member that was not its cluster's leader has stopped this node, so it listens for another call before it serves.
    pub listens: bool,
}

pub struct FoundingFile {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    incarnation: u64,
    /// What the file contains. Locked while it is written.
    saved: Mutex<Founding>,
}

impl FoundingFile {
    /// A file that is invalid, or that an earlier incarnation has left, counts as missing.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, incarnation: u64) -> io::Result<Self> {
        let saved = match read_whole(&*disk, &dir.join(NAME), MAX_BYTES) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Founding::default(),
            read => parse(&read?, incarnation).unwrap_or_default(),
        };
        Ok(Self { disk, dir: dir.to_owned(), incarnation, saved: saved.into() })
    }

    pub fn get(&self) -> Founding {
        *self.saved.lock()
    }

    /// Changes the record durably. The default value removes the file. It blocks.
    pub fn update(&self, change: impl FnOnce(&mut Founding)) -> io::Result<()> {
        let mut saved = self.saved.lock();
        let mut changed = *saved;
        change(&mut changed);
        let path = self.dir.join(NAME);
        if changed == Founding::default() {
            ignore_missing(self.disk.remove(&path))?;
            self.disk.sync_dir(&self.dir)?;
        } else {
            write_whole(&*self.disk, &path, text(changed, self.incarnation).as_bytes())?;
        }
        *saved = changed;
        Ok(())
    }
}

/// Release 0.4.0 does not know the last line, and takes a file that has it for a missing one.
fn text(Founding { formed_alone, expected, listens }: Founding, incarnation: u64) -> String {
    let listens = if listens { "listens true\n" } else { "" };
    format!(
        "wharf founding 1\nincarnation {incarnation:016x}\nformed-alone {formed_alone}\nexpected {expected:016x}\n{listens}"
    )
}

fn parse(bytes: &[u8], incarnation: u64) -> Option<Founding> {
    let stored = std::str::from_utf8(bytes).ok()?;
    let value = |name| stored.lines().find_map(|line| line.strip_prefix(name));
    let formed_alone = value("formed-alone ")?.parse().ok()?;
    let expected = u64::from_str_radix(value("expected ")?, 16).ok()?;
    let founding = Founding { formed_alone, expected, listens: value("listens ").is_some() };
    (text(founding, incarnation) == stored).then_some(founding)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Crash, SimDisk};

    #[test]
    fn the_record_survives_a_power_loss_and_belongs_to_one_incarnation() {
        let (disk, dir) = (SimDisk::new(), Path::new("/data"));
        let open = |incarnation| {
            disk.crash(Crash::DropUnsynced);
            FoundingFile::open(Arc::new(disk.clone()), dir, incarnation).unwrap()
        };
        open(11).update(|founding| founding.formed_alone = true).unwrap();
        open(11).update(|founding| founding.expected = 7).unwrap();
        assert_eq!(open(11).get(), Founding { listens: false, formed_alone: true, expected: 7 });
        open(11).update(|founding| founding.listens = true).unwrap();
        assert_eq!(open(11).get(), Founding { listens: true, formed_alone: true, expected: 7 });
        assert_eq!(open(12).get(), Founding::default());
        open(11).update(|founding| *founding = Founding::default()).unwrap();
        assert_eq!(open(11).get(), Founding::default());
    }
}
