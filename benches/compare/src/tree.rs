//! The conda environment that `setup` creates, and how programs run in it.
//!
//! Each program is the init process of its own PID namespace. When it is killed, or this program exits for any reason,
//! none of its processes remain.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::timeout;

use crate::proc;

/// Written by `setup` when it finishes, with each peer's name and version on a line.
const MARK: &str = "wharf-peers";
/// Where the servers of a run keep their data, within the tree.
const DATA: &str = "var/tmp/compare";
/// The timeout for a killed program to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Debug)]
pub struct Tree {
    root: PathBuf,
}

impl Tree {
    pub fn open(root: &Path) -> Result<Self> {
        let make = format!("create one with: benches/compare/setup {}", root.display());
        if !root.join(MARK).is_file() {
            bail!("{} is not a complete installation of the peers; {make}", root.display());
        }
        if !rustix::process::geteuid().is_root() {
            bail!("must be run as root, because every server runs in a PID namespace of its own");
        }
        Ok(Self { root: root.canonicalize().with_context(|| format!("finding {}", root.display()))? })
    }

    /// Name and version of each peer.
    pub fn versions(&self) -> Result<Vec<(String, String)>> {
        let text = fs::read_to_string(self.root.join(MARK)).context("reading the versions of the peers")?;
        Ok(text.lines().filter_map(|line| line.split_once(' ')).map(|(a, b)| (a.to_owned(), b.to_owned())).collect())
    }

    /// An empty directory for the data of a run.
    pub fn data_dir(&self) -> Result<DataDir> {
        let path = self.root.join(DATA);
        remove(&path)?;
        fs::create_dir_all(&path).with_context(|| format!("creating {}", path.display()))?;
        Ok(DataDir { path })
    }

    /// The path of an installed file, as a string for command lines.
    pub fn inside(&self, below: &str) -> String {
        self.root.join(below).display().to_string()
    }

    /// An installed program.
    pub fn command(&self, program: &str) -> Command {
        let mut command = command_outside(Path::new(program));
        let path = format!("{}/bin:/usr/sbin:/usr/bin:/sbin:/bin", self.root.display());
        command.env_clear().env("PATH", path).env("LANG", "C.UTF-8");
        command
    }
}

/// A program outside the environment, also in its own PID namespace.
pub fn command_outside(program: &Path) -> Command {
    let mut command = namespaced();
    command.arg("--mount-proc").arg("--").arg(program);
    command
}

/// A command that cannot outlive this process, and whose descendants cannot outlive it. The parent-death signal is tied
/// to the spawning thread, which must be the main one.
fn namespaced() -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig=KILL", "unshare", "--mount", "--pid", "--fork", "--kill-child=KILL"]);
    // Use a separate process group, so that Ctrl-C reaches only this program, which then stops the others.
    command.stdin(Stdio::null()).process_group(0).kill_on_drop(true);
    command
}

pub fn spawn(command: &mut Command) -> Result<Child> {
    command.spawn().context("starting a program needs setpriv and unshare, of util-linux")
}

/// Kills the namespace's init process. The kernel then kills the rest, and `unshare` exits.
pub async fn kill(child: &mut Child) -> Result<()> {
    let Some(pid) = child.id() else { return Ok(()) };
    for first in proc::children(pid)? {
        if let Some(first) = i32::try_from(first).ok().and_then(Pid::from_raw) {
            // It may already have exited.
            let _ = kill_process(first, Signal::KILL);
        }
    }
    match timeout(EXIT_TIMEOUT, child.wait()).await {
        Ok(ended) => ended.map(drop).context("waiting for a killed program"),
        Err(_) => bail!("process {pid} did not exit; kill it manually"),
    }
}

/// A directory that is removed on drop.
pub struct DataDir {
    path: PathBuf,
}

impl DataDir {
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// A path inside the directory, as a string for configuration files.
    pub fn inside(&self, below: &str) -> String {
        self.path.join(below).display().to_string()
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        if let Err(error) = remove(&self.path) {
            eprintln!("{error:#}");
        }
    }
}

fn remove(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| format!("removing {}", path.display()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_for_a_missing_tree_names_the_setup_script() {
        let dir = tempfile::tempdir().unwrap();
        let error = Tree::open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("benches/compare/setup"), "{error}");
        fs::write(dir.path().join(MARK), "nats-server 2.10.27-1\n").unwrap();
        let versions = Tree { root: dir.path().to_owned() }.versions().unwrap();
        assert_eq!(versions, [("nats-server".to_owned(), "2.10.27-1".to_owned())]);
    }

    #[test]
    fn the_data_directory_is_removed_on_drop() {
        let dir = tempfile::tempdir().unwrap();
        let data = Tree { root: dir.path().to_owned() }.data_dir().unwrap();
        fs::write(data.path().join("file"), "x").unwrap();
        let path = data.path().to_owned();
        drop(data);
        assert!(!path.exists());
    }
}
