//! Redis Streams: a queue is a stream with one consumer group. An entry is deleted when it is acknowledged.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use redis::aio::MultiplexedConnection;
use redis::streams::{StreamId, StreamReadOptions, StreamReadReply};
use redis::{AsyncCommands as _, AsyncConnectionConfig, Client};
use tokio::task::JoinSet;

use super::{Confirm, Headers, queue_name};

const GROUP: &str = "work";
const BODY: &str = "body";
const REPLICAS: u32 = 2;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct Redis(Client);

impl Redis {
    pub fn new(port: u16) -> Result<Self> {
        Ok(Self(Client::open(format!("redis://127.0.0.1:{port}"))?))
    }

    async fn connect(&self) -> Result<MultiplexedConnection> {
        let config =
            AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(Some(STARTUP_TIMEOUT));
        self.0.get_multiplexed_async_connection_with_config(&config).await.context("connecting to Redis")
    }
}

impl super::Peer for Redis {
    type Producer = MultiplexedConnection;
    type Consumer = Consumer;

    async fn declare(&self, queues: usize) -> Result<usize> {
        let mut connection = self.connect().await?;
        for queue in 0..queues {
            () = connection.xgroup_create_mkstream(queue_name(queue), GROUP, "0").await?;
        }
        let within_ms = STARTUP_TIMEOUT.as_millis() as u64;
        let replicas: u32 = redis::cmd("WAIT").arg(REPLICAS).arg(within_ms).query_async(&mut connection).await?;
        ensure!(replicas == REPLICAS, "only {replicas} of {REPLICAS} replicas are up to date");
        Ok(0)
    }

    /// Clients know only the primary.
    fn without(&self, _: usize) -> Self {
        self.clone()
    }

    async fn producer(&self, _: usize) -> Result<MultiplexedConnection> {
        self.connect().await
    }

    async fn consumer(&self, number: usize, queue: usize, prefetch: usize) -> Result<Consumer> {
        Ok(Consumer {
            connection: self.connect().await?,
            stream: queue_name(queue),
            options: StreamReadOptions::default().group(GROUP, number).count(prefetch).block(0),
            entries: VecDeque::new(),
            acks: JoinSet::new(),
        })
    }
}

impl super::Producer for MultiplexedConnection {
    async fn publish(&self, queue: usize, body: Bytes, headers: Headers) -> Result<Confirm> {
        let (mut connection, mut add) = (self.clone(), redis::cmd("XADD"));
        add.arg(queue_name(queue)).arg("*").arg(BODY).arg(&body[..]).arg(headers);
        Ok(Box::pin(async move { Ok(add.exec_async(&mut connection).await?) }))
    }
}

pub struct Consumer {
    connection: MultiplexedConnection,
    stream: String,
    options: StreamReadOptions,
    entries: VecDeque<StreamId>,
    /// Pipelined, as the other clients' are.
    acks: JoinSet<redis::RedisResult<()>>,
}

impl super::Consumer for Consumer {
    async fn work_one(&mut self, seen: impl FnOnce(&[u8]) + Send) -> Result<bool> {
        if self.entries.is_empty() {
            // A blocking read would hold back the commands behind it.
            while let Some(acked) = self.acks.join_next().await {
                acked??;
            }
            let read: StreamReadReply = self.connection.xread_options(&[&self.stream], &[">"], &self.options).await?;
            self.entries.extend(read.keys.into_iter().flat_map(|key| key.ids));
        }
        let Some(entry) = self.entries.pop_front() else { return Ok(false) };
        seen(&entry.get::<Vec<u8>>(BODY).context("an entry has no body")?);
        let (mut connection, mut ack) = (self.connection.clone(), redis::cmd("XACKDEL"));
        ack.arg(&self.stream).arg(GROUP).arg("IDS").arg(1).arg(entry.id);
        self.acks.spawn(async move { ack.exec_async(&mut connection).await });
        Ok(true)
    }
}
