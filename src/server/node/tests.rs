//! What a whole process does, tried out in a child of this one.

use std::future::pending;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rustix::process::{Signal, getpid, kill_process};
use wharf_base::env::{BoxStream, Env, Listener, Net};

use super::{Surroundings, die_of_panics, run_in};
use crate::config::Config;
use crate::{raft, telemetry};

/// Makes this test's process the child that panics, and says where.
const CHILD: &str = "WHARF_TEST_PANICS";
const THIS: &str = "node::tests::a_panic_in_a_task_ends_the_process_and_names_the_log_entry_it_came_from";
const SIGABRT: i32 = 6;
const ENTRY: Bytes = Bytes::from_static(b"an entry");

#[test]
fn a_panic_in_a_task_ends_the_process_and_names_the_log_entry_it_came_from() {
    if let Ok(place) = std::env::var(CHILD) {
        return panic_in_a_task(&place);
    }
    let crc = crc32c::crc32c(&ENTRY);
    for (place, names_it) in [("applying", true), ("elsewhere", false)] {
        let program = std::env::current_exe().expect("this program has a file");
        let mut child = Command::new(program);
        let child = child.args(["--exact", THIS, "--nocapture"]).env(CHILD, place).output().expect("it runs");
        let said = String::from_utf8_lossy(&child.stderr);
        assert_eq!(child.status.signal(), Some(SIGABRT), "{place}: {:?}, {said}", child.status);
        assert!(said.contains("planted"), "{place}: {said}");
        let entry = "log entry 7 cannot be applied";
        let way_out = format!("recovery.skip_entry = {{ index = 7, crc = {crc} }}");
        assert_eq!(said.contains(entry) && said.contains(&way_out), names_it, "{place}: {said}");
    }
}

/// Survived, it would exit in good order.
fn panic_in_a_task(place: &str) {
    die_of_panics();
    let applying = place == "applying";
    let plant = || -> () { panic!("planted") };
    let task = async move { if applying { raft::applying(7, &ENTRY, plant) } else { plant() } };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    // Without the hook the panic ends here, as an error that somebody may overlook.
    let _ = runtime.block_on(async { tokio::spawn(task).await });
}

/// Makes this test's process the node that is stopped.
const NODE: &str = "WHARF_TEST_STOPS";

#[test]
fn a_node_that_is_still_starting_stops_when_it_is_told() {
    if std::env::var_os(NODE).is_some() {
        return stop_while_it_starts();
    }
    let program = std::env::current_exe().expect("this program has a file");
    let this = "node::tests::a_node_that_is_still_starting_stops_when_it_is_told";
    let mut child = Command::new(program);
    let child = child.args(["--exact", this, "--nocapture"]).env(NODE, "1").output().expect("it runs");
    assert!(child.status.success(), "{:?}, {}", child.status, String::from_utf8_lossy(&child.stderr));
}

fn stop_while_it_starts() {
    let env = Env { net: Arc::new(Slow), ..Env::real() };
    let around = Surroundings { env, ..Surroundings::real() };
    let level = telemetry::init("info", false).expect("this process has no logs yet");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let stopped = runtime.block_on(async {
        let run = run_in(around, Config::default(), level, || Ok(Config::default()));
        tokio::time::timeout(Duration::from_secs(20), run).await
    });
    stopped.expect("it does not wait for its start").expect("an end in good order");
}

/// A start without end, in which SIGTERM comes.
struct Slow;

impl Net for Slow {
    fn bind<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<Box<dyn Listener>>> {
        kill_process(getpid(), Signal::TERM).expect("this process is there");
        Box::pin(pending())
    }

    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<BoxStream>> {
        Box::pin(pending())
    }
}
