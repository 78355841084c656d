//! Ids that the SDK mints: UUIDs of version 7, from the injected clock and random source.

use uuid::fmt::Hyphenated;
use wharf_base::env::Env;

/// Bytes of an id's text.
pub(super) const BYTES: usize = Hyphenated::LENGTH;

/// A new id. Sorts by the time it was made, to some milliseconds.
pub(super) fn mint(env: &Env) -> String {
    mint_in(&mut [0; BYTES], env).to_owned()
}

/// The same, with its text in `place`.
pub(super) fn mint_in<'a>(place: &'a mut [u8; BYTES], env: &Env) -> &'a str {
    let mut random = [0; 10];
    random[..8].copy_from_slice(&env.random.next().to_le_bytes());
    random[8..].copy_from_slice(&env.random.next().to_le_bytes()[..2]);
    let id = uuid::Builder::from_unix_timestamp_millis(env.clock.roughly().0, &random).into_uuid();
    id.hyphenated().encode_lower(place)
}
