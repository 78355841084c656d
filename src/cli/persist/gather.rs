//! Writes packages to the destination in batches. The next batch collects while one is written, so no timer is needed.

use std::fmt;

use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;
use wharf_client::{Failure, Package};

use super::elsewhere::Elsewhere;
use super::folder::Folder;

/// The destination of the packages.
pub enum Keeper {
    Folder(Box<Folder>),
    Elsewhere(Elsewhere),
}

/// The handle through which handlers pass packages to the writer.
#[derive(Clone)]
pub struct Inbox(mpsc::Sender<Handed>);

/// A package, and the channel for its result.
pub struct Handed {
    package: Package,
    answer: oneshot::Sender<Result<(), Failure>>,
}

impl Inbox {
    /// Returns `Ok` once the package is durable.
    pub async fn keep(&self, package: Package) -> Result<(), Failure> {
        let (answer, kept) = oneshot::channel();
        // A closed channel means that the writer has failed, so the package is released.
        self.0.send(Handed { package, answer }).await.map_err(|_| Failure::release())?;
        kept.await.unwrap_or_else(|_| Err(Failure::release()))
    }
}

/// Creates a channel with capacity for all packages in flight.
pub fn channel(in_flight: u32) -> (Inbox, mpsc::Receiver<Handed>) {
    let (sender, receiver) = mpsc::channel(in_flight.max(1) as usize);
    (Inbox(sender), receiver)
}

/// Writes packages until all senders are dropped or a write fails, and then cancels `stop`. Returns a summary.
pub async fn gather(
    mut keeper: Keeper,
    mut handed: mpsc::Receiver<Handed>,
    stop: CancellationToken,
) -> anyhow::Result<String> {
    let result = keep_all(&mut keeper, &mut handed).await;
    stop.cancel();
    result.map(|()| keeper.to_string())
}

async fn keep_all(keeper: &mut Keeper, handed: &mut mpsc::Receiver<Handed>) -> anyhow::Result<()> {
    let mut batch = Vec::new();
    let most = handed.max_capacity();
    loop {
        let due = keeper.due();
        let aged = async {
            match due {
                Some(due) => sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = aged => {
                keeper.rotate()?;
                continue;
            }
            got = handed.recv_many(&mut batch, most) => {
                if got == 0 {
                    return keeper.rotate();
                }
            }
        }
        let (packages, answers): (Vec<_>, Vec<_>) =
            batch.drain(..).map(|handed| (handed.package, handed.answer)).unzip();
        let results = keeper.keep(packages).await?;
        for (answer, result) in answers.into_iter().zip(results) {
            // A handler that is no longer waiting has lost its lease.
            let _ = answer.send(result);
        }
    }
}

impl Keeper {
    /// Returns a result for each package. After an error, none is known to be durable.
    async fn keep(&mut self, packages: Vec<Package>) -> anyhow::Result<Vec<Result<(), Failure>>> {
        match self {
            Self::Folder(folder) => {
                let results = vec![Ok(()); packages.len()];
                tokio::task::block_in_place(|| folder.append(packages))?;
                Ok(results)
            }
            Self::Elsewhere(elsewhere) => elsewhere.submit(packages).await,
        }
    }

    fn due(&self) -> Option<tokio::time::Instant> {
        match self {
            Self::Folder(folder) => folder.due(),
            Self::Elsewhere(_) => None,
        }
    }

    fn rotate(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Folder(folder) => tokio::task::block_in_place(|| folder.rotate()),
            Self::Elsewhere(_) => Ok(()),
        }
    }
}

impl fmt::Display for Keeper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Folder(folder) => {
                let kept = folder.kept();
                write!(f, "{} written, {} files closed, {} duplicates skipped", kept.lines, kept.files, kept.repeated)
            }
            Self::Elsewhere(elsewhere) => elsewhere.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wharf_base::env::Env;

    use super::super::folder::Rotation;
    use super::*;

    fn package(n: u64) -> Package {
        Package { queue: "q".into(), id: format!("p{n}"), ..Package::default() }
    }

    fn keeper(dir: &tempfile::TempDir, every: Duration) -> Keeper {
        let rotation = Rotation { size: 1 << 20, every };
        Keeper::Folder(Box::new(Folder::open(dir.path(), rotation, false, Env::real()).unwrap()))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_package_gets_a_result_and_the_file_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let (inbox, handed) = channel(8);
        let stop = CancellationToken::new();
        let gathering = tokio::spawn(gather(keeper(&dir, Duration::MAX), handed, stop.clone()));
        let kept = futures::future::join_all((1..=100).map(|n| inbox.keep(package(n)))).await;
        assert!(kept.iter().all(Result::is_ok));
        drop(inbox);
        let told = gathering.await.unwrap().unwrap();
        assert_eq!(told, "100 written, 1 files closed, 0 duplicates skipped");
        assert!(stop.is_cancelled());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_idle_file_is_rotated_by_age() {
        let dir = tempfile::tempdir().unwrap();
        let (inbox, handed) = channel(8);
        let gathering = tokio::spawn(gather(keeper(&dir, Duration::from_millis(20)), handed, CancellationToken::new()));
        inbox.keep(package(1)).await.unwrap();
        let closed =
            || std::fs::read_dir(dir.path()).unwrap().any(|e| e.unwrap().path().extension().unwrap() == "jsonl");
        while !closed() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        drop(inbox);
        gathering.await.unwrap().unwrap();
    }

    /// A deleted directory simulates a disk failure.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_write_error_stops_the_writer_and_releases_the_packages() {
        let dir = tempfile::tempdir().unwrap();
        let (inbox, handed) = channel(8);
        let stop = CancellationToken::new();
        let keeper = keeper(&dir, Duration::MAX);
        std::fs::remove_dir_all(dir.path()).unwrap();
        let gathering = tokio::spawn(gather(keeper, handed, stop.clone()));
        assert!(inbox.keep(package(1)).await.is_err());
        assert!(inbox.keep(package(2)).await.is_err(), "the writer has stopped");
        let told = format!("{:#}", gathering.await.unwrap().unwrap_err());
        assert!(told.contains("cannot create") && told.contains("No such file"), "{told}");
        assert!(stop.is_cancelled());
    }
}
