//! A peer's identity: mutual TLS 1.3 under the cluster's own certificate authority (CA). Knows rustls, not QUIC.
//!
//! A certificate of this CA admits a node, and the node's name is whatever the certificate says, so neither side checks
//! a host name. Sessions are never resumed: each connection presents its certificate again, so a certificate that a new
//! CA no longer covers stops working with the next connection.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, OtherError, RootCertStore, ServerConfig,
    SignatureScheme,
};

use super::certificate::{self, NoName};
use super::identity::{CERTIFICATE_FILE, IdentityContents};
pub use super::identity::{Error, Identity, KEYS_MAX, Line, PEM_BYTES_MAX, read_key_pair};
use crate::types::NodeId;

/// The name of the protocol that both ends must offer in TLS (application-layer protocol negotiation).
pub const ALPN: &[u8] = b"outrigger/1";

/// Both ends' TLS configuration for one identity.
pub(super) struct TlsConfigs {
    pub(super) server: Arc<ServerConfig>,
    pub(super) client: Arc<ClientConfig>,
    /// When the first of this node's certificates expires, in Unix seconds.
    pub(super) expires: i64,
}

/// The configurations for a node that presents `chain` and accepts certificates that `roots` have signed.
fn configure(
    roots: RootCertStore,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    node: &NodeId,
) -> Result<TlsConfigs, Error> {
    let provider = Arc::new(ring::default_provider());
    let roots = Arc::new(roots);
    let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
        .build()
        .map_err(|error| rustls::Error::General(error.to_string()))?;
    let verifier = Arc::new(NodeVerifier { roots, clients, algorithms: provider.signature_verification_algorithms });
    verify_own_certificate(&verifier, &chain, node)?;
    let expires = chain.iter().filter_map(certificate::expiry_of).min().unwrap_or(i64::MAX);

    Ok(TlsConfigs {
        expires,
        server: Arc::new(server(&provider, &verifier, chain.clone(), key.clone_key())?),
        client: Arc::new(client(&provider, verifier, chain, key)?),
    })
}

impl IdentityContents {
    /// Makes configurations for `node`. Checks what its peers will check, so that a wrong file is found here.
    pub(super) fn configure(&self, node: &NodeId) -> Result<TlsConfigs, Error> {
        let mut roots = RootCertStore::empty();
        let (chain, key) = match self {
            Self::Pem { ca, cert, key } => {
                for root in ca.certificates("CA file")? {
                    roots
                        .add(root)
                        .map_err(|_| ca.invalid("CA file", "a certificate is damaged: copy it again".to_owned()))?;
                }
                cert.check_dates()?;
                cert.with_key(key)?
            }
            Self::Secrets(secrets) => {
                // The secrets come from the cluster's key file, and every node derives the same CA from each. All of these CAs are trusted,
                // and the first signs a fresh certificate for this node.
                for secret in secrets {
                    roots.add(certificate::ca_of(secret)?)?;
                }
                // There is a first: reading refuses an empty file.
                let first = secrets.first().map_or(&[][..], Vec::as_slice);
                certificate::issue_leaf(first, node)?
            }
        };
        configure(roots, chain, key, node).map_err(|error| match (self, error) {
            (Self::Pem { cert, .. }, Error::Unfit(why)) => cert.invalid(CERTIFICATE_FILE, explain_unfit(&why)),
            (Self::Pem { cert, .. }, why @ (Error::OtherName { .. } | Error::NoName(_))) => {
                cert.invalid(CERTIFICATE_FILE, why.to_string())
            }
            (_, error) => error,
        })
    }
}

impl Identity {
    /// Reads and checks the files as a starting `node` does. Blocking.
    pub(crate) fn check(&self, node: &NodeId) -> Result<(), Error> {
        self.check_permissions()?;
        self.read()?.configure(node).map(drop)
    }
}

/// Why peers would refuse this node's certificate, and the remedy.
fn explain_unfit(error: &rustls::Error) -> String {
    let rustls::Error::InvalidCertificate(why) = error else { return error.to_string() };
    match why {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "no authority in the CA file has signed it: add its authority there, or its intermediates here".to_owned()
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            "a node is both server and client: issue it with extendedKeyUsage=serverAuth,clientAuth".to_owned()
        }
        CertificateError::Other(OtherError(other))
            if matches!(other.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
        {
            "it is marked as an authority: issue it with basicConstraints=CA:FALSE".to_owned()
        }
        _ => format!("peers would refuse its chain ({why}): issue it again"),
    }
}

/// Verifies this node's own certificate as its peers will, both as a server's and as a client's.
fn verify_own_certificate(
    verifier: &NodeVerifier,
    chain: &[CertificateDer<'static>],
    node: &NodeId,
) -> Result<(), Error> {
    let Some((leaf, intermediates)) = chain.split_first() else { return Err(Error::NoName(NoName::Nameless)) };
    let found = certificate::name_of(leaf)?;
    if found != *node {
        return Err(Error::OtherName { node: node.clone(), found });
    }
    let now = UnixTime::now();
    verifier.verify_server(leaf, intermediates, now).map_err(Error::Unfit)?;
    verifier.clients.verify_client_cert(leaf, intermediates, now).map_err(Error::Unfit)?;
    Ok(())
}

fn server(
    provider: &Arc<CryptoProvider>,
    verifier: &Arc<NodeVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ServerConfig, rustls::Error> {
    let verifier: Arc<NodeVerifier> = Arc::clone(verifier);
    let mut config = ServerConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

fn client(
    provider: &Arc<CryptoProvider>,
    verifier: Arc<NodeVerifier>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<ClientConfig, rustls::Error> {
    let mut config = ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_auth_cert(chain, key)?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    Ok(config)
}

/// Checks chain, validity, usage and signatures as webpki does. Instead of a host name, it requires a node's name.
///
/// In its methods, `leaf` is the peer's own certificate.
#[derive(Debug)]
struct NodeVerifier {
    roots: Arc<RootCertStore>,
    clients: Arc<dyn ClientCertVerifier>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl NodeVerifier {
    fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(leaf)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        names_a_node(leaf)
    }
}

fn names_a_node(leaf: &CertificateDer<'_>) -> Result<(), rustls::Error> {
    certificate::name_of(leaf).map(drop).map_err(|error| CertificateError::Other(OtherError(Arc::new(error))).into())
}

impl ServerCertVerifier for NodeVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.verify_server(leaf, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::PeerIncompatible::Tls12NotOfferedOrEnabled.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for NodeVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.clients.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self.clients.verify_client_cert(leaf, intermediates, now)?;
        names_a_node(leaf).map(|()| verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.clients.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.clients.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.clients.supported_verify_schemes()
    }
}
