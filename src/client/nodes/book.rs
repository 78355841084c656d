//! The addresses and open connections of a client. It does no I/O: callers pass in the time.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;
use wharf_base::types::limits;

use super::Node;
use crate::NodeStatus;

const FIRST_RETRY: Duration = Duration::from_millis(limits::CLIENT_LEADER_RETRY_FIRST_MS);
const LONGEST_RETRY: Duration = Duration::from_millis(limits::CLIENT_LEADER_RETRY_MAX_MS);

pub(super) struct AddressBook {
    pub seeds: Vec<String>,
    /// The index of the seed at which the next search starts.
    cursor: usize,
    /// The connection that requests use.
    pub current: Option<Node>,
    /// A node may be cut off from the others, so even the only address needs a search.
    pub maybe_cut_off: bool,
    /// The latest hint.
    leader: Option<String>,
    retry: Option<Retry>,
    /// Holds only seeds and the leader, so it is bounded.
    pub open: HashMap<String, Node>,
    pub connects: u64,
    /// The seeds that only the node behind them advertises, so that a new connection would reach it again.
    own_addresses: HashSet<String>,
}

/// The last leader that failed, and when to try it again.
struct Retry {
    addr: String,
    pause: Duration,
    at: Instant,
}

impl AddressBook {
    pub fn new(seeds: Vec<String>) -> Self {
        Self {
            seeds,
            cursor: 0,
            current: None,
            maybe_cut_off: false,
            leader: None,
            retry: None,
            open: HashMap::new(),
            connects: 0,
            own_addresses: HashSet::new(),
        }
    }

    pub fn leader(&self) -> Option<&str> {
        self.leader.as_deref()
    }

    pub fn is_at_leader(&self) -> bool {
        self.current.as_ref().is_some_and(|node| self.leader() == Some(&node.addr))
    }

    /// The leader's address, if requests do not go there and it is time to try it.
    pub fn leader_to_try(&self, now: impl FnOnce() -> Instant) -> Option<String> {
        let leader = self.leader.as_ref().filter(|_| !self.is_at_leader())?;
        self.retry.as_ref().is_none_or(|retry| retry.addr != *leader || retry.at <= now()).then(|| leader.clone())
    }

    /// The addresses of a search, in order.
    pub fn candidates(&self, now: Instant) -> Vec<String> {
        let (leader, (before, from)) = (self.leader_to_try(|| now), self.seeds.split_at(self.cursor));
        let seeds = from.iter().chain(before).filter(|seed| leader.as_ref() != Some(seed));
        leader.iter().chain(seeds).cloned().collect()
    }

    pub fn has_own_address(&self, node: &Node) -> bool {
        self.own_addresses.contains(&*node.addr)
    }

    /// Notes who advertises a seed, from the status of the node behind it. A balancer has no such member, or several.
    pub fn note_advertisers(&mut self, addr: &str, status: &NodeStatus) {
        let advertisers = status.members.iter().filter(|member| member.client_addr == addr).map(|member| member.node);
        if advertisers.eq([status.node]) && self.seeds.iter().any(|seed| seed == addr) {
            self.own_addresses.insert(addr.to_owned());
        } else {
            self.own_addresses.remove(addr);
        }
    }

    pub fn set_leader(&mut self, addr: &str) {
        if self.leader() != Some(addr) {
            self.forget_leader();
            self.leader = Some(addr.to_owned());
        }
    }

    /// Records that `addr` cannot be used. If that is the leader, the pause before its next attempt doubles.
    pub fn failed(&mut self, addr: &str, now: Instant) {
        if self.leader() != Some(addr) {
            return;
        }
        let pause = match self.retry.as_ref().filter(|retry| retry.addr == addr) {
            Some(retry) if now < retry.at => return,
            Some(retry) => (2 * retry.pause).min(LONGEST_RETRY),
            None => FIRST_RETRY,
        };
        self.retry = Some(Retry { addr: addr.to_owned(), pause, at: now + pause });
    }

    pub fn close(&mut self, node: &Node, now: Instant) {
        if self.open.get(&*node.addr).is_some_and(|open| open.number == node.number) {
            self.open.remove(&*node.addr);
            self.failed(&node.addr, now);
        }
        self.stop_using(node);
    }

    /// Makes the next request search first, if it would use this connection.
    pub fn recheck(&mut self, node: &Node) {
        self.maybe_cut_off |= self.current.take_if(|current| current.number == node.number).is_some();
    }

    pub fn close_all(&mut self) {
        self.open.clear();
        self.current = None;
    }

    pub fn leave(&mut self, node: &Node) {
        if self.stop_using(node) && self.leader() == Some(&node.addr) {
            self.forget_leader();
        }
    }

    /// Returns whether requests were using this connection. The next search tries its address last.
    fn stop_using(&mut self, node: &Node) -> bool {
        let was_current = self.current.take_if(|current| current.number == node.number).is_some();
        if let Some(index) = self.seeds.iter().position(|seed| self.current.is_none() && **seed == *node.addr) {
            self.cursor = (index + 1) % self.seeds.len();
        }
        was_current
    }

    fn forget_leader(&mut self) {
        if let Some(leader) = self.leader.take()
            && !self.seeds.contains(&leader)
        {
            self.open.remove(&leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_search_starts_with_the_leader_unless_that_has_just_failed() {
        let (mut book, now) = (AddressBook::new(vec!["a:1".into(), "b:1".into()]), Instant::now());
        assert_eq!(book.candidates(now), ["a:1", "b:1"]);
        book.set_leader("b:1");
        assert_eq!(book.candidates(now), ["b:1", "a:1"]);
        book.failed("b:1", now);
        assert_eq!(book.candidates(now), ["a:1", "b:1"]);
        book.set_leader("z:1");
        assert_eq!(book.candidates(now), ["z:1", "a:1", "b:1"]);
    }

    #[test]
    fn the_pause_for_a_failing_leader_doubles_up_to_a_limit() {
        let (mut book, mut now, mut pauses) = (AddressBook::new(vec!["a:1".into()]), Instant::now(), Vec::new());
        book.set_leader("z:1");
        for _ in 0..7 {
            let failed_at = now;
            while book.leader_to_try(|| now).is_none() || now == failed_at {
                book.failed("z:1", now);
                now += Duration::from_millis(limits::CLIENT_LEADER_RETRY_FIRST_MS);
            }
            pauses.push((now - failed_at).as_secs());
        }
        assert_eq!(pauses, [1, 2, 4, 8, 16, 30, limits::CLIENT_LEADER_RETRY_MAX_MS / 1_000]);
    }
}
