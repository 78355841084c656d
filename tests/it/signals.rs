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
        let dir = tempfile::tempdir().expect("a temporary directory");
        let log = std::fs::File::create(dir.path().join("log")).expect("the log can be written");
        let mut node = Command::new(binary());
        node.arg("serve").arg("--config").arg(config(dir.path())).arg("--data-dir").arg(dir.path().join("data"));
        for face in ["client", "peer", "admin"] {
            node.args([&format!("--listen-{face}"), "127.0.0.1:0"]);
        }
        write(dir.path(), level);
        let child = node.stderr(log).kill_on_drop(true).spawn().expect("the binary is there");
        let node = Self { dir, child };
        node.says("recovered and listening", 1).await;
        node
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).expect("the log can be read")
    }

    /// Waits until the log contains `what` this many times.
    async fn says(&self, what: &str, times: usize) {
        let said = || async { (self.log().matches(what).count() >= times).then_some(()) };
        let found = wait::until(format!("`{what}`"), SOON, said).await;
        found.unwrap_or_else(|late| panic!("{late}: {}", self.log()));
    }

    fn hangup(&self) {
        let pid = self.child.id().and_then(|pid| Pid::from_raw(pid as i32)).expect("it runs");
        kill_process(pid, Signal::HUP).expect("it can be told");
    }

    /// Makes a request, which the node's libraries log at trace level.
    async fn call(&self) {
        let log = self.log();
        let addr = log.split("client=").nth(1).and_then(|rest| rest.split_whitespace().next()).expect("its address");
        let client = Client::new(addr.trim_matches('"')).expect("an address");
        client.list_queues("").await.expect("it serves");
    }
}

fn config(dir: &Path) -> PathBuf {
    dir.join("wharf.toml")
}

fn write(dir: &Path, level: &str) {
    std::fs::write(config(dir), format!("log.level = \"{level}\"\n")).expect("the file can be written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_reloads_the_log_level_and_a_bad_file_changes_nothing() {
    let node = Node::start("info").await;
    let dir = node.dir.path();
    node.call().await;
    assert!(!node.log().contains("TRACE"), "{}", node.log());

    write(dir, "trace");
    node.hangup();
    node.says("reloaded log.level", 1).await;
    node.call().await;
    node.says("TRACE", 1).await;

    // An invalid file is reported, and the level is unchanged.
    write(dir, "a=b=c");
    node.hangup();
    node.says("SIGHUP: nothing was changed", 1).await;
    node.says("log.level: ", 1).await;
    let traces = node.log().matches("TRACE").count();
    node.call().await;
    node.says("TRACE", traces + 1).await;

    // The node logs that the other key needs a restart, and still applies the level.
    std::fs::write(config(dir), "log.level = \"error\"\nnode = 2\n").expect("the file can be written");
    node.hangup();
    node.says("take effect only after a restart", 1).await;
    node.says("reloaded log.level", 2).await;
    let quiet = wait::until("silence", SOON, || async {
        let before = node.log().len();
        node.call().await;
        (node.log().len() == before).then_some(())
    });
    quiet.await.unwrap_or_else(|late| panic!("{late}"));

    // When the level becomes more verbose, the reload is logged at the new level.
    write(dir, "info");
    node.hangup();
    node.says("reloaded log.level", 3).await;
}
