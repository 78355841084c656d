//! The limits of single kinds, as flags and in topology files.

use wharf_client::KindConcurrency;

/// Parses `KIND=N`. The limit is 0 for `KIND=none`.
pub fn kind_limit(text: &str) -> Result<(String, u32), &'static str> {
    let expected = "expected one KIND=N, such as export=2, or KIND=none; repeat the flag for more kinds";
    let (kind, limit) = text.split_once('=').ok_or(expected)?;
    let limit =
        if limit.trim().eq_ignore_ascii_case("none") { 0 } else { limit.trim().parse().map_err(|_| expected)? };
    Ok((kind.trim().to_owned(), limit))
}

/// Applies changes to the limits of kinds. A limit of 0 removes one.
pub fn kind_limits(
    current: Option<KindConcurrency>,
    changes: impl IntoIterator<Item = (String, u32)>,
) -> KindConcurrency {
    let mut kinds = current.unwrap_or_default();
    kinds.limits.extend(changes);
    kinds.limits.retain(|_, limit| *limit > 0);
    kinds
}
