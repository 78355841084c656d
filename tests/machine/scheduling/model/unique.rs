//! The model of unique keys and debouncing.

use wharf_base::types::State;
use wharf_machine::command::Flow;

use super::{Model, Package};

impl Package {
    pub(super) fn shares_key(&self, kind: &str, flow: &Flow) -> bool {
        let is_queue_wide = !self.flow.unique_per_kind && !flow.unique_per_kind;
        !flow.unique.is_empty() && self.flow.unique == flow.unique && (is_queue_wide || self.kind == kind)
    }
}

impl Model {
    pub(super) fn holders(&self, queue: &str, kind: &str, flow: &Flow) -> Vec<usize> {
        let holds = |package: &Package| {
            package.key.0 == queue && package.shares_key(kind, flow) && !package.state.is_finished()
        };
        (0..self.packages.len()).filter(|at| holds(&self.packages[*at])).collect()
    }

    /// The holders of a package's key that have the same setting.
    pub(super) fn replaceable(&self, package: &Package) -> Vec<usize> {
        let mut holders = self.holders(&package.key.0, &package.kind, &package.flow);
        holders.retain(|at| self.packages[*at].flow.unique_per_kind == package.flow.unique_per_kind);
        holders
    }

    pub(super) fn take_key(&mut self, package: &mut Package, parent: Option<usize>) {
        let mut holders = self.holders(&package.key.0, &package.kind, &package.flow);
        holders.retain(|at| Some(*at) != parent);
        if package.flow.debounce_ms == 0 {
            return assert_eq!(holders, [0; 0], "{:?} takes a held key", package.key);
        }
        let replaced = self.replaced.take().map(|at| &self.packages[at]);
        let alike: Vec<_> = self.replaceable(package).into_iter().filter(|at| Some(*at) != parent).collect();
        assert!(replaced.is_none_or(|replaced| replaced.shares_key(&package.kind, &package.flow)));
        let all_run = alike.iter().all(|at| self.packages[*at].state == State::Leased);
        assert!(alike.len() <= 1 && (replaced.is_some() || all_run), "{:?} replaces nothing", package.key);
        let deadline = replaced
            .filter(|replaced| replaced.fence == 0)
            .and_then(|replaced| replaced.deadline)
            .unwrap_or(self.now + package.flow.debounce_max_ms);
        (package.deadline, package.due) = (Some(deadline), deadline.min(self.now + package.flow.debounce_ms));
        let is_latest = |replaced: &Package| holders.iter().all(|at| self.packages[*at].order < replaced.order);
        if let Some(replaced) =
            replaced.filter(|replaced| is_latest(replaced) && package.awaits.is_empty() && !package.doomed)
        {
            package.order = replaced.order;
            self.seen.insert("replacement");
        }
        package.awaits.extend(holders.iter().map(|at| (*at, false)));
        self.seen.extend(holders.first().map(|_| "debounced behind a running package"));
    }
}
