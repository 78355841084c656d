//! Runs a `wharf` command in the background.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use wharf_testkit::wait;

use super::harness::{SOON, binary};

/// A background `wharf` process, which is killed on drop.
pub struct Background {
    child: Child,
    log: PathBuf,
}

impl Background {
    /// Starts the process. Its output replaces the contents of the file `log`.
    pub fn start(addrs: &str, args: &[&str], log: impl Into<PathBuf>) -> Self {
        let log = log.into();
        let file = File::create(&log).expect("create the log file");
        let mut command = Command::new(binary());
        command.args(args).env("WHARF_ADDR", addrs).stdin(Stdio::null()).kill_on_drop(true);
        command.stdout(file.try_clone().expect("duplicate the file handle")).stderr(file);
        Self { child: command.spawn().expect("start the binary"), log }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).expect("read the file")
    }

    /// Waits until the output contains `what`.
    pub async fn wait_for_log(&self, what: &str) {
        let said = || async { self.log().contains(what).then_some(()) };
        let found = wait::until(format!("`{what}`"), SOON, said).await;
        found.unwrap_or_else(|error| panic!("{error}: {}", self.log()));
    }

    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGSTOP.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    fn signal(&self, signal: Signal) {
        let pid = self.child.id().and_then(|pid| Pid::from_raw(pid as i32)).expect("the process is running");
        kill_process(pid, signal).expect("send the signal");
    }

    /// Waits for the process to exit and returns its exit code.
    pub async fn ended(&mut self) -> i32 {
        self.ended_within(SOON).await
    }

    pub async fn ended_within(&mut self, within: Duration) -> i32 {
        let ended = tokio::time::timeout(within, self.child.wait()).await;
        let status =
            ended.unwrap_or_else(|_| panic!("the process did not exit: {}", self.log())).expect("wait for the process");
        status.code().unwrap_or(-1)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub async fn kill(&mut self) {
        self.child.kill().await.expect("kill the process");
    }
}

/// Waits until the process has exited or is a zombie.
pub async fn gone(pid: &str) {
    let gone = || async {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        (stat.is_empty() || stat.contains(") Z ")).then_some(())
    };
    wait::until(format!("the end of process {pid}"), SOON, gone).await.unwrap_or_else(|error| panic!("{error}"));
}

/// Waits for a complete line that starts with `prefix`, and returns the rest of it.
pub async fn line_of(file: &Path, prefix: &str) -> String {
    let look = || async {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let line = text.split_inclusive('\n').find_map(|line| line.strip_suffix('\n')?.strip_prefix(prefix));
        line.map(str::to_owned)
    };
    let what = format!("`{prefix}` in {}", file.display());
    wait::until(what, SOON, look).await.unwrap_or_else(|error| panic!("{error}"))
}
