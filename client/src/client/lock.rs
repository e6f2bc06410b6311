//! Locks that expire. A guard holds a lock and renews it, and other clients can watch which client holds it.
//!
//! A lock is the key `lock/NAME` with a time to live. Its value names the holder, and its version is the *token*.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::watch::{Change, Mirror, Watch};
use super::{ANSWER_SLACK, ANSWER_WITHIN, Answer, Body, Client, Error, Problem, Written, escape, shard_path};
use crate::types::Ballot;

/// What the keys of locks begin with.
const PREFIX: &str = "lock/";
/// The longest time that a node is asked to wait for a lock at once.
const LONG_POLL_MAX: Duration = Duration::from_secs(30);
/// The pause before a retry if the node or its quorum is unreachable.
const PAUSE: Duration = Duration::from_millis(200);

/// How long to keep waiting for an answer after the caller has given up. The answer may grant a lock that has to be released.
const LINGER: Duration = Duration::from_millis(500);
const LOCK_LOST: &str = "urn:outrigger:problem:lock-lost";

/// A lock that this process holds. It is renewed in the background, and released when this is dropped.
///
/// A process that is paused for long loses its lock without noticing. Check [`Lock::is_held`] before anything that must not be
/// done twice, or send [`Lock::token`] along as a fencing token, so that the receiver can refuse a token lower than one it has
/// seen. Only the token helps if the whole machine is suspended, because its clock stops as well.
#[derive(Debug)]
pub struct Lock {
    held: watch::Receiver<Held>,
    /// Asks the renewing task to release the lock, and passes it a channel for the result. Dropping it releases the lock too.
    release: Option<oneshot::Sender<oneshot::Sender<Result<(), Error>>>>,
}

/// The token and the expiry from the node's last answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Held {
    token: Ballot,
    until: Instant,
}

impl Lock {
    /// The lock's version. It rises with every renewal, and is higher than any that an earlier holder had.
    #[must_use]
    pub fn token(&self) -> Ballot {
        self.held.borrow().token
    }

    /// For how long no other client can get the lock, even without a renewal. Zero once the lock is lost.
    #[must_use]
    pub fn time_left(&self) -> Duration {
        left(self.held.borrow().until)
    }

    /// Whether this process still has the lock.
    #[must_use]
    pub fn is_held(&self) -> bool {
        !self.time_left().is_zero()
    }

    /// Waits until the lock is lost: it could not be renewed in time. Work under the lock has to stop then.
    pub async fn lost(&mut self) {
        self.lost_in(Duration::ZERO).await;
    }

    /// Like `lost`, but returns `early` before the lock runs out, for a caller that needs time to stop.
    pub async fn lost_in(&mut self, early: Duration) {
        while self.time_left() > early {
            let left = self.time_left() - early;
            // Wake up when the time is over, or when a renewal was granted or refused, and check again.
            let _ = tokio::time::timeout(left, self.held.changed()).await;
        }
    }

    /// Releases the lock. Dropping a [`Lock`] does the same, but does not report the result.
    ///
    /// If the lock was lost before, the error says so by [`Error::is_lock_lost`]: another client may have held it at the same time.
    pub async fn release(mut self) -> Result<(), Error> {
        let (done, answer) = oneshot::channel();
        let was_held = self.is_held();
        if let Some(release) = self.release.take() {
            // If the renewals have ended, `done` is dropped.
            let _ = release.send(done);
        }
        answer.await.ok().filter(|_| was_held).unwrap_or_else(|| Err(lost()))
    }
}

impl Error {
    /// True if [`Lock::release`] found that the lock had been lost.
    #[must_use]
    pub fn is_lock_lost(&self) -> bool {
        matches!(self, Self::Problem(problem) if problem.kind == LOCK_LOST)
    }
}

/// The error that a node returns for a lost lock.
fn lost() -> Error {
    Error::Problem(Problem {
        kind: LOCK_LOST.to_owned(),
        title: "The lock is lost".to_owned(),
        status: StatusCode::CONFLICT.as_u16(),
        detail: "it was not renewed in time, or taken away; another may have had it since".to_owned(),
        written: Some(Written::No),
    })
}

/// The holder of a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// The name that the holder gave when it took the lock.
    pub name: String,
    /// The lock's version.
    pub token: Ballot,
}

/// Follows the holder of a lock. If the lock is used for leader election, that is the leader.
#[derive(Debug)]
pub struct Holders {
    key: String,
    watch: Watch,
    /// A local copy of the watched rows.
    rows: Mirror,
    /// The watch's connection has ended, and must be resumed first.
    needs_resume: bool,
    /// The holder's name that was returned last. `None` before the first call, and `Some(None)` for a free lock.
    last_reported: Option<Option<String>>,
}

impl Holders {
    /// The lock's holder, if any. The first call returns at once, and later calls wait for a change. After an error the
    /// next call reconnects.
    pub async fn next(&mut self) -> Result<Option<Holder>, Error> {
        loop {
            if std::mem::take(&mut self.needs_resume) {
                self.watch.resume().await.inspect_err(|_| self.needs_resume = true)?;
            }
            let change = self.watch.next().await.inspect_err(|_| self.needs_resume = true)?;
            // Report after a snapshot, and after a change of this key. The watch is by prefix, so it also sees locks with longer names.
            let is_snapshot_end = matches!(&change, Change::SnapshotEnd);
            let is_ours = matches!(&change, Change::Put { key, .. } | Change::Del { key, .. } if *key == self.key);
            self.rows.apply(change);
            if !(is_snapshot_end || is_ours && self.rows.is_whole()) {
                continue;
            }
            let holder = self
                .rows
                .rows()
                .get(&self.key)
                .map(|row| Holder { name: String::from_utf8_lossy(&row.value).into_owned(), token: row.upd });
            let name = holder.as_ref().map(|holder| holder.name.clone());
            if self.last_reported.as_ref() != Some(&name) {
                self.last_reported = Some(name);
                return Ok(holder);
            }
        }
    }
}

/// A node's answer when it grants or renews a lock.
#[derive(Deserialize)]
struct LockGrant {
    token: Ballot,
    valid_ms: u64,
}

impl LockGrant {
    /// Counts the validity from when the request was sent, so that it never ends later than on the node.
    fn to_held(&self, sent_at: Instant) -> Held {
        Held { token: self.token, until: sent_at + Duration::from_millis(self.valid_ms) }
    }
}

impl Client {
    /// Takes the lock `name` as soon as it is free, and keeps it until the guard is dropped. Returns `None` if another client holds it
    /// for longer than `wait`. `holder` is the name that other clients see as the lock's holder. If this process dies, the lock is
    /// free again after `ttl`.
    ///
    /// It waits on a connection of its own. The future may be dropped: a lock that is granted just then is released.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn work() {}
    /// # async fn example(client: outrigger_client::Client) -> Result<(), outrigger_client::Error> {
    /// let ttl = Duration::from_secs(15);
    /// if let Some(mut lock) = client.lock("nightly-report", "worker-1", ttl, Duration::from_secs(60)).await? {
    ///     tokio::select! {
    ///         () = work() => lock.release().await?,
    ///         () = lock.lost() => eprintln!("another may have the lock now"),
    ///     }
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn lock(&self, name: &str, holder: &str, ttl: Duration, wait: Duration) -> Result<Option<Lock>, Error> {
        let began = now();
        let path = format!("/v1/locks/{}/{}", shard_path(&self.options.shard), escape(name));
        loop {
            let left = wait.saturating_sub(began.elapsed());
            match self.acquire_detached(&path, holder, ttl, left.min(LONG_POLL_MAX)).await {
                // The lock may have expired while this process was paused.
                Ok(Some(lock)) if lock.is_held() || left.is_zero() => return Ok(Some(lock)),
                Ok(None) if left.is_zero() => return Ok(None),
                Ok(_) => {}
                Err(error) if left.is_zero() || !error.is_unavailable() => return Err(error),
                Err(_) => tokio::time::sleep(PAUSE.min(left)).await,
            }
        }
    }

    /// Reports the holder of the lock `name`, now and whenever it changes.
    pub async fn holders(&self, name: &str) -> Result<Holders, Error> {
        let key = format!("{PREFIX}{name}");
        let watch = self.watch(&key, None).await?;
        Ok(Holders { key, watch, rows: Mirror::default(), needs_resume: false, last_reported: None })
    }

    /// Takes the lock on a task that briefly outlives the caller. If the caller is gone, the guard is dropped, which releases the lock.
    async fn acquire_detached(
        &self,
        path: &str,
        holder: &str,
        ttl: Duration,
        wait: Duration,
    ) -> Result<Option<Lock>, Error> {
        let take = self.options.clone().build().take(path.to_owned(), holder.to_owned(), ttl, wait);
        let (mut caller, taken) = oneshot::channel();
        tokio::spawn(async move {
            let given_up = async {
                caller.closed().await;
                tokio::time::sleep(LINGER).await;
            };
            tokio::select! {
                biased;
                taken = take => drop(caller.send(taken)),
                () = given_up => {}
            }
        });
        let (socket, reason) = (self.options.socket.clone(), "the runtime shuts down".to_owned());
        taken.await.unwrap_or(Err(Error::Broken { socket, tried: "lock", reason }))
    }

    /// Sends one request for the lock, which waits on the node for up to `wait`. Returns `None` if another client still holds the lock.
    async fn take(self, path: String, holder: String, ttl: Duration, wait: Duration) -> Result<Option<Lock>, Error> {
        let (request, sent_at) = (format!("{path}?ttl={}&wait={}", duration_param(ttl), duration_param(wait)), now());
        let answer = self.send_lock_request(Method::POST, &request, wait + ANSWER_WITHIN, holder.into()).await?;
        if is_refused(&answer, "lock-held") {
            return Ok(None);
        }
        Ok(Some(self.spawn_renewal(path, ttl, answer.success()?.json::<LockGrant>()?.to_held(sent_at))))
    }

    async fn send_lock_request(
        &self,
        method: Method,
        path: &str,
        within: Duration,
        body: Bytes,
    ) -> Result<Answer, Error> {
        let request = self.options.begin(method, path).body(Body::new(body));
        self.send_within(within, "lock", request.map_err(|why| Error::malformed_request(path, &why))?).await
    }

    /// Returns the guard of a lock that was just granted, and starts a task that renews the lock until it is released or lost.
    fn spawn_renewal(self, path: String, ttl: Duration, first: Held) -> Lock {
        let (held, state) = watch::channel(first);
        let (release, mut released) = oneshot::channel::<oneshot::Sender<Result<(), Error>>>();
        tokio::spawn(async move {
            let mut pause = renew_after(first.until);
            // A renewal in flight is not cancelled: its answer has the token that the release needs.
            let release_request = loop {
                tokio::select! {
                    biased;
                    release_request = &mut released => break release_request,
                    () = tokio::time::sleep(pause) => {}
                }
                match self.renew(&path, ttl, &held).await {
                    Some(next) => pause = next,
                    None => return,
                }
            };
            // Release the lock. `release_request` is a channel for the result after `Lock::release`, and an error if the guard was dropped.
            let path = format!("{path}?token={}", held.borrow().token);
            let answer = self.send_lock_request(Method::DELETE, &path, ANSWER_SLACK, Bytes::new()).await;
            let done = answer.and_then(|answer| answer.check());
            if let Ok(release_request) = release_request {
                // The caller may have given up.
                let _ = release_request.send(done);
            }
        });
        Lock { held: state, release: Some(release) }
    }

    /// Renews the lock once. Returns the time until the next renewal, or `None` if the lock is lost.
    async fn renew(&self, path: &str, ttl: Duration, held: &watch::Sender<Held>) -> Option<Duration> {
        let (Held { token, until }, sent_at) = (*held.borrow(), now());
        let left = left(until);
        if left.is_zero() {
            return None;
        }
        let path = format!("{path}?token={token}&ttl={}", duration_param(ttl));
        let answer = self.send_lock_request(Method::PUT, &path, left, Bytes::new()).await;
        if answer.as_ref().is_ok_and(|answer| is_refused(answer, "lock-lost")) {
            // An expiry in the past marks the lock as lost.
            held.send_replace(Held { token, until: sent_at });
            return None;
        }
        // After any other failure the lock is still valid, so try again soon, well before it expires.
        let Ok(taken) = answer.and_then(|answer| answer.success()?.json::<LockGrant>()) else {
            return Some(PAUSE.min(left / 4));
        };
        held.send_replace(taken.to_held(sent_at));
        Some(renew_after(held.borrow().until))
    }
}

/// A third of the remaining time, so that two renewals may fail.
fn renew_after(until: Instant) -> Duration {
    left(until) / 3
}

fn left(until: Instant) -> Duration {
    until.saturating_duration_since(now())
}

#[expect(clippy::disallowed_methods, reason = "an application's client has no clock of a node")]
fn now() -> Instant {
    Instant::now()
}

/// Whether the answer is a conflict whose problem type ends in `why`.
fn is_refused(answer: &Answer, why: &str) -> bool {
    answer.status == StatusCode::CONFLICT && answer.problem().kind.ends_with(why)
}

fn duration_param(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}
