//! Kubernetes `ServiceAccount` tokens as passwords. The user name is the one that Kubernetes uses,
//! `system:serviceaccount:NAMESPACE:NAME`, and the ACL file defines its permissions.
//!
//! Tokens are verified with the API server's public keys, without contacting the API server. The keys are in a file:
//!
//! ```json
//! {"issuer": "https://kubernetes.default.svc", "audience": "demo.shop.svc", "keys": [{"kty": "RSA", "kid": "…", "n": "…", "e": "AQAB"}]}
//! ```
//!
//! If the file also contains `"before": {"issuer": "…"}`, the API server used that issuer name until recently. Tokens with either
//! issuer are then accepted.
//!
//! A token's audience must be the file's `audience`, which is the address of this Annulus cluster (the *store*). Tokens whose audience
//! is the API server are rejected, because an application should send such tokens only to the API server.

use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::dangerous::insecure_decode;
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, JwkSet};
use jsonwebtoken::signature::{Error as SignatureError, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind, Validation, decode, decode_header};
use parking_lot::Mutex;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P384_SHA384_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents,
    UnparsedPublicKey,
};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

/// The prefix of the user names of service accounts.
pub(super) const PREFIX: &str = "system:serviceaccount:";
/// Tolerated clock skew between hosts, in seconds.
const CLOCK_TOLERANCE_SECONDS: u64 = 30;

/// Why a `ServiceAccount` token was rejected. The reason helps to diagnose an application's setup. It does not reveal which users
/// exist: `NoPermissions` is reported only for a valid token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The key file does not exist.
    #[error("the node has no keys to verify service account tokens yet")]
    NoKeys,
    /// The password is not a well-formed token.
    #[error("the password is not a service account token")]
    Unreadable,
    /// The token has the wrong signing key or issuer.
    #[error("the token was not issued by this Kubernetes cluster's API server")]
    Signature,
    /// The token is for the API server, or for another store.
    #[error(
        "the token is not for this cluster: its audience must be the cluster's address, such as demo.shop.svc"
    )]
    Audience,
    /// The token has expired, or is not valid yet.
    #[error("the token has expired, or is not valid yet")]
    Time,
    /// The token's service account differs from the user name.
    #[error("the token belongs to another service account")]
    Account,
    /// The token is valid, but the account has no permissions.
    #[error("the service account has no permissions: add a line for it to the users Secret")]
    NoPermissions,
}

/// The only claim that this module reads: `sub`, the account name. `jsonwebtoken` checks the other claims.
#[derive(Deserialize)]
struct Claims {
    sub: String,
}

/// The contents of the key file.
#[derive(Debug, Deserialize)]
struct Keys {
    issuer: String,
    audience: String,
    #[serde(flatten)]
    set: JwkSet,
    before: Option<Issuer>,
}

/// The previous issuer of tokens.
#[derive(Debug, Deserialize)]
struct Issuer {
    issuer: String,
}

/// The current public keys.
#[derive(Debug)]
pub(super) struct TokenKeys {
    path: PathBuf,
    /// The file's modification time when it was last read, and the last keys that were read successfully.
    loaded: Mutex<(Option<SystemTime>, Option<Arc<Keys>>)>,
}

/// Returns the account name in a token, without verifying the token.
#[must_use]
pub fn service_account_name(token: &[u8]) -> Option<String> {
    insecure_decode::<Claims>(token).ok().map(|token| token.claims.sub)
}

impl TokenKeys {
    /// Uses the keys in a file, which need not exist yet.
    pub(super) fn new(path: PathBuf) -> Self {
        // This fails harmlessly if a provider is already installed.
        let _ = CRYPTO_PROVIDER.install_default();
        Self { path, loaded: Mutex::default() }
    }

    /// Checks that the token is valid and belongs to the account with this name.
    pub(super) fn check(&self, name: &[u8], token: &[u8]) -> Result<(), TokenError> {
        let keys = self.keys().ok_or(TokenError::NoKeys)?;
        let account = keys.service_account_name(token)?;
        if account.as_bytes() == name { Ok(()) } else { Err(TokenError::Account) }
    }

    /// Returns the keys, and reloads the file if it has changed. If the file has become unreadable, the previously loaded keys
    /// stay in effect.
    fn keys(&self) -> Option<Arc<Keys>> {
        let modified_at = std::fs::metadata(&self.path).and_then(|metadata| metadata.modified()).ok();
        let mut loaded = self.loaded.lock();
        if modified_at.is_some() && loaded.0 != modified_at {
            loaded.0 = modified_at;
            match read(&self.path) {
                Ok(keys) => loaded.1 = Some(Arc::new(keys)),
                Err(error) => {
                    tracing::error!(%error, "cannot read the token verification keys; keeping the previous keys")
                }
            }
        }
        loaded.1.clone()
    }
}

fn read(path: &Path) -> std::io::Result<Keys> {
    let keys: Keys = serde_json::from_slice(&std::fs::read(path)?)?;
    for key in keys.set.keys.iter().filter(|key| algorithm(key).is_none()) {
        let id = key.common.key_id.as_deref().unwrap_or_default();
        tracing::warn!(
            id,
            "service account tokens signed with this API server key will be rejected: only RSA, P-256 and P-384 are supported"
        );
    }
    Ok(keys)
}

/// Returns the algorithm that Kubernetes uses with a key. It is derived from the key type, never from the token.
fn algorithm(key: &Jwk) -> Option<Algorithm> {
    match &key.algorithm {
        AlgorithmParameters::RSA(_) => Some(Algorithm::RS256),
        AlgorithmParameters::EllipticCurve(parameters) => match parameters.curve {
            EllipticCurve::P256 => Some(Algorithm::ES256),
            EllipticCurve::P384 => Some(Algorithm::ES384),
            _ => None,
        },
        _ => None,
    }
}

impl Keys {
    /// Verifies a token, and returns its account name.
    fn service_account_name(&self, token: &[u8]) -> Result<String, TokenError> {
        let header = decode_header(token).map_err(|_| TokenError::Unreadable)?;
        let key = header.kid.and_then(|id| self.set.find(&id)).ok_or(TokenError::Signature)?;
        let mut validation = Validation::new(algorithm(key).ok_or(TokenError::Signature)?);
        let key = DecodingKey::from_jwk(key).map_err(|_| TokenError::Signature)?;
        let issuers: Vec<&String> =
            [&self.issuer].into_iter().chain(self.before.as_ref().map(|before| &before.issuer)).collect();
        validation.set_issuer(&issuers);
        validation.set_audience(&[&self.audience]);
        validation.set_required_spec_claims(&["exp", "iss", "aud", "sub"]);
        validation.validate_nbf = true;
        validation.leeway = CLOCK_TOLERANCE_SECONDS;
        let decoded = decode::<Claims>(token, &key, &validation);
        decoded.map(|token| token.claims.sub).map_err(|error| match error.kind() {
            ErrorKind::ExpiredSignature | ErrorKind::ImmatureSignature => TokenError::Time,
            ErrorKind::InvalidAudience => TokenError::Audience,
            ErrorKind::MissingRequiredClaim(claim) if claim == "aud" => TokenError::Audience,
            ErrorKind::InvalidSignature | ErrorKind::InvalidAlgorithm | ErrorKind::InvalidIssuer => {
                TokenError::Signature
            }
            _ => TokenError::Unreadable,
        })
    }
}

/// Makes `jsonwebtoken` verify signatures with the `ring` crate, the crypto library that is used throughout Annulus.
static CRYPTO_PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| Ok(Box::new(SignatureVerifier(*algorithm, key.clone()))),
    key_utils: KeyUtils::new_unimplemented(),
};

struct SignatureVerifier(Algorithm, DecodingKey);

impl JwtVerifier for SignatureVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for SignatureVerifier {
    fn verify(&self, message: &[u8], signature: &Vec<u8>) -> Result<(), SignatureError> {
        let verified = match (self.0, self.1.kind()) {
            (Algorithm::RS256, DecodingKeyKind::RsaModulusExponent { n, e }) => {
                RsaPublicKeyComponents { n, e }.verify(&RSA_PKCS1_2048_8192_SHA256, message, signature)
            }
            (Algorithm::ES256, DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(message, signature)
            }
            (Algorithm::ES384, DecodingKeyKind::SecretOrDer(point)) => {
                UnparsedPublicKey::new(&ECDSA_P384_SHA384_FIXED, point).verify(message, signature)
            }
            _ => return Err(SignatureError::new()),
        };
        verified.map_err(|_| SignatureError::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::Value;

    /// A key file (`keys`), and named tokens like those that API servers issue. The valid tokens expire in 2100. The private keys
    /// that signed the tokens were deleted.
    const TOKENS: &str = include_str!("tokens.json");

    #[test]
    fn only_valid_kubernetes_tokens_are_accepted() {
        let tokens: Value = serde_json::from_str(TOKENS).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, tokens["keys"].to_string()).unwrap();
        let keys = TokenKeys::new(file.path().to_owned());
        let name = b"system:serviceaccount:search:web";
        let check = |token: &str| keys.check(name, tokens[token].as_str().unwrap().as_bytes());
        assert_eq!(check("rs256"), Ok(()));
        assert_eq!(check("es256"), Ok(()));
        assert_eq!(check("es384"), Ok(()));
        assert!(check("es512").is_err(), "the algorithm is not supported");
        assert_eq!(check("of_the_issuer_before"), Ok(()));
        assert_eq!(check("for_the_api_server"), Err(TokenError::Audience));
        assert_eq!(check("without_audience"), Err(TokenError::Audience));
        assert_eq!(check("expired"), Err(TokenError::Time));
        assert_eq!(check("of_another_issuer"), Err(TokenError::Signature));
        assert_eq!(check("by_another_kind_of_key"), Err(TokenError::Signature));
        let good = tokens["rs256"].as_str().unwrap();
        assert_eq!(service_account_name(good.as_bytes()).unwrap().as_bytes(), name);
        assert_eq!(keys.check(b"system:serviceaccount:search:other", good.as_bytes()), Err(TokenError::Account));
        // The third case truncates the signature. The fourth changes one character of the claims.
        for corrupt in ["", "a.b.c", &good[..good.len() - 4], &good.replace(".eyJhdWQ", ".eyJhdXQ")] {
            assert!(keys.check(name, corrupt.as_bytes()).is_err(), "{corrupt}");
        }
        let without_file = TokenKeys::new(file.path().with_extension("later"));
        assert_eq!(without_file.check(name, good.as_bytes()), Err(TokenError::NoKeys));
    }
}
