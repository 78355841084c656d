//! A queue in which teams take turns by bytes (self-clocked fair queueing).
//!
//! An item's position is the number of bytes that its team will have sent with it. A team that was idle starts at the position
//! of the last item that left, so its small submit overtakes another team's import. A team's own items keep their order.
//! A team can be held, and then starts again like one that was idle.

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
    /// The items of the teams that miss their turns, each with the team's bytes up to its end.
    held: BTreeMap<Team, Vec<(u64, T)>>,
}

impl<T> FairQueue<T> {
    pub fn new() -> Self {
        Self { items: BTreeMap::new(), ends: BTreeMap::new(), now: 0, held: BTreeMap::new() }
    }

    pub fn len(&self) -> usize {
        self.items.len() + self.held.values().map(Vec::len).sum::<usize>()
    }

    /// About how many bytes of this team are waiting.
    pub fn backlog(&self, team: Team) -> u64 {
        match self.held.get(&team) {
            Some(held) => held.last().map_or(0, |(end, _)| *end),
            None => self.ends.get(&team).map_or(0, |end| end - self.now),
        }
    }

    /// The backlog of the team whose item is next.
    pub fn front_backlog(&self) -> u64 {
        self.items.first_key_value().map_or(0, |((_, team), _)| self.backlog(*team))
    }

    pub fn largest_backlog(&self) -> u64 {
        self.ends.values().max().map_or(0, |end| end - self.now)
    }

    pub fn push(&mut self, team: Team, bytes: usize, item: T) {
        let end = self.backlog(team) + bytes.max(1) as u64;
        match self.held.get_mut(&team) {
            Some(held) => held.push((end, item)),
            None => self.insert(team, end, item),
        }
    }

    fn insert(&mut self, team: Team, end: u64, item: T) {
        self.ends.insert(team, self.now + end);
        self.items.insert((self.now + end, team), item);
    }

    /// Holds back exactly these teams' items, including later ones.
    pub fn hold_only(&mut self, teams: &[Team]) {
        for team in self.held.keys().copied().filter(|team| !teams.contains(team)).collect::<Vec<_>>() {
            for (end, item) in self.held.remove(&team).unwrap_or_default() {
                self.insert(team, end, item);
            }
        }
        for team in teams {
            let held = self.held.entry(*team).or_default();
            if self.ends.remove(team).is_some() {
                let (own, others) = std::mem::take(&mut self.items).into_iter().partition(|((_, of), _)| of == team);
                self.items = others;
                held.extend(own.into_iter().map(|((position, _), item)| (position - self.now, item)));
            }
        }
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

    #[test]
    fn a_held_team_misses_its_turns_and_keeps_its_order() {
        let (mut queue, held) = (FairQueue::new(), Team::named("events"));
        "AB".chars().for_each(|item| queue.push(held, 10, item));
        queue.hold_only(&[held]);
        queue.push(held, 10, 'C');
        "ab".chars().for_each(|item| queue.push(Team::named("web"), 1000, item));
        assert_eq!((queue.len(), queue.backlog(held)), (5, 30));
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<String>(), "ab");
        queue.hold_only(&[]);
        assert_eq!(std::iter::from_fn(|| queue.pop()).collect::<String>(), "ABC");
    }
}
