//! A leadership's leases, which its commands and the holders' streams share. So no command holds up a recall or a renewal.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Fuse, FusedFuture, OptionFuture};
use outrigger_protocol::clock::{Clock, nanos};
use outrigger_protocol::store::update::Row as LiveRow;
use outrigger_types::{Key, ShardId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Sleep, sleep};

use super::in_flight::InFlight;
use crate::Time;
use crate::budget::Budget;
use crate::change::{Cause, Change, Row};
use crate::lease::grantor::{Grantor, HolderId};
use crate::lease::holds::Touched;
use crate::lease::{Ask, FromHolder, GRANTOR_TERM, KeyHash, RecallNumber, Wanted};
use crate::raft::Term;
use crate::stream::{Reader, Writer};

/// A key is leased only once it has gone unwritten for this long. So it causes few recalls.
const UNWRITTEN_MIN: Duration = Duration::from_secs(1);
/// No larger value is leased.
const VALUE_BYTES_MAX: usize = 256 * 1024;
/// A grant takes no further value once it has this many bytes. Recalls wait behind it.
const GRANT_BYTES_MAX: usize = 512 * 1024;

/// Gives a key's last write in the shards, or `None` if the key is not to be leased.
pub type RowReader = Arc<dyn Fn(ShardId, Key) -> BoxFuture<'static, Option<Row>> + Send + Sync>;

pub(super) struct Leases {
    /// With what wakes the writer of each holder's stream.
    table: Mutex<(Grantor, BTreeMap<HolderId, Arc<Notify>>)>,
    /// See [`Holds::released`](crate::lease::holds::Holds::released).
    pub(super) released: watch::Sender<RecallNumber>,
    next_holder: AtomicU64,
    sources: Sources,
}

/// What a grant rests on.
pub(super) struct Sources {
    pub(super) term: Term,
    pub(super) in_flight: Arc<InFlight>,
    pub(super) rows: RowReader,
    pub(super) time: Time,
    pub(super) clock: Arc<dyn Clock>,
}

impl Leases {
    pub(super) fn new(sources: Sources, memory: &Budget) -> Self {
        let table = Mutex::new((Grantor::new(memory), BTreeMap::new()));
        Self { table, released: watch::Sender::new(0), next_holder: AtomicU64::new(0), sources }
    }

    fn change<T>(&self, change: impl FnOnce(&mut Grantor, Duration) -> T) -> T {
        let (grantor, writers) = &mut *self.table.lock();
        let result = change(grantor, self.sources.clock.monotonic());
        grantor.take_woken().iter().filter_map(|holder| writers.get(holder)).for_each(|writer| writer.notify_one());
        if *self.released.borrow() < grantor.holds.released() {
            self.released.send_replace(grantor.holds.released());
        }
        result
    }

    /// See [`Grantor::on_command`]. The changes must be in flight already.
    pub(super) fn on_command(
        &self,
        mut touched: Touched,
        written: Option<(&ShardId, &[Change])>,
        earlier: RecallNumber,
    ) -> RecallNumber {
        let mut ranges = Vec::new();
        for (shard, change) in written.into_iter().flat_map(|(shard, all)| all.iter().map(move |one| (shard, one))) {
            if change.cause == Cause::Flush {
                touched.is_all = true;
                ranges.push(KeyHash::all_of(shard));
            } else if !change.row.key.is_internal() {
                let hash = KeyHash::of(shard, &change.row.key);
                touched.keys.push(hash);
                ranges.push(hash..=hash);
            }
        }
        self.change(|grantor, now| grantor.on_command(now, &touched, ranges, earlier))
    }

    /// The last recall so far.
    pub(super) fn last(&self) -> RecallNumber {
        self.table.lock().0.holds.last()
    }

    /// The last recall that any of these changes waits for.
    pub(super) fn awaited_by(&self, changes: &[(ShardId, Vec<Change>)]) -> RecallNumber {
        let keys = changes.iter().flat_map(|(shard, all)| all.iter().map(|change| KeyHash::of(shard, &change.row.key)));
        if changes.is_empty() { 0 } else { self.table.lock().0.holds.of(keys) }
    }

    /// It takes no longer than a term, also if the leadership ends.
    pub(super) async fn wait_until_released(&self, recall: RecallNumber) {
        if *self.released.borrow() < recall {
            let _ = self.released.subscribe().wait_for(|released| *released >= recall).await;
        }
    }

    /// Serves a holder until its stream or the leadership has `ended`, and then waits for the end of its term.
    pub(super) async fn serve(&self, (writer, reader): (Writer, Reader), ended: impl Future<Output = ()>) {
        let (holder, woken) = (self.next_holder.fetch_add(1, Ordering::Relaxed), Arc::new(Notify::new()));
        self.table.lock().1.insert(holder, Arc::clone(&woken));
        let mut term = pin!(Fuse::terminated());
        tokio::select! {
            biased;
            () = ended => {}
            _ = self.read_messages(holder, reader, term.as_mut()) => {}
            _ = self.write_messages(holder, writer, &woken) => {}
        }
        OptionFuture::from((!term.is_terminated()).then_some(term)).await;
        self.change(|grantor, now| {
            grantor.end_term(now, holder);
            grantor.remove(holder);
        });
        self.table.lock().1.remove(&holder);
    }

    async fn read_messages(
        &self,
        holder: HolderId,
        mut reader: Reader,
        mut term: Pin<&mut Fuse<Sleep>>,
    ) -> io::Result<Infallible> {
        let mut answering = pin!(Fuse::terminated());
        loop {
            tokio::select! {
                biased;
                () = &mut term => self.change(|grantor, now| grantor.end_term(now, holder)),
                granted = &mut answering => if let Some(ends) = granted {
                    term.set(FutureExt::fuse(ends));
                },
                message = reader.next() => match message? {
                    FromHolder::Confirm(upto) => self.change(|grantor, now| grantor.on_confirm(now, holder, upto)),
                    FromHolder::Ask(ask) => answering.set(self.answer(holder, ask).fuse()),
                },
            }
        }
    }

    async fn write_messages(&self, holder: HolderId, mut writer: Writer, woken: &Notify) -> io::Result<Infallible> {
        loop {
            woken.notified().await;
            for message in self.change(|grantor, _| grantor.take_unsent(holder)) {
                writer.send(&message).await?;
            }
        }
    }

    /// Returns the end of the term that it has granted.
    async fn answer(&self, holder: HolderId, Ask { wanted, dropped }: Ask) -> Option<Sleep> {
        let may_have_term = self.change(|grantor, now| {
            dropped.into_iter().for_each(|hash| grantor.forget(holder, hash));
            grantor.may_have_term(now, holder)
        });
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for (position, wanted) in wanted.into_iter().enumerate().filter(|_| may_have_term) {
            let hash = KeyHash::of(&wanted.shard, &wanted.key);
            // The holder may name a key twice.
            if bytes >= GRANT_BYTES_MAX || rows.iter().any(|(_, known, _)| *known == hash) {
                continue;
            }
            self.change(|grantor, now| grantor.reserve(now, holder, hash));
            match self.row_to_lease(wanted).await {
                Some(row) => {
                    bytes += row.op.value_bytes();
                    let live = row.op.value().map(|value| LiveRow { value: value.clone(), upd: row.upd() });
                    rows.push((position, hash, live));
                }
                None => self.change(|grantor, _| grantor.forget(holder, hash)),
            }
        }
        let (ends, ends_at) = (sleep(GRANTOR_TERM), (self.sources.time)().saturating_add(nanos(GRANTOR_TERM)));
        let is_granted = may_have_term && self.sources.term.promise().await;
        self.change(
            |grantor, _| if is_granted { grantor.grant(holder, ends_at, rows) } else { grantor.refuse(holder) },
        );
        is_granted.then_some(ends)
    }

    async fn row_to_lease(&self, Wanted { shard, key, read_before }: Wanted) -> Option<Row> {
        let Sources { in_flight, rows, time, .. } = &self.sources;
        if in_flight.may_change(&shard, &key) {
            return None;
        }
        let unwritten_since = time().saturating_sub(nanos(read_before.max(UNWRITTEN_MIN)));
        let row = rows(shard, key).await?;
        (row.version.nanos() <= unwritten_since && row.op.value_bytes() <= VALUE_BYTES_MAX).then_some(row)
    }
}
