//! Classifies free disk space. A reserve is kept for completions, ticks and snapshots. Submits stop when it is in use, and a
//! leader steps down when it is used up.

use wharf_base::types::limits;

use super::disk::Space;

/// The disk's status. Peers exchange the numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum SpaceStatus {
    #[default]
    Ok = 0,
    /// The reserve is in use, so submits are refused.
    Reserve = 1,
    /// The reserve is used up, so the node cannot be the leader.
    Full = 2,
}

impl SpaceStatus {
    /// An unknown number counts as full.
    pub fn of(number: u32) -> Self {
        match number {
            0 => SpaceStatus::Ok,
            1 => SpaceStatus::Reserve,
            _ => SpaceStatus::Full,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            SpaceStatus::Ok => "OK",
            SpaceStatus::Reserve => "RESERVE",
            SpaceStatus::Full => "FULL",
        }
    }

    /// The status that follows `self`. Improving takes a little more free space than the threshold, so that it does not flap.
    /// `log_full`: the log is already waiting for space.
    pub fn next(self, space: Space, snapshot_bytes: u64, log_full: bool) -> Self {
        let status = |free: u64| match free {
            _ if log_full => SpaceStatus::Full,
            free if free < limits::SEGMENT_BYTES => SpaceStatus::Full,
            free if free < reserve_bytes(snapshot_bytes) => SpaceStatus::Reserve,
            _ => SpaceStatus::Ok,
        };
        let now = status(space.free_bytes);
        match now < self {
            true => status(space.free_bytes.saturating_sub(limits::FIRST_SEGMENT_BYTES)).min(self),
            false => now,
        }
    }
}

/// The reserve: two snapshots of this size, and at least `DISK_RESERVE_BYTES`.
pub fn reserve_bytes(snapshot_bytes: u64) -> u64 {
    limits::DISK_RESERVE_BYTES.max(snapshot_bytes.saturating_mul(2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submits_stop_before_the_node_does_and_both_recover() {
        let space = |free_bytes| Space { free_bytes, total_bytes: 1 << 40 };
        let (segment, reserve) = (limits::SEGMENT_BYTES, limits::DISK_RESERVE_BYTES);
        let mut status = SpaceStatus::Ok;
        let steps = [
            (reserve, SpaceStatus::Ok),
            (reserve - 1, SpaceStatus::Reserve),
            (reserve, SpaceStatus::Reserve),
            (segment - 1, SpaceStatus::Full),
            (segment, SpaceStatus::Full),
            (2 * segment, SpaceStatus::Reserve),
            (reserve + limits::FIRST_SEGMENT_BYTES, SpaceStatus::Ok),
        ];
        for (free, wanted) in steps {
            status = status.next(space(free), 0, false);
            assert_eq!(status, wanted, "{free} bytes free");
        }
        assert_eq!(status.next(space(1 << 40), 0, true), SpaceStatus::Full, "a full log overrides the free space");
        assert_eq!(status.next(space(3 << 30), 2 << 30, false), SpaceStatus::Reserve, "two snapshots are set aside");
    }
}
