//! Which addresses a webhook may be sent to. The check is on the resolved address, and that very address is then used, so
//! DNS cannot redirect a call.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;

/// The rule for one call.
#[derive(Clone, Default)]
pub struct Targets {
    /// `webhooks.allow`. If it is not empty, it alone decides.
    pub allow: Vec<IpNet>,
    pub deny_link_local: bool,
}

impl Targets {
    pub fn is_restricted(&self) -> bool {
        self.deny_link_local || !self.allow.is_empty()
    }

    pub fn permits(&self, ip: IpAddr) -> bool {
        let ip = embedded_v4(ip).map_or(ip, IpAddr::V4);
        let listed = self.allow.iter().filter(|net| net.contains(&ip));
        match (self.allow.is_empty(), self.deny_link_local && is_link_local(ip)) {
            (true, denied) => !denied,
            // A wide network such as 0.0.0.0/0 does not opt in to link-local addresses.
            (false, true) => listed.into_iter().any(|net| is_link_local(net.network())),
            (false, false) => listed.count() > 0,
        }
    }
}

/// The IPv4 address in an IPv4-mapped or NAT64 address.
fn embedded_v4(ip: IpAddr) -> Option<Ipv4Addr> {
    let IpAddr::V6(ip) = ip else { return None };
    let is_nat64 = ip.segments()[..6] == [0x64, 0xff9b, 0, 0, 0, 0];
    ip.to_ipv4_mapped().or(is_nat64.then(|| Ipv4Addr::from_bits(ip.to_bits() as u32)))
}

/// Includes the cloud metadata addresses outside the link-local ranges.
fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip == Ipv4Addr::new(100, 100, 100, 200),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip == Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_local_targets_need_an_explicit_entry() {
        let permits = |allow: &[&str], deny_link_local, ip: &str| {
            let allow: Vec<IpNet> = allow.iter().map(|net| net.parse().unwrap()).collect();
            Targets { allow, deny_link_local }.permits(ip.parse().unwrap())
        };
        for ip in ["169.254.1.1", "::ffff:169.254.1.1", "64:ff9b::a9fe:101", "fe80::1", "fd00:ec2::254"] {
            assert!(
                permits(&[], false, ip) && !permits(&[], true, ip) && !permits(&["0.0.0.0/0", "::/0"], true, ip),
                "{ip}"
            );
        }
        assert!(permits(&["169.254.1.0/24"], true, "169.254.1.1"));
        assert!(permits(&[], true, "192.0.2.1") && permits(&["10.0.0.0/8"], true, "::ffff:10.1.2.3"));
        assert!(!permits(&["10.0.0.0/8"], false, "127.0.0.1"));
    }
}
