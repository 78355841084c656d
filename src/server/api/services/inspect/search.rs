//! `SearchQueues`: filters, sorts and adds up the counters of all queues.

use std::collections::BTreeMap;

use tokio::time::Instant;
use wharf_base::proto::v1;
use wharf_base::proto::v1::search_queues_request::Order;
use wharf_base::types::limits;
use wharf_base::types::permission::Action;
use wharf_machine::view::QueueView;

use crate::api::admission::validate::{At, Problems};
use crate::api::convert::{self, Rate};
use crate::api::errors::Refusal;
use crate::api::request::{Call, Core, Placement, Rpc, paging};
use crate::api::services::queue::{add_stats, with_all_stats};
use crate::api::services::resource::Resource;

impl Core {
    /// The queues that the caller may read, in name order.
    pub(super) async fn readable_queues(&self, call: &Call) -> Vec<QueueView> {
        let mut views = self.queue_views().await;
        views.retain(|view| call.grant().allows(Action::Read, view.name.as_str()));
        views
    }
}

impl Rpc for v1::SearchQueuesRequest {
    fn placement(&self) -> Placement {
        Placement::AnyNode
    }

    async fn run(&self, core: &Core, call: &Call) -> Result<Self::Response, Refusal> {
        let mut problems = Problems::default();
        let size = paging::size(self.page_size, limits::DEFAULT_LIST_PAGE, &mut problems);
        problems.at_most(At::Top, "contains", self.contains.len(), 2 * limits::MAX_NAME_BYTES + 1);
        let order = Order::try_from(self.order).inspect_err(|_| problems.bad(At::Top, "order", "is not a valid order"));
        problems.check()?;
        let (order, text) = (order.unwrap_or_default(), self.contains.to_ascii_lowercase());

        let (views, now) = (core.readable_queues(call).await, Instant::now());
        let views = views.iter().filter(|view| {
            let has_dead_letter_queue = view.settings.dead_letter_queue.as_ref().is_some_and(|name| !name.is_empty());
            (text.is_empty() || view.name.as_str().to_ascii_lowercase().contains(&text))
                && (has_dead_letter_queue || !self.with_dead_letter_queue)
        });
        let mut found: Vec<_> = views.map(|view| (view, core.rates.of(view, now))).collect();
        // The keys must not change during the sort.
        let letters = found
            .iter()
            .filter(|_| order == Order::Dead)
            .map(|&(view, _)| (&view.name, core.raft.view(|machine| machine.dead_letters_of(view.name.as_str()))));
        let letters: BTreeMap<_, _> = letters.collect();
        let key =
            |order, view: &QueueView, rate| key(order, view, rate) + *letters.get(&view.name).unwrap_or(&0) as f64;
        match (order, self.descending) {
            (Order::Unspecified | Order::Name, true) => found.reverse(),
            (_, true) => found.sort_by(|a, b| key(order, b.0, b.1).total_cmp(&key(order, a.0, a.1))),
            (_, false) => found.sort_by(|a, b| key(order, a.0, a.1).total_cmp(&key(order, b.0, b.1))),
        }
        let mut bytes = 0;
        let page = found.iter().skip(self.offset as usize).take(size).take_while(|(view, _)| {
            bytes += view.size_bytes();
            bytes <= limits::MAX_LIST_BYTES
        });
        let queues = page.map(|(view, rate)| with_all_stats(core, convert::queue(view, *rate))).collect();
        let (count, mut total) = (found.len() as u64, total(&found));
        found.iter().for_each(|(view, _)| add_stats(core, view.name.as_str(), &mut total));
        total.resume_time = None;
        let names = found.iter().map(|(view, _)| view.name.as_str()).collect();
        total.dead_letters = core.raft.view(|machine| machine.dead_letters_of_all(&names));
        Ok(v1::SearchQueuesResponse { queues, count, total: Some(total), revision: core.revision() })
    }
}

fn key(order: Order, view: &QueueView, rate: Rate) -> f64 {
    match order {
        Order::Unspecified | Order::Name => 0.0,
        Order::Depth => (view.scheduled + view.ready + view.leased) as f64,
        Order::Ready => view.ready as f64,
        Order::Scheduled => view.scheduled as f64,
        Order::Leased => view.leased as f64,
        Order::Dead => view.dead as f64,
        Order::OldestReadyAge => view.oldest_ready_age_ms as f64,
        Order::SubmitRate => rate.submit,
        Order::CompleteRate => rate.complete,
        Order::FailRate => rate.fail,
        Order::Workers => view.workers as f64,
        Order::TimeToDrain => rate.time_to_drain(view.ready).map_or(f64::INFINITY, |time| time.as_secs_f64()),
    }
}

fn total(queues: &[(&QueueView, Rate)]) -> v1::QueueStats {
    let count = |of: fn(&QueueView) -> u64| queues.iter().map(|(view, _)| of(view)).sum();
    let sum = |of: fn(&Rate) -> f64| queues.iter().fold(0.0, |sum, (_, rate)| sum + of(rate));
    let rate =
        Rate { submit: sum(|rate| rate.submit), complete: sum(|rate| rate.complete), fail: sum(|rate| rate.fail) };
    let oldest = queues.iter().map(|(view, _)| view.oldest_ready_age_ms).max();
    v1::QueueStats {
        scheduled: count(|view| view.scheduled),
        ready: count(|view| view.ready),
        leased: count(|view| view.leased),
        completed: count(|view| view.completed),
        dead: count(|view| view.dead),
        dead_letters: 0,
        ready_dead_letters: 0,
        stranded: 0,
        cancelled: count(|view| view.cancelled),
        expired: count(|view| view.expired),
        bytes: count(|view| view.bytes),
        oldest_ready_age: Some(convert::duration(oldest.unwrap_or(0))),
        workers: count(|view| view.workers),
        groups: count(|view| view.groups),
        paused_groups: 0,
        resume_time: None,
        throttled: queues.iter().any(|(view, _)| view.throttled),
        submit_rate: rate.submit,
        complete_rate: rate.complete,
        fail_rate: rate.fail,
        retrying: count(|view| view.retrying),
        suspended: count(|view| view.suspended),
        // The workers of one queue do not drain another, so the slowest queue decides.
        time_to_drain: queues
            .iter()
            .map(|(view, rate)| convert::time_to_drain(*rate, view.ready))
            .try_fold(convert::duration(0), |slowest, time| {
                time.map(|time| if time.seconds > slowest.seconds { time } else { slowest })
            }),
    }
}
