//! Keeps an upgrade from taking an irreversible step, or locking clients out, by surprise.
//!
//! Data that is older than the oldest served machine version must be raised before it is served, and the release that wrote it
//! cannot open it afterwards. A node does that only with `upgrade.old_data`.
//!
//! Since machine version 10, a node trusts neither anonymous callers on the network nor every certificate of an external CA. If a
//! node that has served with the earlier rules would now refuse such callers, it does not start until its operator has chosen. It
//! stops before it joins the cluster, so the upgrade cannot be finalized, and the previous binary still runs on its data.

use wharf_base::types::permission::ANONYMOUS;
use wharf_machine::{Machine, version};

use crate::auth::LocalTokens;
use crate::config::Config;

/// What the node's configuration leaves open.
pub(super) struct Choices {
    upgrades_old_data: bool,
    /// A listener that serves other hosts, without `insecure`.
    exposed: Option<String>,
    tokens: LocalTokens,
    /// Clients can have certificates from an external CA, and `tls.client_names` is empty.
    has_unlisted_certificates: bool,
}

impl Choices {
    pub fn of(config: &Config, tokens: LocalTokens, has_external_ca: bool) -> Self {
        Self {
            upgrades_old_data: config.upgrade.old_data,
            exposed: config.exposed_listener().filter(|_| !config.insecure).map(str::to_owned),
            tokens,
            has_unlisted_certificates: has_external_ca && config.tls.client_names.is_empty(),
        }
    }

    /// Fails with the choices that the operator must make for this recovered state.
    pub fn check(&self, machine: &Machine) -> Result<(), String> {
        // A new cluster is at version 1.
        if !(2..version::SAFE_DEFAULTS).contains(&machine.version()) {
            return Ok(());
        }
        if version::OLD_DATA.contains(&machine.version()) && !self.upgrades_old_data {
            let (found, needed) = (machine.version(), version::OLDEST_SERVED);
            return Err(format!(
                "the data is at machine version {found}, and this release serves only {needed} or later, so the node has not \
                 started. Either upgrade the cluster to 0.5.0 and finalize it there, or stop all members and start each with \
                 `--upgrade-old-data`, after which the earlier release cannot open the data"
            ));
        }
        let access = machine.access();
        let has_anonymous = access.principals.get(ANONYMOUS).is_some_and(|anonymous| !anonymous.allow.is_empty());
        let mut open = Vec::new();
        if let Some(addr) = self.exposed.as_ref().filter(|_| !self.tokens.is_enforced(access) && !has_anonymous) {
            // The file has no effect once authentication has been enabled or disabled.
            let or_file =
                if access.enabled.is_none() { " Setting `auth.admin_token_file` also enables it." } else { "" };
            open.push(format!(
                "Authentication is disabled, and callers on {addr} now need a token or a certificate. To keep serving everyone, \
                 set `insecure = true`. Otherwise start this node with the previous release again, give the clients tokens, and run \
                 `wharf auth enable`, or `wharf auth anonymous` for clients without one.{or_file}"
            ));
        }
        if self.has_unlisted_certificates {
            open.push(format!(
                "A client certificate from a CA that `wharf tls` did not create now names a principal only if `tls.client_names` \
                 allows that. Set it to the principals that use certificates, to [\"{ANONYMOUS}\"] if none does, or to [\"*\"] \
                 to keep accepting every name."
            ));
        }
        match open.is_empty() {
            true => Ok(()),
            false => {
                Err(format!("this upgrade could lock clients out, so the node has not started. {}", open.join(" ")))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use wharf_machine::Meta;
    use wharf_machine::command::{Batch, Command, Op, RaiseVersion};

    use super::*;

    fn refusal(version: u32, has_external_ca: bool, change: impl FnOnce(&mut Config, &mut LocalTokens)) -> String {
        let (mut machine, mut config, mut tokens) = (Machine::new(), Config::default(), LocalTokens::default());
        let commands = vec![Command { op: Some(Op::RaiseVersion(RaiseVersion { version })) }];
        machine.apply(Meta { index: 1, term: 1 }, &Batch { commands, ..Batch::default() }).expect("applied");
        config.listen.client = "0.0.0.0:7411".to_owned();
        change(&mut config, &mut tokens);
        Choices::of(&config, tokens, has_external_ca).check(&machine).err().unwrap_or_default()
    }

    #[test]
    fn old_data_needs_the_flag() {
        let local = |config: &mut Config| config.listen.client = "127.0.0.1:7411".to_owned();
        for version in version::OLD_DATA {
            assert!(refusal(version, false, |config, _| local(config)).contains("`--upgrade-old-data`"));
            let with_flag = |config: &mut Config, _: &mut LocalTokens| {
                local(config);
                config.upgrade.old_data = true;
            };
            assert_eq!(refusal(version, false, with_flag), "");
        }
    }

    #[test]
    fn only_an_upgraded_node_with_an_open_choice_refuses_to_start() {
        assert!(refusal(9, false, |_, _| {}).contains("`insecure = true`"));
        assert!(refusal(9, true, |config, _| config.insecure = true).contains("`tls.client_names`"));
        for started in [
            refusal(1, true, |_, _| {}),
            refusal(10, true, |_, _| {}),
            refusal(9, false, |_, tokens| tokens.admin = Some([0; 32])),
            refusal(9, false, |config, _| config.listen.client = "127.0.0.1:7411".to_owned()),
            refusal(9, true, |config, _| (config.insecure, config.tls.client_names) = (true, vec!["*".to_owned()])),
        ] {
            assert_eq!(started, "");
        }
    }
}
