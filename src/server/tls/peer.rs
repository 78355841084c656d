//! Decides whether a certificate on the peer port is a node's.
//!
//! Being signed by the CA is not enough, because the CA also signs clients' certificates, and a company's CA those of
//! unrelated servers. The certificate must be valid as a server's, and must name a node.

use std::sync::Arc;

use parking_lot::RwLock;
use tokio_rustls::rustls::client::danger::HandshakeSignatureValid;
use tokio_rustls::rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use tokio_rustls::rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use tokio_rustls::rustls::server::ParsedCertificate;
use tokio_rustls::rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use tokio_rustls::rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

use super::certificates::inspect;

/// The hosts of the current members. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Members(Arc<RwLock<Vec<String>>>);

impl Members {
    pub fn set(&self, hosts: Vec<String>) {
        *self.0.write() = hosts;
    }
}

/// Accepts only node certificates as client certificates on the peer port.
#[derive(Debug)]
pub struct Verifier {
    pub roots: Arc<RootCertStore>,
    pub algorithms: WebPkiSupportedAlgorithms,
    /// `tls.peer_names`. If there are any, only they count.
    pub names: Vec<String>,
    /// The hosts in this node's configuration.
    pub configured: Vec<String>,
    pub members: Members,
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(certificate)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        let names_any = |hosts: &[String]| {
            let mut names = hosts.iter().filter_map(|host| ServerName::try_from(host.as_str()).ok());
            names.any(|name| verify_server_name(&parsed, &name).is_ok())
        };
        let is_node = match &self.names[..] {
            [] => {
                let is_marked = inspect(certificate).is_some_and(|info| info.is_node);
                is_marked || names_any(&self.configured) || names_any(&self.members.0.read())
            }
            names => names_any(names),
        };
        is_node.then(ClientCertVerified::assertion).ok_or(CertificateError::ApplicationVerificationFailure.into())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
