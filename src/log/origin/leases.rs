//! An origin's leases, and their stream to the leader.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use outrigger_protocol::clock::Clock;
use outrigger_protocol::store::update::Row;
use outrigger_types::{Key, ShardId};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::budget::Budget;
use crate::lease::holder::Holder;
use crate::stream::{Reader, Writer};

/// The keys of this time are asked for together.
const ASK_EVERY: Duration = Duration::from_millis(2);

pub(super) struct HeldLeases {
    holder: Mutex<Holder>,
    clock: Arc<dyn Clock>,
    has_to_ask: Notify,
}

impl HeldLeases {
    pub(super) fn new(clock: Arc<dyn Clock>, memory: &Budget) -> Self {
        Self { holder: Mutex::new(Holder::new(memory)), clock, has_to_ask: Notify::new() }
    }

    pub(super) fn read(&self, shard: &ShardId, keys: &[Key]) -> Option<Vec<Option<Row>>> {
        let mut holder = self.holder.lock();
        let rows = holder.read(self.clock.now(), shard, keys);
        if holder.has_to_ask() {
            self.has_to_ask.notify_one();
        }
        rows
    }

    /// Cancel-safe.
    pub(super) async fn until_there_is_a_question(&self) {
        while !self.holder.lock().has_to_ask() {
            self.has_to_ask.notified().await;
        }
    }

    /// The leases must be [cleared](Self::clear) before the next stream.
    pub(super) async fn converse(&self, (mut writer, mut reader): (Writer, Reader)) -> io::Result<Infallible> {
        let mut paused = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        loop {
            let message = tokio::select! {
                biased;
                message = reader.next() => self.holder.lock().receive(message?),
                ((), ()) = async { (self.until_there_is_a_question().await, paused.as_mut().await) } => {
                    paused.set(tokio::time::sleep(ASK_EVERY));
                    self.holder.lock().take_ask(self.clock.now())
                }
            };
            if let Some(message) = message {
                writer.send(&message).await?;
            }
        }
    }

    pub(super) fn clear(&self) {
        self.holder.lock().clear();
    }
}
