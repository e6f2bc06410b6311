//! An origin's streams, one to each voter. Requests go to the one that leads, and its answers come back.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::{FutureExt, StreamExt};
use outrigger_types::NodeId;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

use super::reach::{ELECTION_TIME_MAX, SILENCE_MAX};
use super::unanswered::Voter;
use super::{REOPEN_EVERY, Shared};
use crate::request::{Answers, Attachments, FromOrigin, LeadershipId, Notice};
use crate::stream::{Opening, Reader, Writer, decode};
use crate::subscription::Copies;
use crate::voters::Voters;

/// The messages that have arrived share one sync of the copies, up to this many bytes.
const NOTICES_BYTES_MAX: usize = 1024 * 1024;

pub(super) struct VoterStream {
    pub(super) name: NodeId,
    /// Wakes its writer.
    pub(super) woken: Notify,
}

impl Shared {
    pub(super) async fn keep_streams(self: Arc<Self>, mut voters: watch::Receiver<Voters>) -> Infallible {
        let (mut tasks, mut numbers) = (JoinSet::new(), 0..);
        loop {
            let mut names: BTreeSet<_> = voters.borrow_and_update().all().cloned().collect();
            self.streams.read().values().for_each(|stream| _ = names.remove(&stream.name));
            for (name, voter) in names.into_iter().zip(&mut numbers) {
                let stream = Arc::new(VoterStream { name, woken: Notify::new() });
                self.streams.write().insert(voter, Arc::clone(&stream));
                tasks.spawn(Arc::clone(&self).keep_stream(voter, stream, voters.clone()));
            }
            tokio::select! {
                biased;
                Some(Ok(voter)) = tasks.join_next() => drop(self.streams.write().remove(&voter)),
                Ok(()) = voters.changed() => {}
                never = std::future::pending() => return never,
            }
        }
    }

    /// Ends once that node has no vote.
    async fn keep_stream(
        self: Arc<Self>,
        voter: Voter,
        stream: Arc<VoterStream>,
        mut voters: watch::Receiver<Voters>,
    ) -> Voter {
        let mut role = self.role.subscribe();
        while voters.borrow().contains(&stream.name) {
            let copies = role.borrow_and_update().as_ref().map(|role| Arc::clone(&role.copies));
            let conversing = async {
                let Some(copies) = &copies else { return std::future::pending().await };
                let Err(error) = self.converse(voter, &stream, &**copies).await;
                tracing::trace!(voter = %stream.name, %error, "no stream for commands");
                self.on_leads(voter, None);
                tokio::time::sleep(REOPEN_EVERY).await;
            };
            tokio::select! {
                biased;
                _ = role.changed() => self.on_leads(voter, None),
                true = async { voters.wait_for(|voters| !voters.contains(&stream.name)).await.is_ok() } => {
                    self.on_leads(voter, None);
                }
                () = conversing => {}
            }
        }
        voter
    }

    async fn converse(&self, voter: Voter, stream: &VoterStream, copies: &dyn Copies) -> io::Result<Infallible> {
        let (writer, reader) = self.open(voter, &Opening::Requests(self.id, copies.disk_id())).await?;
        // That wakes this voter, which must not find the leader at rest.
        self.needed.notify_one();
        tokio::select! {
            biased;
            broken = self.read_notices(voter, reader, copies) => broken,
            broken = self.write_requests(voter, writer, &stream.woken) => broken,
        }
    }

    pub(super) async fn probe_silent_leader(self: Arc<Self>) -> Infallible {
        loop {
            let is_awaited = || self.unanswered.lock().needs_leader() || self.reach.is_cut_off();
            if self.leader().is_none() || !is_awaited() {
                self.asked.notified().await;
            }
            let signs = self.reach.signs();
            tokio::time::sleep(SILENCE_MAX).await;
            if !is_awaited() {
                continue;
            }
            let (leader, patience) = {
                // The lock keeps a sign of life from coming in between.
                let unanswered = self.unanswered.lock();
                let Some(leader) = unanswered.leader().filter(|_| self.reach.signs() == signs) else { continue };
                let round_trip = self.route(leader).map(|(network, name)| network.round_trip(&name));
                let patience = ELECTION_TIME_MAX + 2 * round_trip.unwrap_or_default();
                self.reach.cut_off_in(patience);
                (leader, patience)
            };
            let asking = async { self.open(leader, &Opening::Identify).await.ok()?.1.0.next().await };
            if let Ok(Some(_)) = tokio::time::timeout(patience, asking).await {
                let unanswered = self.unanswered.lock();
                if unanswered.leader() == Some(leader) {
                    self.reach.on_sign_of_leader();
                }
            }
        }
    }

    fn on_leads(&self, voter: Voter, leadership: Option<LeadershipId>) {
        self.change(|unanswered| {
            unanswered.on_leads(voter, leadership);
            match unanswered.leader() {
                None => self.reach.cut_off_in(ELECTION_TIME_MAX),
                Some(leader) if leader == voter => self.reach.on_sign_of_leader(),
                Some(_) => {}
            }
        });
        self.announcements.send_if_modified(|()| leadership.is_some());
    }

    async fn read_notices(
        &self,
        voter: Voter,
        Reader(messages): Reader,
        copies: &dyn Copies,
    ) -> io::Result<Infallible> {
        let (mut messages, mut gathered) = (messages.fuse(), Vec::new());
        loop {
            let (mut next, mut bytes) = (Some(messages.next().await.ok_or(io::ErrorKind::UnexpectedEof)?), 0);
            while let Some(message) = next {
                bytes += message.len();
                match decode(&message)? {
                    Notice::Leads(leadership) => {
                        self.deliver(&mut gathered, copies).await;
                        self.on_leads(voter, leadership);
                    }
                    Notice::Ping(leadership, ping) => self.change(|unanswered| unanswered.on_ping(leadership, ping)),
                    Notice::Answers(answers, version) => {
                        self.last_version.fetch_max(version.0, Ordering::Relaxed);
                        gathered.push(answers);
                    }
                }
                next = (bytes < NOTICES_BYTES_MAX).then(|| messages.next().now_or_never()).flatten().flatten();
            }
            self.deliver(&mut gathered, copies).await;
        }
    }

    /// The node's copies get the changes first, then its watchers, and then its clients get the answers.
    async fn deliver(&self, messages: &mut Vec<Answers>, copies: &dyn Copies) {
        let is_kept = {
            let unanswered = self.unanswered.lock();
            let is_kept = unanswered.screen(messages);
            if !messages.is_empty() && unanswered.leader().is_some() {
                self.reach.on_sign_of_leader();
            }
            is_kept
        };
        if let Some(last) = messages.last().filter(|_| is_kept) {
            let committed: Vec<_> = messages.iter().filter_map(|message| message.committed.as_ref()).collect();
            copies.keep(last.applied, &committed).await;
        }
        for mut message in messages.drain(..) {
            self.change(|unanswered| {
                unanswered.on_committed(&mut message, is_kept).into_iter().for_each(&self.on_commit);
                for (number, answer) in message.answers {
                    if let Some(waiter) = unanswered.on_answer(message.leadership, number, &answer) {
                        let _ = waiter.send(answer);
                    }
                }
            });
        }
    }

    async fn write_requests(&self, voter: Voter, mut writer: Writer, woken: &Notify) -> io::Result<Infallible> {
        let (mut attachments, mut needs) = (Attachments::default(), self.needs.subscribe());
        loop {
            let Some((mut progress, requests)) = self.unanswered.lock().take_unsent(voter) else {
                tokio::select! {
                    biased;
                    // All clients whose commands have arrived get their turn first, and so share one message.
                    () = woken.notified() => tokio::task::yield_now().await,
                    Ok(()) = needs.changed() => writer.send(&FromOrigin::Need).await?,
                }
                continue;
            };
            self.asked.notify_one();
            progress.reply_bytes_max = self.reply_bytes_max.get().and_then(|bytes_max| bytes_max());
            let requests = requests.into_iter().map(|request| attachments.pack(request)).collect();
            writer.send(&FromOrigin::Requests(progress, requests)).await?;
        }
    }
}
