//! A verb that runs until it ends or is told to.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use wharf_testkit::wait;

use super::harness::{SOON, binary};

/// See the module. Killed when dropped.
pub struct Background {
    child: Child,
    log: PathBuf,
}

impl Background {
    /// Starts it; what it writes goes to the file `log`, which begins anew.
    pub fn start(addrs: &str, args: &[&str], log: impl Into<PathBuf>) -> Self {
        let log = log.into();
        let file = File::create(&log).expect("the log can be written");
        let mut command = Command::new(binary());
        command.args(args).env("WHARF_ADDR", addrs).stdin(Stdio::null()).kill_on_drop(true);
        command.stdout(file.try_clone().expect("a file can be had twice")).stderr(file);
        Self { child: command.spawn().expect("the binary is there"), log }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).expect("the log can be read")
    }

    /// Waits until it has said so.
    pub async fn says(&self, what: &str) {
        let said = || async { self.log().contains(what).then_some(()) };
        let found = wait::until(format!("`{what}`"), SOON, said).await;
        found.unwrap_or_else(|late| panic!("{late}: {}", self.log()));
    }

    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    /// SIGSTOP: it does nothing more.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
    }

    fn signal(&self, signal: Signal) {
        let pid = self.child.id().and_then(|pid| Pid::from_raw(pid as i32)).expect("it runs");
        kill_process(pid, signal).expect("it can be told");
    }

    /// Waits for its end by itself; the exit code.
    pub async fn ended(&mut self) -> i32 {
        self.ended_within(SOON).await
    }

    pub async fn ended_within(&mut self, within: Duration) -> i32 {
        let ended = tokio::time::timeout(within, self.child.wait()).await;
        let status = ended.unwrap_or_else(|_| panic!("it does not end: {}", self.log())).expect("it can be waited for");
        status.code().unwrap_or(-1)
    }

    /// SIGKILL, and waits until it is gone.
    pub async fn kill(&mut self) {
        self.child.kill().await.expect("it can be killed");
    }
}

/// Waits until there is no such process, or nothing of it but its number.
pub async fn gone(pid: &str) {
    let gone = || async {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        (stat.is_empty() || stat.contains(") Z ")).then_some(())
    };
    wait::until(format!("the end of process {pid}"), SOON, gone).await.unwrap_or_else(|late| panic!("{late}"));
}

/// Waits until a file has a whole line that begins so; what follows there.
pub async fn line_of(file: &Path, begins: &str) -> String {
    let look = || async {
        let text = std::fs::read_to_string(file).unwrap_or_default();
        let line = text.split_inclusive('\n').find_map(|line| line.strip_suffix('\n')?.strip_prefix(begins));
        line.map(str::to_owned)
    };
    let what = format!("`{begins}` in {}", file.display());
    wait::until(what, SOON, look).await.unwrap_or_else(|late| panic!("{late}"))
}
