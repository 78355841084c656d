//! A job's identity: where and when it was submitted. Its dead letters and redriven copies have it in their run id.

use wharf_base::types::{Wall, limits};

use crate::model::package::Package;
use crate::model::truncate;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity<'a> {
    pub queue: &'a str,
    pub id: &'a str,
    pub create: Wall,
}

impl Package {
    /// The identity that a copy has inherited.
    #[inline(always)]
    pub(crate) fn original(&self) -> Option<Identity<'_>> {
        parse(&self.run()?.id, &self.body.id().text())
    }
}

/// In `QUEUE/ID@TIME`, both names can contain a slash. The id of a copy begins like the original's, which tells them apart.
fn parse<'a>(run_id: &'a str, copy_id: &str) -> Option<Identity<'a>> {
    let (name, time) = run_id.rsplit_once('@')?;
    let mut splits = name.match_indices('/').take(2).map(|(at, _)| (&name[..at], &name[at + 1..]));
    let (queue, id) = splits.find(|(_, id)| copy_id.starts_with(truncate(id, limits::MAX_ID_BYTES / 2)))?;
    Some(Identity { queue, id, create: Wall(time.parse().ok()?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_can_contain_the_separators() {
        for (queue, id) in [("a", "b"), ("a", "b/c"), ("a/b", "c"), ("a/b", "b"), ("a", "b/b"), ("a/b", "c/d@1#2")] {
            let run_id = format!("{queue}/{id}@5");
            assert_eq!(parse(&run_id, &format!("{id}#7#9")), Some(Identity { queue, id, create: Wall(5) }));
        }
    }
}
