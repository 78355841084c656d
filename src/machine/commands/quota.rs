//! `ChangeQuota`.

use wharf_base::types::limits::MAX_QUOTAS;

use crate::machine::Machine;
use crate::model::command::{ChangeQuota, Quota, Reply};
use crate::model::reject::{Reject, Result};

impl Machine {
    /// Replies with 1 if the quota existed before.
    pub(crate) fn on_change_quota(&mut self, op: &ChangeQuota) -> Result<Reply> {
        let (quota, quotas) = (op.quota.clone().unwrap_or_default(), &mut self.state.quotas);
        let found = quotas.binary_search_by(|known| known.pattern.cmp(&quota.pattern));
        let limits = |quota: &Quota| (quota.max_packages, quota.max_bytes, quota.max_queues);
        match found {
            Ok(at) if op.delete => drop(quotas.remove(at)),
            Err(_) if op.delete => return Ok(Reply::Count(0)),
            Ok(at) if limits(&quotas[at]) == limits(&quota) => return Ok(Reply::Count(1)),
            Ok(at) => quotas[at] = quota,
            Err(_) if quotas.len() >= MAX_QUOTAS => {
                let problem = format!("the cluster has reached its limit of {MAX_QUOTAS} quotas");
                return Err(Reject::BadField { field: "quota.pattern".to_owned(), problem });
            }
            Err(at) => quotas.insert(at, quota),
        }
        self.index.index_quotas(&self.state);
        if !op.delete {
            let (Ok(at) | Err(at)) = found;
            let (quota, used) = (&mut self.state.quotas[at], self.index.quotas[at].usage);
            (quota.initial_packages, quota.initial_bytes) = (used.packages, used.bytes);
        }
        self.state.next_revision();
        Ok(Reply::Count(u64::from(found.is_ok())))
    }
}
