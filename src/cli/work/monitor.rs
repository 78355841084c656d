//! `wharf work --manifest`: starts and supervises the components of a manifest.
//!
//! An `exec` component is a worker in this process. A `command` component is a child process, which is restarted when it
//! fails. If the supervisor gives up on one component, the others keep running.

use std::fs::OpenOptions;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use wharf_client::{Client, Error};

use super::board::Board;
use super::long::{Ended, Launch, status_text};
use super::manifest::{Component, Exec, Long, Manifest, Restart, Runs};
use super::outlet::Outlet;
use super::program::Program;
use super::restarts::{Next, Restarts};
use super::{NOT_RUN, Serving, abandoned, drain_signal, ending};
use crate::exit::{Exit, Failure};
use crate::output;
use crate::security;

/// The default time that components have to exit.
pub const GRACE: Duration = Duration::from_secs(30);
/// How long to wait at exit for the state attributes to be deleted.
const LAST_WORD: Duration = Duration::from_secs(5);

/// A restarted program counts as recovered once it has run this much longer than its previous run.
const RECOVERED_AFTER: Duration = Duration::from_secs(1);

pub struct Monitor {
    pub manifest: Manifest,
    /// The directory for log files. Without it, components write to this process's output.
    pub logs: Option<PathBuf>,
    pub verbose: bool,
}

/// How an instance ended.
struct End {
    name: String,
    well: bool,
    what: String,
    restarts: u32,
    /// It was still crashing and being restarted when it was stopped.
    failing: bool,
}

/// One instance of a component.
struct Instance {
    name: String,
    runs: Ready,
    stop: CancellationToken,
    board: Board,
}

/// An instance that is ready to start.
enum Ready {
    Serving(Client, Serving),
    Launch(Launch, Long),
}

impl Monitor {
    pub async fn run(self, client: &Client, grace: Duration) -> anyhow::Result<Exit> {
        let stop = CancellationToken::new();
        let mut running = JoinSet::new();
        let mut instances = Vec::new();
        let (board, telling) = Board::begin(client);
        for component in &self.manifest.components {
            for number in 1..=component.instances {
                instances.push(self.instance(client, component, number, grace, stop.clone(), board.clone())?);
            }
        }
        let signal = drain_signal()?;
        tokio::spawn(async move {
            signal.await;
            stop.cancel();
        });
        let names: Vec<&str> = self.manifest.components.iter().map(|component| &*component.name).collect();
        output::note(format_args!("running {}", names.join(", ")));
        for instance in instances {
            running.spawn(instance.run());
        }
        let mut ends = Vec::new();
        while let Some(end) = running.join_next().await {
            let end = end.context("a component's task panicked")?;
            output::note(format_args!("{}: {}", end.name, end.what));
            ends.push(end);
        }
        drop(board);
        // After a timeout, the attributes stay with their last update time.
        let _ = tokio::time::timeout(LAST_WORD, telling).await;
        verdict(&ends)
    }

    fn instance(
        &self,
        client: &Client,
        component: &Component,
        number: u32,
        grace: Duration,
        stop: CancellationToken,
        board: Board,
    ) -> anyhow::Result<Instance> {
        let name = match component.instances {
            1 => component.name.clone(),
            _ => format!("{}-{number}", component.name),
        };
        let outlet = self.outlet(&component.name, &name)?;
        let mut env = vec![
            ("WHARF_ADDR".to_owned(), client.addresses().join(",")),
            ("WHARF_WORKER".to_owned(), name.clone()),
            ("WHARF_COMPONENT".to_owned(), component.name.clone()),
        ];
        let is_client = matches!(component.runs, Runs::Command(_));
        let settings = security::environment(client.security()).into_iter();
        env.extend(settings.filter(|(name, _)| is_client || !security::CREDENTIALS.contains(&name.as_str())));
        env.extend(component.env.clone());
        let dir = self.manifest.dir.clone();
        let runs = match &component.runs {
            Runs::Exec(exec) => {
                let program = Program {
                    command: exec.command.clone(),
                    run_timeout: exec.run_timeout,
                    no_retry_exit_codes: exec.no_retry_exit_codes.clone(),
                    dir: Some(dir),
                    env,
                    outlet,
                };
                Ready::Serving(client.clone(), self.serving(exec, &name, &component.name, grace, program))
            }
            Runs::Command(long) => {
                let launch = Launch { words: long.words.clone(), dir, env, outlet, bound: true, grace };
                Ready::Launch(launch, long.clone())
            }
        };
        Ok(Instance { name, runs, stop, board })
    }

    fn serving(&self, exec: &Exec, name: &str, component: &str, grace: Duration, program: Program) -> Serving {
        Serving {
            queues: exec.queues.clone(),
            kinds: exec.kinds.clone(),
            concurrency: exec.concurrency,
            max_in_flight: exec.max_in_flight,
            name: name.to_owned(),
            component: Some(component.to_owned()),
            drain_timeout: grace,
            verbose: self.verbose,
            program: Arc::new(program),
        }
    }

    /// One file for all instances of a component.
    fn outlet(&self, component: &str, name: &str) -> anyhow::Result<Outlet> {
        let Some(dir) = &self.logs else { return Ok(Outlet::Named(name.into())) };
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = dir.join(format!("{component}.log"));
        let file = OpenOptions::new().create(true).append(true).open(&path);
        Ok(Outlet::File(Arc::new(file.with_context(|| format!("cannot write {}", path.display()))?)))
    }
}

impl Instance {
    async fn run(self) -> End {
        match &self.runs {
            Ready::Serving(client, serving) => self.serve(client, serving).await,
            Ready::Launch(launch, long) => self.launch(launch, long).await,
        }
    }

    /// Runs an `exec` component. Restarts it after a temporary error, and gives up after any other.
    async fn serve(&self, client: &Client, serving: &Serving) -> End {
        let mut restarts = Restarts::new(Restart::OnFailure, None);
        loop {
            self.stands("running", &restarts);
            let began = Instant::now();
            let error = match serving.run(client, self.stop.clone().cancelled_owned()).await {
                Ok((summary, _)) if summary.abandoned > 0 => return self.end(false, abandoned(&summary), &restarts),
                Ok((summary, snoozed)) => return self.end(true, ending(&summary, snoozed), &restarts),
                Err(error) => error,
            };
            let next = if error.downcast_ref().is_some_and(may_pass) {
                restarts.ended(false, began.elapsed())
            } else {
                Next::GivenUp
            };
            let Next::Again(pause) = next else {
                return self.end(false, format!("given up: {error}"), &restarts);
            };
            if !self.again(&error.to_string(), pause, &restarts).await {
                return self.end_failing(&error.to_string(), &restarts);
            }
        }
    }

    async fn launch(&self, launch: &Launch, long: &Long) -> End {
        let mut restarts = Restarts::new(long.restart, long.max_restarts);
        // How the previous run failed, and how long it lasted.
        let mut last_failure: Option<(String, Duration)> = None;
        loop {
            self.stands("running", &restarts);
            let began = Instant::now();
            let status = match launch.run(&self.stop).await {
                Ok(Ended::Itself(status)) => status,
                Ok(Ended::Stopped) => {
                    return match last_failure.filter(|(_, lasted)| began.elapsed() < *lasted + RECOVERED_AFTER) {
                        Some((what, _)) => self.end_failing(&what, &restarts),
                        None => self.end(true, "stopped".into(), &restarts),
                    };
                }
                Ok(Ended::Killed) => {
                    let what = format!("killed: did not exit within {}", output::duration_text(launch.grace));
                    return self.end(false, what, &restarts);
                }
                Err(error) => {
                    return self.end(false, format!("given up: cannot start the program: {error}"), &restarts);
                }
            };
            let what = status_text(status);
            let failed_before = last_failure.take().is_some();
            last_failure = (!status.success()).then(|| (what.clone(), began.elapsed()));
            if self.stop.is_cancelled() {
                let failing = failed_before && !status.success();
                return if failing { self.end_failing(&what, &restarts) } else { self.end(true, what, &restarts) };
            }
            if status.code().is_some_and(|code| NOT_RUN.contains(&code)) {
                return self.end(false, format!("given up: {what}, the program cannot be run"), &restarts);
            }
            match restarts.ended(status.success(), began.elapsed()) {
                Next::Done => return self.end(true, what, &restarts),
                Next::GivenUp => return self.end(false, format!("given up: {what}"), &restarts),
                Next::Again(pause) => {
                    if !self.again(&what, pause, &restarts).await {
                        return if status.success() {
                            self.end(true, what, &restarts)
                        } else {
                            self.end_failing(&what, &restarts)
                        };
                    }
                }
            }
        }
    }

    /// Reports the restart and waits for its delay. Returns false if the supervisor is stopping.
    async fn again(&self, what: &str, pause: Duration, restarts: &Restarts) -> bool {
        let state = format!("{what}; restarting in {}", output::duration_text(pause));
        self.stands(&state, restarts);
        output::note(format_args!("{}: {state}", self.name));
        tokio::select! {
            () = tokio::time::sleep(pause) => true,
            () = self.stop.cancelled() => false,
        }
    }

    fn stands(&self, state: &str, restarts: &Restarts) {
        self.board.note(&self.name, state, restarts.total());
    }

    fn end(&self, well: bool, what: String, restarts: &Restarts) -> End {
        self.stands(&what, restarts);
        End { name: self.name.clone(), well, what, restarts: restarts.total(), failing: false }
    }

    fn end_failing(&self, what: &str, restarts: &Restarts) -> End {
        End { failing: true, ..self.end(true, format!("stopped while failing ({what})"), restarts) }
    }
}

/// Whether an error is temporary: the worker could not attach, or lost its cluster.
fn may_pass(error: &Error) -> bool {
    error.is_unavailable() || error.is_timeout() || error.is_unknown()
}

/// Prints the summary, and fails if a component did.
fn verdict(ends: &[End]) -> anyhow::Result<Exit> {
    let badly: Vec<&str> = ends.iter().filter(|end| !end.well).map(|end| &*end.name).collect();
    let restarts: u32 = ends.iter().map(|end| end.restarts).sum();
    let failing: Vec<String> =
        ends.iter().filter(|end| end.failing).map(|end| format!("; {} was failing", end.name)).collect();
    let well = ends.len() - badly.len() - failing.len();
    output::note(format_args!(
        "{well} of {} components stopped cleanly, {restarts} restarts{}",
        ends.len(),
        failing.concat()
    ));
    if badly.is_empty() {
        return Ok(Exit::Ok);
    }
    Err(Failure::new(Exit::Failed, format!("components failed: {}", badly.join(", "))).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_failed_components() {
        let end = |name: &str, well| End { name: name.into(), well, what: String::new(), restarts: 1, failing: false };
        assert_eq!(verdict(&[end("a", true)]).unwrap(), Exit::Ok);
        let told = verdict(&[end("a", true), end("b", false)]).unwrap_err();
        assert!(told.to_string().ends_with(": b"), "{told}");
    }
}
