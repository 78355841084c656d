//! TLS for the HTTP client, verified against the system's trust store.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, ServerName};
use tokio_rustls::rustls::{self, CertificateError, ClientConfig, RootCertStore};
use wharf_base::env::BoxStream;
use wharf_base::types::limits;
use wharf_machine::alerts::detail;

/// How long the loaded CA certificates are reused.
const RELOAD_INTERVAL: Duration = Duration::from_millis(limits::NOTIFY_CA_RELOAD_MS);

#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    #[error("`{0}` is not a valid TLS server name")]
    Name(String),
    #[error(
        "this system has no trusted CA certificates ({0}). Install the ca-certificates package, or set SSL_CERT_FILE \
         to a CA bundle"
    )]
    NoAuthorities(String),
    #[error(
        "the server's certificate is not trusted: its issuer is unknown. Add the CA to the system trust store, or \
         to the bundle that SSL_CERT_FILE names"
    )]
    Untrusted,
    #[error("{0}")]
    Failed(String),
}

/// The trusted CAs: those of the system, or of `SSL_CERT_FILE` and `SSL_CERT_DIR`. They are loaded on first use and reloaded
/// periodically, so that a new CA takes effect without a restart.
#[derive(Clone, Default)]
pub struct Trust {
    system: Arc<Mutex<Option<(Instant, TlsConnector)>>>,
    /// Replaces the system's CAs.
    private: Option<TlsConnector>,
}

impl Trust {
    /// Trusts only these PEM certificates.
    pub fn only(pem: &str) -> Result<Self, &'static str> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok));
        if roots.is_empty() {
            return Err("the CA bundle contains no valid PEM certificate");
        }
        Ok(Self::of(roots))
    }

    /// Trusts only these CAs.
    pub fn of(roots: RootCertStore) -> Self {
        Self { private: Some(connector_for(roots)), ..Self::default() }
    }

    /// Performs the TLS handshake, and verifies the certificate for this host name or IP address.
    pub async fn secure(&self, name: &str, stream: BoxStream) -> Result<BoxStream, Error> {
        handshake(&self.connector().await?, name, stream).await
    }

    async fn connector(&self) -> Result<TlsConnector, Error> {
        if let Some(connector) = &self.private {
            return Ok(connector.clone());
        }
        // Concurrent callers wait for the lock, and reuse the result.
        let mut cached = self.system.lock().await;
        if let Some((read, connector)) = &*cached
            && read.elapsed() < RELOAD_INTERVAL
        {
            return Ok(connector.clone());
        }
        let found = spawn_blocking(rustls_native_certs::load_native_certs).await;
        let found = found.map_err(|error| Error::Failed(error.to_string()))?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(found.certs);
        if roots.is_empty() {
            let why = found.errors.first().map_or_else(|| "none found".to_owned(), ToString::to_string);
            return Err(Error::NoAuthorities(why));
        }
        let connector = connector_for(roots);
        *cached = Some((Instant::now(), connector.clone()));
        Ok(connector)
    }
}

#[expect(deprecated, reason = "ring has no post-quantum algorithms yet, and the other provider needs cmake")]
fn connector_for(roots: RootCertStore) -> TlsConnector {
    let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    TlsConnector::from(Arc::new(config))
}

async fn handshake(connector: &TlsConnector, name: &str, stream: BoxStream) -> Result<BoxStream, Error> {
    let host = ServerName::try_from(name.to_owned()).map_err(|_| Error::Name(name.to_owned()))?;
    let stream = connector.connect(host, stream).await.map_err(|error| {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        match cause {
            // `BadSignature` means that a different CA with the same name signed it.
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => Error::Untrusted,
            // Truncate the message, which can quote the certificate.
            _ => Error::Failed(detail(&wharf_base::tls::explain(&error).unwrap_or_else(|| error.to_string()))),
        }
    })?;
    Ok(Box::pin(stream) as BoxStream)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertifiedKey, generate_simple_self_signed};
    use tokio_rustls::TlsAcceptor;
    use tokio_rustls::rustls::ServerConfig;

    use super::*;

    /// Connects to a server whose certificate is for `ops.example`, expecting this name.
    #[expect(deprecated, reason = "see above")]
    async fn call(name: &str, is_trusted: bool) -> Result<(), Error> {
        let certificate = || generate_simple_self_signed(["ops.example".to_owned()]).unwrap();
        let CertifiedKey { cert, signing_key } = certificate();
        let trusted = if is_trusted { cert.der().clone() } else { certificate().cert.der().clone() };
        let mut roots = RootCertStore::empty();
        roots.add(trusted).unwrap();
        let config = ServerConfig::builder()
            .with_no_client_auth()
            .with_single_cert(vec![cert.der().clone()], signing_key.into())
            .unwrap();
        let (client, server) = tokio::io::duplex(1 << 16);
        let serving = TlsAcceptor::from(Arc::new(config)).accept(server);
        let connector = connector_for(roots);
        let (result, _) = tokio::join!(handshake(&connector, name, Box::pin(client)), serving);
        result.map(drop)
    }

    #[tokio::test]
    async fn the_certificate_must_be_trusted_and_match_the_host() {
        call("ops.example", true).await.unwrap();
        let untrusted = call("ops.example", false).await;
        assert!(matches!(untrusted, Err(Error::Untrusted)), "{untrusted:?}");
        let message = call("other.example", true).await.unwrap_err().to_string();
        assert!(
            message.contains("not valid for name \"other.example\"") && message.contains("ops.example"),
            "{message}"
        );
        let nameless = call("-", true).await;
        assert!(matches!(nameless, Err(Error::Name(_))), "{nameless:?}");
    }
}
