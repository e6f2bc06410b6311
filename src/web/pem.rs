//! Parses PEM. Errors are fixed texts: the parser's own quote their input, and any PEM file may have a private key in it.

use rustls::pki_types::pem::{Error, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::text;

/// At least one certificate, or the cause and the remedy.
pub(crate) fn certificates(file: &[u8]) -> Result<Vec<CertificateDer<'static>>, &'static str> {
    let pem = decode(file);
    let missing = "it has no CERTIFICATE section: name the certificate's file, or convert it with `openssl x509`";
    let found = CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>();
    found
        .and_then(|found| if found.is_empty() { Err(Error::NoItemsFound) } else { Ok(found) })
        .map_err(|error| explain(&pem, &error).unwrap_or(missing))
}

/// The first private key, or the cause and the remedy.
pub(crate) fn private_key(file: &[u8]) -> Result<PrivateKeyDer<'static>, &'static str> {
    let pem = decode(file);
    let missing = "it has no PRIVATE KEY section for TLS: name the key's file, or convert it with `openssl pkey`";
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| {
        if pem.contains("ENCRYPTED") {
            return "it is encrypted with a passphrase: decrypt it with `openssl pkey -in FILE -out NEW`";
        }
        explain(&pem, &error).unwrap_or(missing)
    })
}

/// Converts from UTF-16 and drops a byte order mark. PEM allows any bytes between its sections.
fn decode(file: &[u8]) -> std::borrow::Cow<'_, str> {
    text::decode(file).unwrap_or_else(|_| String::from_utf8_lossy(file))
}

/// What has happened to the file. `None` if it only lacks the wanted section.
fn explain(pem: &str, error: &Error) -> Option<&'static str> {
    let first_lines = || pem.split(['\r', '\n']).filter(|line| line.contains("-----BEGIN"));
    Some(match error {
        _ if pem.trim().is_empty() => "it is empty: copy it again",
        _ if first_lines().any(|line| line.contains("-----END")) => {
            "it has lost its line breaks, as by `echo` without quotes or a copy out of JSON: write it again with them"
        }
        _ if first_lines().any(|line| !line.starts_with("-----BEGIN")) => {
            "it has spaces, quotes or other text before -----BEGIN: remove them"
        }
        // The dashes of the first line, in base64.
        _ if pem.starts_with("LS0tLS1") => "it is still in base64, as in a Secret: decode it with `base64 -d`",
        Error::NoItemsFound => return None,
        Error::MissingSectionEnd { .. } => "a section lacks its -----END line: copy the whole file again",
        _ => "a section is not valid PEM: copy the file again",
    })
}
