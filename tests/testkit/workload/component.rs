//! A program for the supervisor to restart. It records its start, and soon exits with an error.

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use wharf_base::env::Env;

use crate::history::{Event, Recorder};

/// Holds the history's path, and makes a process act as the component.
const VARIABLE: &str = "WHARF_TEST_COMPONENT";
/// Its name in the history.
pub const NAME: &str = "component";
const LIFETIME: Duration = Duration::from_millis(300);
const CODE: u8 = 3;

/// A manifest with this one component. `program` must call [`run_if_component`].
pub fn manifest(program: &Path, history: &Path) -> String {
    // This is not in the manifest's `env`, because the supervisor's launcher is the same binary and would act on it.
    let variable = format!("{VARIABLE}={}", history.display());
    let command = serde_json::json!(["env", variable, program.display().to_string()]);
    format!("[[worker]]\nname = \"{NAME}\"\ncommand = {command}\n")
}

/// Runs the component and returns its exit code, if this process was started as one.
pub fn run_if_component() -> Option<ExitCode> {
    let history = std::env::var_os(VARIABLE)?;
    Some(match run(Path::new(&history)) {
        Ok(()) => ExitCode::from(CODE),
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    })
}

fn run(history: &Path) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
    runtime.block_on(async {
        let recorder = Recorder::open(history, NAME, &Env::real())?;
        recorder.record(Event::Up);
        tokio::time::sleep(LIFETIME).await;
        recorder.record(Event::Down { code: CODE.into() });
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manifest_escapes_its_paths() {
        let text = manifest(Path::new("/a \"b\"/wharf"), Path::new("/c/history"));
        let read: toml::Table = toml::from_str(&text).unwrap();
        let command = &read["worker"][0]["command"];
        assert_eq!(command[1].as_str(), Some("WHARF_TEST_COMPONENT=/c/history"));
        assert_eq!(command[2].as_str(), Some("/a \"b\"/wharf"));
    }
}
