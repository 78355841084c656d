//! An order coordinator. It accepts orders, runs them on workers, reports each outcome and answers status queries. All
//! durable state is in Wharf, so the program can crash and restart.
//!
//! - `dispatcher` submits each order to the queue for its kind.
//! - `state` reads the status of orders from the cluster.
//! - `notifier` waits for each order to finish and reports failures.
//!
//! Run it with a temporary three-node cluster, which needs the `wharf` binary:
//!
//!     cargo build && cargo run --example coordinator
//!
//! Or use a running cluster:
//!
//!     cargo run --example coordinator -- --addr 127.0.0.1:7411,127.0.0.1:7421,127.0.0.1:7431

mod coordinator;
mod dispatcher;
mod notifier;
mod state;

use std::path::PathBuf;
use std::time::Duration;

use wharf::cli::local::{Cluster, Options};
use wharf::client::Client;

type Error = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main]
async fn main() -> Result<(), Error> {
    let mut args = std::env::args().skip(1);
    let (addrs, _cluster) = match (args.next().as_deref(), args.next()) {
        (None, _) => {
            let cluster = start_cluster().await?;
            (cluster.addrs(), Some(cluster))
        }
        (Some("--addr"), Some(addrs)) => (addrs, None),
        _ => return Err("usage: coordinator [--addr HOST:PORT[,…]]".into()),
    };
    let client = Client::new(&addrs)?;
    let report = coordinator::run(&client, 200).await?;
    println!("{report}");
    if report.is_good() { Ok(()) } else { Err("an order was lost or misreported".into()) }
}

/// Starts three node processes, which run until this program exits.
async fn start_cluster() -> Result<Cluster, Error> {
    // Cargo puts examples one directory below the binaries.
    let here = std::env::current_exe()?;
    let program: PathBuf = here.ancestors().nth(2).ok_or("cannot find the target directory")?.join("wharf");
    if !program.exists() {
        return Err(format!("{} is missing; run `cargo build`", program.display()).into());
    }
    let mut cluster = Cluster::start(Options { program: Some(program), ..Options::default() }).await?;
    cluster.ready(Duration::from_secs(30)).await?;
    println!("a cluster of three nodes runs at {}", cluster.addrs());
    Ok(cluster)
}
