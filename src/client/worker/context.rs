//! What a worker shares with its handlers. A handler that uses no steps pays only for one reference to it.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::delivery::ExtendRequest;
use super::steps::{Execution, Recorder};
use crate::Client;

/// By fence. The worker's loop owns them, and takes each one when its handler returns.
pub(super) type Executions = Mutex<BTreeMap<u64, Arc<Execution>>>;

pub(super) struct Context {
    pub client: Client,
    pub extend_requests: mpsc::Sender<ExtendRequest>,
    /// A handler can report progress from any thread.
    pub runtime: Handle,
    executions: Weak<Executions>,
    recorder: OnceLock<Recorder>,
}

impl Context {
    pub fn new(client: Client, extend_requests: mpsc::Sender<ExtendRequest>, executions: &Arc<Executions>) -> Self {
        let executions = Arc::downgrade(executions);
        Self { client, extend_requests, runtime: Handle::current(), executions, recorder: OnceLock::new() }
    }

    pub fn register(&self, fence: u64, execution: Arc<Execution>) {
        if let Some(executions) = self.executions.upgrade() {
            executions.lock().insert(fence, execution);
        }
    }

    pub fn recorder(&self) -> &Recorder {
        self.recorder.get_or_init(|| {
            let _runtime = self.runtime.enter();
            Recorder::start(&self.client)
        })
    }
}
