//! Classifies free disk space. A reserve is kept for completions, ticks and snapshots. Submits stop when it is in use, and a
//! leader steps down when it is used up.

use wharf_base::types::limits;

use super::disk::Space;

/// The disk's status. Peers exchange the numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u32)]
pub enum Room {
    #[default]
    Ok = 0,
    /// The reserve is in use: no submits.
    Reserve = 1,
    /// The reserve is gone: no leading.
    Full = 2,
}

impl Room {
    /// An unknown number counts as full.
    pub fn of(number: u32) -> Self {
        match number {
            0 => Room::Ok,
            1 => Room::Reserve,
            _ => Room::Full,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Room::Ok => "OK",
            Room::Reserve => "RESERVE",
            Room::Full => "FULL",
        }
    }

    /// The status that follows `self`. Improving takes a little more free space than the threshold, so that it does not flap.
    /// `log_full`: the log is already waiting for space.
    pub fn next(self, space: Space, snapshot_bytes: u64, log_full: bool) -> Self {
        let status = |free: u64| match free {
            _ if log_full => Room::Full,
            free if free < limits::SEGMENT_BYTES => Room::Full,
            free if free < reserve_bytes(snapshot_bytes) => Room::Reserve,
            _ => Room::Ok,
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
        let mut room = Room::Ok;
        let story = [
            (reserve, Room::Ok),
            (reserve - 1, Room::Reserve),
            (reserve, Room::Reserve),
            (segment - 1, Room::Full),
            (segment, Room::Full),
            (2 * segment, Room::Reserve),
            (reserve + limits::FIRST_SEGMENT_BYTES, Room::Ok),
        ];
        for (free, wanted) in story {
            room = room.next(space(free), 0, false);
            assert_eq!(room, wanted, "{free} bytes free");
        }
        assert_eq!(room.next(space(1 << 40), 0, true), Room::Full, "the log knows better");
        assert_eq!(room.next(space(3 << 30), 2 << 30, false), Room::Reserve, "two snapshots are set aside");
    }
}
