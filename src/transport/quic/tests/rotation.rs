//! Tests of key rotation: two nodes and a third that lags behind, with connections that stay open throughout.
//!
//! A key file has one secret per line. A node signs its own certificate with the first, and trusts certificates from all of them.
//! `refusal` waits for a refused connection whose reason has the given words.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use super::super::Config;
use super::with_key;
use crate::transport::tests::{OverQuic, QuicPeer, until};
use crate::transport::{Event, Transport as _};

const OLD: &str = "the old secret of all of them";
const NEW: &str = "the new secret of all of them";

async fn start(harness: &OverQuic, name: &str, keys: &[&str]) -> QuicPeer {
    let config = Config { reload_every: Duration::from_millis(20), ..with_key(harness, name, &keys.join("\n")) };
    harness.start_with(config).await
}

impl QuicPeer {
    /// Switches the node to other keys, without a restart.
    async fn rotate_keys(&self, harness: &OverQuic, keys: &[&str]) {
        let before = self.transport.identity_changes();
        harness.file(&format!("key of {}", self.node), format!("{}\n", keys.join("\n")));
        until("the change", || (self.transport.identity_changes() > before).then_some(())).await;
    }

    /// Closes this node, and waits until `other`, its only peer, has noticed.
    async fn leaves(self, other: &mut Self) {
        self.transport.close().await;
        other.down(self.node.as_str()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_is_rolled_node_by_node_while_connections_stay_open() {
    let harness = OverQuic::default();
    let mut a = start(&harness, "a", &[OLD]).await;
    let mut b = start(&harness, "b", &[OLD]).await;
    let mut late = start(&harness, "late", &[OLD]).await;
    a.connect(&mut b).await;
    a.connect(&mut late).await;

    // First: `a` and `b` trust the new key, but still sign with the old one. They accept nodes that sign with either.
    a.rotate_keys(&harness, &[OLD, NEW]).await;
    b.rotate_keys(&harness, &[OLD, NEW]).await;
    for (name, keys) in [("guest", [OLD, NEW]), ("ghost", [NEW, OLD])] {
        let mut guest = start(&harness, name, &keys).await;
        guest.connect(&mut a).await;
        guest.leaves(&mut a).await;
    }
    let mut old = start(&harness, "old", &[OLD]).await;
    old.connect(&mut a).await;
    old.leaves(&mut a).await;

    // Second: the new key signs. A node still on the old one keeps its connection, and cannot make another.
    a.rotate_keys(&harness, &[NEW, OLD]).await;
    b.rotate_keys(&harness, &[NEW, OLD]).await;
    a.assert_delivers(&mut late, "still here").await;
    late.assert_delivers(&mut a, "me too").await;
    let mut forgotten = start(&harness, "forgotten", &[OLD]).await;
    forgotten.transport.dial(a.addr);
    forgotten.refusal("key_file").await;
    assert!(forgotten.inbox.events.try_recv().is_err());
    // Once its key file has the new key too, it connects without a restart.
    forgotten.rotate_keys(&harness, &[OLD, NEW]).await;
    forgotten.up("a").await;
    a.up("forgotten").await;
    forgotten.leaves(&mut a).await;

    // Third: the old key is removed. A node that signs with it is refused, even if it trusts the new one.
    late.rotate_keys(&harness, &[NEW, OLD]).await;
    for member in [&a, &b, &late] {
        member.rotate_keys(&harness, &[NEW]).await;
    }
    let stolen = start(&harness, "stolen", &[OLD, NEW]).await;
    stolen.transport.dial(b.addr);
    b.refusal("key_file").await;
    b.connect(&mut late).await;

    // The connections from the start have lasted through all three stages.
    a.assert_delivers(&mut b, "never interrupted").await;
    b.assert_delivers(&mut a, "nor I").await;
    a.assert_delivers(&mut late, "nor we").await;
    for member in [&mut a, &mut b, &mut late] {
        assert!(!matches!(member.inbox.events.try_recv(), Ok(Event::Down { .. })), "{}", member.node);
    }
}

/// A pod that had missed a rotation looked well until the voters restarted.
#[tokio::test(start_paused = true)]
async fn a_peer_that_could_not_connect_again_is_named_until_it_could() {
    // It does not trust the new key, or still signs with the old one.
    for outdated in [&[OLD][..], &[OLD, NEW]] {
        let harness = OverQuic::default();
        let (mut a, mut late) = (start(&harness, "a", &[OLD]).await, start(&harness, "late", outdated).await);
        a.connect(&mut late).await;
        a.rotate_keys(&harness, &[NEW]).await;
        for (one, other) in [(&a, &late), (&late, &a)] {
            until("the name", || one.transport.key_mismatches().contains(&other.node).then_some(())).await;
        }
        late.rotate_keys(&harness, &[NEW]).await;
        for transport in [&a.transport, &late.transport] {
            until("its end", || {
                (transport.key_mismatches().is_empty() && transport.refusals().is_empty()).then_some(())
            })
            .await;
        }
        a.assert_delivers(&mut late, "never interrupted").await;
    }
}

/// A key file that is empty, truncated or readable by all must neither lock a node out nor let another in.
#[tokio::test(start_paused = true)]
async fn a_key_file_that_cannot_be_used_changes_nothing() {
    let harness = OverQuic::default();
    let mut a = start(&harness, "a", &[OLD]).await;
    let key = harness.dir.path().join("key of a");
    let raw = Arc::clone(&a.transport);
    // Waits until the transport reports, in these words, why it cannot use the key file.
    let expect_reload_error =
        async |words: &str| until(words, || raw.reload_error().filter(|error| error.contains(words))).await;
    harness.file("key of a", "");
    expect_reload_error("holds 0 bytes").await;
    harness.file("key of a", format!("{NEW}\nshort\n"));
    expect_reload_error("5 bytes on line 2").await;
    harness.file("key of a", OLD);
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o644)).unwrap();
    expect_reload_error("mode 0644").await;
    std::fs::remove_file(&key).unwrap();
    expect_reload_error("cannot read").await;
    // Meanwhile the former key is in use.
    let mut b = start(&harness, "b", &[OLD]).await;
    b.connect(&mut a).await;
    assert_eq!(raw.identity_changes(), 0);
    harness.file("key of a", OLD);
    until("the end of the trouble", || raw.reload_error().is_none().then_some(())).await;
    a.rotate_keys(&harness, &[NEW, OLD]).await;
    b.assert_delivers(&mut a, "still here").await;
}
