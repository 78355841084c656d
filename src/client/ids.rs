//! Generates package and session ids: version 7 UUIDs from the injected clock and random source.

use uuid::fmt::Hyphenated;
use wharf_base::env::Env;

/// Length of a generated id.
pub(super) const BYTES: usize = Hyphenated::LENGTH;

/// Generates an id. Ids sort by creation time, to within a few milliseconds.
pub(super) fn mint(env: &Env) -> String {
    mint_in(&mut [0; BYTES], env).to_owned()
}

/// Like [`mint`], but writes into `buffer` instead of allocating.
pub(super) fn mint_in<'a>(buffer: &'a mut [u8; BYTES], env: &Env) -> &'a str {
    let mut random = [0; 10];
    random[..8].copy_from_slice(&env.random.next().to_le_bytes());
    random[8..].copy_from_slice(&env.random.next().to_le_bytes()[..2]);
    let id = uuid::Builder::from_unix_timestamp_millis(env.clock.roughly().0, &random).into_uuid();
    id.hyphenated().encode_lower(buffer)
}
