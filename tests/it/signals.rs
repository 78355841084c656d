//! SIGHUP reloads a node's log level.

use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use wharf::client::Client;
use wharf_testkit::wait;

use super::harness::{SOON, binary};

/// A standalone node with its configuration file and log.
struct Node {
    dir: TempDir,
    child: Child,
}

impl Node {
    async fn start(level: &str) -> Self {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let log = std::fs::File::create(dir.path().join("log")).expect("create the log file");
        let mut node = Command::new(binary());
        node.arg("serve").arg("--config").arg(config(dir.path())).arg("--data-dir").arg(dir.path().join("data"));
        for face in ["client", "peer", "admin"] {
            node.args([&format!("--listen-{face}"), "127.0.0.1:0"]);
        }
        write(dir.path(), level);
        let child = node.stderr(log).kill_on_drop(true).spawn().expect("start the binary");
        let node = Self { dir, child };
        node.wait_for_log("recovered and listening", 1).await;
        node
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).expect("read the file")
    }

    /// Waits until the log contains `what` this many times.
    async fn wait_for_log(&self, what: &str, times: usize) {
        let said = || async { (self.log().matches(what).count() >= times).then_some(()) };
        let found = wait::until(format!("`{what}`"), SOON, said).await;
        found.unwrap_or_else(|error| panic!("{error}: {}", self.log()));
    }

    fn hangup(&self) {
        let pid = self.child.id().and_then(|pid| Pid::from_raw(pid as i32)).expect("the process is running");
        kill_process(pid, Signal::HUP).expect("send the signal");
    }

    /// Makes a request, which the node's libraries log at trace level.
    async fn call(&self) {
        let log = self.log();
        let addr =
            log.split("client=").nth(1).and_then(|rest| rest.split_whitespace().next()).expect("the client address");
        let client = Client::new(addr.trim_matches('"')).expect("an address");
        client.list_queues("").await.expect("list the queues");
    }
}

fn config(dir: &Path) -> PathBuf {
    dir.join("wharf.toml")
}

fn write(dir: &Path, level: &str) {
    std::fs::write(config(dir), format!("log.level = \"{level}\"\n")).expect("write the file");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_reloads_the_log_level_and_a_bad_file_changes_nothing() {
    let node = Node::start("info").await;
    let dir = node.dir.path();
    node.call().await;
    assert!(!node.log().contains("TRACE"), "{}", node.log());

    write(dir, "trace");
    node.hangup();
    node.wait_for_log("reloaded log.level", 1).await;
    node.call().await;
    node.wait_for_log("TRACE", 1).await;

    // An invalid file is reported, and the level is unchanged.
    write(dir, "a=b=c");
    node.hangup();
    node.wait_for_log("SIGHUP: nothing was changed", 1).await;
    node.wait_for_log("log.level: ", 1).await;
    let traces = node.log().matches("TRACE").count();
    node.call().await;
    node.wait_for_log("TRACE", traces + 1).await;

    // The node logs that the other key needs a restart, and still applies the level.
    std::fs::write(config(dir), "log.level = \"error\"\nnode = 2\n").expect("write the file");
    node.hangup();
    node.wait_for_log("take effect only after a restart", 1).await;
    node.wait_for_log("reloaded log.level", 2).await;
    let quiet = wait::until("silence", SOON, || async {
        let before = node.log().len();
        node.call().await;
        (node.log().len() == before).then_some(())
    });
    quiet.await.unwrap_or_else(|error| panic!("{error}"));

    // When the level becomes more verbose, the reload is logged at the new level.
    write(dir, "info");
    node.hangup();
    node.wait_for_log("reloaded log.level", 3).await;
}
