//! Writes packages to the destination in batches. The next batch collects while one is written, so no timer is needed.

use std::fmt;

use tokio::sync::{mpsc, oneshot};
use tokio::time::sleep_until;
use tokio_util::sync::CancellationToken;
use wharf_client::{Failure, Package};

use super::directory::Directory;
use super::remote::RemoteQueue;

/// The destination of the packages.
pub enum Destination {
    Directory(Box<Directory>),
    RemoteQueue(RemoteQueue),
}

/// The handle through which handlers pass packages to the writer.
#[derive(Clone)]
pub struct Sender(mpsc::Sender<Request>);

/// A package, and the channel for its result.
pub struct Request {
    package: Package,
    answer: oneshot::Sender<Result<(), Failure>>,
}

impl Sender {
    /// Returns `Ok` once the package is durable.
    pub async fn write(&self, package: Package) -> Result<(), Failure> {
        let (answer, result) = oneshot::channel();
        // A closed channel means that the writer has failed, so the package is released.
        self.0.send(Request { package, answer }).await.map_err(|_| Failure::release())?;
        result.await.unwrap_or_else(|_| Err(Failure::release()))
    }
}

/// Creates a channel with capacity for all packages in flight.
pub fn channel(in_flight: u32) -> (Sender, mpsc::Receiver<Request>) {
    let (sender, receiver) = mpsc::channel(in_flight.max(1) as usize);
    (Sender(sender), receiver)
}

/// Writes packages until all senders are dropped or a write fails, and then cancels `stop`. Returns a summary.
pub async fn run(
    mut destination: Destination,
    mut requests: mpsc::Receiver<Request>,
    stop: CancellationToken,
) -> anyhow::Result<String> {
    let result = write_all(&mut destination, &mut requests).await;
    stop.cancel();
    result.map(|()| destination.to_string())
}

async fn write_all(destination: &mut Destination, requests: &mut mpsc::Receiver<Request>) -> anyhow::Result<()> {
    let mut batch = Vec::new();
    let max = requests.max_capacity();
    loop {
        let due = destination.due();
        let aged = async {
            match due {
                Some(due) => sleep_until(due).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            () = aged => {
                destination.rotate()?;
                continue;
            }
            got = requests.recv_many(&mut batch, max) => {
                if got == 0 {
                    return destination.rotate();
                }
            }
        }
        let (packages, answers): (Vec<_>, Vec<_>) =
            batch.drain(..).map(|request| (request.package, request.answer)).unzip();
        let results = destination.write(packages).await?;
        for (answer, result) in answers.into_iter().zip(results) {
            // A handler that is no longer waiting has lost its lease.
            let _ = answer.send(result);
        }
    }
}

impl Destination {
    /// Returns a result for each package. After an error, none is known to be durable.
    async fn write(&mut self, packages: Vec<Package>) -> anyhow::Result<Vec<Result<(), Failure>>> {
        match self {
            Self::Directory(directory) => {
                let results = vec![Ok(()); packages.len()];
                tokio::task::block_in_place(|| directory.append(packages))?;
                Ok(results)
            }
            Self::RemoteQueue(remote) => remote.submit(packages).await,
        }
    }

    fn due(&self) -> Option<tokio::time::Instant> {
        match self {
            Self::Directory(directory) => directory.due(),
            Self::RemoteQueue(_) => None,
        }
    }

    fn rotate(&mut self) -> anyhow::Result<()> {
        match self {
            Self::Directory(directory) => tokio::task::block_in_place(|| directory.rotate()),
            Self::RemoteQueue(_) => Ok(()),
        }
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(directory) => {
                let totals = directory.totals();
                write!(
                    f,
                    "{} written, {} files closed, {} duplicates skipped",
                    totals.lines, totals.files, totals.repeated
                )
            }
            Self::RemoteQueue(remote) => remote.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use wharf_base::env::Env;

    use super::super::directory::Rotation;
    use super::*;

    fn package(n: u64) -> Package {
        Package { queue: "q".into(), id: format!("p{n}"), ..Package::default() }
    }

    fn destination(dir: &tempfile::TempDir, every: Duration) -> Destination {
        let rotation = Rotation { size: 1 << 20, every };
        Destination::Directory(Box::new(Directory::open(dir.path(), rotation, false, Env::real()).unwrap()))
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn every_package_gets_a_result_and_the_file_is_closed() {
        let dir = tempfile::tempdir().unwrap();
        let (sender, requests) = channel(8);
        let stop = CancellationToken::new();
        let writer_task = tokio::spawn(run(destination(&dir, Duration::MAX), requests, stop.clone()));
        let results = futures::future::join_all((1..=100).map(|n| sender.write(package(n)))).await;
        assert!(results.iter().all(Result::is_ok));
        drop(sender);
        let summary = writer_task.await.unwrap().unwrap();
        assert_eq!(summary, "100 written, 1 files closed, 0 duplicates skipped");
        assert!(stop.is_cancelled());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_idle_file_is_rotated_by_age() {
        let dir = tempfile::tempdir().unwrap();
        let (sender, requests) = channel(8);
        let writer_task =
            tokio::spawn(run(destination(&dir, Duration::from_millis(20)), requests, CancellationToken::new()));
        sender.write(package(1)).await.unwrap();
        let closed =
            || std::fs::read_dir(dir.path()).unwrap().any(|e| e.unwrap().path().extension().unwrap() == "jsonl");
        while !closed() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        drop(sender);
        writer_task.await.unwrap().unwrap();
    }

    /// A deleted directory simulates a disk failure.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_write_error_stops_the_writer_and_releases_the_packages() {
        let dir = tempfile::tempdir().unwrap();
        let (sender, requests) = channel(8);
        let stop = CancellationToken::new();
        let destination = destination(&dir, Duration::MAX);
        std::fs::remove_dir_all(dir.path()).unwrap();
        let writer_task = tokio::spawn(run(destination, requests, stop.clone()));
        assert!(sender.write(package(1)).await.is_err());
        assert!(sender.write(package(2)).await.is_err(), "the writer has stopped");
        let error = format!("{:#}", writer_task.await.unwrap().unwrap_err());
        assert!(error.contains("cannot create") && error.contains("No such file"), "{error}");
        assert!(stop.is_cancelled());
    }
}
