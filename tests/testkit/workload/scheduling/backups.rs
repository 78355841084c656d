//! Reads a queue's packages from a backup, as `wharf backup restore --queue --dead` does.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result};
use wharf_base::proto::v1::RestoredPackage;
use wharf_client::Client;
use wharf_server::api::to_restore;
use wharf_server::backup;
use wharf_server::raft::Handle;
use wharf_storage::disk::SimDisk;
use wharf_storage::payloads::PayloadFiles;

/// Where backups come from.
#[derive(Clone)]
pub enum Backups {
    /// The backup RPC.
    Streamed,
    /// The newest state among these nodes. The RPC uses a thread, which would make a simulation nondeterministic.
    InProcess(Arc<dyn Fn() -> Vec<Handle> + Send + Sync>),
}

impl Backups {
    pub(super) async fn take(&self, client: &Client, queue: &str) -> Result<Vec<RestoredPackage>> {
        let packages: Option<std::io::Result<Vec<_>>> = match self {
            Self::Streamed => {
                let (mut stream, mut file) = (client.backup().await?, Vec::new());
                while let Some(data) = stream.next().await? {
                    file.extend_from_slice(&data);
                }
                let payloads = PayloadFiles::open(Arc::new(SimDisk::new()), Path::new("/payloads"), 1 << 20)?;
                let (_, state) = backup::read_into(file.as_slice(), &payloads, Some(queue))?;
                to_restore(&state, &payloads, queue, true).map(|(_, packages)| packages.collect())
            }
            Self::InProcess(nodes) => {
                let node = nodes().into_iter().max_by_key(|node| node.view(|state| state.revision().0));
                let node = node.context("no node is running")?;
                node.view(|state| Some(to_restore(state, node.payloads().files(), queue, true)?.1.collect()))
            }
        };
        Ok(packages.with_context(|| format!("the backup has no queue `{queue}`"))??)
    }
}
