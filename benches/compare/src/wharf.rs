//! Runs a workload on Wharf through `wharf bench`.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use tokio::process::Command;

use crate::figures::Figures;
use crate::mode::Workload;
use crate::tree;

/// Lines of its log that an error includes.
const TAIL_LINES: usize = 12;

#[derive(Clone, Debug)]
pub struct Wharf {
    program: PathBuf,
}

impl Wharf {
    pub fn open(program: &Path) -> Result<Self> {
        let program = program
            .canonicalize()
            .with_context(|| format!("finding {}: build it with cargo build --profile dist", program.display()))?;
        Ok(Self { program })
    }

    pub fn program(&self) -> &Path {
        &self.program
    }

    pub async fn version(&self) -> Result<String> {
        let output = Command::new(&self.program).arg("--version").output().await;
        let output = output.with_context(|| format!("running {}", self.program.display()))?;
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Runs `wharf bench` against the nodes at `ports`. If there are none, it starts its own, with their data in `data`.
    pub async fn run(
        &self,
        workload: Workload,
        data: &Path,
        ports: &[u16],
        interrupt: impl Future<Output = &'static str>,
    ) -> Result<Figures> {
        let mut flags = flags(workload);
        let addrs: Vec<_> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        flags.extend((!addrs.is_empty()).then(|| format!("--addr={}", addrs.join(","))));
        let command_line = || format!("{} {}", self.program.display(), flags.join(" "));
        let mut command = tree::command_outside(&self.program);
        // Use files, because nothing would read a pipe after an interrupt.
        let (out, log) = (data.join("bench.json"), data.join("bench.log"));
        let create = |path: &Path| File::create(path).with_context(|| format!("creating {}", path.display()));
        command.args(&flags).env("TMPDIR", data).stdout(create(&out)?).stderr(create(&log)?);
        let mut child = tree::spawn(&mut command)?;
        let status = tokio::select! {
            status = child.wait() => status.with_context(command_line)?,
            signal = interrupt => {
                tree::kill(&mut child).await?;
                bail!(signal);
            }
        };
        if !status.success() {
            let log = fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n  ");
            bail!("`{}` failed ({status}):\n  {tail}", command_line());
        }
        let json = fs::read(&out).with_context(command_line)?;
        serde_json::from_slice(&json).with_context(|| format!("`{}` did not print JSON", command_line()))
    }
}

fn flags(workload: Workload) -> Vec<String> {
    let mut flags = vec!["bench".to_owned(), "--json".to_owned()];
    let mut flag = |name: &str, value: String| flags.extend([format!("--{name}"), value]);
    flag("payload", workload.payload_bytes.to_string());
    flag("queues", workload.queues.to_string());
    flag("producers", workload.producers.to_string());
    flag("consumers", workload.consumers.to_string());
    flag("window", workload.window.to_string());
    flag("prefetch", workload.prefetch.to_string());
    if workload.rate > 0 {
        flag("rate", workload.rate.to_string());
    }
    match workload.seconds {
        None => flag("count", workload.count.to_string()),
        Some(seconds) => flag("duration", format!("{seconds}s")),
    }
    for (set, name) in [
        (workload.backlog, "backlog"),
        (workload.kill, "kill-leader"),
        (workload.single, "single"),
        (workload.typical, "typical"),
    ] {
        flags.extend(set.then(|| format!("--{name}")));
    }
    flags
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mode::{Mode, Size};

    #[test]
    fn a_workload_is_converted_to_flags() {
        let command_line = |mode: Mode| flags(mode.workload(Size::default())).join(" ");
        let common = "--payload 256 --queues 1 --producers 4 --consumers 4 --window 512 --prefetch 256";
        assert_eq!(command_line(Mode::Cycle), format!("bench --json {common} --count 200000"));
        assert_eq!(command_line(Mode::Lasting), format!("bench --json {common} --duration 60s"));
        assert_eq!(command_line(Mode::Drain), format!("bench --json {common} --count 300000 --backlog"));
        assert_eq!(command_line(Mode::Rate1000), format!("bench --json {common} --rate 1000 --duration 14s"));
        assert_eq!(command_line(Mode::Kill), format!("bench --json {common} --rate 1000 --duration 14s --kill-leader"));
        assert_eq!(command_line(Mode::Typical8), command_line(Mode::Typical).replace("--prefetch 256", "--prefetch 8"));
        assert_eq!(command_line(Mode::Typical1), command_line(Mode::Typical).replace("--prefetch 256", "--prefetch 1"));
        assert!(command_line(Mode::Single).ends_with("--count 200000 --single"));
    }

    #[test]
    fn a_missing_binary_is_reported() {
        let error = Wharf::open(Path::new("/nowhere/wharf")).unwrap_err();
        assert!(error.to_string().contains("cargo build"), "{error}");
    }
}
