//! Fault injection by `wharf dev`.

use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;
use tokio::time::timeout;
use wharf::client::{Client, Completion, Delivery, Failure, NewPackage, QueueSettings};

use super::cli::wharf;
use super::harness::{Claim, QUEUE, SOON, binary, duration};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chaos_repeats_handlers_and_reports_when_it_is_stopped_during_a_fault() {
    let _claim = Claim::shared();
    // Below the ephemeral range, where other tests get their ports.
    let port = 15_000 + std::process::id() % 100 * 30;
    let mut dev = Command::new(binary());
    dev.args(["dev", "--chaos", "--seed", "1", "--redeliver", "100%", "--port", &port.to_string()]);
    let mut dev = dev.stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    let (mut lines, mut text) = (BufReader::new(dev.stdout.take().unwrap()), String::new());
    let mut expect = async |part: &str| {
        while !text.contains(part) {
            assert_ne!(timeout(SOON, lines.read_line(&mut text)).await.unwrap().unwrap(), 0, "no {part:?} in {text}");
        }
    };
    expect("--seed 1").await;
    let client =
        Client::builder(&[0, 10, 20].map(|step| format!("127.0.0.1:{}", port + step)).join(",")).build().unwrap();
    for queue in [QUEUE, "unattended"] {
        let settings =
            QueueSettings { lease: duration(Duration::from_secs(30)), max_attempts: Some(1), ..Default::default() };
        client.create_queue(queue, settings).await.unwrap();
        client.submit(NewPackage::new(queue, "x")).await.unwrap();
    }
    client.seal_queue(QUEUE, None).await.unwrap();
    let first_fence = std::sync::OnceLock::new();
    let handler = move |delivery: Delivery| {
        let is_first = *first_fence.get_or_init(|| delivery.fence) == delivery.fence;
        async move {
            if is_first {
                delivery.cancelled().cancelled().await;
            }
            Ok::<_, Failure>(Completion::default())
        }
    };
    let summary = timeout(SOON, client.worker([QUEUE]).max_in_flight(1).run(handler)).await.unwrap().unwrap();
    assert_eq!((summary.delivered, summary.completed), (2, 1));
    expect("(SIG").await;
    let pid = rustix::process::Pid::from_raw(dev.id().unwrap() as i32).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    for part in ["took the lease", "completed  1", "repeated   1", "stuck      1", "unattended: 1 ready"] {
        expect(part).await;
    }
    assert!(timeout(SOON, dev.wait()).await.unwrap().unwrap().success());
}

#[tokio::test]
async fn chaos_cannot_be_pointed_at_a_cluster() {
    let listener = wharf::env::Env::real().net.bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    wharf("", &["dev", "--chaos", "--addr", &addr.to_string()]).await.fails(2);
    wharf("", &["dev", "--chaos", "--nodes", "1", "--port", &addr.port().to_string()]).await.fails(1);
}
