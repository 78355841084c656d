//! Starts, signals and measures child processes.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use rustix::process::{Pid, Signal, getppid, kill_process};
use rustix::time::{ClockId, clock_gettime};
use tokio::process::{Child, Command};
use wharf_base::platform::is_portable;
use wharf_server::config;

/// A running child. Killed when dropped.
pub struct Process {
    child: Child,
}

impl Process {
    /// Runs a `wharf` binary, and appends its output to `log`.
    ///
    /// The kernel kills the child when the calling thread exits. Call this from a thread that lives as long as the child
    /// should, such as the main thread or a runtime worker.
    pub fn spawn<A: AsRef<OsStr>>(
        program: &Path,
        args: impl IntoIterator<Item = A>,
        log: &Path,
    ) -> anyhow::Result<Self> {
        let mut command = Command::new(program);
        command.args(args);
        Self::of_this_kind(command, log)
    }

    /// Like [`Self::spawn`], for a command that is or `exec`s a `wharf` binary. It appends `--die-with`.
    pub fn of_this_kind(mut command: Command, log: &Path) -> anyhow::Result<Self> {
        command.args(["--die-with", &std::process::id().to_string()]);
        Self::start(command, log)
    }

    /// Runs any other command. The command itself must ensure that it does not outlive its parent.
    pub fn start(mut command: Command, log: &Path) -> anyhow::Result<Self> {
        let log_file = OpenOptions::new().create(true).append(true).open(log);
        let log_file = log_file.with_context(|| format!("cannot write {}", log.display()))?;
        for key in config::KEYS {
            command.env_remove(config::env_name(key));
        }
        command.env_remove("WHARF_CONFIG").stdin(Stdio::null()).stdout(log_file.try_clone()?).stderr(log_file);
        let child = command.process_group(0).kill_on_drop(true).spawn();
        let child = child.with_context(|| format!("cannot run {}", command.as_std().get_program().display()))?;
        Ok(Self { child })
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub async fn kill(mut self) -> std::io::Result<()> {
        self.child.kill().await
    }

    /// SIGTERM.
    pub fn terminate(&self) -> std::io::Result<()> {
        self.signal(Signal::TERM)
    }

    /// SIGHUP.
    pub fn hang_up(&self) -> std::io::Result<()> {
        self.signal(Signal::HUP)
    }

    /// SIGSTOP.
    pub fn freeze(&self) -> std::io::Result<()> {
        self.signal(Signal::STOP)
    }

    /// SIGCONT.
    pub fn thaw(&self) -> std::io::Result<()> {
        self.signal(Signal::CONT)
    }

    /// Its CPU time and memory.
    pub fn usage(&self) -> std::io::Result<Usage> {
        let pid = self.child.id().ok_or_else(|| std::io::Error::other("the process has ended"))?;
        Usage::read(&pid.to_string())
    }

    /// The process id, until the process has been reaped.
    pub fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// The exit status, if the process has exited.
    pub fn has_ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits for the process to exit. Returns `None` on a timeout.
    pub async fn ended(&mut self, within: Duration) -> Option<ExitStatus> {
        tokio::time::timeout(within, self.child.wait()).await.ok()?.ok()
    }

    fn signal(&self, signal: Signal) -> std::io::Result<()> {
        // Once the process has been reaped, its id may belong to another process.
        let gone = || std::io::Error::other("the process has ended");
        let pid = self.child.id().and_then(|pid| Pid::from_raw(pid as i32)).ok_or_else(gone)?;
        Ok(kill_process(pid, signal)?)
    }
}

/// The resource usage of a process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// User and system time of all its threads since it started.
    pub cpu: Duration,
    /// Resident memory.
    pub memory_bytes: u64,
    /// The resident memory that is not backed by a file. It excludes the binary's pages, which the kernel can evict.
    pub anonymous_bytes: u64,
}

impl Usage {
    /// The usage of this process.
    pub fn own() -> std::io::Result<Self> {
        let mut usage = Self::read(&if is_portable() { std::process::id().to_string() } else { "self".to_owned() })?;
        // `ps` may count only whole seconds.
        usage.cpu = clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap_or(usage.cpu);
        Ok(usage)
    }

    /// `ps` does not report anonymous memory, so all resident memory counts as such.
    fn from_ps(pid: &str) -> std::io::Result<Self> {
        let output = std::process::Command::new("ps").args(["-o", "rss=", "-o", "time=", "-p", pid]).output()?.stdout;
        let parse = |text: &str| {
            let (kib, time) = text.trim().split_once(' ')?;
            let seconds =
                time.trim().split(':').try_fold(0.0, |sum, part| Some(sum * 60.0 + part.parse::<f64>().ok()?))?;
            let memory_bytes = kib.parse::<u64>().ok()? << 10;
            Some(Self { cpu: Duration::try_from_secs_f64(seconds).ok()?, memory_bytes, anonymous_bytes: memory_bytes })
        };
        parse(&String::from_utf8_lossy(&output)).ok_or_else(|| std::io::Error::other("cannot parse the output of ps"))
    }

    fn read(pid: &str) -> std::io::Result<Self> {
        if is_portable() {
            return Self::from_ps(pid);
        }
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The command name, in parentheses, can contain anything. The fields after it contain no spaces.
        let fields: Vec<&str> = stat.rsplit_once(')').map_or("", |(_, fields)| fields).split_whitespace().collect();
        let number = |at: usize| fields.get(at).and_then(|field| field.parse::<u64>().ok()).unwrap_or_default();
        let tick = rustix::param::clock_ticks_per_second().max(1);
        // The fields are the total, resident and file-backed sizes, in pages.
        let statm = std::fs::read_to_string(format!("/proc/{pid}/statm"))?;
        let mut pages = statm.split_whitespace().skip(1).map(|pages| pages.parse::<u64>().unwrap_or_default());
        let (resident, shared) = (pages.next().unwrap_or_default(), pages.next().unwrap_or_default());
        let page_bytes = rustix::param::page_size() as u64;
        Ok(Self {
            cpu: Duration::from_micros((number(11) + number(12)) * 1_000_000 / tick),
            memory_bytes: number(21) * page_bytes,
            anonymous_bytes: resident.saturating_sub(shared) * page_bytes,
        })
    }
}

/// Kills this process when its parent exits.
#[expect(clippy::disallowed_methods, reason = "there is no portable notification of a parent's exit")]
pub fn die_with(parent: i32) -> anyhow::Result<()> {
    let is_alive = move || getppid().is_some_and(|pid| pid.as_raw_nonzero().get() == parent);
    if is_portable() {
        std::thread::Builder::new().name("parent".to_owned()).spawn(move || {
            while is_alive() {
                std::thread::sleep(Duration::from_millis(100));
            }
            kill_process(rustix::process::getpid(), Signal::KILL)
        })?;
    } else {
        #[cfg(target_os = "linux")]
        rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    }
    anyhow::ensure!(is_alive(), "parent process {parent} has exited");
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;

    use super::*;

    const SOON: Duration = Duration::from_secs(10);

    /// A shell takes `--die-with` as parameters of its script.
    fn shell(script: &str, log: &Path) -> Process {
        Process::spawn(Path::new("/bin/sh"), ["-c", script], log).unwrap()
    }

    #[tokio::test]
    async fn a_child_can_be_terminated_frozen_and_killed() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");

        let mut polite = shell("trap 'echo bye; exit 7' TERM; echo up; while :; do sleep 0.01; done", &log);
        while !std::fs::read_to_string(&log).unwrap().contains("up") {
            tokio::task::yield_now().await;
        }
        assert!(polite.has_ended().is_none());
        let usage = polite.usage().unwrap();
        assert!((100_000..1 << 30).contains(&usage.memory_bytes) && usage.cpu < SOON, "{usage:?}");
        assert!(
            (1..usage.memory_bytes).contains(&usage.anonymous_bytes),
            "the shell's binary is file-backed: {usage:?}"
        );
        polite.terminate().unwrap();
        assert_eq!(polite.ended(SOON).await.and_then(|status| status.code()), Some(7));
        assert!(polite.terminate().is_err(), "it has exited");
        assert!(std::fs::read_to_string(&log).unwrap().contains("bye"));

        let mut frozen = shell("exec sleep 600", &log);
        frozen.freeze().unwrap();
        let stat = format!("/proc/{}/stat", frozen.child.id().unwrap());
        while !std::fs::read_to_string(&stat).unwrap().contains(") T ") {
            tokio::task::yield_now().await;
        }
        frozen.terminate().unwrap();
        assert!(frozen.ended(Duration::from_millis(50)).await.is_none(), "a stopped process handles no signals");
        frozen.thaw().unwrap();
        assert_eq!(frozen.ended(SOON).await.and_then(|status| status.signal()), Some(15));

        shell("trap '' TERM; exec sleep 600", &log).kill().await.unwrap();
    }
}
