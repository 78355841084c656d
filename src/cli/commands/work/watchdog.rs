//! Cleans up the processes that `wharf work` starts, however the worker exits.
//!
//! Each program runs in its own process group. The kernel's parent-death signal reaches only the group's leader, so a
//! watchdog process reads the group ids from a pipe and kills the remaining groups when the pipe closes.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::OnceLock;

use rustix::process::{Pid, Signal, WaitOptions, kill_process, kill_process_group, wait};
use tokio::signal::unix::{SignalKind, signal};
use wharf_base::platform::is_portable;

use crate::exit::Exit;

/// The watchdog's standard input. A line `ID` adds a process group, and `-ID` removes it.
static WATCHDOG: OnceLock<ChildStdin> = OnceLock::new();

/// The path of this binary. On Linux it stays valid when the file is replaced.
pub fn own_path() -> PathBuf {
    if is_portable() { std::env::current_exe().unwrap_or_else(|_| "wharf".into()) } else { "/proc/self/exe".into() }
}

/// This binary, in its own process group so that Ctrl-C does not reach it.
fn this_binary() -> Command {
    let mut command = Command::new(own_path());
    command.arg0("wharf").process_group(0);
    command
}

/// Has the kernel kill the program when this process exits, for any reason. Other systems have only the watchdog.
///
/// The signal is sent when the thread that started the program exits, so do not start it on the blocking pool.
pub fn bind(command: &mut tokio::process::Command) {
    #[cfg(target_os = "linux")]
    if !is_portable() {
        let parent = rustix::process::getpid();
        #[expect(unsafe_code, reason = "it only makes system calls, which is safe between fork and exec")]
        unsafe {
            command.pre_exec(move || die_with(parent))
        };
    }
}

/// The child's part of [`bind`]. It only makes system calls.
#[cfg(target_os = "linux")]
pub fn die_with(parent: Pid) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
    // The parent can have exited before that call.
    if rustix::process::getppid() == Some(parent) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
}

pub fn start_watchdog() -> io::Result<()> {
    let mut command = this_binary();
    command.arg("watchdog").stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    if let Some(pipe) = command.spawn()?.stdin.take() {
        let _ = WATCHDOG.set(pipe);
    }
    Ok(())
}

/// Registers a group to be killed if this process exits before it calls [`forget`].
pub fn watch(group: u32) {
    send(&format!("{group}\n"));
}

pub fn forget(group: u32) {
    send(&format!("-{group}\n"));
}

/// A write this short is atomic. If the watchdog was killed, the parent-death signal still applies.
fn send(line: &str) {
    if let Some(mut pipe) = WATCHDOG.get() {
        let _ = pipe.write_all(line.as_bytes());
    }
}

/// The watchdog process.
pub fn run() -> anyhow::Result<Exit> {
    // A service manager sends SIGTERM to every process, and the worker then keeps running while it drains.
    let _ignored = signal(SignalKind::terminate())?;
    let mut groups = BTreeSet::new();
    for line in io::stdin().lines().map_while(Result::ok) {
        match line.parse::<i32>() {
            // Killing group 1 would signal every process.
            Ok(group @ 2..) => groups.insert(group),
            Ok(group @ ..0) => groups.remove(&group.saturating_neg()),
            _ => false,
        };
    }
    for group in groups.into_iter().filter_map(Pid::from_raw) {
        let _ = kill_process_group(group, Signal::KILL);
    }
    Ok(Exit::Ok)
}

/// Runs the same command line in a child, forwards signals to it and reaps orphans. Returns the child's exit status.
///
/// A container's entry point (PID 1) inherits every orphan. Reaping them in the worker itself would take the exit
/// statuses that tokio waits for.
pub async fn run_as_init() -> io::Result<i32> {
    let mut exited = signal(SignalKind::child())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let worker = Pid::from_child(&this_binary().args(std::env::args_os().skip(1)).spawn()?);
    loop {
        tokio::select! {
            _ = terminate.recv() => kill_process(worker, Signal::TERM)?,
            _ = interrupt.recv() => kill_process(worker, Signal::INT)?,
            _ = exited.recv() => {}
        }
        while let Some((pid, status)) = wait(WaitOptions::NOHANG)? {
            if pid == worker {
                return Ok(status.exit_status().unwrap_or(128 + status.terminating_signal().unwrap_or_default()));
            }
        }
    }
}
