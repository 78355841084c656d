//! Runs a node of the current build on a release's files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::time::Duration;

use tempfile::TempDir;
use tokio::process::Command;
use wharf::cli::local::Process;
use wharf::client::Client;

const BINARY: &str = env!("CARGO_BIN_EXE_wharf");
pub const TIMEOUT: Duration = Duration::from_secs(120);

pub fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/compat").join(name)
}

pub fn read_fixture(name: &str) -> String {
    fs::read_to_string(fixture(name)).expect("read the file").trim().to_owned()
}

pub struct Node {
    dir: TempDir,
    host: String,
    /// The token that commands present.
    pub token: Option<String>,
    pub memory_limit_mib: Option<u64>,
    /// The node keeps the machine version of its data until `wharf cluster finalize`.
    pub holds_version: bool,
    pub upgrades_old_data: bool,
}

impl Node {
    /// Each test passes another number, which selects its loopback address.
    pub fn new(number: u8) -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self {
            dir,
            host: format!("127.251.0.{number}"),
            token: None,
            memory_limit_mib: None,
            holds_version: false,
            upgrades_old_data: true,
        }
    }

    pub fn addr(&self) -> String {
        format!("{}:27511", self.host)
    }

    pub fn client(&self) -> Client {
        let client = Client::builder(&self.addr()).follow_leader(false).build().unwrap();
        match &self.token {
            Some(token) => client.with_token(token).unwrap(),
            None => client,
        }
    }

    pub fn data(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    /// The contents of every file in the data directory.
    pub fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let (mut files, mut pending) = (BTreeMap::new(), vec![self.data()]);
        while let Some(path) = pending.pop() {
            match fs::read_dir(&path) {
                Ok(entries) => pending.extend(entries.map(|entry| entry.unwrap().path())),
                Err(_) => drop(files.insert(path.clone(), fs::read(&path).unwrap())),
            }
        }
        files
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub fn unpack(&self, name: &str) {
        let archive = zstd::Decoder::new(File::open(fixture(name)).unwrap()).unwrap();
        tar::Archive::new(archive).unpack(self.data()).unwrap();
    }

    pub async fn restore(&self, name: &str) {
        fs::copy(fixture(name), self.dir.path().join("wharf.backup")).unwrap();
        self.run("backup verify wharf.backup").await;
        self.run("backup restore wharf.backup --data-dir data").await;
    }

    pub fn serve(&self) -> Process {
        let config = self.dir.path().join("wharf.toml");
        fs::write(
            &config,
            format!(
                "history.keep = '87600h'\nupgrade.hold_version = {}\nupgrade.old_data = {}",
                self.holds_version, self.upgrades_old_data
            ),
        )
        .unwrap();
        let limits = self.memory_limit_mib.map(|mib| format!("ulimit -c 0; ulimit -d {};", mib << 10));
        let mut serve = Command::new("sh");
        serve.arg("-ec").arg(limits.unwrap_or_default() + r#"exec "$0" "$@""#).args([BINARY, "serve"]);
        serve.arg("--config").arg(config).arg("--data-dir").arg(self.data()).args(["--listen-client", &self.addr()]);
        serve.arg(format!("--listen-peer={}:27512", self.host)).arg(format!("--listen-admin={}:27513", self.host));
        Process::start(serve, &self.dir.path().join("log")).expect("the node starts")
    }

    pub async fn restart(&self, process: &mut Process) {
        process.terminate().unwrap();
        assert!(process.ended(TIMEOUT).await.is_some_and(|status| status.success()), "{}", self.log());
        *process = self.serve();
    }

    /// Runs a command in the parent of the data directory.
    pub async fn attempt(&self, args: &str) -> Output {
        let mut command = Command::new(BINARY);
        command.env("WHARF_ADDR", self.addr()).envs(self.token.iter().map(|token| ("WHARF_TOKEN", token)));
        command.current_dir(self.dir.path()).kill_on_drop(true).args(["--timeout", "60s"]).args(args.split(' '));
        command.output().await.expect("run the script")
    }

    pub async fn run(&self, args: &str) -> String {
        let output = self.attempt(args).await;
        assert!(output.status.success(), "{args}: {}\n{}", String::from_utf8_lossy(&output.stderr), self.log());
        String::from_utf8(output.stdout).expect("valid UTF-8")
    }
}
