//! Starts and stops a long-running program: a `command` component of a worker manifest.

use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tokio::io::AsyncRead;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use wharf_base::types::limits;

use super::log_sink::{LogSink, Stream};
use super::program::Group;
use super::watchdog;

/// How to start the program.
pub struct Launch {
    pub argv: Vec<String>,
    pub dir: PathBuf,
    pub env: Vec<(String, String)>,
    pub log_sink: LogSink,
    /// How long it may take to exit after SIGTERM.
    pub grace: Duration,
}

/// How the program ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Exited(ExitStatus),
    /// It exited after SIGTERM.
    Stopped,
    /// It did not exit within the grace period.
    Killed,
}

impl Launch {
    /// Runs the program until it exits, and then kills the rest of its process group. When `stop` is cancelled, the whole
    /// group gets SIGTERM and has `grace` to exit.
    pub async fn run(&self, stop: &CancellationToken) -> std::io::Result<Ended> {
        let mut child = self.command()?.spawn()?;
        let group = Group::new(child.id());
        let output = child.stdout.take().map(|from| self.forward(Stream::Output, from));
        let error = child.stderr.take().map(|from| self.forward(Stream::Error, from));
        let ended = tokio::select! {
            status = child.wait() => Ended::Exited(status?),
            () = stop.cancelled() => {
                group.signal(Signal::TERM);
                let all = async {
                    let status = child.wait().await;
                    // A shell exits immediately, while its children may still be finishing their work.
                    group.ended().await;
                    status
                };
                match tokio::time::timeout(self.grace, all).await {
                    Ok(status) => status.map(|_| Ended::Stopped)?,
                    Err(_) => {
                        group.signal(Signal::KILL);
                        child.wait().await?;
                        Ended::Killed
                    }
                }
            }
        };
        drop(group);
        let output_timeout = Duration::from_millis(limits::MONITOR_OUTPUT_DRAIN_MS);
        for reading in [output, error].into_iter().flatten() {
            let abort = reading.abort_handle();
            if tokio::time::timeout(output_timeout, reading).await.is_err() {
                abort.abort();
            }
        }
        Ok(ended)
    }

    fn command(&self) -> std::io::Result<Command> {
        let mut argv: Vec<std::ffi::OsString> = self.argv.iter().map(Into::into).collect();
        // A relative path is resolved against the working directory. A bare name is looked up in PATH.
        if self.argv[0].contains('/') {
            argv[0] = self.dir.join(&self.argv[0]).into();
        }
        let mut command = Command::new(&argv[0]);
        watchdog::bind(command.args(&argv[1..]));
        let [output, error] = [self.log_sink.direct()?, self.log_sink.direct()?];
        command
            .current_dir(&self.dir)
            .envs(self.env.iter().map(|(key, value)| (key, value)))
            .stdin(Stdio::null())
            .stdout(output.unwrap_or_else(Stdio::piped))
            .stderr(error.unwrap_or_else(Stdio::piped))
            // Ctrl-C must reach only the supervisor.
            .process_group(0)
            .kill_on_drop(true);
        Ok(command)
    }

    fn forward(&self, stream: Stream, from: impl AsyncRead + Unpin + Send + 'static) -> JoinHandle<()> {
        let log_sink = self.log_sink.clone();
        tokio::spawn(async move { log_sink.forward(stream, from, |_| {}).await })
    }
}

pub fn status_text(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit {code}"),
        (None, signal) => format!("signal {}", signal.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use super::*;

    fn shell(script: &str, dir: &Path, grace: Duration) -> Launch {
        let file = std::fs::OpenOptions::new().create(true).append(true).open(dir.join("log")).unwrap();
        Launch {
            argv: ["/bin/sh", "-c", script].map(Into::into).to_vec(),
            dir: dir.to_owned(),
            env: vec![("KEY".into(), "value".into())],
            log_sink: LogSink::File(Arc::new(file)),
            grace,
        }
    }

    async fn wait_for_log(dir: &Path, what: &str) {
        while !std::fs::read_to_string(dir.join("log")).unwrap().contains(what) {
            tokio::task::yield_now().await;
        }
    }

    const LONG: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn children_are_killed_when_the_program_exits() {
        let dir = tempfile::tempdir().unwrap();
        let launch = shell("echo $KEY; pwd; sleep 600 & echo \"child $!\"; exit 3", dir.path(), LONG);
        let Ended::Exited(status) = launch.run(&CancellationToken::new()).await.unwrap() else { panic!("by itself") };
        assert_eq!(status_text(status), "exit 3");
        let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
        assert!(log.contains("value") && log.contains(dir.path().file_name().unwrap().to_str().unwrap()), "{log}");
        let child = log.split("child ").nth(1).unwrap().trim().to_owned();
        let gone = || match std::fs::read_to_string(format!("/proc/{child}/stat")) {
            Ok(stat) => stat.contains(") Z "),
            Err(_) => true,
        };
        while !gone() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn a_program_is_killed_if_it_ignores_sigterm() {
        let dir = tempfile::tempdir().unwrap();
        for (script, grace, expected) in [
            ("trap 'echo bye; exit 0' TERM; echo up; while :; do sleep 0.01; done", LONG, Ended::Stopped),
            ("trap '' TERM; echo up; while :; do sleep 0.01; done", Duration::from_millis(50), Ended::Killed),
        ] {
            std::fs::write(dir.path().join("log"), "").unwrap();
            let (launch, stop) = (shell(script, dir.path(), grace), CancellationToken::new());
            let stopping = async {
                wait_for_log(dir.path(), "up").await;
                stop.cancel();
            };
            let (ended, ()) = tokio::join!(launch.run(&stop), stopping);
            assert_eq!(ended.unwrap(), expected, "{script}");
        }
    }

    #[tokio::test]
    async fn the_children_of_a_shell_also_get_the_grace_period() {
        let dir = tempfile::tempdir().unwrap();
        let worker = "trap \"sleep 0.3; echo clean; exit\" TERM; echo up; while :; do sleep 0.01; done";
        let stubborn = "trap \"\" TERM; echo up; while :; do sleep 0.01; done";
        for (started, grace, expected, is_clean) in
            [(worker, LONG, Ended::Stopped, true), (stubborn, Duration::from_millis(50), Ended::Killed, false)]
        {
            std::fs::write(dir.path().join("log"), "").unwrap();
            let script = format!("sh -c '{started}'; true");
            let (launch, stop) = (shell(&script, dir.path(), grace), CancellationToken::new());
            let stopping = async {
                wait_for_log(dir.path(), "up").await;
                stop.cancel();
            };
            let (ended, ()) = tokio::join!(launch.run(&stop), stopping);
            assert_eq!(ended.unwrap(), expected, "{script}");
            let log = std::fs::read_to_string(dir.path().join("log")).unwrap();
            assert_eq!(log.contains("clean"), is_clean, "{script}: {log}");
        }
    }

    #[tokio::test]
    async fn a_relative_path_is_resolved_against_the_working_directory() {
        let dir = tempfile::tempdir().unwrap();
        let mut launch = shell("", dir.path(), LONG);
        launch.argv = vec!["./not-there".into()];
        assert_eq!(launch.run(&CancellationToken::new()).await.unwrap_err().kind(), std::io::ErrorKind::NotFound);
        std::os::unix::fs::symlink("/bin/true", dir.path().join("there")).unwrap();
        launch.argv = vec!["./there".into()];
        let ended = launch.run(&CancellationToken::new()).await.unwrap();
        assert_eq!(ended, Ended::Exited(ExitStatus::from_raw(0)));
    }
}
