//! A component for a monitor to watch over: a program that ends soon, and badly, and tells the history.

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use wharf_base::env::Env;

use crate::history::{Event, Recorder};

/// Gives the history to a process that shall be one.
const VARIABLE: &str = "WHARF_TEST_COMPONENT";
/// Its name in the history.
pub const NAME: &str = "component";
const LIVES: Duration = Duration::from_millis(300);
const CODE: u8 = 3;

/// A manifest with one. `program` must call [`run_if_component`].
pub fn manifest(program: &Path, history: &Path) -> String {
    // Not in the manifest's `env`: whoever starts it for the monitor is this program, too.
    let variable = format!("{VARIABLE}={}", history.display());
    let command = serde_json::json!(["env", variable, program.display().to_string()]);
    format!("[[worker]]\nname = \"{NAME}\"\ncommand = {command}\n")
}

/// Lives as a component, and answers with its exit code, if this process was started to be one.
pub fn run_if_component() -> Option<ExitCode> {
    let history = std::env::var_os(VARIABLE)?;
    Some(match live(Path::new(&history)) {
        Ok(()) => ExitCode::from(CODE),
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    })
}

fn live(history: &Path) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    runtime.block_on(async {
        let recorder = Recorder::open(history, NAME, &Env::real())?;
        recorder.record(Event::Up);
        tokio::time::sleep(LIVES).await;
        recorder.record(Event::Down { code: CODE.into() });
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn its_manifest_can_be_read_whatever_its_paths_are() {
        let text = manifest(Path::new("/a \"b\"/wharf"), Path::new("/c/history"));
        let read: toml::Table = toml::from_str(&text).unwrap();
        let command = &read["worker"][0]["command"];
        assert_eq!(command[1].as_str(), Some("WHARF_TEST_COMPONENT=/c/history"));
        assert_eq!(command[2].as_str(), Some("/a \"b\"/wharf"));
    }
}
