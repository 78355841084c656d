//! Backups, restores, and recovery from the loss of a majority.

use std::path::PathBuf;
use std::time::Duration;

use wharf::client::{CallLease, Client, Completion, NewPackage, QueueSettings, State};
use wharf::types::limits;
use wharf_testkit::cluster::Options;
use wharf_testkit::wait;

use super::cli::{CommandOutput, shell};
use super::harness::{QUEUE, SOON, TestContext, binary};

async fn sh(ctx: &TestContext, script: &str) -> CommandOutput {
    shell(&ctx.cluster.addrs(), ctx.cluster.dir(), script).await
}

async fn data_dirs(ctx: &TestContext) -> Vec<String> {
    let mut dirs = vec![String::new()];
    for node in ctx.cluster.ids() {
        dirs.push(ctx.cluster.status(node).await.unwrap().disk.unwrap().path);
    }
    dirs
}

async fn submit(client: &Client, ids: impl IntoIterator<Item = u32>) {
    let packages = ids.into_iter().map(|id| NewPackage::new(QUEUE, format!("payload {id}")).with_id(format!("p{id}")));
    for result in client.submit_many(packages.collect()).await {
        result.expect("confirmed");
    }
}

async fn lease(client: &Client) -> CallLease {
    client.call_worker("test", [QUEUE]).lease(1, SOON / 2).await.expect("a lease").leases.pop().expect("a package")
}

async fn ready(client: &Client) -> u64 {
    client.get_queue(QUEUE).await.unwrap().stats.unwrap().ready
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_outlasts_its_own_attempts_that_a_stalled_node_starts_late() {
    let mut ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let client = ctx.client.with_timeout(SOON);
    ctx.queue(QUEUE, QueueSettings::default()).await;
    ctx.cluster.freeze(1).unwrap();
    let backup = tokio::spawn(async move { client.backup().await.map(drop) });
    tokio::time::sleep(Duration::from_millis(limits::CLIENT_TRY_MS * 3 / 2)).await;
    ctx.cluster.thaw(1).unwrap();
    backup.await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_has_everything_confirmed_and_higher_fences() {
    let mut ctx = TestContext::new().await;
    let (client, dirs) = (ctx.client.with_timeout(SOON), data_dirs(&ctx).await);
    ctx.queue(QUEUE, QueueSettings::default()).await;
    submit(&client, 0..100).await;
    let held = lease(&client).await;
    let follower = ctx.cluster.addr(ctx.cluster.follower().await.unwrap()).unwrap().to_owned();
    sh(&ctx, &format!("wharf backup create b --addr {follower}")).await.ok();
    let contents = sh(&ctx, "wharf backup verify - -o json <b").await.json();
    assert_eq!([&contents["packages"], &contents["queues"][0]["leased"]], [100, 1]);
    wait::until("the time of the backup", SOON, async || client.status().await.ok()?.last_backup_time).await.unwrap();
    submit(&client, 100..200).await;
    let (mut fence, mut cluster_id) = (lease(&client).await.fence, client.status().await.unwrap().cluster_id);

    // Restore on node 2 alone, and then restore the same backup on all nodes.
    for (seeded, flags) in [(&[2][..], ""), (&[1, 2, 3], "--paused")] {
        ctx.cluster.kill_all().await.unwrap();
        let refused = sh(&ctx, &format!("wharf backup restore b --data-dir {}", dirs[1])).await;
        assert!(refused.fails(1).contains("not empty"));
        for node in [1, 2, 3] {
            std::fs::remove_dir_all(&dirs[node]).unwrap();
            if seeded.contains(&node) {
                sh(&ctx, &format!("wharf backup restore b --data-dir {} {flags}", dirs[node])).await.ok();
            }
        }
        ctx.cluster.restart_all().await.unwrap();
        assert_eq!((ready(&client).await, client.get_queue(QUEUE).await.unwrap().paused), (100, !flags.is_empty()));
        client.resume_queue(QUEUE, None).await.unwrap();
        let (again, status) = (lease(&client).await, client.status().await.unwrap());
        assert_eq!(
            (&again.package.id, again.attempt, &again.package.payload),
            (&held.package.id, 1, &held.package.payload)
        );
        assert!(
            again.fence > fence + limits::REVISIONS_PER_MS && again.fence < 1 << 53 && status.cluster_id != cluster_id
        );
        client.call_worker("test", [QUEUE]).settle(&held, Ok(Completion::default())).await.expect_err("a stale fence");
        ctx.cluster.check_agreement().await.unwrap();
        (fence, cluster_id) = (again.fence, status.cluster_id);
    }

    // The seeds are gone, and the nodes have the state in their own files.
    let are_gone = async || dirs[1..].iter().all(|dir| !PathBuf::from(dir).join("seed").exists()).then_some(());
    wait::until("the seeds to be removed", SOON, are_gone).await.unwrap();
    ctx.cluster.kill_all().await.unwrap();
    ctx.cluster.restart_all().await.unwrap();
    assert_eq!((ready(&client).await, client.status().await.unwrap().cluster_id), (99, cluster_id));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_purge_is_undone_and_a_bad_backup_is_refused() {
    let mut ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let client = ctx.client.clone();
    ctx.queue(QUEUE, QueueSettings { max_attempts: Some(7), ..Default::default() }).await;
    submit(&client, 0..1_500).await;
    sh(&ctx, "wharf backup create b && cp b good && head -c 200 b >short && cat b b >twice").await.ok();
    let done = lease(&client).await;
    client.call_worker("test", [QUEUE]).settle(&done, Ok(Completion::default())).await.unwrap();
    client.purge_packages(QUEUE, &[], false).await.unwrap();

    let restore = format!("wharf backup restore b --queue {QUEUE}");
    assert!(sh(&ctx, &restore).await.ok().starts_with("1499 restored, 1 skipped"));
    assert!(sh(&ctx, &restore).await.ok().starts_with("0 restored, 1500 skipped"));
    submit(&client, 1..2).await;
    let first = client.get_package(QUEUE, "p1").await.unwrap();
    assert_eq!((first.state(), &first.payload[..], ready(&client).await), (State::Ready, &b"payload 1"[..], 1_499));
    assert!(sh(&ctx, &format!("{restore} --to copy")).await.ok().starts_with("1500 restored"));
    assert_eq!(client.get_queue("copy").await.unwrap().settings.unwrap().max_attempts, Some(7));
    sh(&ctx, "wharf backup restore b --queue absent").await.fails(4);
    ctx.cluster.check_agreement().await.unwrap();

    for (file, cause) in [("short", "truncated"), ("twice", "damaged"), ("history.jsonl", "not a Wharf backup")] {
        assert!(sh(&ctx, &format!("wharf backup verify {file}")).await.fails(3).contains(cause), "{file}");
        sh(&ctx, &format!("wharf backup restore {file} --data-dir new")).await.fails(3);
    }
    ctx.cluster.freeze(1).unwrap();
    sh(&ctx, "wharf backup create b --timeout 10s").await.fails(75);
    sh(&ctx, "cmp b good && ! ls -d .wharf-backup-* new").await.ok();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_survivor_becomes_the_only_voter_and_a_lost_node_cannot_return() {
    let mut ctx = TestContext::new().await;
    let (client, dirs) = (ctx.client.with_timeout(SOON), data_dirs(&ctx).await);
    ctx.queue(QUEUE, QueueSettings::default()).await;
    submit(&client, 0..50).await;
    let survivor = ctx.cluster.follower().await.unwrap();
    client.take_snapshot(ctx.cluster.addr(survivor).unwrap()).await.unwrap();
    submit(&client, 50..100).await;
    let held = lease(&client).await;
    ctx.cluster.check_agreement().await.unwrap();
    let (dir, lost): (_, Vec<u64>) = (&dirs[survivor as usize], (1..=3).filter(|node| *node != survivor).collect());
    for node in &lost {
        ctx.cluster.kill(*node).await.unwrap();
    }
    let alarm =
        async || ctx.cluster.status(survivor).await.ok()?.alarms.into_iter().find(|alarm| alarm.name == "NO_QUORUM");
    let alarm = wait::until("the alarm", SOON + Duration::from_millis(limits::NO_QUORUM_MS), alarm).await.unwrap();
    assert!(alarm.message.contains("wharf cluster recover"));

    let recover = format!("wharf cluster recover --data-dir {dir}");
    assert!(sh(&ctx, &format!("{recover} --yes")).await.fails(1).contains("in use"));
    ctx.cluster.kill(survivor).await.unwrap();
    assert!(sh(&ctx, &format!("{recover} --dry-run")).await.ok().contains("last entry"));
    sh(&ctx, &recover).await.fails(2);
    sh(&ctx, &format!("{recover} --yes")).await.ok();
    // As if it had been interrupted while it moved the old files aside.
    sh(&ctx, &format!("cd {dir} && mv before-recovery-*/identity before-recovery-*/snapshots .")).await.ok();

    ctx.cluster.spawn(lost[0]).unwrap();
    ctx.cluster.spawn(survivor).unwrap();
    let client = ctx.cluster.client_of(&[survivor]).unwrap().with_timeout(SOON);
    assert_eq!(ready(&client).await, 100);
    assert!(lease(&client).await.fence > held.fence + limits::REVISIONS_PER_MS);
    let status = ctx.cluster.status(survivor).await.unwrap();
    assert_eq!(status.members.iter().map(|member| member.node).collect::<Vec<_>>(), [survivor]);
    let peer = ctx.cluster.peer_addr(lost[0]).unwrap().to_owned();
    wait::until("the old node", SOON, async || ctx.cluster.status(lost[0]).await.ok()).await.unwrap();
    client.add_member(lost[0], &peer, false, false).await.expect_err("adding a node of the old cluster");

    ctx.cluster.wipe(lost[0]).await.unwrap();
    ctx.cluster.spawn(lost[0]).unwrap();
    wait::until("the wiped node to be added", SOON, async || {
        client.add_member(lost[0], &peer, false, false).await.ok()
    })
    .await
    .unwrap();
    ctx.cluster.check_agreement().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_or_a_node_in_a_membership_change_can_be_recovered() {
    let mut ctx = TestContext::with(Options { nodes: 1, ..Options::new(binary()) }).await;
    let client = ctx.client.with_timeout(SOON);
    ctx.queue(QUEUE, QueueSettings::default()).await;
    submit(&client, 0..10).await;
    for node in [2, 3] {
        ctx.cluster.join(node).await.unwrap();
        let peer = ctx.cluster.peer_addr(node).unwrap();
        wait::until("the learner", SOON, async || client.add_member(node, peer, false, false).await.ok())
            .await
            .unwrap();
    }
    ctx.cluster.check_agreement().await.unwrap();
    let dirs = data_dirs(&ctx).await;
    // Node 2 never sees the change. On node 1 the kill interrupts it at an arbitrary point.
    ctx.cluster.freeze(2).unwrap();
    let _ = client.with_timeout(Duration::from_millis(20)).promote_members(&[3]).await;
    ctx.cluster.kill_all().await.unwrap();

    for node in [2, 1] {
        let shown = sh(&ctx, &format!("wharf cluster recover --yes --data-dir {}", dirs[node as usize])).await;
        assert!(shown.ok().contains("(learner)"));
        ctx.cluster.spawn(node).unwrap();
        let client = ctx.cluster.client_of(&[node]).unwrap().with_timeout(SOON);
        submit(&client, 10..11).await;
        assert_eq!((ready(&client).await, client.status().await.unwrap().members.len()), (11, 1));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_reports_a_missing_backup_and_lost_nodes() {
    let mut ctx = TestContext::new().await;
    let level = |ran: &CommandOutput, check: &str| {
        let findings: Vec<serde_json::Value> = serde_json::from_str(&ran.out).unwrap();
        findings.iter().find(|finding| finding["check"] == check).unwrap()["level"].as_str().unwrap().to_owned()
    };
    ctx.queue(QUEUE, QueueSettings::default()).await;
    for node in ctx.cluster.ids() {
        let has_joined = async || ctx.cluster.status(node).await.ok()?.waiting.is_empty().then_some(());
        wait::until("the node to finish bootstrapping", SOON, has_joined).await.unwrap();
    }
    assert_eq!(level(&sh(&ctx, "wharf doctor -o json").await, "backup"), "warning");
    sh(&ctx, "wharf doctor --strict").await.fails(3);
    let backed_up = sh(&ctx, "wharf backup create b && wharf doctor -o json").await;
    assert_eq!([level(&backed_up, "backup"), level(&backed_up, "quorum")], ["ok", "ok"]);
    for node in [1, 2] {
        ctx.cluster.kill(node).await.unwrap();
        let broken = sh(&ctx, "wharf doctor -o json").await;
        assert_eq!(level(&broken, "quorum"), "failure");
        broken.fails(3);
    }
}
