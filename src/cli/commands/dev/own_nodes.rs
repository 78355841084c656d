//! A client that can reach only the nodes that this process runs. While a node is down, anything may listen on its port.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use wharf_base::env::{BoxStream, Env, Listener, Net};
use wharf_client::{Client, NodeStatus};

use super::READY_WITHIN;
use crate::tools::local::{Cluster, Node};

pub struct OwnNodes {
    pub client: Client,
    /// The first node's status at the start.
    pub start: NodeStatus,
    net: Arc<AllowList>,
}

impl OwnNodes {
    pub async fn of(cluster: &Cluster) -> anyhow::Result<Self> {
        let net = Arc::new(AllowList { net: Env::real().net, addrs: Mutex::default() });
        let env = Env { net: net.clone(), ..Env::real() };
        let client = Client::builder(&cluster.addrs()).env(env).security(cluster.security()).build()?;
        let start = cluster.client()?.status_of(&cluster.nodes()[0].client_addr, READY_WITHIN).await?;
        let own = Self { client, start, net };
        for node in cluster.nodes() {
            own.allow(cluster, node).await?;
        }
        Ok(own)
    }

    /// Allows a node's address, after checking that the process there uses that node's data directory.
    pub async fn allow(&self, cluster: &Cluster, node: &Node) -> anyhow::Result<()> {
        let status = cluster.client()?.status_of(&node.client_addr, Duration::from_secs(10)).await?;
        let is_own = status.disk.is_some_and(|disk| disk.path == node.data_dir().display().to_string());
        anyhow::ensure!(is_own, "another cluster is listening on {}", node.client_addr);
        self.net.addrs.lock().insert(node.client_addr.clone());
        Ok(())
    }

    /// Call it before the node stops.
    pub fn deny(&self, node: &Node) {
        self.net.addrs.lock().remove(&node.client_addr);
    }
}

struct AllowList {
    net: Arc<dyn Net>,
    addrs: Mutex<BTreeSet<String>>,
}

impl Net for AllowList {
    fn bind<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        self.net.bind(addr)
    }

    fn connect<'a>(&'a self, addr: &'a str) -> BoxFuture<'a, io::Result<BoxStream>> {
        match self.addrs.lock().contains(addr) {
            true => self.net.connect(addr),
            false => Box::pin(std::future::ready(Err(io::ErrorKind::ConnectionRefused.into()))),
        }
    }
}
