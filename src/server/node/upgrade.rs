//! Keeps an upgrade from taking an irreversible step by surprise.
//!
//! Data that is older than the oldest served machine version must be raised before it is served, and the release that wrote it
//! cannot open it afterwards. A node does that only with `upgrade.old_data`. Otherwise it stops before it joins the cluster, and the
//! previous binary still runs on its data.

use wharf_machine::version::{OLD_DATA, OLDEST_SERVED};

/// Fails if the recovered state has a machine version that may not be raised.
pub(super) fn check(found: u32, upgrades_old_data: bool) -> Result<(), String> {
    if upgrades_old_data || !OLD_DATA.contains(&found) {
        return Ok(());
    }
    Err(format!(
        "the data is at machine version {found}, and this release serves only {OLDEST_SERVED} or later, so the node has not \
         started. Either upgrade the cluster to 0.6.0 and finalize it there, or stop all members and start each with \
         `--upgrade-old-data`, after which the earlier release cannot open the data"
    ))
}

#[cfg(test)]
mod tests {
    use wharf_machine::version::CURRENT;

    use super::*;

    #[test]
    fn only_old_data_needs_the_flag() {
        for version in OLD_DATA {
            assert!(check(version, false).is_err_and(|refusal| refusal.contains("`--upgrade-old-data`")));
            assert_eq!(check(version, true), Ok(()));
        }
        // A new cluster is at version 1.
        for version in [1, OLDEST_SERVED, CURRENT] {
            assert_eq!(check(version, false), Ok(()));
        }
    }
}
