//! What the end of a package sends elsewhere. Which id a letter gets where its own is taken, the machine
//! chooses; that each is sent, once, and as what, the model says.

use std::collections::BTreeSet;

use wharf_base::proto::internal::route::Pattern;
use wharf_base::types::State;
use wharf_machine::Change;
use wharf_machine::command::Route;
use wharf_machine::view::Profile;

use super::{Check, Key, Model, Package, ensure};

/// A new package that tells of another's end.
#[derive(Debug)]
pub(super) struct Letter {
    profile: Profile,
    id: String,
}

impl Letter {
    pub(super) fn of(change: Change<'_>) -> Option<Self> {
        let letter = Self { profile: Profile::clone(change.profile), id: change.id.to_string() };
        (change.from.is_none() && letter.label("wharf.state").is_some()).then_some(letter)
    }

    fn label(&self, key: &str) -> Option<&str> {
        self.profile.options.labels.iter().find(|(k, _)| &**k == key).map(|(_, value)| &**value)
    }
}

impl Model {
    /// A package ended, and tells of it.
    pub(super) fn send_outcome(&mut self, key: &Key) -> Check {
        let package = self.packages[key].clone();
        if !package.reply_to.is_empty() {
            self.claim(key, &package, &package.reply_to)?;
        }
        if package.state == State::Completed {
            let to = &package.forward_to;
            for queue in self.onward(to) {
                self.claim(key, &package, &queue)?;
            }
            if !to.is_empty() && !self.queues.contains_key(to) {
                self.published_now.push((to.clone(), key.1.clone()));
            }
        }
        Ok(())
    }

    /// The queues that get a result which goes there.
    pub(super) fn onward(&self, to: &str) -> Vec<String> {
        if self.queues.contains_key(to) {
            return vec![to.to_owned()];
        }
        // The generator sends results only where exact routes lead, which change nothing.
        let leads = |route: &&Route| matches!(&route.pattern, Some(Pattern::Exact(subject)) if subject == to);
        self.routes.values().filter(leads).map(|route| route.queue.clone()).collect()
    }

    fn claim(&mut self, key: &Key, package: &Package, target: &str) -> Check {
        let tells = |letter: &Letter| {
            letter.profile.queue.as_str() == target
                && letter.label("wharf.origin-queue") == Some(&key.0)
                && letter.label("wharf.origin-id") == Some(&key.1)
                && letter.label("wharf.state") == Some(package.state.as_str())
                && *letter.profile.kind == *package.kind
        };
        let place = self.letters.iter().position(tells);
        let place = place.ok_or_else(|| format!("{key:?} ended, and {target} was not told: {:?}", self.letters))?;
        let id = self.letters.remove(place).id;
        let own = (target.to_owned(), key.1.clone());
        if id == key.1 {
            ensure!(!self.packages.contains_key(&own), "a letter took the id of {own:?}");
        } else {
            ensure!(id.starts_with(&format!("{}#", key.1)), "a letter of {key:?} is called {id}");
            self.taken.push(own);
        }
        // One who waits there gets it, also if the queue had ended.
        self.revived_now.insert(target.to_owned());
        let letter = Package { reply_to: String::new(), forward_to: String::new(), ..package.clone() };
        self.arrive(target, id, letter);
        Ok(())
    }

    /// Nothing was told of that did not happen, and no id was avoided that was free.
    pub(super) fn all_claimed(&self) -> Check {
        ensure!(self.letters.is_empty(), "told of what did not happen: {:?}", self.letters);
        for key in &self.taken {
            ensure!(self.packages.contains_key(key), "{key:?} was free, and a letter got another id");
        }
        Ok(())
    }

    /// A copy of a package in another queue, as if new.
    pub(super) fn arrive(&mut self, queue: &str, id: String, original: Package) {
        let target = self.queue(queue);
        target.places += 1;
        target.submitted += 1;
        let copy = Package {
            state: State::Ready,
            place: target.places,
            max_attempts: target.settings.max_attempts.unwrap_or(5),
            attempts: 0,
            fence: 0,
            holder: None,
            deadline: None,
            suspect: false,
            renewals: 0,
            losses: 0,
            due: None,
            expire: None,
            settled: None,
            moved: false,
            gone: None,
            ..original
        };
        let key = (queue.to_owned(), id);
        self.arrived.push(key.clone());
        self.packages.insert(key, copy);
    }

    /// In which order the ends of one command came, and with them their letters, is the machine's to choose.
    pub(super) fn sort_arrivals(&mut self) {
        let mut arrived = std::mem::take(&mut self.arrived);
        arrived.sort_by_key(|key| self.came.get(key));
        // Of each queue in its own order: places of one queue are only compared with each other.
        for queue in arrived.iter().map(|key| key.0.clone()).collect::<BTreeSet<_>>() {
            let keys: Vec<&Key> = arrived.iter().filter(|key| key.0 == queue).collect();
            let mut places: Vec<u64> = keys.iter().map(|key| self.packages[*key].place).collect();
            places.sort_unstable();
            for (key, place) in keys.into_iter().zip(places) {
                self.packages.get_mut(key).expect("it arrived").place = place;
            }
        }
    }
}
