//! Responses fit a default gRPC client. The clients here have the default limit of 4 MiB, so a larger response fails.

use std::collections::BTreeSet;

use wharf_base::proto::v1::difference::Of;

use super::*;
use crate::api::errors;

fn long(letter: &str) -> String {
    letter.repeat(limits::MAX_IDENTIFIER_BYTES)
}

/// Settings with a schema of almost the maximum size.
fn large_settings() -> v1::QueueSettings {
    let schema = format!(r#"{{"description": "{}"}}"#, "x".repeat(limits::MAX_SCHEMA_BYTES - 100));
    v1::QueueSettings { payload_schema: Some(schema), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_of_large_errors_keeps_every_reason() {
    let mut node = with_queue().await;
    let mut packages = vec![package(&"bad name/".repeat(300), &"i".repeat(3_000)); limits::MAX_PACKAGES_PER_SUBMIT];
    packages[0] = package("jobs", "good");

    let unary = node.submit(packages.clone()).await.unwrap();
    let request = v1::SubmitStreamRequest { seq: 1, packages, atomic: false };
    let mut stream = node.packages.submit_stream(tokio_stream::iter([request])).await.unwrap().into_inner();
    let streamed = stream.message().await.unwrap().expect("a response").results;
    for results in [unary, streamed] {
        assert_eq!((results.len(), &results[0].error), (limits::MAX_PACKAGES_PER_SUBMIT, &None));
        for result in results.into_iter().skip(1) {
            let status = errors::of_message(result.error.expect("an error"));
            assert_eq!(errors::reason(&status).as_deref(), Some("BAD_FIELD"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_topology_is_applied_and_listed() {
    const QUEUES: usize = 80;
    let mut node = single().await;
    let queues = (0..QUEUES).map(|n| v1::DeclaredQueue { name: format!("q{n:02}"), settings: Some(large_settings()) });
    let topology = Some(v1::Topology { queues: queues.collect(), ..Default::default() });
    let request = v1::ApplyTopologyRequest { topology, ..Default::default() };

    let max_response_bytes = limits::MAX_CLIENT_MESSAGE_BYTES as u32;
    let mut roomy = node.topology.clone().max_decoding_message_size(limits::MAX_CLIENT_MESSAGE_BYTES);
    let whole = v1::ApplyTopologyRequest { validate_only: true, max_response_bytes, ..request.clone() };
    let whole = roomy.apply_topology(whole).await.unwrap().into_inner();
    assert_eq!((whole.differences.len(), whole.abridged_differences), (QUEUES, 0));

    let applied = node.topology.apply_topology(request).await.unwrap().into_inner();
    assert_eq!((applied.differences.len(), applied.omitted_differences), (QUEUES, 0));
    let full = QUEUES - applied.abridged_differences as usize;
    assert!((1..QUEUES).contains(&full) && applied.differences[..full] == whole.differences[..full]);
    let created = v1::QueueDifference { name: "q79".into(), before: None, after: Some(Default::default()) };
    assert_eq!(applied.differences[QUEUES - 1].of, Some(Of::Queue(created)));

    let (mut request, mut listed) = (v1::ListQueuesRequest::default(), 0);
    loop {
        let page = node.queues.list_queues(request.clone()).await.unwrap().into_inner();
        listed += page.queues.iter().filter(|queue| queue.settings.as_ref().unwrap().payload_schema.is_some()).count();
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    assert_eq!(listed, QUEUES);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_page_of_packages_counts_every_field() {
    let mut node = single().await;
    let queue = format!("{0}/{0}", "q".repeat(limits::MAX_NAME_BYTES));
    node.create(&queue, v1::QueueSettings::default()).await.unwrap();
    let value = "v".repeat(800);
    let packages = (0..limits::MAX_LIST_PAGE).map(|n| {
        let package = package(&queue, &n.to_string()).with_kind(long("k")).with_content_type(long("c"));
        package.with_reply_to(&queue).with_forward_to(&queue).with_label("a", &value).with_label("b", &value)
    });
    let results = node.submit(packages.collect()).await.unwrap();
    assert_eq!(results.iter().find_map(|result| result.error.clone()), None);

    let page_size = limits::MAX_LIST_PAGE as u32;
    let (mut request, mut ids) = (v1::ListPackagesRequest { queue, page_size, ..Default::default() }, BTreeSet::new());
    loop {
        let page = node.packages.list_packages(request.clone()).await.unwrap().into_inner();
        let bytes: usize = page.packages.iter().map(prost::Message::encoded_len).sum();
        assert!(bytes <= limits::MAX_LIST_BYTES, "{bytes}");
        assert!(page.packages.into_iter().all(|package| ids.insert(package.id)));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    assert_eq!(ids.len(), limits::MAX_LIST_PAGE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_with_large_labels_is_paged() {
    const PACKAGES: usize = 80;
    let mut node = single().await;
    node.create("jobs", v1::QueueSettings { history: v1::History::All as i32, ..Default::default() }).await.unwrap();
    let labels = || (0..limits::MAX_LABELS).map(|n| (n.to_string(), "v".repeat(limits::MAX_LABEL_VALUE_BYTES)));
    let mut revision = 0;
    for n in 0..PACKAGES {
        let id = n.to_string();
        node.submit(vec![v1::NewPackage { labels: labels().collect(), ..package("jobs", &id) }]).await.unwrap();
        let cancel = v1::CancelPackageRequest { queue: "jobs".into(), id, ..Default::default() };
        revision = node.packages.cancel_package(cancel).await.unwrap().into_inner().revision;
    }
    eventually("history has recorded everything", async || node.history.flushed().await.unwrap() >= revision).await;

    let (mut request, mut ids) = (v1::ListHistoryRequest { queue: "jobs".into(), ..Default::default() }, Vec::new());
    loop {
        let page = node.packages.list_history(request.clone()).await.unwrap().into_inner();
        ids.extend(page.entries.into_iter().map(|entry| entry.package.unwrap().id));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    assert_eq!(ids, (0..PACKAGES).rev().map(|n| n.to_string()).collect::<Vec<_>>());
}
