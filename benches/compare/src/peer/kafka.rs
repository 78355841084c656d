//! Kafka: a queue is a topic of three replicas, with a share group of the same name.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use krafka::admin::{ConfigOp, ConfigResource, NewTopic};
use krafka::producer::{Acks, Producer};
use krafka::share_consumer::{AcknowledgementMode, AcquireMode, ShareConsumer};
use krafka::{ConsumerRecord, KrafkaError, Record};
use tokio::time::{Instant, sleep};

use super::{Confirm, Headers, queue_name};

/// Each broker leads four. A partition has at most 2,000 records in flight, and any number of consumers can share it.
const PARTITIONS: i32 = 12;
const REPLICAS: i16 = 3;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_EVERY: Duration = Duration::from_millis(200);
/// A consumer learns its partitions from the reply to a heartbeat, which it sends every 5 s.
const ASSIGNMENT_DELAY: Duration = Duration::from_secs(6);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Kafka {
    brokers: Vec<String>,
}

impl Kafka {
    pub fn new(ports: &[u16]) -> Self {
        Self { brokers: ports.iter().map(|port| format!("127.0.0.1:{port}")).collect() }
    }

    async fn connect(&self) -> Result<krafka::Kafka> {
        krafka::Kafka::builder(self.brokers.join(",")).connect().await.context("connecting to Kafka")
    }

    async fn declare_one(&self, name: &str) -> Result<()> {
        let admin = self.connect().await?.admin();
        // By default, a group skips the records that precede its first fetch.
        let from_start = (ConfigResource::group(name), vec![ConfigOp::set("share.auto.offset.reset", "earliest")]);
        admin
            .incremental_alter_configs([from_start], Default::default())
            .await?
            .into_values()
            .try_for_each(|set| set)?;
        let topic = NewTopic::new(name, PARTITIONS, REPLICAS)?.with_config("min.insync.replicas", "2");
        Ok(admin.create_topics([topic], Default::default()).await?.into_values().try_for_each(|created| created)?)
    }
}

/// Repeats a step that fails while the cluster starts.
async fn retry<F: Future<Output = Result<()>>>(step: impl Fn() -> F) -> Result<()> {
    let began = Instant::now();
    loop {
        match step().await {
            Err(_) if began.elapsed() < STARTUP_TIMEOUT => sleep(RETRY_EVERY).await,
            ended => return ended,
        }
    }
}

impl super::Peer for Kafka {
    type Producer = Arc<Producer>;
    type Consumer = Consumer;

    /// Every node leads some partitions of each queue.
    async fn declare(&self, queues: usize) -> Result<usize> {
        for name in (0..queues).map(queue_name) {
            // It fails until all brokers have registered.
            retry(|| self.declare_one(&name)).await.context("creating a topic")?;
        }
        Ok(0)
    }

    /// Clients connect to the leader of each partition, so they cannot avoid a node.
    fn without(&self, _: usize) -> Self {
        self.clone()
    }

    async fn producer(&self, _: usize) -> Result<Arc<Producer>> {
        Ok(Arc::new(self.connect().await?.producer().acks(Acks::All).build().await?))
    }

    async fn consumer(&self, _: usize, queue: usize, prefetch: usize) -> Result<Consumer> {
        let ack_error = Arc::new(OnceLock::new());
        let first_error = Arc::clone(&ack_error);
        let builder = self.connect().await?.share_consumer(queue_name(queue));
        let member = builder
            .acknowledgement_mode(AcknowledgementMode::Explicit)
            .acknowledgement_commit_callback(move |commit| {
                if let Err(error) = &commit.result {
                    first_error.get_or_init(|| error.clone());
                }
            })
            // By default, a broker exceeds the limit to deliver a producer's whole batch.
            .acquire_mode(AcquireMode::RecordLimit)
            .max_poll_records(prefetch.try_into()?)
            .build()
            .await?;
        // The first consumer makes the brokers create their internal topics, which outlasts the client's own retries.
        retry(|| async { Ok(member.subscribe([queue_name(queue)]).await?) }).await.context("joining the group")?;
        Ok(Consumer { member, records: VecDeque::new(), ack_error })
    }

    /// Waits until every consumer and every partition has a stable assignment, then opens the share sessions.
    async fn ready(&self, consumers: &[Consumer]) -> Result<()> {
        let assignments = || consumers.iter().map(|consumer| consumer.member.assignment()).collect::<Vec<_>>();
        let began = Instant::now();
        loop {
            let before = assignments();
            sleep(ASSIGNMENT_DELAY).await;
            let mut assigned = HashMap::<_, HashSet<i32>>::new();
            before
                .iter()
                .flatten()
                .for_each(|(topic, partitions)| assigned.entry(topic).or_default().extend(partitions));
            let complete = assigned.values().all(|partitions| partitions.len() == PARTITIONS as usize);
            if complete && before.iter().all(|topics| !topics.is_empty()) && before == assignments() {
                break;
            }
            ensure!(began.elapsed() < STARTUP_TIMEOUT, "the share group is not stable after {STARTUP_TIMEOUT:?}");
        }
        try_join_all(consumers.iter().map(|consumer| consumer.member.poll(POLL_TIMEOUT))).await?;
        Ok(())
    }
}

impl super::Producer for Arc<Producer> {
    async fn publish(&self, queue: usize, body: Bytes, headers: Headers) -> Result<Confirm> {
        let record = Record::new(queue_name(queue), body);
        let record = headers.into_iter().fold(record, |record, (name, value)| record.header(name, value));
        let delivery = self.enqueue(record).await?;
        Ok(Box::pin(async move { Ok(delivery.await.map(drop)?) }))
    }
}

pub struct Consumer {
    member: ShareConsumer,
    records: VecDeque<ConsumerRecord>,
    /// The client sends acknowledgements in the background, usually with the next fetch.
    ack_error: Arc<OnceLock<KrafkaError>>,
}

impl super::Consumer for Consumer {
    async fn work_one(&mut self, seen: impl FnOnce(&[u8]) + Send) -> Result<bool> {
        let record = loop {
            if let Some(record) = self.records.pop_front() {
                break record;
            }
            if let Some(error) = self.ack_error.get() {
                bail!("an acknowledgement failed: {error}");
            }
            self.records = self.member.poll(POLL_TIMEOUT).await?.into();
        };
        seen(record.value.as_deref().context("a record has no value")?);
        self.member.ack(&record)?;
        Ok(true)
    }
}
