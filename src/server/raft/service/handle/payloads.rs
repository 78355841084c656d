//! Loads the payloads of deliveries.

use wharf_machine::command::{Command, Fail, Failed, Op};
use wharf_machine::effect::Delivery;

use super::{Handle, Lane, Responder};
use crate::raft::replication::Payloads;

impl Handle {
    pub fn payloads(&self) -> &Payloads {
        &self.inner.payloads
    }

    /// Whether any of these needs [`Handle::load_deliveries`].
    pub fn needs_loading(deliveries: &[Delivery]) -> bool {
        deliveries.iter().any(|delivery| delivery.body.stored().is_some())
    }

    /// Returns the deliveries with their payloads in memory. One whose payload is unreadable is left out, and its attempt is
    /// failed. If that proposal is lost, the lease expires instead.
    pub async fn load_deliveries(&self, deliveries: Vec<Delivery>) -> Vec<Delivery> {
        if !Self::needs_loading(&deliveries) {
            return deliveries;
        }
        let bodies = self.payloads().load(deliveries.iter().map(|delivery| delivery.body.clone()).collect()).await;
        let loaded = deliveries.into_iter().zip(bodies).filter_map(|(delivery, body)| match body {
            Ok(body) => Some(Delivery { body, ..delivery }),
            Err(error) => {
                let failed = Failed {
                    message: error.to_string(),
                    summary: String::new(),
                    code: "PAYLOAD_DAMAGED".to_owned(),
                    permanent: error.is_lost,
                    retry_delay_ms: None,
                    max_attempts: 0,
                    report: None,
                    fence: delivery.fence.0,
                    queue: error.queue,
                    id: error.id,
                };
                let op = Op::Fail(Fail { speaker: None, failed: vec![failed] });
                self.send(Lane::Settle, Command { op: Some(op) }, Responder::None);
                None
            }
        });
        loaded.collect()
    }
}
