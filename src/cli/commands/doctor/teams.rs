//! The checks of `wharf doctor` for a cluster that teams share. Each is left out if the caller may not read its facts.

use std::time::Duration;

use wharf_client::{CertificatePolicy, Client, ReferenceQuery};

use super::checks::{Finding, Level};
use crate::input::args::Target;
use crate::output::quoted;
use crate::tools::{batches, owners};

const MAX_SHOWN: usize = 10;

fn warning(check: &'static str, message: String, remedy: String) -> Finding {
    Finding { check, level: Level::Warning, message, remedy: Some(remedy) }
}

pub async fn all(client: &Client, target: &Target, addrs: &[String], within: Duration) -> Vec<Finding> {
    let (client, mut findings) = (client.with_timeout(within), Vec::new());
    for addr in addrs {
        let Ok(node) = target.at(std::slice::from_ref(addr)).builder().follow_leader(false).build() else { continue };
        findings
            .extend(node.with_timeout(within).certificate_policy().await.ok().and_then(|policy| certificates(&policy)));
    }
    findings.dedup_by(|one, other| one.message == other.message);
    let orphans = client.list_references(&ReferenceQuery { orphaned: true, ..Default::default() }).await;
    findings.extend(orphans.iter().flatten().take(MAX_SHOWN).map(|found| {
        warning(
            "owners",
            owners::describe(found),
            format!("delete it, or keep it with `wharf token adopt {}`", found.owner),
        )
    }));
    let all_batches = client.list_batches("").await.unwrap_or_default();
    let held_back = all_batches.iter().filter_map(batches::held_back).take(MAX_SHOWN);
    findings.extend(held_back.map(|(why, remedy)| warning("batches", why, remedy)));
    findings.extend(providers(&client).await.unwrap_or_default());
    for quota in client.list_quotas().await.unwrap_or_default() {
        if let Some(usage) = quota.usage.filter(|usage| !usage.exhausted.is_empty()) {
            let remedy = format!("{}; see `wharf quota show {}`", usage.remedy, quoted(&quota.pattern));
            findings.push(warning("quotas", usage.problem, remedy));
        }
    }
    findings
}

/// Finds providers that are down, and mappings to deleted principals.
async fn providers(client: &Client) -> Option<Vec<Finding>> {
    let providers = client.list_providers().await.ok().filter(|providers| !providers.is_empty())?;
    let principals = client.list_tokens().await.ok()?;
    let outages = providers.iter().filter(|provider| !provider.fetch_error.is_empty()).map(|provider| {
        warning(
            "providers",
            format!("identity provider {} is unavailable: {}", provider.name, provider.fetch_error),
            "make sure that every node can reach it; known keys keep working".to_owned(),
        )
    });
    let deleted = providers.iter().filter_map(|provider| {
        let mut names = provider.mappings.iter().map(|mapping| &mapping.principal);
        let missing = names.find(|name| principals.iter().all(|principal| principal.name != **name))?;
        Some(warning(
            "providers",
            format!("identity provider {} maps to the deleted principal {missing}", provider.name),
            "create the principal again, or remove the mapping with `wharf auth provider set`".to_owned(),
        ))
    });
    Some(outages.chain(deleted).collect())
}

fn certificates(policy: &CertificatePolicy) -> Option<Finding> {
    let names = format!("CN={}", policy.admins.join(" or CN="));
    (!policy.admins.is_empty()).then(|| Finding {
        check: "certificates",
        level: Level::Ok,
        message: format!("a client certificate with {names} is an administrator; see `tls.client_names`"),
        remedy: None,
    })
}
