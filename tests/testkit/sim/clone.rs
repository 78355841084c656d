//! Runs a copy of a node's data directory on another host, and records what it does.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::sleep;
use wharf_base::env::Env;
use wharf_server::config::{Advertise, Config};
use wharf_server::node::Node;
use wharf_storage::disk::{Crash, SimDisk};

use super::invariants::led_term;
use super::simulator::{Simulator, surroundings};

/// A simulation has at most one clone.
pub const CLONE_HOST: &str = "clone";
/// A clone that reaches a peer and the running member must report that it is a copy within this time.
pub const REPORTS_WITHIN: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(10);

/// A clone that was started.
pub struct ClonedNode(Rc<RefCell<Observed>>);

#[derive(Default)]
struct Observed {
    was_ready: bool,
    has_led: bool,
    has_reported: bool,
    error: Option<String>,
}

impl ClonedNode {
    /// Starts `copy` with the configuration of `node`. It advertises its own addresses, or else the member's.
    pub fn start(sim: &mut Simulator, node: u64, copy: SimDisk, advertises_itself: bool) -> Self {
        let mut config = sim.config(node).clone();
        if advertises_itself {
            let addr = |port: u16| Some(format!("{CLONE_HOST}:{port}"));
            config.advertise = Advertise { client: addr(7411), peer: addr(7412), admin: addr(7413) };
        }
        copy.crash(Crash::DropUnsynced);
        copy.set_capacity(None);
        copy.slow_down(Duration::ZERO);
        let observed = Rc::new(RefCell::new(Observed::default()));
        let (shared, env) = (Rc::clone(&observed), sim.env(0xc10e ^ node));
        sim.host(CLONE_HOST, move || {
            let (config, env, copy, observed) = (config.clone(), env.clone(), copy.clone(), Rc::clone(&shared));
            async move {
                tokio::task::spawn_local(poll_readiness(env.clone(), Rc::clone(&observed)));
                let error = run(&config, env, copy, &observed).await.err();
                observed.borrow_mut().error = error.map(|error| format!("{error:#}"));
                Ok(())
            }
        });
        Self(observed)
    }

    /// Whether it has raised the alarm that it is a copy.
    pub fn has_reported(&self) -> bool {
        self.0.borrow().has_reported
    }

    /// Stops the clone. Fails unless it reported that it is a copy, without ever being ready or leading.
    pub fn finish(self, sim: &mut Simulator) -> anyhow::Result<()> {
        sim.crash_host(CLONE_HOST);
        let Observed { was_ready, has_led, has_reported, error } = self.0.take();
        anyhow::ensure!(!has_led, "the clone became the leader");
        anyhow::ensure!(!was_ready, "the clone reported that it was ready");
        anyhow::ensure!(error.is_none(), "the clone exited: {error:?}");
        anyhow::ensure!(has_reported, "the clone did not report that it is a copy");
        Ok(())
    }
}

/// Runs the node until it fails.
async fn run(config: &Config, env: Env, disk: SimDisk, observed: &RefCell<Observed>) -> anyhow::Result<()> {
    config.validate()?;
    let mut node = Node::start(config, surroundings(env, disk)).await?;
    let handle = node.handle().clone();
    let watch = async {
        loop {
            let alarms = handle.status().alarms;
            observed.borrow_mut().has_reported |=
                alarms.iter().any(|alarm| alarm.name == "NODE_COPIED" && alarm.message.contains("is a copy"));
            observed.borrow_mut().has_led |= led_term(&handle).is_some();
            sleep(POLL_EVERY).await;
        }
    };
    tokio::select! {
        biased;
        never = watch => never,
        error = node.failed() => Err(error.into()),
    }
}

async fn poll_readiness(env: Env, observed: Rc<RefCell<Observed>>) {
    while !is_ready(&env).await.unwrap_or(false) {
        sleep(POLL_EVERY).await;
    }
    observed.borrow_mut().was_ready = true;
}

async fn is_ready(env: &Env) -> io::Result<bool> {
    let mut stream = env.net.connect(&format!("{CLONE_HOST}:7413")).await?;
    stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response.starts_with("HTTP/1.1 200"))
}
