//! A node's credentials for peer TLS: reads the key or certificate files, checks them, and parses them as far as TLS needs.
//!
//! A key file holds one secret per line. It has several during a key rotation:
//!
//! ```text
//!   first line     signs this node's own certificate
//!   every line     makes a certificate authority (CA) whose certificates are accepted from peers
//! ```

use std::fmt;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use rustls::crypto::ring;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::CertifiedKey;

use super::certificate::{NoName, SECRET_BYTES_MAX, SECRET_BYTES_MIN, validity_of};
use crate::text::{self, Stray};
use crate::types::NodeId;
use crate::web::pem;

/// The largest PEM file, in bytes.
pub const PEM_BYTES_MAX: usize = 1024 * 1024;
/// The most keys in one key file.
pub const KEYS_MAX: usize = 8;

/// Permissions that a file with a secret must not have: any access for others, and write access for the group. The
/// group may read, because that is how Kubernetes hands secrets to a process that is not root.
const FORBIDDEN_MODE: u32 = 0o027;
/// The permissions of users who are neither the owner nor in the group.
const OTHERS_MODE: u32 = 0o007;

/// Where a node's certificate and the CA come from. All files are read again when they change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Identity {
    /// A file with a secret that all nodes share, or up to [`KEYS_MAX`] of them, a line each; each node derives a CA from
    /// every one and signs its own certificate with the first.
    KeyFile(PathBuf),
    /// Certificates made elsewhere; the node's must allow both server and client use, and name the node as CN or as
    /// its only DNS name.
    Pem {
        /// The CA, or several of them while one replaces another.
        ca: PathBuf,
        /// This node's certificate, then any between it and the CA.
        cert: PathBuf,
        /// Its private key: PKCS#8, PKCS#1 or SEC1.
        key: PathBuf,
    },
}

/// Why an identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file could not be read.
    #[error("cannot read the {what} {}: {source}", text::redacted(path))]
    Read {
        /// What it is for.
        what: &'static str,
        /// Where it should be.
        path: PathBuf,
        source: io::Error,
    },
    /// A file with a secret is accessible to other users.
    #[error(
        "the {what} {} has mode {mode:04o}, by which {} may {}: it is a secret; `chmod 600` it, or 640 where this program \
         reads it as a member of its group",
        path.display(), exposed_to(*mode), exposed_access(*mode)
    )]
    Exposed {
        /// What it is for.
        what: &'static str,
        /// Where it is.
        path: PathBuf,
        mode: u32,
    },
    /// The file is larger than a key file or a PEM file may be.
    #[error("the {what} {} has more than {max} bytes: is it the right file?", path.display())]
    TooLarge {
        /// What it is for.
        what: &'static str,
        /// Where it is.
        path: PathBuf,
        max: usize,
    },
    /// A secret that could be guessed.
    #[error(
        "the key file {} holds {bytes} bytes{line}, too few for a secret: want at least {SECRET_BYTES_MIN}, as \
         from 'openssl rand -hex 32', on each line, and at most {SECRET_BYTES_MAX} in the whole file", path.display()
    )]
    SecretTooShort {
        /// Where it is.
        path: PathBuf,
        /// Its size without white space around it.
        bytes: usize,
        line: Line,
    },
    /// The file begins with a byte order mark, which would count as part of the secret.
    #[error(
        "the key file {} begins with a byte order mark, which would make another key of it: save it as plain UTF-8 without one",
        path.display()
    )]
    ByteOrderMark {
        /// Where it is.
        path: PathBuf,
    },
    /// More secrets than a rotation needs.
    #[error(
        "the key file {} holds {keys} keys, a line each, want at most {KEYS_MAX}: the first signs, the others are those \
         that peers still use or are about to", path.display()
    )]
    TooManyKeys {
        /// Where they are.
        path: PathBuf,
        keys: usize,
    },
    /// A PEM file without what it should hold.
    #[error("the {what} {} cannot be used: {reason}", path.display())]
    Pem {
        /// What it is for.
        what: &'static str,
        /// Where it is.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// This node's certificate is for another node.
    #[error("the certificate is for node {found}, but this is {node}: [node] name and the certificate must agree")]
    OtherName {
        node: NodeId,
        /// The node that the certificate is for.
        found: NodeId,
    },
    /// This node's certificate names no node.
    #[error("cannot use the node's certificate: {0}")]
    NoName(#[from] NoName),
    /// Peers would refuse this node's certificate.
    #[error("the node's certificate would be refused by its peers, as it does not fit the CA: {0}")]
    Unfit(rustls::Error),
    /// A certificate could not be made.
    #[error("cannot make a certificate: {0}")]
    Make(#[from] rcgen::Error),
    /// TLS does not take what it was given.
    #[error("cannot set up TLS: {0}")]
    Tls(#[from] rustls::Error),
}

/// The line of a key file that an error is about. `None` if the file has only one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Line(Option<usize>);

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |line| write!(f, " on line {line}"))
    }
}

/// For the error message: which users this file mode gives too much access.
fn exposed_to(mode: u32) -> &'static str {
    if mode & OTHERS_MODE == 0 { "its group" } else { "everybody" }
}

/// For the error message: what the users that `exposed_to` names may do.
fn exposed_access(mode: u32) -> &'static str {
    let write_bit = if mode & OTHERS_MODE == 0 { 0o020 } else { 0o002 };
    if mode & write_bit == 0 { "read it" } else { "change it" }
}

/// What an identity's files held at one moment; equal contents make equal configurations.
#[derive(PartialEq, Eq)]
pub(super) enum IdentityContents {
    Secrets(Vec<Vec<u8>>),
    Pem { ca: PemFile, cert: PemFile, key: PemFile },
}

impl fmt::Display for IdentityContents {
    /// Prints nothing secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secrets(secrets) => write!(f, "the first key of {} to sign, all of them to trust", secrets.len()),
            Self::Pem { cert, ca, .. } => write!(f, "{} and {}", cert.path.display(), ca.path.display()),
        }
    }
}

#[derive(PartialEq, Eq)]
pub(super) struct PemFile {
    path: PathBuf,
    contents: Vec<u8>,
}

impl Identity {
    /// Checks the permissions of the file with the secret, without reading it. A missing file is not an error, because
    /// a configuration may be checked on another machine than it is used on.
    pub fn check_permissions(&self) -> Result<(), Error> {
        let (what, path) = match self {
            Self::KeyFile(path) => (KEY_FILE, path),
            Self::Pem { key, .. } => (PRIVATE_KEY_FILE, key),
        };
        std::fs::metadata(path).map_or(Ok(()), |found| refuse_exposed(what, path, &found))
    }

    /// Reads the files. Blocking, but they are small.
    pub(super) fn read(&self) -> Result<IdentityContents, Error> {
        match self {
            Self::KeyFile(path) => {
                let contents = read(KEY_FILE, path, SECRET_BYTES_MAX, Secrecy::Secret)?;
                Ok(IdentityContents::Secrets(secrets(path, &contents)?))
            }
            Self::Pem { ca, cert, key } => Ok(IdentityContents::Pem {
                ca: PemFile::read("CA file", ca, Secrecy::Public)?,
                cert: PemFile::read(CERTIFICATE_FILE, cert, Secrecy::Public)?,
                key: PemFile::read(PRIVATE_KEY_FILE, key, Secrecy::Secret)?,
            }),
        }
    }
}

const KEY_FILE: &str = "key file";
pub(super) const CERTIFICATE_FILE: &str = "certificate file";
pub(super) const PRIVATE_KEY_FILE: &str = "private key file";

/// Splits a key file into secrets. A text file has one on each line that is not blank. Any other file is a single secret.
fn secrets(path: &Path, contents: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
    // The byte order marks of UTF-8 and UTF-16. The latter count only before an ASCII character, since a random secret
    // may begin with the same two bytes.
    if matches!(contents, [0xef, 0xbb, 0xbf, ..] | [0xff, 0xfe, _, 0, ..] | [0xfe, 0xff, 0, _, ..]) {
        return Err(Error::ByteOrderMark { path: path.to_owned() });
    }
    let is_text = |text: &&str| !text.contains(|c: char| c.is_control() && !matches!(c, '\n' | '\r' | '\t'));
    let lines: Vec<&[u8]> = match std::str::from_utf8(contents).ok().filter(is_text) {
        Some(text) => text.lines().map(|line| line.as_bytes().trim_ascii()).collect(),
        None => vec![contents.trim_ascii()],
    };
    let numbered = || lines.iter().zip(1..).filter(|(line, _)| !line.is_empty());
    let keys = numbered().count();
    // In a file of several lines, refuse a comment or a Markdown fence, which would otherwise be trusted as a key.
    if let Some((why, line)) =
        numbered().find_map(|(secret, line)| Some((why_not_a_key(secret).filter(|_| keys > 1)?, line)))
    {
        let source = io::Error::new(io::ErrorKind::InvalidData, format!("line {line} is {why}"));
        return Err(Error::Read { what: KEY_FILE, path: path.to_owned(), source });
    }
    if keys > KEYS_MAX {
        return Err(Error::TooManyKeys { path: path.to_owned(), keys });
    }
    let too_short = |bytes, line| Error::SecretTooShort { path: path.to_owned(), bytes, line: Line(line) };
    match numbered().find(|(secret, _)| secret.len() < SECRET_BYTES_MIN) {
        _ if keys == 0 => Err(too_short(0, None)),
        Some((secret, line)) => Err(too_short(secret.len(), (keys > 1).then_some(line))),
        None => Ok(numbered().map(|(secret, _)| secret.to_vec()).collect()),
    }
}

/// Describes a line of a multi-line key file that was evidently not meant as a key.
fn why_not_a_key(line: &[u8]) -> Option<String> {
    match line {
        [b'`', b'`', b'`', ..] => Some(Stray::Fence.to_string()),
        [b'#', b' ', ..] => {
            Some("a comment, which would be a key that can be guessed: remove it on all nodes".to_owned())
        }
        _ => None,
    }
}

impl IdentityContents {
    /// Warns of characters that count as part of a key but look unintended. Such a key is neither cleaned nor refused, because that
    /// would cut the node off from peers that run with the same file.
    pub(super) fn warn_of_suspicious_keys(&self) {
        let Self::Secrets(secrets) = self else { return };
        for (odd, key) in secrets.iter().zip(1..).filter_map(|(secret, key)| Some((suspicious_content(secret)?, key))) {
            tracing::warn!(
                "key {key} of the key file counts byte for byte, so it fits only peers whose file also has {odd}"
            );
        }
    }
}

/// Describes what looks unintended in a key, if anything does.
fn suspicious_content(secret: &[u8]) -> Option<String> {
    if matches!(secret, [_, 0, _, 0, _, 0, ..] | [0, _, 0, _, 0, _, ..]) {
        return Some("the encoding UTF-16".to_owned());
    }
    let line = std::str::from_utf8(secret).ok()?;
    let is_named =
        line.split_once(['=', ':']).is_some_and(|(name, _)| name.trim().to_ascii_lowercase().ends_with("key"));
    let found = [
        (text::unquoted(line).is_some(), "quotes around it"),
        (line.starts_with('#') || line.contains(" #"), "what looks like a comment"),
        (is_named, "a name before it"),
    ];
    let found = found.into_iter().find_map(|(is, what)| is.then(|| what.to_owned()));
    found.or_else(|| Stray::within(line).map(|stray| stray.to_string()))
}

/// Reads a TLS client's certificates and private key from PEM files of any mode. Errors name file, cause and remedy, and never quote a
/// file. Blocking.
pub fn read_key_pair(cert: &Path, key: &Path) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), Error> {
    let cert = PemFile::read(CERTIFICATE_FILE, cert, Secrecy::Public)?;
    let (key, chain) = (PemFile::read(PRIVATE_KEY_FILE, key, Secrecy::Public)?, cert.certificates(CERTIFICATE_FILE)?);
    // A client only passes its certificate on, and Redis takes those of version 1.
    if matches!(chain.first().map(webpki::EndEntityCert::try_from), Some(Err(webpki::Error::UnsupportedCertVersion))) {
        let found = pem::private_key(&key.contents).map_err(|why| key.invalid(PRIVATE_KEY_FILE, why.to_owned()))?;
        return Ok((chain, found));
    }
    cert.with_key(&key)
}

impl PemFile {
    pub(super) fn read(what: &'static str, path: &Path, secrecy: Secrecy) -> Result<Self, Error> {
        Ok(Self { path: path.to_owned(), contents: read(what, path, PEM_BYTES_MAX, secrecy)? })
    }

    pub(super) fn certificates(&self, what: &'static str) -> Result<Vec<CertificateDer<'static>>, Error> {
        pem::certificates(&self.contents).map_err(|why| self.invalid(what, why.to_owned()))
    }

    /// This file's certificates and the key of the first, if TLS can use them together.
    pub(super) fn with_key(
        &self,
        file: &Self,
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), Error> {
        let bad_key = |why: &str| file.invalid(PRIVATE_KEY_FILE, why.to_owned());
        let (chain, key) = (self.certificates(CERTIFICATE_FILE)?, pem::private_key(&file.contents).map_err(bad_key)?);
        if let Some(Err(error)) = chain.first().map(webpki::EndEntityCert::try_from) {
            let why = match error {
                webpki::Error::UnsupportedCertVersion => {
                    "it is of X.509 version 1: issue it again with a subjectAltName, which makes it version 3"
                }
                webpki::Error::UnsupportedCriticalExtension => "it has an unknown critical extension: issue it without",
                _ => "its first certificate is damaged: copy it again",
            };
            return Err(self.invalid(CERTIFICATE_FILE, why.to_owned()));
        }
        match CertifiedKey::from_der(chain, key.clone_key(), &ring::default_provider()) {
            Ok(certified) => Ok((certified.cert, key)),
            Err(rustls::Error::InconsistentKeys(_)) => Err(bad_key(&format!(
                "it is not the key of the first certificate in {}: use files that were made together, and put intermediates last",
                self.path.display()
            ))),
            Err(_) => Err(bad_key(
                "it is damaged or of another kind: want RSA of 2048 to 4096 bits, ECDSA on P-256 or P-384, or Ed25519",
            )),
        }
    }

    /// Fails unless the first certificate is valid now.
    pub(super) fn check_dates(&self) -> Result<(), Error> {
        let now = i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX);
        let date = |seconds: i64| {
            /// The end of the year 9999, beyond which dates cannot be printed.
            const SECONDS_MAX: i64 = 253_402_300_799;
            let since = std::time::Duration::from_secs(seconds.clamp(0, SECONDS_MAX).unsigned_abs());
            humantime::format_rfc3339_seconds(std::time::UNIX_EPOCH + since)
        };
        let why = match self.certificates(CERTIFICATE_FILE)?.first().and_then(validity_of) {
            Some((_, last)) if last < now => format!("it expired at {}: renew it", date(last)),
            Some((first, _)) if now < first => {
                format!("it is not valid before {}: wait, or set the clock", date(first))
            }
            _ => return Ok(()),
        };
        Err(self.invalid(CERTIFICATE_FILE, why))
    }

    pub(super) fn invalid(&self, what: &'static str, reason: String) -> Error {
        Error::Pem { what, path: self.path.clone(), reason }
    }
}

/// Which users may see what a file holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Secrecy {
    Public,
    Secret,
}

/// Reads a file of at most `max` bytes. `what` names it in errors.
fn read(what: &'static str, path: &Path, max: usize, secrecy: Secrecy) -> Result<Vec<u8>, Error> {
    let failed = |source| Error::Read { what, path: path.to_owned(), source };
    let file = File::open(path).map_err(failed)?;
    if secrecy == Secrecy::Secret {
        refuse_exposed(what, path, &file.metadata().map_err(failed)?)?;
    }
    let mut contents = Vec::new();
    let limit = u64::try_from(max).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut contents).map_err(failed)?;
    if contents.len() > max {
        return Err(Error::TooLarge { what, path: path.to_owned(), max });
    }
    Ok(contents)
}

/// Refuses a file that other users can access. The mode of anything but a regular file, such as a shell's pipe, is not checked.
fn refuse_exposed(what: &'static str, path: &Path, found: &std::fs::Metadata) -> Result<(), Error> {
    let mode = found.permissions().mode() & 0o7777;
    if found.is_file() && mode & FORBIDDEN_MODE != 0 {
        return Err(Error::Exposed { what, path: path.to_owned(), mode });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(contents: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        secrets(Path::new("k"), contents).map_err(|error| error.to_string())
    }

    #[test]
    fn each_line_is_a_key_and_a_binary_file_is_one_key() {
        let (first, second) = (b"the first of them".to_vec(), b"the second of them".to_vec());
        assert_eq!(keys(b"the first of them").unwrap(), std::slice::from_ref(&first));
        assert_eq!(keys(b"\n the first of them \r\n\n\tthe second of them\n").unwrap(), [first, second]);
        let binary = b"\x01 sixteen bytes\n and a second line of it\xff";
        assert_eq!(keys(binary).unwrap(), [binary.to_vec()]);
        assert!(keys(b"fifteen bytes..").unwrap_err().contains("holds 15 bytes, too few"));
        assert!(keys(b"the first of them\n\nshort\n").unwrap_err().contains("5 bytes on line 3, too few"));
        for nothing in [&b""[..], b"\n \n"] {
            assert!(keys(nothing).unwrap_err().contains("holds 0 bytes, too few"));
        }
        // Regression: an editor's byte order mark changed the key, and the node found none of its peers.
        for marked in [&b"\xef\xbb\xbfthe first of them"[..], b"\xff\xfet\0h\0e\0", b"\xfe\xff\0t\0h\0e"] {
            assert!(keys(marked).unwrap_err().contains("byte order mark"));
        }
        assert_eq!(keys("the first of them\n".repeat(KEYS_MAX).as_bytes()).unwrap().len(), KEYS_MAX);
        assert!(keys("the first of them\n".repeat(KEYS_MAX + 1).as_bytes()).unwrap_err().contains("9 keys"));
    }

    #[test]
    fn pem_is_read_as_windows_saves_it() {
        let pem = "\u{feff}-----BEGIN CERTIFICATE-----\r\nYWJj\r\n-----END CERTIFICATE-----\r\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        for saved in [Vec::from(pem), pem.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            std::fs::write(&file, saved).unwrap();
            let read = PemFile::read("CA file", file.path(), Secrecy::Public).unwrap();
            assert_eq!(read.certificates("CA file").unwrap()[0].as_ref(), b"abc");
        }
    }

    #[test]
    fn a_secret_that_others_may_see_or_change_is_refused_by_mode() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        std::fs::write(&path, "the secret of these tests").unwrap();
        let linked = dir.path().join("linked.key");
        std::os::unix::fs::symlink(&path, &linked).unwrap();
        let chmod = |mode| std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let identities = [Identity::KeyFile(path.clone()), Identity::KeyFile(linked)];
        for mode in [0o600, 0o400, 0o640, 0o440] {
            chmod(mode);
            for identity in &identities {
                assert!(identity.read().is_ok() && identity.check_permissions().is_ok(), "{mode:o}");
            }
        }
        for (mode, words) in [
            (0o644, "mode 0644, by which everybody may read it"),
            (0o604, "everybody may read it"),
            (0o664, "everybody may read it"),
            (0o666, "everybody may change it"),
            (0o602, "everybody may change it"),
            (0o660, "its group may change it"),
            (0o620, "its group may change it"),
        ] {
            chmod(mode);
            for identity in &identities {
                let read = identity.read().map(drop).unwrap_err().to_string();
                assert!(read.contains(words) && read.contains("chmod 600") && read.contains(".key"), "{read}");
                assert_eq!(identity.check_permissions().unwrap_err().to_string(), read);
            }
        }
        assert!(Identity::KeyFile(dir.path().join("not here")).check_permissions().is_ok());
        let pem = |key| Identity::Pem { ca: "/ca".into(), cert: "/cert".into(), key };
        assert!(pem(path).check_permissions().unwrap_err().to_string().contains("private key file"));
    }
}
