//! Streams of messages in both directions. Each direction is carried by a task of its receiver.

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use outrigger_log::{GroupId, MessageSender, Stream};
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::super::CALL_ANSWERS_MAX;
use super::MemoryNode;
use super::link::{MemoryLink, carry_in_order};
use super::network_model::deliver_packet;

struct MemorySender(Box<dyn MessageSender>, Arc<MemoryLink>);

#[async_trait]
impl MessageSender for MemorySender {
    async fn send(&mut self, message: Bytes) -> io::Result<()> {
        let sent = self.0.send(message).await;
        if sent.is_err() {
            self.1.hide_death().await;
        }
        sent
    }
}

/// `link` is the end of the `local` node. The `permit` is kept while that node may receive.
pub(super) fn open(
    local: &Arc<MemoryNode>,
    link: Arc<MemoryLink>,
    group: GroupId,
    permit: OwnedSemaphorePermit,
) -> Stream {
    let ((near, far), opener) = (Stream::pair(), local.node.clone());
    if let Some(peer) = link.peer.upgrade()
        && let Some(opposite) = peer.registry.get(&opener).filter(|opposite| Arc::ptr_eq(&opposite.wire, &link.wire))
    {
        peer.handle.clone().spawn(async move {
            let accepting = async {
                deliver_packet(peer.model(), &opener, &peer.node).await;
                let accepted = peer.streams.lock()[group].clone()?;
                accepted.send(end(&peer, Arc::clone(&opposite), far)).await.ok()
            };
            opposite.wire.cut_signal.run_until_set(accepting).await;
        });
    }
    let Stream { sender, receiver } = near;
    end(local, link, Stream { sender, receiver: receiver.inspect(move |_| _ = &permit).boxed() })
}

/// Puts the network between a node and its end of a pair.
fn end(local: &Arc<MemoryNode>, link: Arc<MemoryLink>, Stream { sender, receiver }: Stream) -> Stream {
    let (arrived, mut messages) = mpsc::channel(CALL_ANSWERS_MAX);
    local.handle.spawn(receive(Arc::clone(local), Arc::clone(&link), receiver, arrived));
    let receiver = stream::poll_fn(move |context| messages.poll_recv(context)).boxed();
    Stream { sender: Box::new(MemorySender(sender, link)), receiver }
}

async fn receive(
    local: Arc<MemoryNode>,
    link: Arc<MemoryLink>,
    sent: BoxStream<'static, Bytes>,
    arrived: mpsc::Sender<Bytes>,
) {
    let carrying = async {
        carry_in_order(&local, &link.peer_name, sent, &arrived).await;
        link.hide_death().await;
        // The end of a stream takes a packet too.
        deliver_packet(local.model(), &link.peer_name, &local.node).await;
    };
    tokio::select! {
        biased;
        () = link.wire.cut_signal.wait() => {}
        () = arrived.closed() => {}
        () = carrying => {}
    }
}
