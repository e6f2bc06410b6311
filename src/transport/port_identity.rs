//! The TLS certificate of the clients' TCP port. Its files are read in the same way as those of the peers' certificates.

use std::path::PathBuf;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls::crypto::ring;

use super::certificate::expiry_of;
use super::identity::{CERTIFICATE_FILE, Error, PRIVATE_KEY_FILE, PemFile, Secrecy};

/// The paths of the PEM files that the setting `socket.tls` names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortTlsPaths {
    /// The node's certificate first, then those that lead to its authority.
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
}

/// What the files hold.
#[derive(PartialEq, Eq)]
pub(crate) struct PortTlsContents {
    cert: PemFile,
    key: PemFile,
}

impl PortTlsPaths {
    /// Reads both files. The key file (`Secrecy::Secret`) is refused if its permissions expose it to other users. Blocking.
    pub(crate) fn read(&self) -> Result<PortTlsContents, Error> {
        Ok(PortTlsContents {
            cert: PemFile::read(CERTIFICATE_FILE, &self.cert, Secrecy::Public)?,
            key: PemFile::read(PRIVATE_KEY_FILE, &self.key, Secrecy::Secret)?,
        })
    }
}

impl PortTlsContents {
    /// A configuration for TLS 1.2 and 1.3, and the certificate's expiry in Unix seconds. Fails if the key does not match the certificate.
    pub(crate) fn configure(&self) -> Result<(ServerConfig, Option<i64>), Error> {
        let (chain, key) = self.cert.with_key(&self.key)?;
        let expires = chain.first().and_then(expiry_of);
        let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
        Ok((
            builder.with_safe_default_protocol_versions()?.with_no_client_auth().with_single_cert(chain, key)?,
            expires,
        ))
    }

    /// Fails unless the certificate is valid now.
    pub(crate) fn check_dates(&self) -> Result<(), Error> {
        self.cert.check_dates()
    }
}
