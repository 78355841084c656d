//! The snapshot records of quotas and owners.

use crate::model::owners::Owner;
use crate::model::owners::PrivateQueue;
use crate::model::owners::Referrer;
use crate::model::reject::Broken;
use crate::model::state::State;
use crate::snapshot::load::broken;
use std::sync::Arc;
use wharf_base::proto::internal::SnapshotOwner;
use wharf_base::proto::internal::SnapshotPrivateQueue;
use wharf_base::proto::internal::snapshot_record::Record;
use wharf_base::types::QueueName;

pub fn records(state: &State) -> impl Iterator<Item = Record> {
    let owners = state.owners.iter().map(|(referrer, name, Owner { principal, is_admin, suspended })| {
        Record::Owner(SnapshotOwner {
            referrer: referrer as u32,
            name: name.to_string(),
            principal: principal.to_string(),
            is_admin: *is_admin,
            suspended: *suspended,
        })
    });
    let queues = state.private_queues.0.iter().map(|(name, PrivateQueue { owner, home, deleted })| {
        Record::PrivateQueue(SnapshotPrivateQueue {
            name: name.to_string(),
            owner: owner.to_string(),
            home: home.to_string(),
            deleted: *deleted,
        })
    });
    state.quotas.iter().cloned().map(Record::Quota).chain(owners).chain(queues)
}

pub fn load_owner(record: SnapshotOwner, state: &mut State) -> Result<(), Broken> {
    let SnapshotOwner { referrer, name, principal, is_admin, suspended } = record;
    let referrer = Referrer::ALL
        .into_iter()
        .find(|known| *known as u32 == referrer)
        .ok_or_else(|| broken("an owner of an unknown object"))?;
    state.owners.insert(referrer, name.into(), Owner { principal: principal.into(), is_admin, suspended });
    Ok(())
}

pub fn load_private_queue(record: SnapshotPrivateQueue, state: &mut State) -> Result<(), Broken> {
    let SnapshotPrivateQueue { name, owner, home, deleted } = record;
    let queue = PrivateQueue { owner: owner.into(), home: home.into(), deleted };
    Arc::make_mut(&mut state.private_queues).0.insert(QueueName::parse(&name).map_err(broken)?, queue);
    Ok(())
}
