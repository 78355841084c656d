//! A queue in which teams take turns by bytes (self-clocked fair queueing).
//!
//! An item's position is the number of bytes that its team will have sent with it. A team that was idle starts at the position
//! of the last item that left, so its small submit overtakes another team's import. A team's own items keep their order.

use std::collections::BTreeMap;

/// Who a submit is scheduled for. The default is the cluster itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Team(u32);

impl Team {
    pub fn named(name: &str) -> Self {
        Self(crc32c::crc32c(name.as_bytes()))
    }
}

pub struct FairQueue<T> {
    items: BTreeMap<(u64, Team), T>,
    /// The position of each team's last item, while it has any.
    ends: BTreeMap<Team, u64>,
    /// The position of the last item that left.
    now: u64,
}

impl<T> FairQueue<T> {
    pub fn new() -> Self {
        Self { items: BTreeMap::new(), ends: BTreeMap::new(), now: 0 }
    }

    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// About how many bytes of this team are waiting.
    pub fn backlog(&self, team: Team) -> u64 {
        self.ends.get(&team).map_or(0, |end| end - self.now)
    }

    /// The backlog of the team whose item is next.
    pub fn front_backlog(&self) -> u64 {
        self.items.first_key_value().map_or(0, |((_, team), _)| self.backlog(*team))
    }

    pub fn largest_backlog(&self) -> u64 {
        self.ends.values().max().map_or(0, |end| end - self.now)
    }

    pub fn push(&mut self, team: Team, bytes: usize, item: T) {
        let end = self.ends.entry(team).or_insert(self.now);
        *end += bytes.max(1) as u64;
        self.items.insert((*end, team), item);
    }

    pub fn items(&self) -> impl Iterator<Item = &T> {
        self.items.values()
    }

    pub fn front(&self) -> Option<&T> {
        self.items().next()
    }

    pub fn pop(&mut self) -> Option<T> {
        let ((position, team), item) = self.items.pop_first()?;
        self.now = position;
        if self.backlog(team) == 0 {
            self.ends.remove(&team);
        }
        Some(item)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn teams_get_equal_bytes_and_keep_their_own_order() {
        let mut queue = FairQueue::new();
        "ABCD".chars().for_each(|item| queue.push(Team::named("import"), 1000, item));
        assert_eq!(queue.pop(), Some('A'));
        "abcdef".chars().for_each(|item| queue.push(Team::named("web"), 450, item));
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<String>(), "abBcdCefD");
        assert!(queue.ends.is_empty());
    }
}
