//! Explains pauses, and the limits of single kinds and groups.

use wharf_base::proto::text::escape;
use wharf_base::proto::v1;
use wharf_base::proto::v1::reason::Code;
use wharf_machine::explain::Why;
use wharf_machine::flow::Restrictions;

use super::{arguments, time};
use crate::api::text::shell_quote;

fn reason(code: Code, why: &str, remedy: &str) -> v1::Reason {
    v1::Reason { code: code.into(), why: escape(why).into(), remedy: remedy.to_owned() }
}

pub(super) fn why_restricted(queue: &str, restrictions: &Restrictions) -> Vec<v1::Reason> {
    let of_queue = restrictions.queue_resume.map(|until| {
        let why = format!("a handler has paused queue `{queue}` until {}", time(until));
        reason(Code::QueuePaused, &why, &format!("wait, or run: wharf queue resume {queue}"))
    });
    let of_group = restrictions.group.as_ref().filter(|group| group.paused).map(|group| {
        let until = group.resume.map_or_else(|| "it is resumed".to_owned(), time);
        let why = format!("group `{}` is paused until {until}", group.key);
        reason(Code::GroupBlocked, &why, &format!("wharf group resume {}", arguments(queue, &group.key)))
    });
    let of_kind = restrictions.full_kind.as_ref().map(|(kind, limit)| {
        let kept =
            restrictions.kept_for.as_ref().map(|id| format!(", with a slot kept for `{id}`, which its group overtook"));
        let why =
            format!("kind `{kind}` has reached its `kind_concurrency` limit of {limit}{}", kept.unwrap_or_default());
        let raise = format!("wharf queue update {queue} --kind-concurrency={}=N", shell_quote(kind));
        reason(Code::QueueCap, &why, &format!("wait for a lease of that kind to end, or raise the limit: {raise}"))
    });
    [of_queue, of_group, of_kind].into_iter().flatten().collect()
}

/// The reason, if it is a limit of the group's own instead of a setting of the queue.
pub(super) fn own_limit(queue: &str, restrictions: &Restrictions, why: &Why) -> Option<v1::Reason> {
    let group = restrictions.group.as_ref()?;
    let (code, limit, flag) = match (why, group.limits?) {
        (Why::GroupCap { limit, .. }, own) if own.concurrency.is_some() => {
            (Code::GroupCap, format!("concurrency limit of {limit}"), "--concurrency N")
        }
        (Why::RateLimited { group: Some(_), until }, own) if own.rate_limit.is_some() => (
            Code::RateLimited,
            format!("rate limit; the next package can start at {}", time(*until)),
            "--rate-limit RATE",
        ),
        _ => return None,
    };
    let remedy = format!("wait, or raise the limit: wharf group set {flag} {}", arguments(queue, &group.key));
    Some(reason(code, &format!("group `{}` has reached its own {limit}", group.key), &remedy))
}
