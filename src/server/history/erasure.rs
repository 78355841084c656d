//! Runs the steps of an erasure on the store's thread, in turns with the recorder's writes.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use tokio::sync::oneshot;
use tokio::time::sleep;
use wharf_base::types::Revision;
use wharf_storage::disk::{Disk, RealDisk};
use wharf_storage::history::{Error, History, Owner, Pass, Rewrite, Row};

use super::{DIR, Handle, Refused, damaged};

const POLL: Duration = Duration::from_millis(20);

impl Handle {
    /// Waits until the store has all rows up to a revision that this node has applied.
    pub(crate) async fn catch_up(&self, revision: Revision) -> Result<(), Refused> {
        let checkpoints = self.checkpoints.as_ref().ok_or(Refused::Disabled)?;
        loop {
            let (reply, covered) = oneshot::channel();
            checkpoints.send(reply).await.map_err(|_| Refused::Unavailable)?;
            if covered.await.map_err(|_| Refused::Unavailable)? >= revision.0 {
                return Ok(());
            }
            sleep(POLL).await;
        }
    }

    /// Passes the rows of all packages to `visit`.
    pub(crate) async fn scan<S: Send + 'static>(&self, state: S, visit: fn(&mut S, &Row)) -> Result<S, Refused> {
        let step = move |history: &mut History, (state, pass): &mut (S, Pass)| {
            history.scan_rows(pass, &mut |row| visit(state, row))
        };
        Ok(self.repeat((state, Pass::default()), step).await?.0)
    }

    /// Deletes the rows that `is_erased` selects, and replaces all files, so that none has a row that was ever deleted.
    pub(crate) async fn erase<S: Send + 'static>(
        &self,
        state: S,
        is_erased: fn(&mut S, &str, Owner) -> bool,
    ) -> Result<S, Refused> {
        let step = move |history: &mut History, (state, pass): &mut (S, Pass)| {
            history.remove_rows(pass, &mut |queue, owner| is_erased(state, queue, owner))
        };
        let (state, _) = self.repeat((state, Pass::default()), step).await?;
        self.repeat(Rewrite::default(), History::rewrite).await?;
        Ok(state)
    }

    /// Runs `step` until it returns false.
    async fn repeat<S: Send + 'static>(
        &self,
        mut state: S,
        step: impl Fn(&mut History, &mut S) -> Result<bool, Error> + Copy + Send + 'static,
    ) -> Result<S, Refused> {
        loop {
            let (more, next) = self.run(move |history| Ok((step(history, &mut state)?, state))).await?;
            if !more {
                return Ok(next);
            }
            state = next;
        }
    }
}

/// Deletes the corrupt stores in a data directory, and the store itself if history is disabled. It blocks.
pub(crate) fn remove_unused(data_dir: &Path, is_enabled: bool) -> io::Result<()> {
    let dir = data_dir.join(DIR);
    damaged::remove(&dir, 0)?;
    if !is_enabled && dir.try_exists()? {
        fs::remove_dir_all(dir)?;
    }
    RealDisk.sync_dir(data_dir)
}
