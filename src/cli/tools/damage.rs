//! Finds the damaged payloads in a stopped node's data, for `wharf verify` and `wharf cluster recover`.

use bytesize::ByteSize;
use wharf_server::backup::seed::{Damage, Survivor};

use crate::output;

/// How many damaged files and packages are shown, except in JSON.
pub const MAX_LINES: usize = 20;

pub fn read_payloads(survivor: &Survivor) -> Damage {
    let bar = output::bar(Some(survivor.state.stored_payload_bytes()), "verifying payloads (bytes)");
    let damage = survivor.verify(|bytes| bar.inc(bytes));
    bar.finish_and_clear();
    damage
}

/// "3 packages (1.5 MiB)", or None if no payload is damaged.
pub fn lost_payloads(damage: &Damage) -> Option<String> {
    let (count, bytes) = (damage.packages.len(), damage.packages.iter().map(|body| body.payload_len() as u64).sum());
    (count > 0).then(|| format!("{count} package{} ({})", if count == 1 { "" } else { "s" }, ByteSize(bytes)))
}
