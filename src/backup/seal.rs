//! The *seal*: the envelope of every object in a backup repository. The content is compressed, and then hashed (first line below) or
//! encrypted (second line). The third line gives sizes in bytes.
//!
//! ```text
//!   "OGBK"  format  0                   zstd                SHA-256 of the name and all before
//!   "OGBK"  format  1  key id  salt     zstd in AES-256-GCM, and its tag
//!     4       1     1    8      32
//! ```
//!
//! An object's encryption key is the HMAC (keyed hash) of its salt. Its name is authenticated too, so no object can be substituted for
//! another.

use std::io::Read as _;
use std::path::Path;

use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::{digest, hmac};

use super::error::BackupError;
use super::format::{FORMAT, FORMAT_FLUSHES};
use crate::token;

const MAGIC: &[u8; 4] = b"OGBK";
const HASHED: u8 = 0;
const ENCRYPTED: u8 = 1;
/// The magic, the format, and the byte that is `HASHED` or `ENCRYPTED`.
const HEAD_BYTES: usize = 6;
const ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
const HASH_BYTES: usize = 32;
/// The fastest level, because a sidecar shares its CPUs with the application.
const COMPRESSION_LEVEL: i32 = 1;
/// The most that an object holds, compressed or not.
pub(super) const OBJECT_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The keys that are derived from one line of the key file.
struct SealKey {
    id: [u8; ID_BYTES],
    for_objects: hmac::Key,
    for_hashes: hmac::Key,
}

impl SealKey {
    fn new(secret: &[u8]) -> Self {
        let root = hmac::Key::new(hmac::HMAC_SHA256, secret);
        let derive = |purpose: &str| hmac::sign(&root, format!("outrigger backup {purpose}").as_bytes());
        let key = |purpose| hmac::Key::new(hmac::HMAC_SHA256, derive(purpose).as_ref());
        let id = derive("id").as_ref().first_chunk().copied().unwrap_or_default();
        Self { id, for_objects: key("objects"), for_hashes: key("hashes") }
    }

    /// Each salt gives a key that is used once, so the nonce need not change.
    fn cipher(&self, salt: &[u8]) -> Option<(LessSafeKey, Nonce)> {
        let key = UnboundKey::new(&AES_256_GCM, hmac::sign(&self.for_objects, salt).as_ref()).ok()?;
        Some((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }
}

/// The encryption keys of a repository, possibly none. The first one encrypts.
#[derive(Default)]
pub(super) struct Keyring(Vec<SealKey>);

impl Keyring {
    pub(super) fn read(file: Option<&Path>) -> Result<Self, BackupError> {
        let Some(file) = file else { return Ok(Self::default()) };
        let lines =
            token::read_keys(file).map_err(|why| BackupError::Settings(format!("the key of backups: {why}")))?;
        Ok(Self(lines.iter().map(|line| SealKey::new(line.reveal().as_bytes())).collect()))
    }

    /// A number that identifies the encryption key in use.
    pub(super) fn id(&self) -> u64 {
        self.0.first().map_or(0, |key| u64::from_le_bytes(key.id))
    }

    /// The hash by which a backup recognizes unchanged rows, whose objects it can reuse. It depends on the encryption key, so after a
    /// change of keys nothing is reused, and no backup needs two keys.
    pub(super) fn hash(&self, content: &[u8]) -> Bytes {
        match self.0.first() {
            Some(key) => Bytes::copy_from_slice(hmac::sign(&key.for_hashes, content).as_ref()),
            None => Bytes::copy_from_slice(digest::digest(&digest::SHA256, content).as_ref()),
        }
    }

    /// Wraps `content` as the object `name`. `format` is the version that a reader must know, from `FORMAT` to `FORMAT_FLUSHES`
    /// (`format.rs`).
    pub(super) fn seal(&self, name: &str, content: &[u8], format: u8) -> Result<Bytes, BackupError> {
        let seal_error = |why: &str| BackupError::Failed(format!("cannot make {name}: {why}"));
        let mut body = zstd::bulk::compress(content, COMPRESSION_LEVEL).map_err(|why| seal_error(&why.to_string()))?;
        // Two salts' worth of bytes covers the envelope in either form.
        if content.len().max(body.len() + 2 * SALT_BYTES) > OBJECT_BYTES_MAX {
            return Err(seal_error(&format!("it has more than the {OBJECT_BYTES_MAX} bytes that an object may have")));
        }
        let Some(key) = self.0.first() else {
            let mut object = [MAGIC, &[format, HASHED][..], &body].concat();
            object.extend_from_slice(checksum(name, &object).as_ref());
            return Ok(object.into());
        };
        let salt: [u8; SALT_BYTES] = rand::random();
        let head = [MAGIC, &[format, ENCRYPTED][..], &key.id, &salt].concat();
        let with = Aad::from([&head, name.as_bytes()].concat());
        let sealed =
            key.cipher(&salt).and_then(|(key, nonce)| key.seal_in_place_append_tag(nonce, with, &mut body).ok());
        sealed.ok_or_else(|| seal_error("it could not be encrypted"))?;
        Ok([head, body].concat().into())
    }

    /// Verifies and unwraps the object `name`. `location` names the repository in error messages.
    pub(super) fn open(&self, location: &str, name: &str, mut object: Vec<u8>) -> Result<Vec<u8>, BackupError> {
        let damaged = |why: &str| BackupError::Damaged { object: format!("{location}/{name}"), why: why.to_owned() };
        let key_error = |why: &str| BackupError::Key(format!("{location}/{name} {why}"));
        let body = match object.strip_prefix(MAGIC).and_then(|rest| rest.first_chunk().copied()) {
            Some([FORMAT..=FORMAT_FLUSHES, HASHED]) if !self.0.is_empty() => {
                return Err(key_error(
                    "is not encrypted, and a key was given: leave the key out, or use another prefix",
                ));
            }
            Some([FORMAT..=FORMAT_FLUSHES, HASHED]) => {
                let (before, hash) = object.split_last_chunk::<HASH_BYTES>().ok_or_else(|| damaged("it is cut off"))?;
                let body = before.get(HEAD_BYTES..).filter(|_| checksum(name, before).as_ref() == hash);
                body.ok_or_else(|| damaged("its hash does not match"))?
            }
            Some([FORMAT..=FORMAT_FLUSHES, ENCRYPTED]) if self.0.is_empty() => {
                return Err(key_error(
                    "is encrypted, and no key was given: name its file (--key-file, backup.key_file)",
                ));
            }
            Some([FORMAT..=FORMAT_FLUSHES, ENCRYPTED]) => {
                let parts = object.split_at_mut_checked(HEAD_BYTES + ID_BYTES + SALT_BYTES);
                let (head, body) = parts.ok_or_else(|| damaged("it is cut off"))?;
                let (before, salt) = head.split_at(HEAD_BYTES + ID_BYTES);
                let key = self.0.iter().find(|key| before.ends_with(&key.id));
                let key =
                    key.ok_or_else(|| key_error("is encrypted with another key: add that to the key file as a line"))?;
                let with = Aad::from([&*head, name.as_bytes()].concat());
                let body = key.cipher(salt).and_then(|(key, nonce)| key.open_in_place(nonce, with, body).ok());
                &*body.ok_or_else(|| damaged("it fails authentication"))?
            }
            Some([format, _]) if format > FORMAT_FLUSHES => {
                let why = format!(
                    "{location}/{name} has format {format}, and this version reads up to {FORMAT_FLUSHES}: take a newer one"
                );
                return Err(BackupError::Format(why));
            }
            _ => return Err(damaged("it is no object of a backup")),
        };
        inflate(body).ok_or_else(|| damaged("it cannot be decompressed within bounds"))
    }
}

fn checksum(name: &str, bytes: &[u8]) -> digest::Digest {
    let mut context = digest::Context::new(&digest::SHA256);
    [name.as_bytes(), &[0], bytes].into_iter().for_each(|part| context.update(part));
    context.finish()
}

fn inflate(body: &[u8]) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    zstd::Decoder::with_buffer(body).ok()?.take(OBJECT_BYTES_MAX as u64 + 1).read_to_end(&mut content).ok()?;
    (content.len() <= OBJECT_BYTES_MAX).then_some(content)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keyring(secrets: &[&str]) -> Keyring {
        Keyring(secrets.iter().map(|secret| SealKey::new(secret.as_bytes())).collect())
    }

    #[test]
    fn a_changed_byte_a_truncation_or_another_name_is_detected() {
        for (secrets, format) in [(&[][..], 1), (&[], 2), (&["one"], 1), (&["one"], 3)] {
            let keys = keyring(secrets);
            let object = keys.seal("a", b"content", format).unwrap().to_vec();
            assert_eq!(object[MAGIC.len()], format);
            assert_eq!(keys.open("p", "a", object.clone()).unwrap(), b"content");
            assert!(matches!(keys.open("p", "b", object.clone()), Err(BackupError::Damaged { .. })));
            for at in 0..object.len() {
                let mut changed = object.clone();
                changed[at] ^= 1;
                assert!(keys.open("p", "a", changed).is_err(), "byte {at}");
                assert!(keys.open("p", "a", object[..at].to_vec()).is_err(), "cut at {at}");
            }
        }
    }

    #[test]
    fn any_key_line_decrypts_and_a_wrong_key_is_not_reported_as_damage() {
        let open = |sealed_by: &[&str], opened_by: &[&str]| {
            keyring(opened_by).open("p", "a", keyring(sealed_by).seal("a", b"content", FORMAT).unwrap().to_vec())
        };
        assert!(open(&["old"], &["new", "old"]).is_ok());
        for key_error in [open(&["new", "old"], &["old"]), open(&["old"], &[]), open(&[], &["new"])] {
            assert!(matches!(key_error, Err(BackupError::Key(_))));
        }
        assert_ne!(keyring(&["one"]).hash(b"rows"), keyring(&[]).hash(b"rows"));
    }
}
