//! A certificate authority in a directory, and the certificates that it issues.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use wharf_base::env::Env;
use wharf_base::tls::{self, FILES, NODE_UNIT};
use wharf_base::types::NodeId;

use crate::exit::{Exit, Failure};

const CA_KEY: &str = "ca.key";
const YEAR: Duration = Duration::from_secs(365 * 86_400);
/// Certificates are valid from this long ago, because clocks differ.
const BACKDATED: Duration = Duration::from_secs(300);
/// Every node's certificate is also valid for these, so that commands on its own host can connect.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

pub struct Authority {
    dir: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// The file that clients trust.
    pub fn certificate(dir: &Path) -> PathBuf {
        dir.join(FILES[0])
    }

    /// Whether the directory has a CA, or part of one.
    pub fn exists(dir: &Path) -> bool {
        Self::certificate(dir).exists() || dir.join(CA_KEY).exists()
    }

    /// Creates a CA that is valid for ten years, or for `at_least`. Fails if the directory has one.
    pub fn create(dir: &Path, at_least: Duration) -> anyhow::Result<Self> {
        if Self::exists(dir) {
            let failure = Failure::new(Exit::Failed, format!("{} already contains a CA", dir.display()));
            return Err(failure.next("add or renew a certificate with `wharf tls issue`, or use another --dir").into());
        }
        // A unique name lets verifiers tell the CAs in a bundle apart.
        let name = format!("{} {:08x}", wharf_base::tls::CA_NAME, Env::real().random.next() as u32);
        let mut params = params(&name, &[], at_least.max(10 * YEAR))?;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = KeyPair::generate()?;
        write(&dir.join(CA_KEY), &key.serialize_pem(), Access::Owner)?;
        write(&Self::certificate(dir), &params.self_signed(&key)?.pem(), Access::Everyone)?;
        Self::open(dir)
    }

    /// Opens an existing CA. Its `ca.crt` can be a bundle that also holds other CAs.
    pub fn open(dir: &Path) -> anyhow::Result<Self> {
        if !Self::exists(dir) {
            let failure = Failure::new(Exit::Failed, format!("{} contains no CA", dir.display()));
            return Err(failure.next("pass the --dir that `wharf tls init` created").into());
        }
        let (cert_file, key_file) = (Self::certificate(dir), dir.join(CA_KEY));
        let key = KeyPair::try_from(&tls::key(&key_file).map_err(anyhow::Error::msg)?);
        let key = key.with_context(|| format!("{} is not a supported PKCS#8 key", key_file.display()))?;
        let (bundle, public) = (tls::certificates(&cert_file).map_err(anyhow::Error::msg)?, key.public_key_raw());
        let own = bundle.iter().find(|der| der.windows(public.len()).any(|bytes| bytes == public));
        let own = own.with_context(|| format!("{} is not the key of {}", key_file.display(), cert_file.display()))?;
        Ok(Self { dir: dir.to_owned(), issuer: Issuer::from_ca_cert_der(own, key)? })
    }

    /// Issues or replaces a node's certificate, and returns its directory.
    pub fn node(&self, node: NodeId, hosts: &[String], valid: Duration) -> anyhow::Result<PathBuf> {
        let loopback = LOOPBACK.into_iter().map(str::to_owned).filter(|name| !hosts.contains(name));
        let names: Vec<String> = hosts.iter().cloned().chain(loopback).collect();
        // The spaces keep it from naming a principal.
        let mut params = params(&format!("Wharf node {node}"), &names, valid)?;
        params.distinguished_name.push(DnType::OrganizationalUnitName, NODE_UNIT);
        params.extended_key_usages = vec![ServerAuth, ClientAuth];
        self.issue(&format!("node-{node}"), params)
    }

    /// Issues or replaces the certificate of a principal, and returns its directory.
    pub fn client(&self, name: &str, valid: Duration) -> anyhow::Result<PathBuf> {
        let mut params = params(name, &[], valid)?;
        params.extended_key_usages = vec![ClientAuth];
        self.issue(&format!("client-{name}"), params)
    }

    fn issue(&self, name: &str, mut params: CertificateParams) -> anyhow::Result<PathBuf> {
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let (dir, secret) = (self.dir.join(name), KeyPair::generate()?);
        let [ca, cert, key] = FILES.map(|file| dir.join(file));
        write(&ca, &std::fs::read_to_string(Self::certificate(&self.dir))?, Access::Everyone)?;
        write(&cert, &params.signed_by(&secret, &self.issuer)?.pem(), Access::Everyone)?;
        write(&key, &secret.serialize_pem(), Access::Owner)?;
        Ok(dir)
    }
}

fn params(common_name: &str, hosts: &[String], valid: Duration) -> anyhow::Result<CertificateParams> {
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let now = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_millis(Env::real().clock.wall().0);
    (params.not_before, params.not_after) = (now - BACKDATED, now + valid);
    Ok(params)
}

/// Who can read a file.
#[derive(Clone, Copy)]
pub enum Access {
    Owner = 0o600,
    Everyone = 0o644,
}

/// Replaces a file atomically, because running nodes and clients may be reading it.
pub fn write(path: &Path, text: &str, access: Access) -> anyhow::Result<()> {
    let replace = || {
        let dir = path.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(dir)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().set_permissions(std::fs::Permissions::from_mode(access as u32))?;
        file.as_file().sync_all()?;
        file.persist(path).map(drop).map_err(std::io::Error::from)
    };
    replace().with_context(|| format!("cannot write {}", path.display()))
}
