//! The rules of "Follow a job" in `docs/guides/failures.md`, as a list of records that each know their job.

use std::collections::BTreeMap;

use wharf_base::types::State;

/// With their dead-letter queues.
pub const QUEUES: [(&str, &str); 5] = [("dead2", ""), ("dead", "dead2"), ("a", "dead"), ("b", ""), (SPARE, "")];
/// Receives only restored duplicates.
pub const SPARE: &str = "spare";

/// A queue and an id.
pub type Name = (&'static str, String);
/// Where and when it was submitted.
pub type Job = (Name, u64);

#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    pub name: Name,
    pub job: Job,
    pub create: u64,
    pub state: State,
    pub payload: String,
    /// For a dead letter, the record as which its job last died.
    pub died_as: Option<Name>,
    /// For the dead letter of a dead letter, the record as which the job itself died.
    pub first_died_as: Option<Name>,
    pub moved: bool,
    /// Another package has had the id of its job since.
    pub lost_id: bool,
}

impl Record {
    pub fn can_run(&self) -> bool {
        !self.moved && matches!(self.state, State::Ready | State::Leased | State::Dead)
    }

    pub fn is_retriable(&self) -> bool {
        !self.moved && (self.state == State::Dead || (self.state == State::Ready && self.died_as.is_some()))
    }

    pub fn is_letter(&self) -> bool {
        self.died_as.is_some() && self.name.0 != SPARE
    }

    pub fn job_state(&self) -> State {
        if self.is_letter() || self.is_retriable() { State::Dead } else { self.state }
    }

    pub fn retry_in(&self) -> &'static str {
        self.died_as.as_ref().unwrap_or(&self.name).0
    }

    /// Where the job itself last ran.
    pub fn ran_as(&self) -> &Name {
        self.first_died_as.as_ref().or(self.died_as.as_ref()).filter(|_| self.is_letter()).unwrap_or(&self.name)
    }

    pub fn origin(&self) -> &'static str {
        if self.is_letter() { self.retry_in() } else { self.name.0 }
    }
}

#[derive(Debug)]
pub enum Dependent {
    Waits(Job),
    /// Its dependency was completed in this queue.
    Runs(&'static str),
    Lost,
}

#[derive(Debug, Default)]
pub struct Model {
    /// Oldest first.
    pub records: Vec<Record>,
    /// The last record of each job that has only earlier ones left.
    removed: BTreeMap<Job, Record>,
    /// Each has named a job of the queue `a`.
    pub dependents: Vec<Dependent>,
}

impl Model {
    pub fn stored(&self, name: &Name) -> Option<&Record> {
        self.records.iter().find(|record| record.name == *name)
    }

    pub fn edit(&mut self, name: &Name) -> &mut Record {
        self.records.iter_mut().find(|record| record.name == *name).unwrap()
    }

    pub fn current(&self, job: &Job) -> Option<&Record> {
        self.records.iter().rfind(|record| record.job == *job)
    }

    /// Its last record, stored or not. A job is forgotten only with all of its records.
    pub fn last(&self, job: &Job) -> Option<&Record> {
        self.current(job).map(|stored| self.removed.get(job).unwrap_or(stored))
    }

    pub fn is_last_removed(&self, job: &Job) -> bool {
        self.removed.contains_key(job)
    }

    pub fn remove(&mut self, name: &Name) {
        let Some(record) = self.stored(name).cloned() else { return };
        if self.current(&record.job) == Some(&record) {
            self.removed.entry(record.job.clone()).or_insert(record.clone());
        }
        self.records.retain(|stored| stored.name != *name);
        for other in self.records.iter_mut().filter(|other| other.job.0 == *name) {
            other.lost_id = other.job != record.job;
        }
    }

    pub fn job_named(&self, name: &Name) -> Option<&Job> {
        let latest = self
            .records
            .iter()
            .filter(|record| !record.lost_id)
            .map(|record| &record.job)
            .filter(|job| job.0 == *name)
            .max();
        self.stored(name).map(|record| &record.job).or(latest)
    }

    pub fn die(&mut self, name: &Name, fence: u64, now: u64) {
        let (record, next) = (self.edit(name), QUEUES.iter().find(|queue| queue.0 == name.0).unwrap().1);
        let letter = Record {
            name: (next, format!("{}#{fence}", name.1)),
            create: now,
            state: State::Ready,
            died_as: Some(name.clone()),
            first_died_as: record.died_as.clone(),
            ..record.clone()
        };
        (record.state, record.moved) = (State::Dead, !next.is_empty());
        self.records.extend((!next.is_empty()).then_some(letter));
    }

    /// Returns the record that will run, unless another has its id.
    pub fn retry(&mut self, record: &Record, to: &'static str, now: u64) -> Option<&mut Record> {
        if record.name.0 == to {
            self.edit(&record.name).state = State::Ready;
            return Some(self.edit(&record.name));
        }
        let died_as = record.first_died_as.clone().filter(|_| record.is_letter() && record.retry_in() == to);
        let create = if died_as.is_some() { now } else { record.create };
        let is_free = |name: &Name| self.stored(name).is_none_or(|stored| stored.moved);
        let is_awaited = self.dependents.iter().any(|each| matches!(each, Dependent::Waits(job) if *job == record.job));
        let former = record.died_as.iter().chain([&record.job.0]).find(|name| name.0 == to).cloned();
        let former = former.filter(|name| {
            died_as.is_none()
                && is_awaited
                && is_free(name)
                && self.job_named(name).is_none_or(|job| *job == record.job)
        });
        let name = Some(former.unwrap_or((to, record.name.1.clone()))).filter(is_free)?;
        let left = self.edit(&record.name);
        (left.moved, left.state) = (true, if record.state == State::Dead { State::Dead } else { State::Cancelled });
        self.remove(&name);
        let lost_id = self.stored(&record.name)?.lost_id;
        self.records.push(Record {
            name,
            lost_id,
            state: State::Ready,
            create,
            died_as,
            first_died_as: None,
            ..record.clone()
        });
        self.records.last_mut()
    }

    pub fn restore(&mut self, record: &Record, to: &'static str) {
        let name = (to, record.name.1.clone());
        let job = if name == record.name { record.job.clone() } else { (name.clone(), record.create) };
        let has_continued = self.current(&job).is_some_and(Record::can_run)
            || self.last(&job).is_some_and(|last| last.job_state() == State::Completed);
        if self.stored(&name).is_none() && !has_continued {
            self.removed.remove(&job);
            self.records.iter_mut().filter(|other| other.job == job).for_each(|other| other.lost_id = record.lost_id);
            self.records.push(Record { name, job, state: State::Ready, ..record.clone() });
        }
    }

    pub fn update_dependents(&mut self) {
        for at in 0..self.dependents.len() {
            let Dependent::Waits(job) = &self.dependents[at] else { continue };
            self.dependents[at] = match self.current(job) {
                Some(record) if record.can_run() => continue,
                Some(record) if record.job_state() == State::Completed => Dependent::Runs(record.name.0),
                _ => Dependent::Lost,
            };
        }
    }
}
