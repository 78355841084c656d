//! TLS with webhooks. Whom a node trusts is its system's matter.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, CertificateError, ClientConfig, RootCertStore};
use wharf_base::env::BoxStream;
use wharf_base::types::limits;
use wharf_machine::alerts::detail;

const FRESH: Duration = Duration::from_millis(limits::NOTIFY_TRUST_MS);

/// Why there is no TLS.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("`{0}` is not a valid TLS server name")]
    Name(String),
    #[error(
        "this node has no trusted CA certificates ({0}). Install the ca-certificates package, or set SSL_CERT_FILE \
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

/// The authorities that this node trusts: those of its system, or of SSL_CERT_FILE and SSL_CERT_DIR. They are read when
/// they are needed, and anew after a while, so that a new one counts without a restart.
#[derive(Default)]
pub struct Trust(Mutex<Option<(Instant, TlsConnector)>>);

impl Trust {
    /// Speaks TLS over a connection to the host of this name or IP address, if it proves to be that.
    pub async fn secure(&self, name: &str, stream: BoxStream) -> Result<BoxStream, Error> {
        handshake(&self.connector().await?, name, stream).await
    }

    async fn connector(&self) -> Result<TlsConnector, Error> {
        // Whoever comes meanwhile waits, and takes what was read.
        let mut kept = self.0.lock().await;
        if let Some((read, connector)) = &*kept
            && read.elapsed() < FRESH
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
        let connector = trusting(roots);
        *kept = Some((Instant::now(), connector.clone()));
        Ok(connector)
    }
}

#[expect(deprecated, reason = "ring knows no post-quantum algorithms yet; the other provider wants cmake")]
fn trusting(roots: RootCertStore) -> TlsConnector {
    let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    TlsConnector::from(Arc::new(config))
}

async fn handshake(connector: &TlsConnector, name: &str, stream: BoxStream) -> Result<BoxStream, Error> {
    let host = ServerName::try_from(name.to_owned()).map_err(|_| Error::Name(name.to_owned()))?;
    let stream = connector.connect(host, stream).await.map_err(|error| {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>());
        match cause {
            // The second: another authority of the same name has signed it.
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => Error::Untrusted,
            // It may quote the certificate, which has no bound.
            _ => Error::Failed(detail(&error.to_string())),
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

    /// What comes of calling `ops.example` by this name.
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
        let (near, far) = tokio::io::duplex(1 << 16);
        let serving = TlsAcceptor::from(Arc::new(config)).accept(far);
        let connector = trusting(roots);
        let (answer, _) = tokio::join!(handshake(&connector, name, Box::pin(near)), serving);
        answer.map(drop)
    }

    #[tokio::test]
    async fn only_who_proves_to_be_the_host_is_spoken_to() {
        call("ops.example", true).await.unwrap();
        let untrusted = call("ops.example", false).await;
        assert!(matches!(untrusted, Err(Error::Untrusted)), "{untrusted:?}");
        let told = call("other.example", true).await.unwrap_err().to_string();
        assert!(told.contains("not valid for name \"other.example\"") && told.contains("ops.example"), "{told}");
        let nameless = call("-", true).await;
        assert!(matches!(nameless, Err(Error::Name(_))), "{nameless:?}");
    }
}
