//! Schedules, groups, rate limits, unique keys, batches and dependencies together, while leaders crash or are cut off.
//!
//! A watch records every state change in revision order, and [`check`] replays those.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use wharf_base::proto::durations::duration;
use wharf_client::schedule::{Overlap, When};
use wharf_client::{
    Attribute, BackoffSettings, Client, Completion, Delivery, Failure, NewPackage, Package, QueueSettings, RateLimit,
    Schedule, State,
};
use wharf_storage::disk::Crash;
use wharf_testkit::dice::mix;
use wharf_testkit::sim::stage::{Stage, client_addr, client_addrs, host};
use wharf_testkit::sim::{entropy, world};
use wharf_testkit::wait;

const NODES: u64 = 3;
const PATIENCE: Duration = Duration::from_secs(60);
const PACKAGES: u64 = 240;
const GROUPS: u64 = 6;
const RATE: u32 = 20;
const BURST: u32 = 3;
const QUEUES: [&str; 5] = ["ordered", "unique", "after", "ticks", "done"];

type Starts = Arc<Mutex<Vec<Instant>>>;

/// Every seventh package fails once, every eleventh dies, and every thirteenth has a child.
async fn handle(delivery: Delivery, starts: Starts) -> Result<Completion, Failure> {
    let package = &delivery.package;
    let number = package.id.strip_prefix("p").and_then(|number| number.parse::<u64>().ok());
    if package.queue == "ordered" {
        starts.lock().push(Instant::now());
    }
    assert!(package.inputs.iter().all(|input| input.result == input.id), "{package:?}");
    sleep(Duration::from_millis(if package.queue == "unique" { 300 } else { 20 })).await;
    match number {
        Some(number) if number % 11 == 5 => Err(Failure::permanent("dies")),
        Some(number) if number % 7 == 3 && delivery.attempt == 1 => Err(Failure::new("once")),
        Some(number) if number % 13 == 0 => {
            Ok(Completion::new(package.id.clone()).with_child(NewPackage::new("after", "child")))
        }
        _ => Ok(Completion::new(package.id.clone())),
    }
}

async fn run(seed: u64) -> turmoil::Result {
    let client = Client::builder(&client_addrs(NODES)).env(world::env(mix(seed))).build()?.with_timeout(PATIENCE);
    for queue in QUEUES {
        let rate_limit = (queue == "ordered").then(|| RateLimit {
            count: RATE,
            period: Some(duration(Duration::from_secs(1))),
            burst: BURST,
        });
        let backoff =
            Some(BackoffSettings { initial: Some(duration(Duration::from_millis(200))), ..Default::default() });
        client.create_queue(queue, QueueSettings { rate_limit, backoff, ..Default::default() }).await?;
    }
    let mut watch = client.watch("").from_revision(1);
    let starts = Starts::default();
    let worker = client.worker(QUEUES).concurrency(8).run({
        let starts = starts.clone();
        move |delivery| handle(delivery, starts.clone())
    });
    let worker = tokio::spawn(worker);
    let when = Some(When::Every(duration(Duration::from_secs(1))));
    let package = Some(NewPackage::new("ticks", ""));
    client
        .create_schedule(
            Schedule { name: "tick".into(), when, package, overlap: Overlap::Allow.into(), ..Default::default() },
            false,
        )
        .await?;
    client
        .set_attribute(Attribute { ttl: Some(duration(Duration::from_secs(3))), ..Attribute::new("lock", "") }, None)
        .await?;
    client.open_batch("all", NewPackage::new("done", ""), None).await?;
    for number in 0..PACKAGES {
        let id = format!("p{number}");
        client
            .submit(
                NewPackage::new("ordered", "")
                    .with_id(&id)
                    .with_group(format!("g{}", mix(seed ^ number) % GROUPS))
                    .with_batch("all"),
            )
            .await?;
        let unique = NewPackage::new("unique", "").with_unique_key(format!("k{}", number % 4));
        let debounce = (Duration::from_millis(100), Duration::from_millis(400));
        let other = match number % 4 {
            0 => NewPackage::new("after", "").with_after("ordered", id).with_batch("all"),
            1 => unique,
            _ => unique.with_debounce(debounce.0, debounce.1),
        };
        client.submit(other).await?;
        sleep(Duration::from_millis(10)).await;
    }
    client.seal_batch("all").await?;
    wait::until("the callback", PATIENCE, || async { client.get_package("done", "all").await.ok() }).await?;
    let schedule = client.pause_schedule("tick", None).await?;
    assert_eq!(client.get_attribute("lock").await.unwrap_err().reason(), "ATTRIBUTE_NOT_FOUND");
    for queue in QUEUES {
        client.seal_queue(queue, None).await?;
        client.wait_queue(queue, PATIENCE).await?;
    }
    worker.await??;

    client.unseal_queue("done", None).await?;
    client.submit(NewPackage::new("done", "").with_id("end")).await?;
    let mut changes: Vec<Package> = Vec::new();
    while changes.last().is_none_or(|package| package.id != "end") {
        changes.extend(watch.next().await?.package);
    }
    assert_eq!(check(&changes), [""; 0]);
    let ticks: Vec<_> = changes
        .iter()
        .filter(|package| package.queue == "ticks" && package.revision == package.create_revision)
        .collect();
    let seconds = |package: &Package| {
        package.labels["wharf.scheduled-time"].parse::<wharf_client::prost_types::Timestamp>().unwrap().seconds
    };
    let span = (seconds(ticks[ticks.len() - 1]) - seconds(ticks[0]) + 1) as u64;
    assert!(ticks.len() as u64 == schedule.fired && schedule.fired > 5, "{schedule:?}");
    assert!((span..=span + 5).contains(&(schedule.fired + schedule.missed)), "{span} seconds: {schedule:?}");
    // A delivery can be delayed by a failover. That is at most one lease for each of the worker's slots.
    let starts = starts.lock().clone();
    let most = (RATE + BURST + GROUPS as u32) as usize;
    assert!(
        starts.windows(most + 1).all(|starts| starts[most] - starts[0] >= Duration::from_secs(1)),
        "starts bunch up"
    );

    let index = client.fingerprint().await?;
    let mut hashes = BTreeSet::new();
    for node in 1..=NODES {
        let ask = || async { client.state_hash(&client_addr(node), index, Duration::from_secs(5)).await.ok() };
        let state = wait::until("a state hash", PATIENCE, ask).await?;
        assert_eq!(state.violations, [""; 0]);
        hashes.insert(state.hash);
    }
    assert_eq!(hashes.len(), 1);
    Ok(())
}

/// The rules that the changes break.
fn check(changes: &[Package]) -> Vec<String> {
    let is_open = |package: &Package| matches!(package.state(), State::Scheduled | State::Ready | State::Leased);
    let (mut latest, mut broken) = (BTreeMap::<u64, &Package>::new(), Vec::new());
    for package in changes {
        let is_new = latest.insert(package.create_revision, package).is_none();
        let others = || latest.values().filter(|other| other.create_revision != package.create_revision);
        let peers = || others().filter(|other| other.queue == package.queue && is_open(other));
        let mut require = |holds: bool, rule: &str| broken.extend((!holds).then(|| format!("{}: {rule}", package.id)));
        if package.state() == State::Leased {
            let earlier = |other: &&&Package| {
                other.group_key == package.group_key && other.create_revision < package.create_revision
            };
            require(package.group_key.is_empty() || !peers().any(|other| earlier(&other)), "overtakes in its group");
            let runs = |other: &&Package| other.unique_key == package.unique_key && other.state() == State::Leased;
            require(package.unique_key.is_empty() || !peers().any(runs), "runs beside its unique key");
            for input in &package.inputs {
                require(
                    others().any(|other| other.id == input.id && other.state() == State::Completed),
                    "runs before its dependency",
                );
            }
        }
        if is_new {
            require(
                !others().any(|other| (&other.queue, &other.id) == (&package.queue, &package.id)),
                "is created twice",
            );
            let waits = |other: &&Package| other.unique_key == package.unique_key && other.state() != State::Leased;
            require(package.unique_key.is_empty() || !peers().any(waits), "waits beside its unique key");
        }
        if let Some(batch) = package.labels.get("wharf.batch").filter(|_| is_new) {
            let members: Vec<_> = others().filter(|other| other.batch == *batch).collect();
            require(!members.iter().any(|member| is_open(member)), "is created before its batch has finished");
            require(!others().any(|other| other.labels.get("wharf.batch") == Some(batch)), "is a second callback");
            for state in [State::Completed, State::Dead, State::Cancelled] {
                let count = members.iter().filter(|member| member.state() == state).count().to_string();
                let label = format!("wharf.batch-{}", state.as_str_name().to_lowercase());
                require(package.labels.get(&label) == Some(&count), "has a wrong count");
            }
        }
    }
    broken
}

#[test]
fn the_checker_rejects_what_must_not_happen() {
    let package = |revision, state: State, change: fn(&mut Package)| {
        let mut package = Package {
            id: format!("p{revision}"),
            create_revision: revision,
            state: state.into(),
            ..Default::default()
        };
        change(&mut package);
        package
    };
    let group: fn(&mut Package) = |package| package.group_key = "g".into();
    let unique: fn(&mut Package) = |package| package.unique_key = "k".into();
    let callback: fn(&mut Package) = |package| drop(package.labels.insert("wharf.batch".into(), "b".into()));
    let dependent: fn(&mut Package) =
        |package| package.inputs.push(wharf_client::Input { id: "p1".into(), ..Default::default() });
    for (first, second, rule) in [
        (package(1, State::Scheduled, group), package(2, State::Leased, group), "overtakes"),
        (package(1, State::Leased, unique), package(2, State::Leased, unique), "runs beside"),
        (package(1, State::Ready, unique), package(2, State::Ready, unique), "waits beside"),
        (package(1, State::Dead, |_| ()), package(2, State::Leased, dependent), "before its dependency"),
        (package(1, State::Completed, |_| ()), package(2, State::Ready, |package| package.id = "p1".into()), "twice"),
        (
            package(1, State::Ready, |package| package.batch = "b".into()),
            package(2, State::Ready, callback),
            "before its batch",
        ),
        (package(1, State::Ready, callback), package(2, State::Ready, callback), "second callback"),
    ] {
        assert!(check(&[first, second]).iter().any(|broken| broken.contains(rule)), "{rule}");
    }
}

#[test]
fn the_rules_hold_while_leaders_crash_and_are_cut_off() {
    entropy::fix();
    let count = if std::env::var_os("WHARF_FULL").is_some() { 40 } else { 2 };
    let chosen = std::env::var("WHARF_SEED").ok().map(|seed| seed.parse().expect("WHARF_SEED is a number"));
    for seed in chosen.map_or(1..=count, |seed| seed..=seed) {
        eprintln!("again: WHARF_SEED={seed} cargo test --release --workspace --test sim scheduling");
        let mut stage = Stage::new(seed, NODES, NODES, PATIENCE * 4, None).expect("a stage");
        stage.client("client", run(seed));
        // True: the client has ended.
        let pass = |stage: &mut Stage, ms: u64| {
            let until = stage.elapsed() + Duration::from_millis(ms);
            std::iter::from_fn(|| (stage.elapsed() < until).then(|| stage.step().expect("the client succeeds")))
                .any(|ended| ended)
        };
        for round in 0..4 {
            let dice = mix(seed << 8 | round);
            pass(&mut stage, 1500 + dice % 1500);
            let Some(leader) = stage.leader() else { continue };
            let others = (1..=NODES).filter(|node| *node != leader).map(host);
            if dice >> 20 & 1 == 0 {
                stage.crash(leader, Crash::Tear(dice));
                pass(&mut stage, 1000);
                stage.start(leader);
            } else {
                others.clone().for_each(|other| stage.hold(&host(leader), &other));
                pass(&mut stage, 3000);
                others.for_each(|other| stage.release(&host(leader), &other));
            }
        }
        assert!(pass(&mut stage, PATIENCE.as_millis() as u64 * 2), "the client does not end");
        assert_eq!(stage.ended(), []);
    }
}
