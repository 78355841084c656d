//! Generates package and session ids: version 7 UUIDs from the injected clock and random source.

use wharf_base::env::Env;

/// Generates an id. Ids sort by creation time, to within a few milliseconds.
pub(super) fn mint(env: &Env) -> String {
    let mut random = [0; 10];
    random[..8].copy_from_slice(&env.random.next().to_le_bytes());
    random[8..].copy_from_slice(&env.random.next().to_le_bytes()[..2]);
    let id = uuid::Builder::from_unix_timestamp_millis(env.clock.roughly().0, &random).into_uuid();
    id.hyphenated().to_string()
}
