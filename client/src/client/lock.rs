//! Locks that expire: held by a guard that renews them, and watched by clients that follow their holders.

use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use serde::Deserialize;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use super::watch::{Change, Mirror, Watch};
use super::{ANSWER_SLACK, ANSWER_WITHIN, Answer, Body, Client, Error, Problem, Written, escape, in_path};
use crate::types::Ballot;

/// What the keys of locks begin with.
const PREFIX: &str = "lock/";
/// The longest time that a node is asked to wait for a lock at once.
const WAIT_AT_ONCE: Duration = Duration::from_secs(30);
/// The pause before another try where the node or its quorum is out of reach.
const PAUSE: Duration = Duration::from_millis(200);

/// How long the answer to a request is still waited for whose caller has given up. It may bring a lock to release.
const LINGER: Duration = Duration::from_millis(500);
const LOCK_LOST: &str = "urn:outrigger:problem:lock-lost";

/// A lock that this process holds. It is renewed in the background, and released when this is dropped.
///
/// A process that stands still for long loses its lock and does not notice: look at [`Lock::is_held`] before what must not be done
/// twice, or send [`Lock::token`] along, so that the receiver can refuse a token that is lower than one it has seen. Only the
/// token helps where the whole machine is suspended: its clock stands still as well.
#[derive(Debug)]
pub struct Lock {
    held: watch::Receiver<Held>,
    release: Option<oneshot::Sender<oneshot::Sender<Result<(), Error>>>>,
}

/// What the last answer said.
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

    /// How long nobody else can have the lock, unless it is renewed before that; nothing once it is lost.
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

    /// The same so much earlier, for who needs time to stop.
    pub async fn lost_in(&mut self, early: Duration) {
        while self.time_left() > early {
            let left = self.time_left() - early;
            // Renewed, or refused.
            let _ = tokio::time::timeout(left, self.held.changed()).await;
        }
    }

    /// Lets others have the lock. [`Lock`] does the same when it is dropped, and tells nobody how it went.
    ///
    /// Where the lock was lost before, the error says so by [`Error::is_lock_lost`]: another may have worked at the same time.
    pub async fn release(mut self) -> Result<(), Error> {
        let (done, answer) = oneshot::channel();
        let was_held = self.is_held();
        if let Some(release) = self.release.take() {
            // Where the renewals have ended, `done` is dropped.
            let _ = release.send(done);
        }
        answer.await.ok().filter(|_| was_held).unwrap_or_else(|| Err(lost()))
    }
}

impl Error {
    /// True where [`Lock::release`] found that the lock had been lost.
    #[must_use]
    pub fn is_lock_lost(&self) -> bool {
        matches!(self, Self::Problem(problem) if problem.kind == LOCK_LOST)
    }
}

/// What the node says of a lock that it finds lost.
fn lost() -> Error {
    Error::Problem(Problem {
        kind: LOCK_LOST.to_owned(),
        title: "The lock is lost".to_owned(),
        status: StatusCode::CONFLICT.as_u16(),
        detail: "it was not renewed in time, or taken away; another may have had it since".to_owned(),
        written: Some(Written::No),
    })
}

/// Who holds a lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    /// What it calls itself.
    pub name: String,
    /// The lock's version.
    pub token: Ballot,
}

/// Tells who holds a lock: who leads, where that is what the lock is for.
#[derive(Debug)]
pub struct Holders {
    key: String,
    watch: Watch,
    rows: Mirror,
    is_over: bool,
    told: Option<Option<String>>,
}

impl Holders {
    /// The lock's holder, if any: at first at once, then whenever it changes. After an error the next call connects
    /// again.
    pub async fn next(&mut self) -> Result<Option<Holder>, Error> {
        loop {
            if std::mem::take(&mut self.is_over) {
                self.watch.resume().await.inspect_err(|_| self.is_over = true)?;
            }
            let change = self.watch.next().await.inspect_err(|_| self.is_over = true)?;
            let is_told = matches!(&change, Change::SnapshotEnd);
            let is_ours = matches!(&change, Change::Put { key, .. } | Change::Del { key, .. } if *key == self.key);
            self.rows.apply(change);
            if !(is_told || is_ours && self.rows.is_whole()) {
                continue;
            }
            let holder = self
                .rows
                .rows()
                .get(&self.key)
                .map(|row| Holder { name: String::from_utf8_lossy(&row.value).into_owned(), token: row.upd });
            let name = holder.as_ref().map(|holder| holder.name.clone());
            if self.told.as_ref() != Some(&name) {
                self.told = Some(name);
                return Ok(holder);
            }
        }
    }
}

#[derive(Deserialize)]
struct Taken {
    token: Ballot,
    valid_ms: u64,
}

impl Taken {
    fn since(&self, asked: Instant) -> Held {
        Held { token: self.token, until: asked + Duration::from_millis(self.valid_ms) }
    }
}

impl Client {
    /// Takes the lock `name` as soon as it is free, and keeps it until the guard is dropped; none where another has it for longer than
    /// `wait`. `holder` is what others are told who ask who has it. Where this process dies, the lock is free again after `ttl`.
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
        let path = format!("/v1/locks/{}/{}", in_path(&self.options.shard), escape(name));
        loop {
            let left = wait.saturating_sub(began.elapsed());
            match self.take_apart(&path, holder, ttl, left.min(WAIT_AT_ONCE)).await {
                // It may have run out while this process stood still.
                Ok(Some(lock)) if lock.is_held() || left.is_zero() => return Ok(Some(lock)),
                Ok(None) if left.is_zero() => return Ok(None),
                Ok(_) => {}
                Err(error) if left.is_zero() || !error.is_unavailable() => return Err(error),
                Err(_) => tokio::time::sleep(PAUSE.min(left)).await,
            }
        }
    }

    /// Tells who holds the lock `name`, now and whenever that changes.
    pub async fn holders(&self, name: &str) -> Result<Holders, Error> {
        let key = format!("{PREFIX}{name}");
        let watch = self.watch(&key, None).await?;
        Ok(Holders { key, watch, rows: Mirror::default(), is_over: false, told: None })
    }

    /// Takes the lock on a task that outlives the caller a little. A guard that finds no caller is dropped, and so released.
    async fn take_apart(&self, path: &str, holder: &str, ttl: Duration, wait: Duration) -> Result<Option<Lock>, Error> {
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

    /// None where another has it still.
    async fn take(self, path: String, holder: String, ttl: Duration, wait: Duration) -> Result<Option<Lock>, Error> {
        let (request, asked) = (format!("{path}?ttl={}&wait={}", parameter(ttl), parameter(wait)), now());
        let answer = self.ask(Method::POST, &request, wait + ANSWER_WITHIN, holder.into()).await?;
        if is_refused(&answer, "lock-held") {
            return Ok(None);
        }
        Ok(Some(self.keep(path, ttl, answer.success()?.json::<Taken>()?.since(asked))))
    }

    async fn ask(&self, method: Method, path: &str, within: Duration, body: Bytes) -> Result<Answer, Error> {
        let request = self.options.begin(method, path).body(Body::new(body));
        self.send_within(within, "lock", request.map_err(|why| Error::malformed_request(path, &why))?).await
    }

    /// Renews the lock until it is released or lost.
    fn keep(self, path: String, ttl: Duration, first: Held) -> Lock {
        let (held, state) = watch::channel(first);
        let (release, mut released) = oneshot::channel::<oneshot::Sender<Result<(), Error>>>();
        tokio::spawn(async move {
            let mut pause = renew_after(first.until);
            // A renewal under way is not given up: its answer has the token that the release needs.
            let told = loop {
                tokio::select! {
                    biased;
                    told = &mut released => break told,
                    () = tokio::time::sleep(pause) => {}
                }
                match self.renew(&path, ttl, &held).await {
                    Some(next) => pause = next,
                    None => return,
                }
            };
            let path = format!("{path}?token={}", held.borrow().token);
            let answer = self.ask(Method::DELETE, &path, ANSWER_SLACK, Bytes::new()).await;
            let done = answer.and_then(|answer| answer.check());
            if let Ok(told) = told {
                // The caller may have given up.
                let _ = told.send(done);
            }
        });
        Lock { held: state, release: Some(release) }
    }

    /// Renews the lock once; returns when to do it again, or none where it is lost.
    async fn renew(&self, path: &str, ttl: Duration, held: &watch::Sender<Held>) -> Option<Duration> {
        let (Held { token, until }, asked) = (*held.borrow(), now());
        let left = left(until);
        if left.is_zero() {
            return None;
        }
        let path = format!("{path}?token={token}&ttl={}", parameter(ttl));
        let answer = self.ask(Method::PUT, &path, left, Bytes::new()).await;
        if answer.as_ref().is_ok_and(|answer| is_refused(answer, "lock-lost")) {
            held.send_replace(Held { token, until: asked });
            return None;
        }
        let Ok(taken) = answer.and_then(|answer| answer.success()?.json::<Taken>()) else {
            return Some(PAUSE.min(left / 4));
        };
        held.send_replace(taken.since(asked));
        Some(renew_after(held.borrow().until))
    }
}

/// In a third of the time that is left: two renewals may fail.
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

fn is_refused(answer: &Answer, why: &str) -> bool {
    answer.status == StatusCode::CONFLICT && answer.problem().kind.ends_with(why)
}

fn parameter(duration: Duration) -> String {
    format!("{}ms", duration.as_millis())
}
