//! What nodes and clients share about TLS and tokens: reading their files, and explaining failed handshakes.

use std::fs::File;
use std::io::{self, Read};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::{AlertDescription, CertificateError, Error, RootCertStore};

use crate::env::Random;
use crate::types::limits;

/// The organizational unit that marks a certificate as a node's.
pub const NODE_UNIT: &str = "wharf-node";
/// The start of the common name of a CA that `wharf tls` has created.
pub const CA_NAME: &str = "Wharf CA";
const KEY_TYPES: &str = "RSA (2048 to 4096 bits), P-256, P-384 or Ed25519";
/// The files in a directory of certificates: the CA, the certificate and its key.
pub const FILES: [&str; 3] = ["ca.crt", "tls.crt", "tls.key"];

#[allow(deprecated, reason = "ring has no post-quantum algorithms; the other provider needs cmake")]
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let (mut bytes, most) = (Vec::new(), limits::MAX_SECRET_FILE_BYTES);
    let read = File::open(path).and_then(|file| file.take(most + 1).read_to_end(&mut bytes));
    match read.map_err(|error| format!("cannot read {}: {error}", path.display()))? as u64 {
        len if len > most => Err(format!("{} is larger than {most} bytes", path.display())),
        _ => Ok(bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec()),
    }
}

/// A sentence to append to an error if a file is not text, which an editor does not show.
fn encoding_problem(bytes: &[u8]) -> String {
    let offset = str::from_utf8(bytes).map_or_else(|error| Some(error.valid_up_to()), |text| text.find('\0'));
    offset.map(|offset| format!(". It is not UTF-8 text at byte {}", offset + 1)).unwrap_or_default()
}

/// Reads one or more PEM certificates.
pub fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let bytes = read(path)?;
    match CertificateDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>() {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!(
            "{} contains no PEM certificate (`-----BEGIN CERTIFICATE-----`){}",
            path.display(),
            encoding_problem(&bytes)
        )),
        // The parser's errors can quote the file, which may hold a key too.
        Err(_) => Err(format!("{} is not valid PEM; it may be truncated", path.display())),
    }
}

/// Reads a PEM private key in PKCS#1, PKCS#8 or SEC1 form.
pub fn key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let (bytes, path) = (read(path)?, path.display());
    if String::from_utf8_lossy(&bytes).contains("ENCRYPTED") {
        return Err(format!("{path} is encrypted; remove the passphrase with `openssl pkey -in KEY -out NEW`"));
    }
    PrivateKeyDer::from_pem_slice(&bytes).map_err(|_| format!("{path} contains no valid PEM private key"))
}

/// Reads a bundle of trusted CA certificates.
pub fn roots(path: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates(path)?);
    if roots.is_empty() { Err(format!("{} contains no usable CA certificate", path.display())) } else { Ok(roots) }
}

/// Explains why a certificate and a key cannot be used together.
pub fn unusable(cert: &Path, key: &Path, error: &Error) -> String {
    match error {
        Error::InconsistentKeys(_) => format!("{} is not the key of {}", key.display(), cert.display()),
        Error::InvalidCertificate(error @ CertificateError::UnknownIssuer) => {
            format!("{} {}; append any intermediate certificates to it", cert.display(), fault(error))
        }
        Error::InvalidCertificate(error) => format!("{} {}", cert.display(), fault(error)),
        _ => format!("{} has an unsupported key type; use {KEY_TYPES}", key.display()),
    }
}

/// The host of `host:port`, without the brackets of an IPv6 address.
pub fn host(addr: &str) -> &str {
    addr.rsplit_once(':').map_or(addr, |(host, _)| host).trim_start_matches('[').trim_end_matches(']')
}

/// The name that the certificate at `host:port` must have.
pub fn server_name(addr: &str) -> io::Result<ServerName<'static>> {
    let invalid = |_| io::Error::new(io::ErrorKind::InvalidInput, format!("`{addr}` is not a valid TLS server name"));
    ServerName::try_from(host(addr).to_owned()).map_err(invalid)
}

/// Whether traffic to `host:port` certainly stays on this machine.
pub fn is_loopback(addr: &str) -> bool {
    host(addr).eq_ignore_ascii_case("localhost") || host(addr).parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// What is wrong with a certificate, to follow a name for it.
pub fn fault(error: &CertificateError) -> String {
    use CertificateError::*;
    match error {
        UnknownIssuer | BadSignature => "is not signed by a trusted CA (unknown CA)".to_owned(),
        Expired | ExpiredContext { .. } => "has expired".to_owned(),
        NotValidYet | NotValidYetContext { .. } => "is not valid yet; check the clocks".to_owned(),
        NotValidForName | NotValidForNameContext { .. } => format!("has the wrong name: {:.400}", error.to_string()),
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "is not valid for this purpose (extended key usage)".to_owned()
        }
        ApplicationVerificationFailure => "is not a node certificate; see `tls.peer_names`".to_owned(),
        other => match format!("{other:?}") {
            text if text.contains("CaUsedAsEndEntity") => "is a CA certificate; issue one from it instead".to_owned(),
            text if text.contains("UnsupportedCertVersion") => {
                "is X.509 version 1; reissue it with extensions".to_owned()
            }
            text if text.contains("Unsupported") && text.contains("Signature") => format!(
                "or its CA has an unsupported key type or signature algorithm; use {KEY_TYPES}, with SHA-256 or SHA-384"
            ),
            text => format!("is invalid: {text:.400}"),
        },
    }
}

/// Explains a failed handshake. Returns `None` if the error is not from TLS.
pub fn explain(error: &io::Error) -> Option<String> {
    use AlertDescription::*;
    Some(match error.get_ref()?.downcast_ref::<Error>()? {
        Error::InvalidCertificate(error) => format!("its certificate {}", fault(error)),
        Error::InvalidMessage(_) => "it answered in plaintext, so it does not use TLS".to_owned(),
        Error::PeerIncompatible(_) | Error::AlertReceived(HandshakeFailure) => {
            format!("there is no TLS version, cipher or key type in common; use TLS 1.2 or 1.3, and {KEY_TYPES}")
        }
        Error::NoCertificatesPresented => "it presented no certificate".to_owned(),
        Error::AlertReceived(UnknownCA | DecryptError) => "it does not trust the CA of our certificate".to_owned(),
        Error::AlertReceived(CertificateExpired) => "it rejected our certificate as expired".to_owned(),
        _ if needs_node_certificate(error) => {
            "it requires another kind of certificate; a peer port accepts only node certificates".to_owned()
        }
        error => format!("{:.400}", error.to_string()),
    })
}

/// Whether the other side ended the handshake as a peer port does for a client.
pub fn needs_node_certificate(error: &io::Error) -> bool {
    use AlertDescription::*;
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(Error::AlertReceived(CertificateRequired | AccessDenied | UnsupportedCertificate)))
}

/// A new token of 256 random bits.
pub fn new_token(random: &dyn Random) -> String {
    (0..4).fold("wharf_".to_owned(), |token, _| token + &format!("{:016x}", random.next()))
}

/// Checks that a token can be sent in a header. The error never quotes it.
pub fn check_token(token: &str) -> Result<(), String> {
    let is_jwt = token.split('.').count() == 3;
    let most = if is_jwt { limits::MAX_JWT_BYTES } else { *limits::TOKEN_BYTES.end() };
    let least = *limits::TOKEN_BYTES.start();
    match (least..=most).contains(&token.len()) && token.bytes().all(|byte| byte.is_ascii_graphic()) {
        true => Ok(()),
        false => Err(format!("a token is one line of {least} to {most} printable ASCII characters without spaces")),
    }
}

/// Reads a token, ignoring whitespace around it.
pub fn token_file(path: &Path) -> Result<String, String> {
    let bytes = read(path)?;
    let token = String::from_utf8_lossy(&bytes).trim().to_owned();
    check_token(&token)
        .map_err(|why| format!("{} contains no token: {why}{}", path.display(), encoding_problem(&bytes)))?;
    Ok(token)
}
