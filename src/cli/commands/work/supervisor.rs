//! `wharf work --manifest`: starts and supervises the components of a manifest.
//!
//! An `exec` or `url` component is a worker in this process. A `command` component is a child process, which is restarted
//! when it fails. If the supervisor gives up on one component, the others keep running.

use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use wharf_client::worker::Probes;
use wharf_client::{Client, Error};

use super::endpoint::Endpoint;
use super::log_sink::LogSink;
use super::manifest::{Component, Consumer, Manifest, Restart, Runs, Service};
use super::program::Program;
use super::restarts::{Next, Restarts};
use super::service::{Ended, Launch, status_text};
use super::{Handler, NOT_RUN, Worker, abandoned, summary_line};
use crate::exit::{Exit, Failure};
use crate::input::security;
use crate::output;
use crate::tools::components::StateReporter;
use crate::tools::login::store::Store;
use crate::tools::worker::drain_signal;

/// The default time that components have to exit.
pub const GRACE: Duration = Duration::from_secs(30);
/// How long to wait at exit for the state attributes to be deleted.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// A restarted program counts as recovered once it has run this much longer than its previous run.
const RECOVERED_AFTER: Duration = Duration::from_secs(1);

pub struct Supervisor {
    pub manifest: Manifest,
    /// The directory for log files. Without it, components write to this process's output.
    pub logs: Option<PathBuf>,
    pub probes: Option<Probes>,
    pub verbose: bool,
}

/// How an instance ended.
struct End {
    name: String,
    success: bool,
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
    states: StateReporter,
}

/// An instance that is ready to start.
enum Ready {
    Worker(Client, Worker),
    Launch(Launch, Service),
}

impl Supervisor {
    pub async fn run(self, client: &Client, grace: Duration) -> anyhow::Result<Exit> {
        let is_command = |component: &Component| matches!(component.runs, Runs::Command(_));
        if self.probes.is_some() && self.manifest.components.iter().all(is_command) {
            let message = "--probes reports on `exec` and `url` components, and the manifest has none";
            return Err(Failure::new(Exit::Usage, message).into());
        }
        let stop = CancellationToken::new();
        let mut running = JoinSet::new();
        let mut instances = Vec::new();
        let (states, reporting) = StateReporter::begin(client);
        for component in &self.manifest.components {
            for number in 1..=component.instances {
                instances.push(self.instance(client, component, number, grace, stop.clone(), states.clone())?);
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
        drop(states);
        // After a timeout, the attributes stay with their last update time.
        let _ = tokio::time::timeout(CLEANUP_TIMEOUT, reporting).await;
        summarize(&ends)
    }

    fn instance(
        &self,
        client: &Client,
        component: &Component,
        number: u32,
        grace: Duration,
        stop: CancellationToken,
        states: StateReporter,
    ) -> anyhow::Result<Instance> {
        let name = match component.instances {
            1 => component.name.clone(),
            _ => format!("{}-{number}", component.name),
        };
        let log_sink = || self.log_sink(&component.name, &name);
        let mut env = vec![
            ("WHARF_ADDR".to_owned(), client.addresses().join(",")),
            ("WHARF_WORKER".to_owned(), name.clone()),
            ("WHARF_COMPONENT".to_owned(), component.name.clone()),
        ];
        // A program would send a login's token without checking the cluster's id. The command line finds the login by itself.
        let is_login = |file| Store::of_user().is_some_and(|store| store.contains(file));
        let is_client = matches!(component.runs, Runs::Command(_))
            && !client.security().token_file.as_deref().is_some_and(is_login);
        let settings = security::environment(client.security()).into_iter();
        env.extend(settings.filter(|(name, _)| is_client || !security::CREDENTIALS.contains(&name.as_str())));
        env.extend(component.env.clone());
        let dir = self.manifest.dir.clone();
        let worker = |consumer, handler| {
            Ready::Worker(client.clone(), self.worker(consumer, &name, &component.name, grace, handler))
        };
        let runs = match &component.runs {
            Runs::Exec(consumer, exec) => {
                let program = Program {
                    command: exec.command.clone(),
                    run_timeout: exec.run_timeout,
                    no_retry_exit_codes: exec.no_retry_exit_codes.clone(),
                    dir: Some(dir),
                    env,
                    log_sink: log_sink()?,
                };
                worker(consumer, Handler::Program(Arc::new(program)))
            }
            Runs::Url(consumer, settings) => {
                let endpoint = Endpoint::open((**settings).clone(), &dir, format!("{name}: "))?;
                worker(consumer, Handler::Endpoint(Arc::new(endpoint)))
            }
            Runs::Command(service) => {
                let launch = Launch { argv: service.argv.clone(), dir, env, log_sink: log_sink()?, grace };
                Ready::Launch(launch, service.clone())
            }
        };
        Ok(Instance { name, runs, stop, states })
    }

    fn worker(&self, consumer: &Consumer, name: &str, component: &str, grace: Duration, handler: Handler) -> Worker {
        Worker {
            queues: consumer.queues.clone(),
            kinds: consumer.kinds.clone(),
            concurrency: consumer.concurrency,
            max_in_flight: consumer.max_in_flight,
            name: name.to_owned(),
            component: Some(component.to_owned()),
            drain_timeout: grace,
            probes: self.probes.clone(),
            verbose: self.verbose,
            handler,
        }
    }

    /// One file for all instances of a component.
    fn log_sink(&self, component: &str, name: &str) -> anyhow::Result<LogSink> {
        let Some(dir) = &self.logs else { return Ok(LogSink::Named(name.into())) };
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let path = dir.join(format!("{component}.log"));
        let file = OpenOptions::new().create(true).append(true).mode(0o600).open(&path);
        Ok(LogSink::File(Arc::new(file.with_context(|| format!("cannot write {}", path.display()))?)))
    }
}

impl Instance {
    async fn run(self) -> End {
        match &self.runs {
            Ready::Worker(client, worker) => self.serve(client, worker).await,
            Ready::Launch(launch, service) => self.launch(launch, service).await,
        }
    }

    /// Runs an `exec` or `url` component. Restarts it after a temporary error, and gives up after any other.
    async fn serve(&self, client: &Client, worker: &Worker) -> End {
        let mut restarts = Restarts::new(Restart::OnFailure, None);
        loop {
            self.set_state("running", &restarts);
            let began = Instant::now();
            let error = match worker.run(client, self.stop.clone().cancelled_owned()).await {
                Ok((summary, _)) if summary.abandoned > 0 => {
                    return self.end(false, abandoned(&summary, &worker.handler), &restarts);
                }
                Ok((summary, snoozed)) => return self.end(true, summary_line(&summary, snoozed), &restarts),
                Err(error) => error,
            };
            let next = if error.downcast_ref().is_some_and(is_temporary) {
                restarts.ended(false, began.elapsed())
            } else {
                Next::GivenUp
            };
            let Next::Again(pause) = next else {
                return self.end(false, format!("given up: {error}"), &restarts);
            };
            if !self.wait_to_restart(&error.to_string(), pause, &restarts).await {
                return self.end_failing(&error.to_string(), &restarts);
            }
        }
    }

    async fn launch(&self, launch: &Launch, service: &Service) -> End {
        let mut restarts = Restarts::new(service.restart, service.max_restarts);
        // How the previous run failed, and how long it lasted.
        let mut last_failure: Option<(String, Duration)> = None;
        loop {
            self.set_state("running", &restarts);
            let began = Instant::now();
            let status = match launch.run(&self.stop).await {
                Ok(Ended::Exited(status)) => status,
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
                    return self.end(false, format!("given up: cannot run {}: {error}", launch.argv[0]), &restarts);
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
                    if !self.wait_to_restart(&what, pause, &restarts).await {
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
    async fn wait_to_restart(&self, what: &str, pause: Duration, restarts: &Restarts) -> bool {
        let state = format!("{what}; restarting in {}", output::duration_text(pause));
        self.set_state(&state, restarts);
        output::note(format_args!("{}: {state}", self.name));
        tokio::select! {
            () = tokio::time::sleep(pause) => true,
            () = self.stop.cancelled() => false,
        }
    }

    fn set_state(&self, state: &str, restarts: &Restarts) {
        self.states.set(&self.name, state, restarts.total());
    }

    fn end(&self, success: bool, what: String, restarts: &Restarts) -> End {
        self.set_state(&what, restarts);
        End { name: self.name.clone(), success, what, restarts: restarts.total(), failing: false }
    }

    fn end_failing(&self, what: &str, restarts: &Restarts) -> End {
        End { failing: true, ..self.end(true, format!("stopped while failing ({what})"), restarts) }
    }
}

/// Whether an error is temporary: the worker could not attach, or lost its cluster.
fn is_temporary(error: &Error) -> bool {
    error.is_unavailable() || error.is_timeout() || error.is_unknown()
}

/// Prints the summary, and fails if a component did.
fn summarize(ends: &[End]) -> anyhow::Result<Exit> {
    let failed: Vec<&str> = ends.iter().filter(|end| !end.success).map(|end| &*end.name).collect();
    let restarts: u32 = ends.iter().map(|end| end.restarts).sum();
    let failing: Vec<String> =
        ends.iter().filter(|end| end.failing).map(|end| format!("; {} was failing", end.name)).collect();
    let clean = ends.len() - failed.len() - failing.len();
    output::note(format_args!(
        "{clean} of {} components stopped cleanly, {restarts} restarts{}",
        ends.len(),
        failing.concat()
    ));
    if failed.is_empty() {
        return Ok(Exit::Ok);
    }
    Err(Failure::new(Exit::Failed, format!("components failed: {}", failed.join(", "))).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_names_the_failed_components() {
        let end =
            |name: &str, success| End { name: name.into(), success, what: String::new(), restarts: 1, failing: false };
        assert_eq!(summarize(&[end("a", true)]).unwrap(), Exit::Ok);
        let error = summarize(&[end("a", true), end("b", false)]).unwrap_err();
        assert!(error.to_string().ends_with(": b"), "{error}");
    }
}
