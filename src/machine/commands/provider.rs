//! `ChangeProvider`. The state machine only stores identity providers. The server fetches their keys and verifies tokens.

use std::sync::Arc;

use wharf_base::types::Revision;
use wharf_base::types::limits::MAX_PROVIDERS;

use crate::machine::Machine;
use crate::model::command::{ChangeProvider, Provider, Reply};
use crate::model::reject::{Reject, Result};

impl Machine {
    /// Replies with 1 if the provider existed before.
    pub(crate) fn on_change_provider(&mut self, op: &ChangeProvider) -> Result<Reply> {
        let (mut provider, providers) = (*op.provider.clone().unwrap_or_default(), &self.state.access.providers);
        let before = providers.get(&provider.name).map(Arc::as_ref);
        provider.revision = before.map_or(0, |before| before.revision);
        super::expect(Revision(provider.revision), op.if_revision)?;
        let reply = Reply::Count(u64::from(before.is_some()));
        if before == (!op.delete).then_some(&provider) {
            return Ok(reply);
        }
        if before.is_none() && providers.len() >= MAX_PROVIDERS {
            let problem = format!("the cluster has reached its limit of {MAX_PROVIDERS} identity providers");
            return Err(Reject::BadField { field: "provider.name".to_owned(), problem });
        }
        let revision = self.state.next_revision().0;
        let providers = &mut Arc::make_mut(&mut self.state.access).providers;
        if op.delete {
            providers.remove(&provider.name);
        } else {
            providers.insert(provider.name.clone(), Arc::new(Provider { revision, ..provider }));
        }
        Ok(reply)
    }
}
