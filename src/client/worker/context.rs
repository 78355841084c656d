//! What a worker shares with its handlers.

use std::sync::{Arc, OnceLock};

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use wharf_base::proto::v1::{Held, StepRecord};

use super::delivery::ExtendRequest;
use super::steps::{Commit, Recorder, Store};
use crate::Client;

pub(super) struct Context {
    pub client: Client,
    pub extend_requests: mpsc::Sender<ExtendRequest>,
    /// A handler can report progress from any thread.
    pub runtime: Handle,
    recorder: OnceLock<Recorder>,
}

impl Context {
    pub fn new(client: Client, extend_requests: mpsc::Sender<ExtendRequest>) -> Self {
        Self { client, extend_requests, runtime: Handle::current(), recorder: OnceLock::new() }
    }

    fn recorder(&self) -> &Recorder {
        self.recorder.get_or_init(|| {
            let _runtime = self.runtime.enter();
            Recorder::start(&self.client)
        })
    }
}

impl Store for Context {
    fn commit(self: Arc<Self>, held: Held, records: Vec<StepRecord>) -> Commit {
        Box::pin(async move { self.recorder().commit(held, records).await })
    }
}
