//! TLS to the Redis of an import or export: the options, the check of the server's certificate, and advice if that fails.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use clap::Args;
use outrigger::transport::tls::read_key_pair;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use tokio_rustls::TlsConnector;

use crate::cli::failure::{Failure, print_error};

// The files' names may begin with a hyphen, as the parser would otherwise quote PEM that is given in place of a name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(super) struct TlsOptions {
    /// For rediss://, the authorities or the self-signed certificate to trust, in PEM [default: the system's and Mozilla's]
    #[arg(long, value_name = "FILE", allow_hyphen_values = true)]
    pub(super) cacert: Option<PathBuf>,
    /// For rediss://, the client certificate, in PEM
    #[arg(long, value_name = "FILE", allow_hyphen_values = true)]
    pub(super) cert: Option<PathBuf>,
    /// The private key of --cert, in PEM [default: in the same file]
    #[arg(long, value_name = "FILE", allow_hyphen_values = true)]
    pub(super) key: Option<PathBuf>,
    /// For rediss://, the name to ask for and to expect in the server's certificate [default: the URL's host]
    #[arg(long, value_name = "NAME")]
    sni: Option<String>,
    /// For rediss://, accept any certificate. Whoever intercepts the connection can then read the password and the data
    #[arg(long)]
    pub(super) insecure: bool,
    #[arg(skip)]
    pub(super) ignores_name: bool,
}

impl TlsOptions {
    pub(super) fn connector(&self, host: &str) -> Result<(TlsConnector, ServerName<'static>), Failure> {
        let name = ServerName::try_from(self.sni.as_deref().unwrap_or(host).to_owned()).map_err(|_| {
            Failure::Usage("TLS wants a host's name or an IP address alone; give one with --sni".to_owned())
        })?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let cacert =
            self.cacert.as_deref().map(|path| existing("--cacert", path).map(Path::to_string_lossy)).transpose()?;
        let roots = outrigger::authorities(cacert.as_deref())
            .map_err(|why| Failure::Usage(format!("--cacert {}: {why}", cacert.as_deref().unwrap_or_default())))?;
        if self.insecure {
            print_error("insecure: the server's certificate is not checked");
        }
        let (algorithms, identity) = (provider.signature_verification_algorithms, self.client_identity(&provider)?);
        let verifier = Arc::new(RedisVerifier { options: self.clone(), roots, algorithms });
        let tls = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let tls = tls.map_err(Failure::other)?.dangerous().with_custom_certificate_verifier(verifier);
        let tls = match identity {
            Some(identity) => tls.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity))),
            None => tls.with_no_client_auth(),
        };
        Ok((Arc::new(tls).into(), name))
    }

    fn client_identity(&self, provider: &CryptoProvider) -> Result<Option<CertifiedKey>, Failure> {
        let unusable = |why: &str| Failure::Usage(format!("--key {why}"));
        let Some(cert) = &self.cert else {
            return if self.key.is_some() { Err(unusable("needs --cert")) } else { Ok(None) };
        };
        let pair = read_key_pair(existing("--cert", cert)?, existing("--key", self.key.as_ref().unwrap_or(cert))?);
        let (chain, key) = pair.map_err(|why| Failure::Usage(why.to_string()))?;
        let key = provider
            .key_provider
            .load_private_key(key)
            .map_err(|_| unusable("is damaged, or of a kind that TLS cannot use"))?;
        // This does not parse the certificate, which may be of version 1.
        Ok(Some(CertifiedKey::new(chain, key)))
    }
}

/// What names no file is not shown, as it may be a key.
fn existing<'a>(option: &str, path: &'a Path) -> Result<&'a Path, Failure> {
    path.metadata()
        .map(|_| path)
        .map_err(|why| Failure::Usage(format!("{option}: {why}; want the name of a file in PEM")))
}

#[derive(Debug)]
struct RedisVerifier {
    options: TlsOptions,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for RedisVerifier {
    fn verify_server_cert(
        &self,
        own: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.options.insecure {
            return Ok(ServerCertVerified::assertion());
        }
        let parsed = ParsedCertificate::try_from(own)?;
        let is_trusted = || {
            self.options.cacert.is_some()
                && webpki::anchor_from_trusted_cert(own).is_ok_and(|own| self.roots.roots.contains(&own.to_owned()))
        };
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, chain, now, self.algorithms.all) {
            // `openssl req -x509` marks a self-signed certificate as an authority. webpki objects after it has checked the dates.
            Err(why) if matches!(cause(&why), Some(webpki::Error::CaUsedAsEndEntity)) && is_trusted() => {}
            other => other?,
        }
        if !self.options.ignores_name {
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    // If any certificate is accepted, its signature proves nothing. And one of version 1 could not be parsed.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.options.insecure {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, own, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        own: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.options.insecure {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, own, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// The reason for which webpki has refused a certificate, if rustls has no name for it.
fn cause(error: &Error) -> Option<&webpki::Error> {
    let Error::InvalidCertificate(CertificateError::Other(other)) = error else { return None };
    other.0.downcast_ref()
}

/// The cause and the remedy, if a connection has failed because of TLS.
pub(super) fn explain(error: &io::Error) -> Option<String> {
    use CertificateError as Refused;
    let error: &Error = error.get_ref()?.downcast_ref()?;
    let refused = match error {
        Error::InvalidCertificate(refused) => refused,
        Error::InvalidMessage(_) => return Some("it does not speak TLS; try redis://".to_owned()),
        Error::AlertReceived(AlertDescription::UnrecognisedName) => {
            return Some("TLS: it wants another name; give that with --sni".to_owned());
        }
        Error::AlertReceived(_) => {
            return Some(format!("TLS: {error}; it may want a client certificate that it trusts (--cert, --key)"));
        }
        _ => return Some(format!("TLS: {error}")),
    };
    let why = match (refused, cause(error)) {
        (Refused::NotValidForNameContext { presented, .. }, _) if presented.is_empty() => {
            "names no host in a subjectAltName".to_owned()
        }
        (Refused::NotValidForNameContext { presented, .. }, _) => {
            let names = presented.iter().map(|name| name.split(['(', ')']).nth(1).unwrap_or(name));
            format!("is for {}; --sni gives the name to expect", names.collect::<Vec<_>>().join(", "))
        }
        (Refused::UnknownIssuer | Refused::BadSignature, _) => {
            "is from an authority that is not trusted; --cacert has to hold that one".to_owned()
        }
        (Refused::ExpiredContext { .. } | Refused::Expired, _) => "has expired; renew it".to_owned(),
        (_, Some(webpki::Error::CaUsedAsEndEntity)) => {
            "is its own authority; --cacert has to hold that very certificate".to_owned()
        }
        (_, Some(webpki::Error::UnsupportedCertVersion)) => {
            "is of X.509 version 1; make one with a subjectAltName".to_owned()
        }
        _ => format!("is refused: {refused}"),
    };
    Some(format!("TLS: its certificate {why}. --insecure skips the check"))
}
