//! Package and attribute watches that record their events in the history.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use wharf_client::{Attribute, AttributeEvent, Client, Watch};

use super::scheduling;
use crate::history::scheduling::Transition;
use crate::history::{Event, Key, Recorder};

/// How often an idle watch checks whether it has reached its goal.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// The pause before a failed watch is resumed.
const RESUME_AFTER: Duration = Duration::from_millis(50);

/// Watches all queues or all attributes from the first revision. If its revision is compacted, it continues from the present
/// under a new name.
pub struct Watcher {
    goal: watch::Sender<Option<u64>>,
    task: JoinHandle<()>,
}

impl Watcher {
    pub fn start(client: Client, recorder: Recorder) -> Self {
        Self::of(|wanted| follow(client, recorder, wanted))
    }

    pub fn of_attributes(client: Client, recorder: Recorder) -> Self {
        Self::of(|wanted| follow_attributes(client, recorder, wanted))
    }

    fn of<F>(follow: impl FnOnce(watch::Receiver<Option<u64>>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (goal, wanted) = watch::channel(None);
        Self { goal, task: tokio::spawn(follow(wanted)) }
    }

    /// Waits until the watch has reported everything up to `revision`, and stops it.
    pub async fn finish(mut self, revision: u64, within: Duration) -> anyhow::Result<()> {
        // Fails only if the task panicked, which is reported below.
        let _ = self.goal.send(Some(revision));
        match timeout(within, &mut self.task).await {
            Ok(ended) => Ok(ended?),
            Err(_) => anyhow::bail!("a watch has not reached revision {revision} after {within:?}"),
        }
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn follow(client: Client, recorder: Recorder, wanted: watch::Receiver<Option<u64>>) {
    let mut watch = client.watch("").from_revision(1);
    let (mut named, mut number) = (recorder.clone(), 1);
    named.record(Event::Watching { revision: 1 });
    while wanted.borrow().is_none_or(|goal| watch.resume_revision() <= goal) {
        match timeout(POLL_EVERY, watch.next()).await {
            Ok(Ok(event)) => {
                let package = event.package.clone().unwrap_or_default();
                // These packages can be reordered and can finish twice, so they have their own checkers.
                if package.queue.starts_with(scheduling::NAMESPACE) {
                    if package.queue.starts_with(scheduling::MIXED) {
                        named.record(Event::Changed(Box::new(Transition::new(package, event.cause()))));
                    }
                    continue;
                }
                named.record(Event::Watched {
                    key: Key::new(&package.queue, &package.id),
                    revision: event.revision,
                    from: if event.from == 0 { String::new() } else { event.from().as_str_name().to_owned() },
                    state: package.state().as_str_name().to_owned(),
                    fence: package.fence,
                    priority: package.priority,
                    worker: package.worker,
                });
            }
            Ok(Err(error)) if error.reason() == "REVISION_COMPACTED" => {
                record_progress(&watch, &named);
                number += 1;
                named = recorder.named(&format!("{}-{number}", recorder.who()));
                named.record(Event::Watching { revision: 0 });
                watch = client.watch("");
            }
            // The cluster was unreachable for too long.
            Ok(Err(_)) => {
                watch = client.watch("").from_revision(watch.resume_revision());
                sleep(RESUME_AFTER).await;
            }
            Err(_) => {}
        }
    }
    record_progress(&watch, &named);
}

fn record_progress(watch: &Watch, recorder: &Recorder) {
    recorder.record(Event::WatchedUpTo { revision: watch.resume_revision().saturating_sub(1) });
}

async fn follow_attributes(client: Client, recorder: Recorder, wanted: watch::Receiver<Option<u64>>) {
    let mut watch = client.watch_attributes("").from_revision(1);
    let (mut named, mut number) = (recorder.clone(), 1);
    while wanted.borrow().is_none_or(|goal| watch.resume_revision() <= goal) {
        match timeout(POLL_EVERY, watch.next()).await {
            Ok(Ok(AttributeEvent { revision, attribute, deleted })) => {
                let Attribute { name, value, .. } = attribute.unwrap_or_default();
                let value = (!deleted).then(|| String::from_utf8_lossy(&value).into_owned());
                named.record(Event::AttributeWatched { name, value, revision });
            }
            Ok(Err(error)) if error.reason() == "REVISION_COMPACTED" => {
                number += 1;
                named = recorder.named(&format!("{}-{number}", recorder.who()));
                watch = client.watch_attributes("");
            }
            Ok(Err(_)) => {
                watch = client.watch_attributes("").from_revision(watch.resume_revision());
                sleep(RESUME_AFTER).await;
            }
            Err(_) => {}
        }
    }
}
