//! Finds the links that have outlived their keys, and would fail at the next restart of either node.
//!
//! A link's certificates say nothing about that, since the peer may have loaded new ones too. So this makes a second connection, and closes
//! it once both ends have passed TLS. Peers of every release take it for a duplicate.

use std::sync::Weak;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;

use super::close::{CloseCause, DUPLICATE, close};
use super::handshake::SERVER_NAME;
use super::link::QuicLink;
use super::shared::QuicState;
use crate::timers::HANDSHAKE_TIMEOUT;

/// How many peers are tried at once.
const CHECKS_AT_ONCE_MAX: usize = 16;

/// Tries a link after this node's keys have changed or its peer has failed TLS here, until a try succeeds.
pub(super) async fn check_links(shared: Weak<QuicState>, every: Duration) {
    loop {
        tokio::time::sleep(every).await;
        let Some(shared) = shared.upgrade() else { return };
        let (reloads, refusals) = (shared.identity_reloads.load(Relaxed), shared.refusals.all());
        let mut due = shared.registry.all();
        due.retain(|link| {
            link.checked_at_reload.load(Relaxed) != reloads
                || link.has_key_mismatch.load(Relaxed)
                || refusals.iter().any(|refusal| refusal.node.is_none() && refusal.addr == link.addr)
        });
        for links in due.chunks(CHECKS_AT_ONCE_MAX) {
            join_all(links.iter().map(|link| check(&shared, link, reloads))).await;
        }
    }
}

async fn check(shared: &QuicState, link: &QuicLink, reloads: u64) {
    let Ok(Some(verdict)) = tokio::time::timeout(HANDSHAKE_TIMEOUT, try_tls(shared, link)).await else { return };
    link.checked_at_reload.store(reloads, Relaxed);
    let is_known = link.has_key_mismatch.swap(verdict.is_err(), Relaxed);
    match verdict {
        Ok(()) => shared.refusals.clear(&link.node, link.addr),
        Err(_) if is_known => {}
        Err(why) => tracing::warn!(peer = %link.node, "this peer is connected, but could not connect again: {why}"),
    }
}

/// Whether both ends accept each other's certificate now. `None` if the try has failed for another reason.
async fn try_tls(shared: &QuicState, link: &QuicLink) -> Option<Result<(), String>> {
    let config = shared.client.read().clone();
    let error = match shared.endpoint.connect_with(config, link.addr, SERVER_NAME).ok()?.await {
        Err(error) => error,
        Ok(connection) => {
            // In TLS 1.3 the server checks our certificate after our part is over. It has done so once it begins its hello.
            if let Ok((mut send, mut recv)) = connection.open_bi().await
                && send.write_all(&[0]).await.is_ok()
                && recv.read_exact(&mut [0]).await.is_ok()
            {
                close(&connection, DUPLICATE, "");
                return Some(Ok(()));
            }
            connection.close_reason()?
        }
    };
    if let CloseCause::Tls(why) = CloseCause::of(&error) { Some(Err(why)) } else { None }
}
