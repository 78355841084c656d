//! `ChangeQuota` and `UpdateQuotaPolicy`.

use wharf_base::types::limits::MAX_QUOTAS;

use crate::machine::Machine;
use crate::model::command::{ChangeQuota, Quota, Reply, UpdateQuotaPolicy};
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
            Ok(at) => {
                let Quota { max_bytes, ceiling_bytes, submit_rate, .. } = quotas[at];
                // A ceiling below the new limit would override it.
                let holds = |ceiling: &u64| quota.max_bytes.map_or(max_bytes.is_none(), |bytes| bytes <= *ceiling);
                quotas[at] = Quota { ceiling_bytes: ceiling_bytes.filter(holds), submit_rate, ..quota };
            }
            Err(_) if quotas.len() >= MAX_QUOTAS => {
                let problem = format!("the cluster has reached its limit of {MAX_QUOTAS} quotas");
                return Err(Reject::BadField { field: "quota.pattern".to_owned(), problem });
            }
            Err(at) => quotas.insert(at, quota),
        }
        self.index.index_quotas(&self.state);
        if !op.delete && !self.has_ceilings() {
            let (Ok(at) | Err(at)) = found;
            self.record_initial_backlog(at);
        }
        self.state.next_revision();
        Ok(Reply::Count(u64::from(found.is_ok())))
    }

    pub(crate) fn on_update_quota_policy(&mut self, op: &UpdateQuotaPolicy) -> Result<Reply> {
        let bad = |field: &str, problem| Reject::BadField { field: field.to_owned(), problem };
        let missing = || bad("pattern", format!("there is no quota `{}`; set it first", op.pattern));
        let at = self.quota_position(&op.pattern).ok_or_else(missing)?;
        let quota = &mut self.state.quotas[at];
        if let Some(bytes) = op.ceiling_bytes {
            if let Some(limit) = quota.max_bytes.filter(|limit| (1..*limit).contains(&bytes)) {
                return Err(bad(
                    "ceiling_bytes",
                    format!("is {bytes}, which is below the quota's limit of {limit} bytes"),
                ));
            }
            quota.ceiling_bytes = (bytes > 0).then_some(bytes);
        }
        if let Some(rate) = op.submit_rate {
            quota.submit_rate = (rate.count > 0).then_some(rate);
        }
        self.state.next_revision();
        Ok(Reply::Done)
    }
}
