//! Follows the advice of `explain`, as an operator who reads its remedies would.

use tokio::task::JoinSet;
use wharf_base::proto::v1::reason::Code;
use wharf_client::selection::{Action, Filter};
use wharf_client::{Client, Completion, Error, Failure};

/// Owns the worker that it was advised to start.
#[derive(Default)]
pub struct Operator {
    workers: JoinSet<()>,
}

impl Operator {
    /// Returns the reasons that `explain` gave. A remedy that offers waiting or only points to another package needs no
    /// action.
    pub async fn follow(&mut self, client: &Client, queue: &str, id: &str) -> Result<String, Error> {
        let reasons = client.explain_package(queue, id).await?.reasons;
        while self.workers.try_join_next().is_some() {}
        for reason in &reasons {
            // This operator retries a DEAD package instead of discarding it.
            let remedy = reason.remedy.split("wharf purge ").next().unwrap_or_default();
            let command = remedy.rsplit("wharf ").next().unwrap_or_default();
            let words: Vec<&str> = command.split([' ', '`', '=', '\'']).filter(|word| !word.is_empty()).collect();
            match words[..] {
                ["retry", "--now", queue, id, ..] => {
                    client.change_packages(&Filter::queue(queue).ids([id]), &Action::RunNow).await?;
                }
                ["retry", queue, id, ..] => drop(client.retry_package(queue, id, None).await?),
                // Any other pause must end by itself.
                ["group", "resume", queue, key] if reason.why.ends_with("until it is resumed") => {
                    client.resume_group(queue, key).await?;
                }
                ["work", "--queue", queue, "--kind", kind, ..] if self.workers.is_empty() => {
                    let worker = client.worker([queue]).name("advised").kind(kind).build();
                    let handler = |_| async { Ok::<_, Failure>(Completion::new("")) };
                    self.workers.spawn(async move { drop(worker.run(handler).await) });
                }
                // The remedy is to wait or cancel. After a clock fault, the wait can be a year.
                _ if reason.code() == Code::NotBefore => drop(client.cancel_package(queue, id, "", None).await?),
                _ => {}
            }
        }
        Ok(reasons.into_iter().map(|reason| reason.why).collect::<Vec<_>>().join("; "))
    }
}
