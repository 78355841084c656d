//! A queue of another cluster: packages are submitted there with the ids they have here.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use tokio_util::sync::CancellationToken;
use tonic::Code;
use wharf_client::{Client, Error, Failure, NewPackage, Package, Security, Submitted};

use crate::exit::{self, Exit, Failure as CliFailure};
use crate::output;

/// What the other cluster cannot take now is tried again after this, unless it names another time.
const PAUSE: Duration = Duration::from_secs(1);
/// Labels with this before them are the cluster's own words.
const OURS: &str = "wharf.";

/// TLS and credentials for the other cluster.
#[derive(Args, Debug)]
pub struct Credentials {
    /// Like --ca, for the cluster in --to.
    #[arg(long, value_name = "FILE")]
    to_ca: Option<PathBuf>,
    /// Like --tls, for the cluster in --to.
    #[arg(long)]
    to_tls: bool,
    /// Like --cert, for the cluster in --to.
    #[arg(long, value_name = "FILE", requires = "to_key")]
    to_cert: Option<PathBuf>,
    /// Like --key, for the cluster in --to.
    #[arg(long, value_name = "FILE", requires = "to_cert")]
    to_key: Option<PathBuf>,
    /// Like --token-file, for the cluster in --to.
    #[arg(long, value_name = "FILE")]
    to_token_file: Option<PathBuf>,
}

impl Credentials {
    pub fn security(&self, insecure_token: bool) -> Security {
        let mut security = Security::default();
        (security.ca, security.tls) = (self.to_ca.clone(), self.to_tls);
        (security.cert, security.key) = (self.to_cert.clone(), self.to_key.clone());
        (security.token_file, security.insecure_token) = (self.to_token_file.clone(), insecure_token);
        security
    }
}

/// See the module.
pub struct Elsewhere {
    client: Client,
    queue: String,
    /// What cannot be submitted now goes back instead of being tried again.
    hurry: CancellationToken,
    copied: u64,
    repeated: u64,
    /// It was told that the other cluster does not take packages.
    troubled: bool,
}

/// What the other cluster's answer means.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Kept,
    /// Never, for this package.
    Dead,
    /// Not now.
    Later,
    /// Not this, nor any other.
    End,
}

impl Elsewhere {
    /// `queue` must be there, and be another than `from`.
    pub async fn open(
        here: &Client,
        from: &str,
        client: Client,
        queue: &str,
        hurry: CancellationToken,
    ) -> anyhow::Result<Self> {
        match client.get_queue(queue).await {
            // The permission `submit` is enough.
            Err(error) if error.code() == Code::PermissionDenied => {}
            Err(error) if error.code() == Code::Unauthenticated || error.reason() == exit::TLS_FAILED => {
                let failure = CliFailure::new(exit::of_client(&error), error.to_string());
                return Err(failure.next("give the destination its own --to-ca and --to-token-file").into());
            }
            found => drop(found?),
        }
        if from == queue && here.status().await?.cluster_id == client.status().await?.cluster_id {
            let message = format!("cannot copy queue {queue} to itself: --to names the same cluster");
            return Err(CliFailure::new(Exit::Usage, message).into());
        }
        Ok(Self { client, queue: queue.to_owned(), hurry, copied: 0, repeated: 0, troubled: false })
    }

    /// Submits them; one result for each. Err: the other cluster takes nothing.
    pub async fn submit(&mut self, packages: Vec<Package>) -> anyhow::Result<Vec<Result<(), Failure>>> {
        let copies: Vec<NewPackage> = packages.into_iter().map(|package| copy(package, &self.queue)).collect();
        let mut results: Vec<Result<(), Failure>> = vec![Err(Failure::release()); copies.len()];
        let mut left: Vec<usize> = (0..copies.len()).collect();
        loop {
            let answers = self.client.submit_many(left.iter().map(|at| copies[*at].clone()).collect()).await;
            let mut later = Vec::new();
            let mut last = None;
            for (at, answer) in left.into_iter().zip(answers) {
                match judge(&answer) {
                    Verdict::Later => {
                        later.push(at);
                        last = answer.err();
                    }
                    verdict => results[at] = self.outcome(verdict, answer)?,
                }
            }
            let Some(error) = last else {
                self.troubled = false;
                return Ok(results);
            };
            if !std::mem::replace(&mut self.troubled, true) {
                output::note(format_args!("{} packages are waiting for the destination cluster: {error}", later.len()));
            }
            tokio::select! {
                () = tokio::time::sleep(error.retry_after().unwrap_or(PAUSE)) => left = later,
                () = self.hurry.cancelled() => return Ok(results),
            }
        }
    }

    fn outcome(&mut self, verdict: Verdict, answer: Result<Submitted, Error>) -> anyhow::Result<Result<(), Failure>> {
        match (verdict, answer) {
            (Verdict::End, Err(error)) => Err(error).context("the destination cluster is rejecting all packages"),
            (_, Err(error)) => {
                let message = format!("destination queue {} rejected the package: {error}", self.queue);
                Ok(Err(Failure::permanent(message).with_code(error.reason())))
            }
            (_, Ok(taken)) => {
                self.copied += u64::from(!taken.duplicate);
                self.repeated += u64::from(taken.duplicate);
                Ok(Ok(()))
            }
        }
    }
}

impl fmt::Display for Elsewhere {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} copied, {} duplicates", self.copied, self.repeated)
    }
}

fn judge(answer: &Result<Submitted, Error>) -> Verdict {
    match answer {
        Ok(_) => Verdict::Kept,
        Err(error) => judge_error(error.code(), error.is_unknown()),
    }
}

fn judge_error(code: Code, unknown: bool) -> Verdict {
    match code {
        _ if unknown => Verdict::Later,
        Code::Unavailable | Code::DeadlineExceeded | Code::ResourceExhausted | Code::Aborted => Verdict::Later,
        Code::AlreadyExists | Code::InvalidArgument => Verdict::Dead,
        _ => Verdict::End,
    }
}

/// What the publisher said of it. When it is due and when it expires was settled here; who is told of its end is told
/// here, too.
fn copy(package: Package, queue: &str) -> NewPackage {
    // The subject goes on; the rest told what was so here.
    let labels = package.labels.into_iter().filter(|(key, _)| !key.starts_with(OURS) || key == "wharf.subject");
    NewPackage {
        queue: queue.to_owned(),
        id: package.id,
        kind: package.kind,
        payload: package.payload,
        content_type: package.content_type,
        labels: labels.collect(),
        priority: Some(package.priority),
        ..NewPackage::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_means_what_it_says() {
        for code in [Code::Unavailable, Code::ResourceExhausted, Code::DeadlineExceeded, Code::Aborted] {
            assert_eq!(judge_error(code, false), Verdict::Later, "{code:?}");
        }
        assert_eq!(judge_error(Code::Internal, true), Verdict::Later, "it may have been taken: ask again");
        assert_eq!(judge_error(Code::AlreadyExists, false), Verdict::Dead, "another package of that id");
        assert_eq!(judge_error(Code::InvalidArgument, false), Verdict::Dead, "too large for that queue");
        for code in [Code::NotFound, Code::FailedPrecondition, Code::PermissionDenied] {
            assert_eq!(judge_error(code, false), Verdict::End, "{code:?}");
        }
        let taken = Submitted { queue: "q".into(), id: "p".into(), duplicate: true };
        assert_eq!(judge(&Ok(taken)), Verdict::Kept);
    }

    #[test]
    fn a_copy_says_what_the_publisher_said() {
        let labels = ["wharf.subject", "wharf.origin-id", "mine"].map(|key| (key.to_owned(), "x".to_owned()));
        let package = Package {
            queue: "from".into(),
            id: "p".into(),
            priority: 7,
            payload: "x".into(),
            labels: labels.into_iter().collect(),
            attempts: 3,
            reply_to: "answers".into(),
            ..Package::default()
        };
        let copied = copy(package, "to");
        assert_eq!((&*copied.queue, &*copied.id, copied.priority), ("to", "p", Some(7)));
        assert_eq!((copied.labels.len(), &*copied.reply_to), (2, ""));
        assert!(copied.labels.contains_key("wharf.subject") && copied.labels.contains_key("mine"));
    }
}
