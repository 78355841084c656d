//! The names of the files that `wharf persist` writes. They sort in the order of creation.

use std::fmt;

use wharf_base::types::Wall;

/// `wharf-20261201T031500.123Z-000001.jsonl`, with `.zst` if compressed, and `.part` while it is written.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The creation time, or that of the previous file if the wall clock went backwards.
    stamp: String,
    /// One more than the previous file's number.
    number: u64,
    pub zstd: bool,
    pub part: bool,
}

impl Name {
    /// The name of a file that follows `last`.
    pub fn after(last: Option<&Self>, now: Wall, zstd: bool) -> Self {
        let at = jiff::Timestamp::from_millisecond(i64::try_from(now.0).unwrap_or(i64::MAX)).unwrap_or_default();
        let stamp = at.strftime("%Y%m%dT%H%M%S%.3fZ").to_string();
        let (stamp, number) = match last {
            Some(last) => (stamp.max(last.stamp.clone()), last.number + 1),
            None => (stamp, 1),
        };
        Self { stamp, number, zstd, part: true }
    }

    /// Returns `None` for a name that the persister did not generate.
    pub fn parse(text: &str) -> Option<Self> {
        let rest = text.strip_prefix("wharf-")?;
        let (rest, part) = rest.strip_suffix(".part").map_or((rest, false), |rest| (rest, true));
        let (rest, zstd) = rest.strip_suffix(".zst").map_or((rest, false), |rest| (rest, true));
        let (stamp, number) = rest.strip_suffix(".jsonl")?.rsplit_once('-')?;
        let name = Self { stamp: stamp.to_owned(), number: number.parse().ok()?, zstd, part };
        (name.to_string() == text).then_some(name)
    }

    /// The name of the file once it is closed.
    pub fn closed(&self) -> Self {
        Self { part: false, ..self.clone() }
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "wharf-{}-{:06}.jsonl", self.stamp, self.number)?;
        f.write_str(if self.zstd { ".zst" } else { "" })?;
        f.write_str(if self.part { ".part" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stay_ordered_when_the_clock_goes_backwards() {
        let now = Wall(1_796_094_900_123);
        let first = Name::after(None, now, false);
        assert_eq!(first.to_string(), "wharf-20261201T031500.123Z-000001.jsonl.part");
        let second = Name::after(Some(&first), Wall(now.0 - 5_000), true);
        assert_eq!(second.closed().to_string(), "wharf-20261201T031500.123Z-000002.jsonl.zst");
        assert!(first.to_string() < second.to_string() && first < second);
    }

    #[test]
    fn names_round_trip() {
        for (zstd, part) in [(false, false), (true, false), (false, true), (true, true)] {
            let name = Name { part, ..Name::after(None, Wall(0), zstd) };
            assert_eq!(Name::parse(&name.to_string()), Some(name));
        }
        for other in ["wharf.toml", "wharf-x.jsonl", "wharf-a-1.jsonl", "notes-a-000001.jsonl", ".part"] {
            assert_eq!(Name::parse(other), None, "{other}");
        }
    }
}
