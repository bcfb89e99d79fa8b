//! Public-key encryption of backup files, so that the process that writes a backup cannot read it. The files are in the
//! [age](https://age-encryption.org/v1) format, with X25519 keys. The primitives come from libraries, and this module only
//! combines them as the format specifies.

use crate::Error;
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bech32::{Bech32, Hrp};
use bytes::{Buf, Bytes, BytesMut};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::error::Unspecified;
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, BufRead, Read};
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

/// Environment variables with the public key that encrypts backups, and the private key that restores them.
const RECIPIENT: &str = "ANNULUS_BACKUP_RECIPIENT";
const IDENTITY: &str = "ANNULUS_BACKUP_IDENTITY";

const VERSION: &str = "age-encryption.org/v1";
const KIND: &str = "X25519";
/// Size of a plaintext chunk, and of the authentication tag that is appended to it.
const CHUNK_BYTES: usize = 64 << 10;
const TAG_BYTES: usize = 16;
/// Maximum size of the header.
const HEADER_BYTES_MAX: u64 = 64 << 10;
const NONCE_BYTES: usize = 16;

/// A public key, such as `age1…`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Recipient([u8; 32]);

/// A private key, such as `AGE-SECRET-KEY-1…`.
#[derive(Clone)]
pub struct Identity([u8; 32]);

impl Recipient {
    /// Reads the public key from the environment, if it is set.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if it is not an X25519 public key.
    pub fn of(environment: &BTreeMap<String, String>) -> Result<Option<Self>, Error> {
        Ok(key(environment, RECIPIENT, "age")?.map(Self))
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = Hrp::parse("age").map_err(|_| fmt::Error)?;
        f.write_str(&bech32::encode::<Bech32>(prefix, &self.0).map_err(|_| fmt::Error)?)
    }
}

impl Identity {
    /// Reads the private key from the environment, if it is set.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if it is not an X25519 private key.
    pub fn of(environment: &BTreeMap<String, String>) -> Result<Option<Self>, Error> {
        Ok(key(environment, IDENTITY, "age-secret-key-")?.map(Self))
    }

    /// Returns the corresponding public key.
    #[must_use]
    pub fn recipient(&self) -> Recipient {
        Recipient(x25519(self.0, X25519_BASEPOINT_BYTES))
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Identity of {}", self.recipient())
    }
}

/// Parses the key in an environment variable, which may contain the whole output of `age-keygen`, including comments.
fn key(environment: &BTreeMap<String, String>, variable: &str, prefix: &str) -> Result<Option<[u8; 32]>, Error> {
    let Some(text) = environment.get(variable) else { return Ok(None) };
    let mut keys = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let (found, others) = (keys.next().unwrap_or_default(), keys.count());
    let decoded = bech32::decode(found).ok().filter(|(found, _)| found.as_str().eq_ignore_ascii_case(prefix));
    match decoded.and_then(|(_, key)| key.try_into().ok()) {
        Some(key) if others == 0 => Ok(Some(key)),
        Some(_) => Err(Error::Invalid(format!("{variable} has {} keys; it has to be one", others + 1))),
        // The value may be a secret, so the error must not include it.
        None => Err(Error::Invalid(format!(
            "{variable} has to be a key of the kind X25519, as age-keygen makes it ({}1…); it is {}",
            if variable == IDENTITY { "AGE-SECRET-KEY-" } else { prefix },
            kind(found)
        ))),
    }
}

/// Describes the kind of an unusable key, for an error message.
fn kind(text: &str) -> &'static str {
    let text = text.to_ascii_lowercase();
    let begins = |beginnings: &[&str]| beginnings.iter().any(|beginning| text.starts_with(beginning));
    if begins(&["age1pq1", "age-secret-key-pq-1"]) {
        "a post-quantum key"
    } else if begins(&["age-secret-key-1"]) {
        "a secret key, or a part of one"
    } else if begins(&["ssh-", "-----begin"]) {
        "a key of SSH"
    } else if begins(&["age-plugin-"]) || text.strip_prefix("age1").is_some_and(|rest| rest.contains('1')) {
        "a key of a plugin"
    } else if begins(&["age1"]) {
        "a public key, or a part of one"
    } else {
        "none"
    }
}

fn derive(secret: &[u8], salt: &[u8], purpose: &str) -> Result<[u8; 32], Unspecified> {
    let mut key = [0; 32];
    let purpose = [purpose.as_bytes()];
    Salt::new(HKDF_SHA256, salt).extract(secret).expand(&purpose, HKDF_SHA256)?.fill(&mut key)?;
    Ok(key)
}

fn random<const BYTES: usize>() -> Result<[u8; BYTES], Unspecified> {
    let mut bytes = [0; BYTES];
    SystemRandom::new().fill(&mut bytes)?;
    Ok(bytes)
}

fn cipher(key: &[u8]) -> Result<LessSafeKey, Unspecified> {
    Ok(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, key)?))
}

/// Derives the cipher that wraps the file key. The writer and the reader can each compute `shared` from their own secret.
fn wrapping(shared: [u8; 32], share: &[u8; 32], recipient: &Recipient) -> Result<LessSafeKey, Unspecified> {
    let salt = [share.as_slice(), recipient.0.as_slice()].concat();
    cipher(&derive(&shared, &salt, &format!("{VERSION}/{KIND}"))?)
}

/// The payload's cipher state. Each nonce contains the chunk's number and a flag that marks the last chunk.
struct Chunks {
    key: LessSafeKey,
    next: u64,
}

impl Chunks {
    fn new(file_key: &[u8], nonce: &[u8]) -> Result<Self, Unspecified> {
        Ok(Self { key: cipher(&derive(file_key, nonce, "payload")?)?, next: 0 })
    }

    fn nonce(&mut self, is_last: bool) -> Nonce {
        let mut nonce = [0; 12];
        nonce[3..11].copy_from_slice(&self.next.to_be_bytes());
        nonce[11] = is_last.into();
        self.next += 1;
        Nonce::assume_unique_for_key(nonce)
    }
}

/// Encrypts a file.
pub(crate) struct Encrypter {
    chunks: Chunks,
    /// Buffered plaintext. A chunk is sealed only when more data or the end arrives, which shows whether it is the last one.
    held: BytesMut,
}

impl Encrypter {
    /// Starts a file. Returns the encrypter and the file's header.
    pub(crate) fn begin(recipient: &Recipient) -> Result<(Self, Bytes), Error> {
        Self::try_begin(recipient).map_err(|_| Error::Invalid(format!("nothing can be encrypted for {recipient}")))
    }

    fn try_begin(recipient: &Recipient) -> Result<(Self, Bytes), Unspecified> {
        let (file_key, secret, nonce) = (random::<16>()?, random::<32>()?, random::<NONCE_BYTES>()?);
        let share = x25519(secret, X25519_BASEPOINT_BYTES);
        let mut wrapped = file_key.to_vec();
        let key = wrapping(x25519(secret, recipient.0), &share, recipient)?;
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key([0; 12]), Aad::empty(), &mut wrapped)?;
        let (share, wrapped) = (STANDARD_NO_PAD.encode(share), STANDARD_NO_PAD.encode(wrapped));
        let header = format!("{VERSION}\n-> {KIND} {share}\n{wrapped}\n---");
        let sign = hmac::Key::new(hmac::HMAC_SHA256, &derive(&file_key, &[], "header")?);
        let signature = STANDARD_NO_PAD.encode(hmac::sign(&sign, header.as_bytes()));
        let first = [format!("{header} {signature}\n").as_bytes(), &nonce].concat();
        Ok((Self { chunks: Chunks::new(&file_key, &nonce)?, held: BytesMut::new() }, first.into()))
    }

    /// Adds plaintext, and returns the ciphertext that is ready to be written.
    pub(crate) fn add(&mut self, bytes: &[u8]) -> Result<Bytes, Error> {
        self.held.extend_from_slice(bytes);
        let mut written = BytesMut::with_capacity(self.held.len() + self.held.len() / 1000);
        while self.held.len() > CHUNK_BYTES {
            let chunk = self.held.split_to(CHUNK_BYTES);
            written.unsplit(self.seal(chunk, false)?);
        }
        Ok(written.freeze())
    }

    /// Finishes the file, and returns its last chunk.
    pub(crate) fn end(mut self) -> Result<Bytes, Error> {
        let last = std::mem::take(&mut self.held);
        Ok(self.seal(last, true)?.freeze())
    }

    fn seal(&mut self, mut chunk: BytesMut, is_last: bool) -> Result<BytesMut, Error> {
        let nonce = self.chunks.nonce(is_last);
        let sealed = self.chunks.key.seal_in_place_append_tag(nonce, Aad::empty(), &mut chunk);
        sealed.map_err(|_| Error::Invalid(String::from("a file cannot be encrypted")))?;
        Ok(chunk)
    }
}

/// Decrypts a file, if it is encrypted.
pub(crate) struct Decrypted<R> {
    from: R,
    /// `None` if the file is not encrypted.
    chunks: Option<Chunks>,
    chunk: Bytes,
    is_at_end: bool,
}

fn invalid(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

impl<R: BufRead> Decrypted<R> {
    /// Reads the header, if the file is encrypted.
    pub(crate) fn open(mut from: R, identity: Option<&Identity>) -> io::Result<Self> {
        let is_encrypted = from.fill_buf()?.first() == VERSION.as_bytes().first();
        let chunks = match (is_encrypted, identity) {
            (false, _) => None,
            (true, None) => return Err(invalid("it is encrypted")),
            (true, Some(identity)) => Some(read_header(&mut from, identity)?),
        };
        Ok(Self { from, chunks, chunk: Bytes::new(), is_at_end: false })
    }

    /// Returns the underlying reader.
    pub(crate) fn into_inner(self) -> R {
        self.from
    }
}

/// Reads and verifies the header, whose lines must all end in a newline. Returns the cipher state for the payload.
fn read_header(from: &mut impl BufRead, identity: &Identity) -> io::Result<Chunks> {
    let (mut header, mut file_key) = (Vec::new(), None);
    let mut lines = from.by_ref().take(HEADER_BYTES_MAX);
    let mut next_line = || {
        let mut line = String::new();
        lines.read_line(&mut line)?;
        if line.ends_with('\n') { Ok(line) } else { Err(invalid("its beginning is damaged")) }
    };
    let first = next_line()?;
    if first.trim_end() != VERSION {
        return Err(invalid("it is encrypted in a way that this version does not know"));
    }
    header.extend_from_slice(first.as_bytes());
    let signature = loop {
        let line = next_line()?;
        if let Some(signature) = line.strip_prefix("--- ") {
            header.extend_from_slice(b"---");
            break signature.trim_end().to_owned();
        }
        header.extend_from_slice(line.as_bytes());
        // The body of an X25519 stanza is always one line. Only stanzas for other key types have more.
        if let Some(share) = line.strip_prefix("-> X25519 ") {
            let wrapped = next_line()?;
            header.extend_from_slice(wrapped.as_bytes());
            file_key = file_key.or_else(|| unwrap_key(identity, share.trim_end(), wrapped.trim_end()));
        }
    };
    let file_key = file_key.ok_or_else(|| invalid("it is encrypted for another key"))?;
    let mut nonce = [0; NONCE_BYTES];
    from.read_exact(&mut nonce)?;
    let opened = derive(&file_key, &[], "header").and_then(|sign| {
        let signature = STANDARD_NO_PAD.decode(signature).map_err(|_| Unspecified)?;
        hmac::verify(&hmac::Key::new(hmac::HMAC_SHA256, &sign), &header, &signature)?;
        Chunks::new(&file_key, &nonce)
    });
    opened.map_err(|Unspecified| invalid("its beginning is damaged"))
}

fn unwrap_key(identity: &Identity, share: &str, wrapped: &str) -> Option<Vec<u8>> {
    let share: [u8; 32] = STANDARD_NO_PAD.decode(share).ok()?.try_into().ok()?;
    let mut wrapped = STANDARD_NO_PAD.decode(wrapped).ok()?;
    let key = wrapping(x25519(identity.0, share), &share, &identity.recipient()).ok()?;
    let nonce = Nonce::assume_unique_for_key([0; 12]);
    key.open_in_place(nonce, Aad::empty(), &mut wrapped).ok().map(|key| key.to_vec())
}

impl<R: BufRead> BufRead for Decrypted<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        let Some(chunks) = &mut self.chunks else { return self.from.fill_buf() };
        if self.chunk.is_empty() && !self.is_at_end {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES + TAG_BYTES);
            self.from.by_ref().take((CHUNK_BYTES + TAG_BYTES) as u64).read_to_end(&mut chunk)?;
            self.is_at_end = self.from.fill_buf()?.is_empty();
            let nonce = chunks.nonce(self.is_at_end);
            let opened = chunks.key.open_in_place(nonce, Aad::empty(), &mut chunk).map(|opened| opened.len());
            chunk.truncate(opened.map_err(|_| invalid("it is damaged, or was cut off"))?);
            self.chunk = chunk.into();
        }
        Ok(&self.chunk)
    }

    fn consume(&mut self, bytes: usize) {
        match self.chunks {
            Some(_) => self.chunk.advance(bytes),
            None => self.from.consume(bytes),
        }
    }
}

impl<R: BufRead> Read for Decrypted<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(to)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::process::{Command, Stdio};

    const SECRET: &str = "AGE-SECRET-KEY-1CQF4HJFEK4LAJ44G22TQTPCMF3GS0QLZ025K9G2NFEJWET82W4SSG5MS85";
    const PUBLIC: &str = "age1h8n3eelznecas4sh0x4nmgv5q852vk2lmgz73g9pw8alpftdp3psmlhxcn";
    /// Written by age 1.1.1.
    const OF_AGE: &str = "YWdlLWVuY3J5cHRpb24ub3JnL3YxCi0+IFgyNTUxOSBCTHdQQ2g5RDBUaStHajVRUWt4TWdrVWVTdDYybHFxdUFCYnkxcmhUQVJjClBya21rOGhuRjhJK1RuSTU2UWZRMUtiQ29YaWdlNG12Mnd6NzZPSkZ0SVUKLS0tIDA0anphd2had1dWME05TVdWQ0dRT1lReFpmNFZ0Nm9neEpUU1dLS0ZobE0KHg8TkuTlpEu9cSvrvd47Yzl2bIWSUofCkt+WGj0R07LU/8wx0bUr/bstOCRMnIQC7lo+8kgq+KTI3y5FmGpUsg==";

    fn identity(text: &str) -> Identity {
        Identity::of(&BTreeMap::from([(IDENTITY.to_owned(), text.to_owned())])).unwrap().unwrap()
    }

    fn decrypt(bytes: &[u8], identity: Option<&Identity>) -> io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        Decrypted::open(bytes, identity)?.read_to_end(&mut plain).map(|_| plain)
    }

    fn encrypt(parts: &[&[u8]]) -> Vec<u8> {
        let (mut encrypter, first) = Encrypter::begin(&identity(SECRET).recipient()).unwrap();
        let mut all = first.to_vec();
        parts.iter().for_each(|part| all.extend(encrypter.add(part).unwrap()));
        all.extend(encrypter.end().unwrap());
        all
    }

    #[test]
    fn keys_use_the_age_format() {
        assert_eq!(identity(SECRET).recipient().to_string(), PUBLIC);
        let variable = |text: &str| BTreeMap::from([(RECIPIENT.to_owned(), text.to_owned())]);
        assert_eq!(Recipient::of(&variable(&format!("{PUBLIC}\n"))).unwrap(), Some(identity(SECRET).recipient()));
        for bad in ["", "age1", SECRET, &PUBLIC[..61], &PUBLIC.replace("h8n", "h9n")] {
            let error = Recipient::of(&variable(bad)).unwrap_err().to_string();
            assert!(error.contains(RECIPIENT) && !error.contains("AGE-SECRET"), "{error}");
        }
    }

    #[test]
    fn age_keygen_output_is_accepted_and_errors_name_unsupported_key_types() {
        let file = format!("# created: 2026-01-02T03:00:00Z\n# public key: {PUBLIC}\n{SECRET}\n");
        assert_eq!(identity(&file).recipient().to_string(), PUBLIC);
        let why = |text: &str| {
            let variable = |name: &str| BTreeMap::from([(name.to_owned(), text.to_owned())]);
            let refusal = |error: Option<Error>| error.map_or(String::new(), |error| error.to_string());
            (refusal(Recipient::of(&variable(RECIPIENT)).err()), refusal(Identity::of(&variable(IDENTITY)).err()))
        };
        for (text, expected) in [
            (format!("age1pq1{}", "q".repeat(1900)), "post-quantum"),
            ("AGE-SECRET-KEY-PQ-1QQQ".to_owned(), "post-quantum"),
            ("age1yubikey1qwt50d05nh5vutpdzmlg5wn80xq5negm4uj9ghv0snvdd3yysf5yw3rhl3t".to_owned(), "plugin"),
            ("AGE-PLUGIN-YUBIKEY-1QQQ".to_owned(), "plugin"),
            ("ssh-ed25519 AAAAC3NzaC1lZDI1NTE5".to_owned(), "SSH"),
        ] {
            let (as_recipient, as_identity) = why(&text);
            assert!(as_recipient.contains(expected) && as_identity.contains(expected), "{as_recipient}");
        }
        assert!(why(SECRET).0.contains("it is a secret key") && why(PUBLIC).1.contains("it is a public key"));
        assert!(!why(&format!("{SECRET}x")).1.contains(SECRET), "a secret is not told");
        let two = BTreeMap::from([(IDENTITY.to_owned(), format!("{SECRET}\n{SECRET}"))]);
        assert!(Identity::of(&two).unwrap_err().to_string().contains("2 keys"));
    }

    #[test]
    fn file_written_by_age_is_decrypted_and_corruption_is_detected() {
        let file = base64::engine::general_purpose::STANDARD.decode(OF_AGE).unwrap();
        assert_eq!(decrypt(&file, Some(&identity(SECRET))).unwrap(), b"what an age program has written\n");
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            let read = decrypt(&damaged, Some(&identity(SECRET)));
            assert!(read.is_err() || at == 0, "{at}: {read:?}");
        }
        assert!(decrypt(&file, None).unwrap_err().to_string().contains("encrypted"));
        let other = Identity([7; 32]);
        assert!(decrypt(&file, Some(&other)).unwrap_err().to_string().contains("another key"));
    }

    #[test]
    fn files_of_any_length_round_trip_and_truncation_is_detected() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let plain: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
            let (one, other) = plain.split_at(length / 3);
            let file = encrypt(&[one, other]);
            assert_eq!(decrypt(&file, Some(&identity(SECRET))).unwrap(), plain, "{length}");
            let cut = file.len() - (length.saturating_sub(1) % CHUNK_BYTES + 1).min(length) - TAG_BYTES;
            assert!(decrypt(&file[..cut], Some(&identity(SECRET))).is_err(), "{length}");
        }
        assert_eq!(decrypt(b"\x1f\x8bnot encrypted", None).unwrap(), b"\x1f\x8bnot encrypted");
    }

    /// Skipped if `age` is not installed.
    #[test]
    fn age_decrypts_our_files() {
        let folder = tempfile::tempdir().unwrap();
        let key = folder.path().join("key");
        std::fs::write(&key, SECRET).unwrap();
        let mut age = Command::new("age");
        let age = age.arg("--decrypt").arg("--identity").arg(&key).stdin(Stdio::piped()).stdout(Stdio::piped());
        let Ok(mut process) = age.spawn() else { return eprintln!("skipped: there is no age on this machine") };
        let plain = vec![b'x'; 100_000];
        process.stdin.take().unwrap().write_all(&encrypt(&[&plain])).unwrap();
        let output = process.wait_with_output().unwrap();
        assert!(output.status.success() && output.stdout == plain, "{}", output.status);
    }
}
