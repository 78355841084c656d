//! `ChangePackages`: retries, runs, wakes, cancels or purges the packages that match a filter, in bounded steps.

use std::collections::BTreeMap;

use tokio::time::Instant;
use wharf_base::proto::{Unary, v1};
use wharf_base::types::{PackageId, QueueName, Revision, limits, permission};
use wharf_machine::command::{ChangePackages, Op};
use wharf_machine::select::{Action, Selected};
use wharf_machine::{Reject, Reply};

use super::filter::Selection;
use super::{pack, page_end, unpack};
use crate::api::admission::validate::{At, Problems};
use crate::api::errors::{self, Refusal};
use crate::api::request::paging::Tokens;
use crate::api::request::{Call, Check, Core, Placement, Rpc};
use crate::api::services::workflow::cancel_deadline_ms;
use crate::api::text::cut;
use crate::raft::handle::Lane;

/// The packages that one step changes, so that other commands never wait long.
const STEP: usize = 256;
const MAX_SKIPPED_SHOWN: usize = 10;
/// Every command and page token of a retry carries the groups that it has stopped.
const MAX_STOPPED_GROUPS: usize = 10_000;

pub struct Change<'a> {
    pub core: &'a Core,
    pub call: &'a Call,
    pub selection: Selection,
    pub action: Action,
    pub reason: String,
    /// For a graceful cancellation.
    pub deadline_ms: u64,
    pub force: bool,
    pub validate_only: bool,
}

/// Where an action continues. The default is its start.
#[derive(Default)]
pub struct Resume {
    position: u64,
    max_revision: Option<u64>,
    stopped_groups: Vec<u64>,
}

/// A matching package to which the action applies.
struct Candidate {
    queue: QueueName,
    id: PackageId,
    seq: u64,
    /// The queue to which the action would move it.
    origin: Option<QueueName>,
    /// In a preview, see [`Selected::pending_undos`].
    undos: Vec<(Revision, u64)>,
    verdict: Result<(), Reject>,
}

fn skip(response: &mut v1::ChangePackagesResponse, queue: &QueueName, id: &PackageId, why: Reject) {
    response.skipped += 1;
    // Packages change all the time during an outage. Those must not hide the ones that need attention.
    let max = if matches!(why, Reject::ChangedSince { .. }) { MAX_SKIPPED_SHOWN / 3 } else { MAX_SKIPPED_SHOWN };
    if response.skipped_packages.len() < max {
        let error = Some(errors::message(why.into()));
        response.skipped_packages.push(v1::SkippedPackage { queue: queue.to_string(), id: id.to_string(), error });
    }
}

impl Change<'_> {
    /// Works until `end`. Returns what it did, and where to continue if it is not complete.
    pub async fn run(
        &self,
        mut resume: Resume,
        end: Instant,
    ) -> Result<(v1::ChangePackagesResponse, Option<Resume>), Refusal> {
        let Self { core, call, ref selection, action, force, .. } = *self;
        let (all, now) = core.read(false, call, |machine| machine.positions(false)).await?;
        let max_revision = resume.max_revision.unwrap_or(u64::MAX).min(now.0).min(selection.max_revision);
        resume.max_revision = Some(max_revision);
        let queues = selection.queues(core, call)?;
        let mut scan = core
            .raft
            .view(|machine| machine.begin_scan(&queues, &selection.filter, false, resume.position..=*all.end()));
        let mut response = v1::ChangePackagesResponse {
            revision: if self.validate_only { max_revision } else { now.0 },
            ..Default::default()
        };
        // A parent and its child can both match.
        let (mut permissions, mut undos_by_job) = (BTreeMap::new(), BTreeMap::new());
        while scan.position().is_some() && Instant::now() < end {
            let (mut candidates, mut seqs) = (Vec::new(), BTreeMap::<QueueName, Vec<u64>>::new());
            let take = |package: Selected<'_>| {
                if package.is_subject_to(action, force) && package.create_revision().0 <= max_revision {
                    candidates.push(Candidate {
                        queue: package.queue().clone(),
                        id: package.id().clone(),
                        seq: package.seq(),
                        origin: package.destination(action, force),
                        undos: if self.validate_only { package.pending_undos().collect() } else { Vec::new() },
                        verdict: if self.takes_any_state() && package.is_unfinished_since(max_revision) {
                            Ok(())
                        } else {
                            package.check_unchanged(max_revision).and_then(|()| match action {
                                Action::Retry if selection.filter.ids.is_empty() => package.check_bulk_retry(),
                                Action::Purge if self.validate_only && !force => package.check_purgeable(),
                                _ => Ok(()),
                            })
                        },
                    });
                }
                candidates.len() < STEP
            };
            selection.slice(core, &mut scan, take).await;
            for Candidate { queue, id, seq, origin, undos, verdict } in candidates {
                let permitted = permissions
                    .entry((queue.clone(), origin))
                    .or_insert_with_key(|(from, to)| self.check_queues(from, to));
                match (permitted.clone(), verdict) {
                    // The state machine skips a changed package itself, together with the rest of its ordered group.
                    (Ok(()), _) if !self.validate_only => seqs.entry(queue).or_default().push(seq),
                    (Ok(()), Ok(())) => {
                        response.count += 1;
                        response.with_undos += u64::from(!undos.is_empty());
                        undos_by_job.extend(undos);
                    }
                    (Err(reject), _) | (_, Err(reject)) => skip(&mut response, &queue, &id, reject),
                }
            }
            for (queue, seqs) in seqs {
                match self.propose(&queue, seqs, &mut resume, &mut response).await {
                    // The queue has been deleted, with its packages.
                    Ok(()) | Err(Refusal::Reject(Reject::QueueNotFound { .. })) => {}
                    // These errors promise that nothing was applied.
                    Err(Refusal::Propose(_)) if response.count > 0 => return Err(Refusal::HopLost),
                    Err(refusal) => return Err(refusal),
                }
            }
        }
        response.undos = undos_by_job.values().sum();
        Ok((response, scan.position().map(|position| Resume { position, ..resume })))
    }

    fn takes_any_state(&self) -> bool {
        matches!(self.action, Action::Cancel | Action::CancelGracefully) && self.selection.ignores_state()
    }

    fn check_queues(&self, queue: &QueueName, origin: &Option<QueueName>) -> Result<(), Reject> {
        let check = Check { core: self.core, call: self.call };
        check.need(permission::Action::Manage, queue.as_str())?;
        origin.iter().try_for_each(|origin| check.transfer(queue.as_str(), origin.as_str()))
    }

    async fn propose(
        &self,
        queue: &QueueName,
        seqs: Vec<u64>,
        resume: &mut Resume,
        response: &mut v1::ChangePackagesResponse,
    ) -> Result<(), Refusal> {
        let (max_revision, stopped_groups) = (resume.max_revision.unwrap_or(0), resume.stopped_groups.clone());
        if stopped_groups.len() > MAX_STOPPED_GROUPS {
            return Err(Reject::NotRedriven {
                why: "the retry has skipped too many ordered groups, and has stopped; narrow the filter",
            }
            .into());
        }
        let op = Op::ChangePackages(ChangePackages {
            queue: queue.to_string(),
            seqs,
            max_revision,
            action: self.action.into(),
            reason: self.reason.clone(),
            deadline_ms: self.deadline_ms,
            force: self.force,
            any_state: self.takes_any_state(),
            by_id: !self.selection.filter.ids.is_empty(),
            stopped_groups,
        });
        let (reply, revision) = self.core.propose(Lane::Settle, op, self.call).await?;
        response.revision = revision.0;
        match reply {
            Reply::Changed { count, skipped, stopped_groups } => {
                (response.count, resume.stopped_groups) = (response.count + count, stopped_groups);
                skipped.into_iter().for_each(|(id, reject)| skip(response, queue, &id, reject));
            }
            _ => return Err(Refusal::Internal("unexpected state machine reply to a change of packages")),
        }
        Ok(())
    }
}

/// Whether a purge with this filter must remove the same records as `PurgePackages`.
fn names_only_states(filter: &v1::PackageFilter) -> bool {
    let (queue, states, max_revision) = (filter.queue.clone(), filter.states.clone(), filter.max_revision);
    !queue.is_empty()
        && !states.is_empty()
        && *filter == v1::PackageFilter { queue, states, max_revision, ..Default::default() }
}

impl Rpc for v1::ChangePackagesRequest {
    fn placement(&self) -> Placement {
        if self.validate_only { Placement::LeaderRead } else { Placement::Leader }
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let (mut selection, mut problems) = (Selection::of(self.filter.clone())?, Problems::default());
        let action = Action::try_from(self.action).unwrap_or_default();
        selection.filter.takes_past_deaths =
            action == Action::Purge && self.filter.as_ref().is_some_and(names_only_states);
        if action == Action::Unspecified {
            problems.bad(At::Top, "action", "must be RETRY, RUN_NOW, CANCEL, CANCEL_GRACEFULLY, PURGE or WAKE");
        }
        let deadline_ms = match (action, self.deadline) {
            (Action::CancelGracefully, deadline) => cancel_deadline_ms(deadline, &mut problems),
            (_, None) => 0,
            (_, Some(_)) => {
                problems.bad(At::Top, "deadline", "applies only to CANCEL_GRACEFULLY");
                0
            }
        };
        if self.force && !matches!(action, Action::Cancel | Action::Purge) {
            problems.bad(At::Top, "force", "applies only to CANCEL and PURGE");
        }
        let tokens = Tokens::of(core, Self::PATH, &Self { page_token: String::new(), ..self.clone() });
        let resume = match unpack(tokens.decode(&self.page_token, &mut problems))[..] {
            [position, max_revision, ref groups @ ..] => {
                Resume { position, max_revision: Some(max_revision), stopped_groups: groups.to_vec() }
            }
            _ => Resume::default(),
        };
        problems.check()?;
        let (reason, validate_only) = (cut(self.reason.clone(), limits::MAX_IDENTIFIER_BYTES), self.validate_only);
        let change = Change { core, call, selection, action, reason, deadline_ms, force: self.force, validate_only };
        match change.run(resume, if validate_only { call.ends() } else { page_end(call) }).await? {
            (response, None) => Ok(response),
            (_, Some(_)) if validate_only => Err(Refusal::Deadline),
            (response, Some(Resume { position, max_revision, stopped_groups })) => {
                let next_page_token =
                    tokens.encode(&pack([position].into_iter().chain(max_revision).chain(stopped_groups)));
                Ok(v1::ChangePackagesResponse { next_page_token, ..response })
            }
        }
    }
}
