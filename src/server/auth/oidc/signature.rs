//! Reads JSON Web Key Sets, and verifies signatures with `jsonwebtoken` on `ring`. Only asymmetric algorithms exist here.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation};
use ring::signature::{self as algorithms, RsaPublicKeyComponents, UnparsedPublicKey, VerificationAlgorithm};
use serde::de::IgnoredAny;
use serde_json::{Map, Value};
use wharf_base::proto::internal::SigningKey;
use wharf_base::types::limits::MAX_PROVIDER_KEYS;

/// What is stored of a key. This leaves out private parameters and certificate chains.
const PUBLIC_PARAMETERS: [&str; 8] = ["kid", "kty", "alg", "crv", "n", "e", "x", "y"];
const RSA_MODULUS_BYTES: std::ops::RangeInclusive<usize> = 256..=1024;

type Jwk = Map<String, Value>;

/// Returns the usable signing keys of a key set, sorted. It fails if there are none.
pub fn parse_keys(document: &[u8]) -> Result<Vec<SigningKey>, String> {
    let set: Value = serde_json::from_slice(document).map_err(|error| format!("the key set is not JSON: {error}"))?;
    let mut keys: Vec<_> = set["keys"].as_array().into_iter().flatten().filter_map(signing_key).collect();
    keys.sort_by(|one, other| (&one.id, &one.jwk).cmp(&(&other.id, &other.jwk)));
    match keys.len() {
        0 => Err("the key set has no RSA (2048 to 8192 bits), P-256, P-384 or Ed25519 signing key".to_owned()),
        1..=MAX_PROVIDER_KEYS => Ok(keys),
        count => Err(format!("the key set has {count} signing keys, and the limit is {MAX_PROVIDER_KEYS}")),
    }
}

fn signing_key(published: &Value) -> Option<SigningKey> {
    let is_for_signatures = published["use"].as_str().is_none_or(|usage| usage == "sig")
        && published["key_ops"].as_array().is_none_or(|operations| operations.contains(&"verify".into()));
    let parameter = |name: &str| Some((name.to_owned(), Value::from(published[name].as_str()?)));
    let jwk: Jwk = PUBLIC_PARAMETERS.into_iter().filter_map(parameter).collect();
    let id = published["kid"].as_str().unwrap_or_default().to_owned();
    (is_for_signatures && decode(&jwk).is_some()).then(|| SigningKey { id, jwk: Value::Object(jwk).to_string() })
}

/// A key, and the algorithms that it may be used with.
fn decode(jwk: &Jwk) -> Option<(DecodingKey, Vec<Algorithm>)> {
    let text = |name: &str| jwk.get(name).and_then(Value::as_str);
    let point = || DecodingKey::from_ec_components(text("x")?, text("y")?).ok();
    let (key, mut allowed) = match (text("kty")?, text("crv")) {
        ("RSA", _) => {
            let key = DecodingKey::from_rsa_components(text("n")?, text("e")?).ok()?;
            rsa_components(&key).filter(|key| RSA_MODULUS_BYTES.contains(&key.n.len()))?;
            (key, Algorithm::RS256.family().algorithms().to_vec())
        }
        ("EC", Some("P-256")) => (point()?, vec![Algorithm::ES256]),
        ("EC", Some("P-384")) => (point()?, vec![Algorithm::ES384]),
        ("OKP", Some("Ed25519")) => (DecodingKey::from_ed_components(text("x")?).ok()?, vec![Algorithm::EdDSA]),
        _ => return None,
    };
    allowed.retain(|algorithm| text("alg").is_none_or(|only| only.parse::<Algorithm>().ok() == Some(*algorithm)));
    (!allowed.is_empty()).then_some((key, allowed))
}

fn rsa_components(key: &DecodingKey) -> Option<RsaPublicKeyComponents<&[u8]>> {
    let DecodingKeyKind::RsaModulusExponent { n, e } = key.kind() else { return None };
    // Some issuers publish a sign byte, which ring rejects.
    Some(RsaPublicKeyComponents { n: n.strip_prefix(&[0]).unwrap_or(n), e })
}

/// Whether this key has signed the token. The claims are not checked.
pub(super) fn is_signed_by(token: &[u8], key: &SigningKey) -> bool {
    // This fails if a backend is installed already.
    let _ = RING.install_default();
    let Some((key, algorithms)) = serde_json::from_str(&key.jwk).ok().and_then(|jwk| decode(&jwk)) else {
        return false;
    };
    let signature_only = Validation { algorithms, validate_exp: false, validate_aud: false, ..Validation::default() };
    jsonwebtoken::decode::<IgnoredAny>(token, &key, &signature_only).is_ok()
}

static RING: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(RingVerifier { algorithm: *algorithm, key: key.clone() })),
    key_utils: KeyUtils::new_unimplemented(),
};

struct RingVerifier {
    algorithm: Algorithm,
    key: DecodingKey,
}

impl JwtVerifier for RingVerifier {
    fn algorithm(&self) -> Algorithm {
        self.algorithm
    }
}

impl Verifier<Vec<u8>> for RingVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), Error> {
        let rsa = |parameters| rsa_components(&self.key)?.verify(parameters, message, signature).ok();
        let curve = |algorithm: &'static dyn VerificationAlgorithm| {
            UnparsedPublicKey::new(algorithm, self.key.try_get_as_bytes().ok()?).verify(message, signature).ok()
        };
        let verified = match self.algorithm {
            Algorithm::RS256 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&algorithms::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&algorithms::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&algorithms::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&algorithms::RSA_PSS_2048_8192_SHA512),
            Algorithm::ES256 => curve(&algorithms::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => curve(&algorithms::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => curve(&algorithms::ED25519),
            _ => None,
        };
        verified.ok_or_else(Error::new)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Public keys, and a token for each algorithm, signed with Node.js.
    fn vectors() -> Value {
        serde_json::from_str(include_str!("vectors.json")).unwrap()
    }

    fn parse(keys: Vec<Value>) -> Result<Vec<SigningKey>, String> {
        parse_keys(json!({ "keys": keys }).to_string().as_bytes())
    }

    #[test]
    fn every_algorithm_verifies_only_with_its_key() {
        let vectors = vectors();
        let keys = parse_keys(vectors.to_string().as_bytes()).unwrap();
        let tokens = vectors["tokens"].as_object().unwrap();
        assert_eq!((keys.len(), tokens.len()), (4, 9));
        let mut restricted = vectors["keys"][0].clone();
        restricted["alg"] = "PS256".into();
        let restricted = parse(vec![restricted]).unwrap().remove(0);
        for (algorithm, token) in tokens {
            let token = token.as_str().unwrap();
            let key_id = jsonwebtoken::decode_header(token).unwrap().kid.unwrap();
            // The claims `{"exp":1}` become `{"exp":2}`.
            let altered = token.replace(".eyJleHAiOjF9.", ".eyJleHAiOjJ9.");
            for key in &keys {
                assert_eq!(is_signed_by(token.as_bytes(), key), key.id == key_id, "{algorithm} with {}", key.id);
                assert!(!is_signed_by(altered.as_bytes(), key), "{algorithm}");
            }
            assert_eq!(is_signed_by(token.as_bytes(), &restricted), algorithm == "PS256");
        }
    }

    #[test]
    fn only_the_public_parts_of_usable_keys_are_kept() {
        let rsa = vectors()["keys"][0].clone();
        let with = |name: &str, value: Value| {
            let mut key = rsa.clone();
            key[name] = value;
            key
        };
        let mut keys = vec![
            json!(7),
            json!({"kty": "oct", "k": "c2VjcmV0"}),
            with("use", json!("enc")),
            with("key_ops", json!(["encrypt"])),
            with("alg", json!("HS256")),
            with("n", json!("AQAB")),
        ];
        assert!(parse(keys.clone()).unwrap_err().contains("has no RSA"));
        keys.push(with("d", json!("private")));
        assert_eq!(parse(keys).unwrap(), parse(vec![rsa.clone()]).unwrap());
        assert!(parse(vec![rsa; MAX_PROVIDER_KEYS + 1]).unwrap_err().contains("the limit is"));
    }
}
