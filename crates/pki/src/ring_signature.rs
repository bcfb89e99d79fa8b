//! Signatures of ring documents: Ed25519 over the exact bytes that nodes store and forward.
//!
//! A *ring document* lists a cluster's members and the partitions that they store. The operator signs it, and nodes verify it with
//! the public keys in their `ring.pub` file. (The `ring` crate imported below is an unrelated cryptography library.)

use crate::PkiError;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use rcgen::{KeyPair, PKCS_ED25519, SigningKey};
use ring::signature::{ED25519, UnparsedPublicKey};

/// Length of a public key.
const PUBLIC_KEY_BYTES: usize = 32;

/// Signs ring documents. Only the operator has the private key.
pub struct RingSigner(KeyPair);

impl RingSigner {
    /// Creates a signer with a new key.
    ///
    /// # Errors
    /// Fails with [`PkiError::Issue`] (cannot issue credentials) if the random number generator fails.
    pub fn create() -> Result<Self, PkiError> {
        Ok(Self(KeyPair::generate_for(&PKCS_ED25519)?))
    }

    /// Loads a signer from the output of [`RingSigner::key`].
    ///
    /// # Errors
    /// Fails with [`PkiError::Issue`] if the key cannot be parsed.
    pub fn load(key: &str) -> Result<Self, PkiError> {
        Ok(Self(KeyPair::from_pem_and_sign_algo(key, &PKCS_ED25519)?))
    }

    /// Returns the private key in PEM format.
    #[must_use]
    pub fn key(&self) -> String {
        self.0.serialize_pem()
    }

    /// Returns the public key as a line of `ring.pub`, without the newline.
    #[must_use]
    pub fn public_key(&self) -> String {
        BASE64_STANDARD.encode(self.0.public_key_raw())
    }

    /// Signs a document. The signature is deterministic.
    ///
    /// # Errors
    /// Never fails with an Ed25519 key.
    pub fn sign(&self, document: &[u8]) -> Result<Vec<u8>, PkiError> {
        Ok(self.0.sign(document)?)
    }
}

/// The public keys that are trusted to sign ring documents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RingKeys(Vec<Vec<u8>>);

impl RingKeys {
    /// Parses Base64-encoded public keys, one per line.
    ///
    /// # Errors
    /// Fails with [`PkiError::Unreadable`] if there are no keys, or a line is not a valid key.
    pub fn parse(text: &str) -> Result<Self, PkiError> {
        let unreadable = |why: &str| PkiError::Unreadable { file: "ring.pub", why: why.to_owned() };
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let keys = lines.map(|line| {
            let key = BASE64_STANDARD.decode(line).map_err(|error| unreadable(&error.to_string()))?;
            if key.len() == PUBLIC_KEY_BYTES { Ok(key) } else { Err(unreadable("a line is not an Ed25519 key")) }
        });
        let keys: Vec<Vec<u8>> = keys.collect::<Result<_, _>>()?;
        if keys.is_empty() { Err(unreadable("it contains no key")) } else { Ok(Self(keys)) }
    }

    /// Returns whether the signature of the document is valid for any of the keys.
    #[must_use]
    pub fn verify(&self, document: &[u8], signature: &[u8]) -> bool {
        self.0.iter().any(|key| UnparsedPublicKey::new(&ED25519, key).verify(document, signature).is_ok())
    }
}
