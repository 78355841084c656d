//! Nodes that join, leave, move and lose their disks, under load.

use std::time::Duration;

use tokio::time::Instant;
use wharf::client::{Client, Error, QueueSettings};
use wharf_testkit::cluster::Options;
use wharf_testkit::wait;
use wharf_testkit::workload::{Production, WorkerSpec, WorkerTask};

use super::cli::wharf;
use super::harness::{OPTIMIZED, QUEUE, SOON, TestContext, binary, producer};

const RATE: u32 = if OPTIMIZED { 1_000 } else { 150 };
/// The timeout for a membership change, including any node kills during it.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Retries a membership change while it fails with a transient error or an unknown outcome.
async fn retry_change<T>(what: &str, attempt: impl AsyncFn() -> Result<T, Error>) -> T {
    let until = Instant::now() + CHANGE_TIMEOUT;
    let transient = ["CHANGE_UNDER_WAY", "LEARNER_BEHIND", "NODE_UNREACHABLE", "WOULD_LOSE_QUORUM", "NODE_ALIVE"];
    loop {
        match attempt().await {
            Ok(done) => return done,
            Err(error) if Instant::now() > until => panic!("{what}: {error}"),
            Err(error) => {
                let is_transient = error.is_unknown() || error.is_unavailable() || transient.contains(&error.reason());
                assert!(is_transient, "{what}: {error}");
            }
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn add(ctx: &TestContext, client: &Client, node: u64) {
    let addr = ctx.cluster.peer_addr(node).unwrap();
    retry_change("adding", async || client.add_member(node, addr, false, false).await).await;
}

async fn promote(client: &Client, nodes: &[u64]) {
    retry_change("promoting", async || client.promote_members(nodes).await).await;
}

/// Removes members. `NODE_NOT_FOUND` means that an earlier attempt succeeded.
async fn remove(client: &Client, nodes: &[u64]) {
    let gone = async || match client.remove_members(nodes, false).await {
        Err(error) if error.reason() == "NODE_NOT_FOUND" => Ok(Vec::new()),
        other => other,
    };
    retry_change("removing", gone).await;
}

/// The voters as the leader sees them, once no change is in progress.
async fn voters(ctx: &TestContext) -> Vec<u64> {
    let settled_voters = || async {
        let leader = ctx.cluster.leader().await.ok()?;
        let status = ctx.cluster.status(leader).await.ok()?;
        let settled = status.leader == leader && !status.change_under_way;
        settled.then(|| status.members.iter().filter(|member| member.voter).map(|member| member.node).collect())
    };
    wait::until("the end of the change", SOON, settled_voters).await.unwrap()
}

/// Waits until the cluster would keep its quorum without this node. That needs recent responses from the other nodes,
/// which can be late on a stalled machine.
async fn wait_safe_to_stop(client: &Client, node: u64) {
    let safe = || async { client.safe_to_stop(node).await.ok()?.safe.then_some(()) };
    wait::until(format!("node {node} to be safe to stop"), SOON, safe).await.unwrap();
}

/// Starts a one-node cluster and further nodes that wait to be added. The client knows all their addresses.
async fn one_node_and_joiners(waiting: std::ops::RangeInclusive<u64>) -> TestContext {
    let mut ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    for node in waiting {
        ctx.cluster.join(node).await.unwrap();
        let answers = || async { ctx.cluster.status(node).await.ok() };
        wait::until("a node that waits to be added", SOON, answers).await.unwrap();
    }
    ctx.client = ctx.cluster.client().unwrap();
    ctx
}

fn load(ctx: &TestContext) -> (Production, Vec<WorkerTask>) {
    let member = |n: u32| WorkerSpec { concurrency: 8, work_ms: 2, ..ctx.worker(&format!("worker-{n}")) };
    let workers = (1..=3).map(|n| ctx.start(member(n))).collect();
    (producer(RATE).start(ctx.cluster.client().unwrap(), ctx.recorder.named("load")), workers)
}

/// Finishes the work, and checks that every submit was confirmed and completed once.
async fn finish_and_verify(ctx: &TestContext, production: Production, workers: Vec<WorkerTask>) {
    let produced = production.stop().await;
    assert_eq!(produced.confirmed, produced.keys.len() as u64, "a submit failed despite retries");
    ctx.wait_ended(QUEUE, CHANGE_TIMEOUT).await;
    for worker in workers {
        worker.finish(SOON).await.expect("the worker exits");
    }
    ctx.verify_finished(produced.keys).await;
}

/// Resizes the cluster 1 → 3 → 5 → 3, with a SIGKILL in each step.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_grows_and_shrinks_under_load() {
    let mut ctx = one_node_and_joiners(2..=5).await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let (production, workers) = load(&ctx);
    let client = ctx.client.clone();
    let some = u64::from(RATE) / 2;
    production.wait_confirmed(some, SOON).await.unwrap();

    // 1 → 3: the only voter dies while the learners catch up.
    add(&ctx, &client, 2).await;
    add(&ctx, &client, 3).await;
    ctx.cluster.kill(1).await.unwrap();
    ctx.cluster.spawn(1).unwrap();
    promote(&client, &[2, 3]).await;
    assert_eq!(voters(&ctx).await, [1, 2, 3]);
    production.wait_confirmed(some, SOON).await.unwrap();

    // 3 → 5: the leader dies while it promotes two learners.
    add(&ctx, &client, 4).await;
    add(&ctx, &client, 5).await;
    let leader = ctx.cluster.leader().await.unwrap();
    let killed = async {
        ctx.cluster.kill(leader).await.unwrap();
        production.wait_confirmed(some / 4, SOON).await.unwrap();
        ctx.cluster.spawn(leader).unwrap();
    };
    tokio::join!(promote(&client, &[4, 5]), killed);
    assert_eq!(voters(&ctx).await, [1, 2, 3, 4, 5]);
    production.wait_confirmed(some, SOON).await.unwrap();

    // 5 → 3: a follower that stays dies, while the leader and another one are removed.
    let leader = ctx.cluster.leader().await.unwrap();
    let other = (1..=5).find(|node| *node != leader).unwrap();
    let victim = (1..=5).rev().find(|node| *node != leader && *node != other).unwrap();
    ctx.cluster.kill(victim).await.unwrap();
    remove(&client, &[leader, other]).await;
    ctx.cluster.spawn(victim).unwrap();
    let stay: Vec<u64> = (1..=5).filter(|node| *node != leader && *node != other).collect();
    assert_eq!(voters(&ctx).await, stay);
    ctx.cluster.forget(leader).await.unwrap();
    ctx.cluster.forget(other).await.unwrap();
    production.wait_confirmed(some, SOON).await.unwrap();
    ctx.cluster.wait_ready().await.unwrap();
    finish_and_verify(&ctx, production, workers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_nodes_replaced_by_one_command_each_under_load() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let (production, workers) = load(&ctx);
    production.wait_confirmed(100, SOON).await.unwrap();

    let wiped = ctx.cluster.follower().await.unwrap();
    ctx.cluster.wipe(wiped).await.unwrap();
    ctx.cluster.spawn(wiped).unwrap();
    let peer = ctx.cluster.peer_addr(wiped).unwrap().to_owned();
    // The log gives the exact command to run.
    let command = format!("wharf cluster replace {wiped} --peer {peer}");
    let is_logged = || async { ctx.cluster.log(wiped).unwrap().contains(&command).then_some(()) };
    wait::until("the refusal of the wiped node", SOON, is_logged).await.unwrap();
    let status = ctx.cluster.status(wiped).await.unwrap();
    assert_eq!((status.leader, status.applied_index), (0, 0), "the wiped node took part in Raft");
    production.wait_confirmed(100, SOON).await.unwrap();

    let args: Vec<&str> = command.split(' ').skip(1).collect();
    let addrs = ctx.cluster.addrs();
    let members = wharf(&addrs, &[&args[..], &["-o", "json"]].concat()).await.json();
    let roles = members.as_array().unwrap().iter().filter(|member| member["role"] != "learner").count();
    assert_eq!(roles, 3, "{members}");
    // The command is idempotent.
    wharf(&addrs, &args).await.ok();
    production.wait_confirmed(100, SOON).await.unwrap();

    // The replaced node leads, and the next wiped node replays its log from the start, where it still has its old identity.
    ctx.client.transfer_leadership(wiped).await.unwrap();
    let next = ctx.cluster.ids().into_iter().find(|node| *node != wiped).unwrap();
    ctx.cluster.wipe(next).await.unwrap();
    ctx.cluster.spawn(next).unwrap();
    let peer = ctx.cluster.peer_addr(next).unwrap().to_owned();
    let command = format!("wharf cluster replace {next} --peer {peer}");
    let is_logged = || async { ctx.cluster.log(next).unwrap().contains(&command).then_some(()) };
    wait::until("the refusal of the next wiped node", SOON, is_logged).await.unwrap();
    let args: Vec<&str> = command.split(' ').skip(1).collect();
    wharf(&addrs, &args).await.ok();
    production.wait_confirmed(100, SOON).await.unwrap();

    // The quorum now depends on the replaced node.
    let leader = ctx.cluster.leader().await.unwrap();
    let third = ctx.cluster.ids().into_iter().find(|node| *node != wiped && *node != leader).unwrap();
    ctx.cluster.kill(third).await.unwrap();
    production.wait_confirmed(100, SOON).await.unwrap();
    ctx.cluster.restart(third).await.unwrap();
    finish_and_verify(&ctx, production, workers).await;
}

/// The leader dies at various points of a membership change. The change completes or is undone, and the next one works.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_killed_in_the_middle_of_a_change() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    ctx.cluster.join(4).await.unwrap();
    let client = ctx.cluster.client().unwrap();
    add(&ctx, &client, 4).await;
    let (production, workers) = load(&ctx);
    for delay_ms in [0, 2, 5, 10] {
        promote(&client, &[4]).await;
        let leader = ctx.cluster.leader().await.unwrap();
        // Removal takes the node out entirely, so it joins again for the next round.
        let removal = tokio::spawn({
            let client = client.clone();
            async move { client.remove_members(&[4], false).await }
        });
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        ctx.cluster.kill(leader).await.unwrap();
        let outcome = removal.await.unwrap();
        production.wait_confirmed(20, SOON).await.unwrap();
        let after = voters(&ctx).await;
        eprintln!("killed after {delay_ms} ms: {outcome:?}, then {after:?} vote");
        assert!(after == [1, 2, 3] || after == [1, 2, 3, 4], "{after:?}");
        if leader == 4 {
            ctx.cluster.spawn(4).unwrap();
        } else {
            ctx.cluster.spawn(leader).unwrap();
        }
        // The next change is possible, whichever way this one went.
        remove(&client, &[4]).await;
        assert_eq!(voters(&ctx).await, [1, 2, 3]);
        ctx.cluster.forget(4).await.unwrap();
        ctx.cluster.join(4).await.unwrap();
        add(&ctx, &client, 4).await;
    }
    production.wait_confirmed(100, SOON).await.unwrap();
    finish_and_verify(&ctx, production, workers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_that_restarts_logs_its_removal_and_causes_no_election() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let client = ctx.cluster.client().unwrap();
    let gone = ctx.cluster.follower().await.unwrap();
    ctx.cluster.kill(gone).await.unwrap();
    remove(&client, &[gone]).await;
    let leader = ctx.cluster.leader().await.unwrap();
    let before = ctx.cluster.status(leader).await.unwrap();

    ctx.cluster.spawn(gone).unwrap();
    let is_logged = || async {
        let log = ctx.cluster.log(gone).unwrap();
        log.contains(&format!("node {gone} was removed from the cluster")).then_some(())
    };
    wait::until("the removal to be logged", SOON, is_logged).await.unwrap();
    let after = ctx.cluster.status(leader).await.unwrap();
    assert_eq!((after.term, after.leader), (before.term, leader), "the removed node caused an election");
    ctx.cluster.forget(gone).await.unwrap();

    // It can rejoin with an empty directory and `--join`.
    ctx.cluster.join(gone).await.unwrap();
    add(&ctx, &client, gone).await;
    promote(&client, &[gone]).await;
    assert_eq!(voters(&ctx).await, [1, 2, 3]);
    ctx.cluster.wait_ready().await.unwrap();
    ctx.cluster.check_agreement().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_can_change_its_addresses() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let (production, workers) = load(&ctx);
    production.wait_confirmed(50, SOON).await.unwrap();
    let moved = ctx.cluster.follower().await.unwrap();
    ctx.cluster.kill(moved).await.unwrap();
    ctx.cluster.relocate(moved).await.unwrap();
    ctx.cluster.restart(moved).await.unwrap();
    let peer = ctx.cluster.peer_addr(moved).unwrap().to_owned();
    let addr = ctx.cluster.addr(moved).unwrap().to_owned();
    let leader = ctx.cluster.leader().await.unwrap();
    let known = || async {
        let status = ctx.cluster.status(leader).await.ok()?;
        status.members.into_iter().find(|m| m.node == moved && m.peer_addr == peer && m.client_addr == addr)
    };
    wait::until("the new addresses in the membership", SOON, known).await.unwrap();

    // The quorum now depends on reaching the node at its new address.
    let third = ctx.cluster.ids().into_iter().find(|node| *node != moved && *node != leader).unwrap();
    ctx.cluster.kill(third).await.unwrap();
    production.wait_confirmed(100, SOON).await.unwrap();
    ctx.cluster.restart(third).await.unwrap();
    finish_and_verify(&ctx, production, workers).await;
}

/// A change whose quorum depends on a node that has just died would stall the cluster.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_does_not_count_on_a_node_that_just_died() {
    let mut ctx = TestContext::new().await;
    ctx.queue(QUEUE, QueueSettings::default()).await;
    let client = ctx.cluster.client().unwrap();
    let leader = ctx.cluster.leader().await.unwrap();
    let others: Vec<u64> = (1..=3).filter(|node| *node != leader).collect();
    wait_safe_to_stop(&client, others[1]).await;
    ctx.cluster.kill(others[0]).await.unwrap();
    // A new cluster's leader may still be recording its members' addresses.
    let remove_other = || async {
        let refused = client.remove_members(&[others[1]], false).await.expect_err("the change would lose the quorum");
        (refused.reason() != "CHANGE_UNDER_WAY").then_some(refused)
    };
    let refused = wait::until("a decision", SOON, remove_other).await.unwrap();
    assert_eq!(refused.reason(), "WOULD_LOSE_QUORUM", "{refused}");
    let safety = client.safe_to_stop(others[1]).await.unwrap();
    assert!(!safety.safe, "{}", safety.reason);
    // Stopping a node that is already down is safe.
    wait_safe_to_stop(&client, others[0]).await;
    ctx.cluster.restart(others[0]).await.unwrap();
    remove(&client, &[others[1]]).await;
    assert_eq!(voters(&ctx).await.len(), 2);
}

/// Checks the output and exit codes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_commands() {
    let mut ctx = one_node_and_joiners(2..=2).await;
    let addr = ctx.cluster.addr(1).unwrap().to_owned();
    let peer = ctx.cluster.peer_addr(2).unwrap().to_owned();
    let is_waiting = || async { ctx.cluster.status(2).await.ok().filter(|status| !status.waiting.is_empty()) };
    let ready = wait::until("the node to report why it waits", SOON, is_waiting).await.unwrap();
    assert_eq!((ready.leader, ready.members.len()), (0, 0));
    assert_eq!(ready.waiting, format!("waiting to be added: wharf cluster add-node 2 --peer {peer}"));
    let waits = wharf(ctx.cluster.addr(2).unwrap(), &["queue", "list", "--timeout", "10s"]).await;
    waits.fails(75);

    let err = wharf(&addr, &["cluster", "add-node", "2", "--peer", "127.0.0.1:1"]).await;
    assert!(err.fails(1).contains("--join"), "{}", err.fails(1));
    let wrong = wharf(&addr, &["cluster", "add-node", "7", "--peer", &peer]).await;
    assert!(wrong.fails(1).contains("this is node 2, not node 7"), "{}", wrong.fails(1));
    assert!(wharf(&addr, &["cluster", "promote", "2"]).await.fails(4).contains("add-node 2"));

    let added = wharf(&addr, &["cluster", "add-node", "2", "--peer", &peer, "-o", "json"]).await.json();
    assert_eq!((&added[0]["role"], &added[1]["role"]), (&"leader".into(), &"learner".into()), "{added}");
    let safe = wharf(&addr, &["cluster", "safe-to-stop", "2", "-o", "json"]).await.json();
    assert_eq!(safe["safe"], true, "a learner: {safe}");
    let unsafe_ = wharf(&addr, &["cluster", "safe-to-stop", "1"]).await;
    assert_eq!(unsafe_.exit(), 3);
    let promoted = wharf(&addr, &["cluster", "promote", "2", "-o", "json"]).await.json();
    assert_eq!(promoted[1]["role"], "voter", "{promoted}");
    wharf(&addr, &["cluster", "promote", "2"]).await.ok();
    assert_eq!(wharf(&addr, &["cluster", "safe-to-stop", "2"]).await.exit(), 3, "two voters need each other");
    let taken = wharf(&addr, &["cluster", "snapshot", "-o", "json"]).await.json();
    assert!(taken.as_array().unwrap().iter().all(|node| node["index"].as_u64() > Some(0)), "{taken}");

    let asks = wharf(&addr, &["cluster", "remove", "2"]).await;
    assert!(asks.fails(2).contains("--yes"), "{}", asks.fails(2));
    assert!(wharf(&addr, &["cluster", "remove", "9", "--yes"]).await.fails(4).contains("not a member"));
    assert!(
        wharf(&addr, &["cluster", "remove", "1", "2", "--yes"]).await.fails(1).contains("cannot remove the last voter")
    );
    let left = wharf(&addr, &["cluster", "remove", "2", "--yes", "-o", "json"]).await.json();
    assert_eq!(left.as_array().unwrap().len(), 1, "{left}");
    ctx.cluster.forget(2).await.unwrap();
    wharf(&addr, &["cluster", "status"]).await.ok();
}
