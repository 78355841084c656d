//! The systems that are compared, and one run of a system on fresh servers.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use crate::drive;
use crate::figures::Figures;
use crate::interrupt::Interrupt;
use crate::mode::{Mode, Workload};
use crate::peer::kafka::Kafka;
use crate::peer::nats::Nats;
use crate::peer::rabbit::Rabbit;
use crate::peer::redis::Redis;
use crate::servers::{Cluster, Ports};
use crate::tree::Tree;
use crate::wharf::Wharf;

#[derive(Clone, Debug)]
pub enum System {
    /// JetStream with three replicas and default settings, which confirms before the data is on disk.
    Nats,
    /// The same with `sync_interval: always`, which matches Wharf's durability.
    NatsSync,
    /// A quorum queue of three members.
    Rabbit,
    /// The same with a higher flow control limit.
    RabbitTuned,
    /// A stream with a consumer group. The primary confirms after its own fsync, without waiting for a replica.
    Redis,
    /// A topic with a share group. A broker confirms when the in-sync replicas have the data, before it is on disk.
    Kafka,
    Wharf(Wharf),
}

/// The environment that all runs share.
pub struct Environment<'a> {
    pub tree: &'a Tree,
    pub ports: Ports,
    /// The delay that a proxy adds between the nodes.
    pub round_trip: Option<Duration>,
    pub interrupt: &'a mut Interrupt,
}

impl System {
    pub fn name(&self) -> &'static str {
        match self {
            System::Nats => "nats",
            System::NatsSync => "nats sync",
            System::Rabbit => "rabbitmq",
            System::RabbitTuned => "rabbitmq tuned",
            System::Redis => "redis",
            System::Kafka => "kafka",
            System::Wharf(_) => "wharf",
        }
    }

    /// One run of a mode. Its servers are stopped and their data is gone when this returns.
    pub async fn measure(&self, mode: Mode, workload: Workload, environment: &mut Environment<'_>) -> Result<Figures> {
        // Redis has no failover of its own.
        if workload.kill && matches!(self, System::Redis) {
            return Ok(Figures::default());
        }
        let data = environment.tree.data_dir()?;
        let ran = match self {
            System::Wharf(wharf) if environment.round_trip.is_none() => {
                wharf.run(workload, data.path(), &[], environment.interrupt.received()).await
            }
            _ => self.measure_cluster(workload, Cluster::new(data, environment.round_trip), environment).await,
        };
        let figures = ran.and_then(|figures| figures.of_mode(mode));
        figures.with_context(|| format!("{} in mode {}", self.name(), mode.name()))
    }

    async fn measure_cluster(
        &self,
        workload: Workload,
        mut cluster: Cluster,
        environment: &mut Environment<'_>,
    ) -> Result<Figures> {
        let ran = tokio::select! {
            ran = self.run(&mut cluster, workload, environment.tree, environment.ports) => ran,
            signal = environment.interrupt.received() => Err(anyhow!(signal)),
        };
        let ran = ran.map_err(|error| match cluster.exit_report() {
            Some(report) => error.context(report),
            None => error,
        });
        cluster.stop().await?;
        ran
    }

    async fn run(&self, cluster: &mut Cluster, workload: Workload, tree: &Tree, ports: Ports) -> Result<Figures> {
        match self {
            System::Nats | System::NatsSync => {
                cluster.start_nats(tree, ports, matches!(self, System::NatsSync)).await?;
                drive::run(&Nats::new(&ports.clients()), cluster, workload).await
            }
            System::Rabbit | System::RabbitTuned => {
                cluster.start_rabbit(tree, ports, matches!(self, System::RabbitTuned)).await?;
                drive::run(&Rabbit::new(&ports.clients()), cluster, workload).await
            }
            System::Redis => {
                cluster.start_redis(tree, ports).await?;
                drive::run(&Redis::new(ports.clients()[0])?, cluster, workload).await
            }
            System::Kafka => {
                cluster.start_kafka(tree, ports).await?;
                drive::run(&Kafka::new(&ports.clients()), cluster, workload).await
            }
            System::Wharf(wharf) => {
                cluster.start_wharf(wharf.program(), ports).await?;
                wharf.run(workload, cluster.data_path(), &ports.clients(), std::future::pending()).await
            }
        }
    }
}
