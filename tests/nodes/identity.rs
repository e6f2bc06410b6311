//! A whole node, and a thief who has the certificate and the private key of another one.

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use outrigger::config::{Config, Environment};
use outrigger::node::Node;
use outrigger::transport::quic::{self, QuicTransport};
use outrigger::transport::{Handshake, Transport as _, tls};
use outrigger::types::NodeId;
use outrigger::{clock::OsClock, cluster::hello};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};

use crate::common::{self, TEST_TIMEOUT, eventually, secret, short_dir};
use crate::nodes::ALONE;
use crate::nodes::in_process::overrides;

fn file(path: &Path, text: &str) -> String {
    secret(path, text);
    path.to_str().unwrap().to_owned()
}

/// A CA and what it has signed, as files.
struct Authority {
    dir: tempfile::TempDir,
    issuer: Issuer<'static, KeyPair>,
    ca: String,
}

impl Authority {
    fn new() -> Self {
        let dir = short_dir();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let ca = file(&dir.path().join("ca.pem"), &params.self_signed(&key).unwrap().pem());
        Self { dir, issuer: Issuer::new(params, key), ca }
    }

    /// Certificate and private key of a node, until the end of that year.
    fn sign(&self, name: &str, year: i32) -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.not_after = date_time_ymd(year, 12, 31);
        params.distinguished_name.push(DnType::CommonName, name);
        let cert = params.signed_by(&key, &self.issuer).unwrap().pem();
        let path = |what: &str| self.dir.path().join(format!("{name}{what}.pem"));
        (file(&path(""), &cert), file(&path("-key"), &key.serialize_pem()))
    }

    fn config(&self, name: &str) -> Config {
        let (cert, key) = self.sign(name, 2100);
        let overrides = overrides(self.dir.path(), name)
            .text("cluster.tls.ca", Some(self.ca.clone()))
            .text("cluster.tls.cert", Some(cert))
            .text("cluster.tls.key", Some(key));
        Config::load(None, &Environment::default(), overrides).unwrap()
    }
}

async fn metric(node: &Node, name: &str) -> Option<f64> {
    common::metric(node.admin_addr().port(), name).await
}

/// Says that it is `claims`, and believes everything.
struct Thief {
    claims: &'static str,
}

impl Handshake for Thief {
    fn hello(&self, _: &NodeId) -> Bytes {
        let voters: Vec<NodeId> = ["a", "b", "c"].map(|name| NodeId::parse(name).unwrap()).to_vec();
        let node = NodeId::parse(self.claims).unwrap();
        let slot = voters.iter().position(|voter| *voter == node).and_then(|n| u16::try_from(n).ok());
        let said = hello::Hello {
            versions: hello::PROTOCOL_VERSIONS,
            cluster: "default".to_owned(),
            node,
            boot: 1,
            slot: slot.and_then(outrigger::types::Slot::new),
            epoch: 1,
            voters,
            replication_factor: None,
            wall: OsClock::shared().now().wall,
            storage_id: outrigger::types::StorageId(7),
            run: 7,
            ceiling: outrigger::types::Ballot::ZERO,
            position: 0,
            is_new: false,
            remembered: None,
        };
        said.encode()
    }

    fn check(&self, _: &NodeId, _: &[u8]) -> Result<(), String> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stolen_certificate_lets_nobody_in_as_another_node() {
    let _alone = ALONE.lock().await;
    let authority = Authority::new();
    let node = Node::builder(authority.config("a")).start().await.unwrap();
    let (cert, key) = authority.sign("b", 2100);
    let identity = tls::Identity::Pem { ca: authority.ca.clone().into(), cert: cert.into(), key: key.into() };
    let listen = "127.0.0.1:0".parse().unwrap();
    let thief = |name: &str| quic::Config::new(NodeId::parse(name).unwrap(), listen, identity.clone(), [1; 32]);

    // This program does not even start with another's certificate ...
    let refused = QuicTransport::start(thief("c"), Arc::new(Thief { claims: "c" })).map(drop).unwrap_err();
    assert!(refused.to_string().contains("the certificate is for node b, but this is c"), "{refused}");
    // ... and one that does is not believed.
    for claims in ["c", "a"] {
        let (transport, _inbox) = QuicTransport::start(thief("b"), Arc::new(Thief { claims })).unwrap();
        transport.dial(node.member().peer_addr().unwrap());
        let reason = eventually("the refusal", async || transport.refusals().pop().map(|refusal| refusal.reason)).await;
        let wanted = if claims == "a" { "our own name" } else { "calls itself c but its certificate is for b" };
        assert!(reason.contains(wanted) || reason.contains("certificate is for b"), "{reason}");
        assert!(transport.links().is_empty());
        transport.close().await;
    }
    // As who it is for, it does: that is what a stolen certificate can do.
    let (transport, mut inbox) = QuicTransport::start(thief("b"), Arc::new(Thief { claims: "b" })).unwrap();
    transport.dial(node.member().peer_addr().unwrap());
    let up = tokio::time::timeout(TEST_TIMEOUT, inbox.events.recv()).await;
    assert!(matches!(up, Ok(Some(outrigger::transport::Event::Up { node, .. })) if node.as_str() == "a"));
    transport.close().await;
    node.drain().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long"]
async fn metrics_tell_when_the_certificate_ends_and_that_a_new_one_cannot_be_used() {
    let _alone = ALONE.lock().await;
    let authority = Authority::new();
    let node = Node::builder(authority.config("a")).start().await.unwrap();
    let end_of = |year| date_time_ymd(year, 12, 31).unix_timestamp() as f64;
    let expiry = async || metric(&node, "outrigger_certificate_expiry_timestamp_seconds").await;
    assert_eq!(expiry().await, Some(end_of(2100)));
    assert_eq!(metric(&node, "outrigger_identity_outdated").await, Some(0.0));

    // Expired; the files are looked at every ten seconds.
    authority.sign("a", 2020);
    eventually("the trouble", async || metric(&node, "outrigger_identity_outdated").await.filter(|v| *v == 1.0)).await;
    assert_eq!(expiry().await, Some(end_of(2100)), "the former one is still in use");
    authority.sign("a", 2101);
    eventually("the new one", async || expiry().await.filter(|found| *found == end_of(2101))).await;
    assert_eq!(metric(&node, "outrigger_identity_outdated").await, Some(0.0));
    assert_eq!(metric(&node, "outrigger_identity_changes_total").await, Some(1.0));
    node.drain().await;
}
