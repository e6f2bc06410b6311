//! The authorizer. It holds the access rules, the current tokens and each org's limits, checks requests against them, and logs refusals at a
//! limited rate.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::limits::{Buckets, DEBT_SECONDS_MAX, OrgLimit, limit_of};
use super::rules::{self, ClientIdentity, Denial, Permission, Rule, ShardPattern, Tokens};
use crate::api::error::ApiError;
use crate::api::execution::command::ReadConsistency;
use crate::api::listening::port::PortError;
use crate::blocking;
use crate::token::{self, TokenDigest};
use crate::types::{Org, ShardId};

/// How often the token files are checked for changes.
pub const TOKENS_REREAD_EVERY: Duration = Duration::from_secs(2);
/// At most one refusal is logged per interval, with the number of refusals that were not logged.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// Enforces the access rules and org limits of one socket. Shared by all of its connections.
pub struct Authorizer {
    policy: RwLock<Policy>,
    /// Notified when that is replaced or gets other tokens.
    pub(super) policy_changed: Notify,
    /// The token buckets of the orgs' rate limits. Unrelated to access tokens.
    buckets: Mutex<Buckets>,
    log: Mutex<Log>,
    /// The shards whose keys are always read through a quorum.
    quorum_reads: Vec<ShardPattern>,
    /// The shards that Redis connections read locally, unless they ask for a quorum.
    local_reads: Vec<ShardPattern>,
    /// The TCP ports that are open.
    ports: Mutex<Vec<SocketAddr>>,
}

/// The rules, limits and tokens in force. Replaced as a whole, so that no rule is ever without its tokens.
struct Policy {
    rules: Vec<Rule>,
    limits: Vec<OrgLimit>,
    tokens: Tokens,
}

/// Rate-limits the logging of refusals.
#[derive(Default)]
struct Log {
    last: Option<Duration>,
    /// The refusals that were not logged since `last`.
    suppressed: u64,
}

impl Authorizer {
    /// Everybody may do everything, without limits.
    #[must_use]
    pub fn open() -> Arc<Self> {
        Arc::new(Self::of(Vec::new(), Vec::new(), Tokens::default()))
    }

    /// Creates an authorizer for `rules` and `limits`. Reads the token files, each of which must exist and contain tokens.
    pub fn new(rules: Vec<Rule>, limits: Vec<OrgLimit>) -> Result<Arc<Self>, token::Error> {
        Self::with_read_settings(rules, limits, Vec::new(), Vec::new())
    }

    /// Like [`Authorizer::new`], but the keys of some shards are always read through a quorum, and others locally by default.
    pub(crate) fn with_read_settings(
        rules: Vec<Rule>,
        limits: Vec<OrgLimit>,
        quorum_reads: Vec<ShardPattern>,
        local_reads: Vec<ShardPattern>,
    ) -> Result<Arc<Self>, token::Error> {
        let tokens = tokens_of(&rules)?;
        Ok(Arc::new(Self { quorum_reads, local_reads, ..Self::of(rules, limits, tokens) }))
    }

    /// The consistency with which a key of the shard is read, given what the client has `requested`.
    pub(in crate::api) fn read_consistency(&self, shard: &ShardId, requested: ReadConsistency) -> ReadConsistency {
        if self.quorum_reads.iter().any(|pattern| pattern.matches(shard)) { ReadConsistency::Quorum } else { requested }
    }

    pub(in crate::api) fn has_local_reads(&self, shard: &ShardId) -> bool {
        self.local_reads.iter().any(|pattern| pattern.matches(shard))
    }

    /// Replaces the rules and limits. Returns false if they are unchanged. Reads the token files as [`Authorizer::new`] does, and changes
    /// nothing if one cannot be read. Blocking.
    pub fn renew(&self, rules: Vec<Rule>, limits: Vec<OrgLimit>) -> Result<bool, token::Error> {
        let is_same = |policy: &Policy| policy.rules == rules && policy.limits == limits;
        if is_same(&self.policy.read()) {
            return Ok(false);
        }
        let tokens = tokens_of(&rules)?;
        *self.policy.write() = Policy { rules, limits, tokens };
        self.policy_changed.notify_waiters();
        Ok(true)
    }

    fn of(rules: Vec<Rule>, limits: Vec<OrgLimit>, tokens: Tokens) -> Self {
        Self {
            policy: RwLock::new(Policy { rules, limits, tokens }),
            policy_changed: Notify::new(),
            buckets: Mutex::default(),
            log: Mutex::default(),
            quorum_reads: Vec::new(),
            local_reads: Vec::new(),
            ports: Mutex::default(),
        }
    }

    /// Registers a TCP port, or fails if the rules do not make it safe to listen there. Any address but loopback needs a rule by token,
    /// and no rule that admits everybody.
    pub(in crate::api) fn register_port(&self, port: SocketAddr) -> Result<(), PortError> {
        if !rules::may_listen(&self.policy.read().rules, port) {
            return Err(PortError::Unguarded(port));
        }
        self.ports.lock().push(port);
        Ok(())
    }

    /// Refuses rules that would leave an open port unprotected from other machines. A port stays open until the node stops, even if the
    /// configuration changes.
    pub(crate) fn check_ports(&self, rules: &[Rule]) -> Result<(), PortError> {
        let unguarded = self.ports.lock().iter().copied().find(|port| !rules::may_listen(rules, *port));
        unguarded.map_or(Ok(()), |port| Err(PortError::Unguarded(port)))
    }

    /// How many rules there are; with none, everything is allowed.
    #[must_use]
    pub fn rules(&self) -> usize {
        self.policy.read().rules.len()
    }

    /// True if there are no rules or limits, so that nothing is ever refused.
    pub(in crate::api) fn is_unrestricted(&self) -> bool {
        let policy = self.policy.read();
        policy.rules.is_empty() && policy.limits.is_empty()
    }

    /// True if any rule has a token file.
    pub(super) fn takes_tokens(&self) -> bool {
        self.policy.read().rules.iter().any(|rule| rule.token_file.is_some())
    }

    /// Whether any token file contains this token.
    pub(in crate::api) fn knows_token(&self, token: &TokenDigest) -> bool {
        self.policy.read().tokens.know(token)
    }

    /// Whether `identity` has the right `want`. Logs nothing, so it is suited to filtering lists.
    pub(in crate::api) fn permits(&self, identity: &ClientIdentity, want: Permission<'_>) -> bool {
        let policy = self.policy.read();
        rules::check(&policy.rules, &policy.tokens, identity, want).is_ok()
    }

    /// Refuses what no rule allows. Calls `now` only for a refusal.
    pub(in crate::api) fn check(
        &self,
        identity: &ClientIdentity,
        want: Permission<'_>,
        now: impl FnOnce() -> Duration,
    ) -> Result<(), ApiError> {
        let policy = self.policy.read();
        let Err(denial) = rules::check(&policy.rules, &policy.tokens, identity, want) else { return Ok(()) };
        drop(policy);
        self.log(now(), |suppressed| {
            let (uid, gid) = identity.peer.map(|peer| (peer.uid, peer.gid)).unzip();
            tracing::warn!(?uid, ?gid, ?denial, refused_to = %want, untold = suppressed, "refused by the rules of [access]");
        });
        Err(match denial {
            Denial::TokenNeeded => ApiError::TokenNeeded(format!("to {want} takes a token")),
            Denial::TokenUnknown => {
                ApiError::TokenUnknown(format!("to {want} takes a token, and this one is unknown here"))
            }
            Denial::Forbidden => ApiError::Forbidden(format!("no rule of this node lets you {want}")),
        })
    }

    /// Charges operations to the rate limit of `org`, or refuses all of them if it is exceeded. Calls `now` only if the org has a limit.
    pub(in crate::api) fn charge_operations(
        &self,
        org: &Org,
        operations: usize,
        now: impl FnOnce() -> Duration,
    ) -> Result<(), ApiError> {
        let max = limit_of(&self.policy.read().limits, org).and_then(|limit| limit.requests_per_second_max);
        let Some(max) = max else { return Ok(()) };
        // A request may overdraw the bucket by some seconds' worth. A larger one could never pass, so it is refused as too large.
        let at_once = max.saturating_mul(DEBT_SECONDS_MAX).max(1);
        let Some(operations) = u32::try_from(operations).ok().filter(|operations| *operations <= at_once) else {
            return Err(ApiError::TooLarge(format!(
                "org {org} may ask for {max} operations per second on this node (requests_per_second_max), and {at_once} in one \
                 request; this one has {operations}: name fewer keys at once"
            )));
        };
        let now = now();
        if self.buckets.lock().take_many(org, operations, max, now) {
            return Ok(());
        }
        self.log(
            now,
            |suppressed| tracing::warn!(%org, max, untold = suppressed, "an org asks for more per second than [limits] allow"),
        );
        Err(ApiError::RateLimited(format!("org {org} may ask for {max} operations per second on this node; try again")))
    }

    /// Charges operations that can no longer be refused. Later operations wait until the debt is paid off.
    pub(super) fn record_operations(&self, org: &Org, operations: usize, now: impl FnOnce() -> Duration) {
        let max = limit_of(&self.policy.read().limits, org).and_then(|limit| limit.requests_per_second_max);
        if let Some(max) = max {
            self.buckets.lock().take_on_credit(org, u32::try_from(operations).unwrap_or(u32::MAX), max, now());
        }
    }

    pub(in crate::api) fn limits(&self) -> Vec<OrgLimit> {
        self.policy.read().limits.clone()
    }

    /// How many bytes `org` may store.
    pub(in crate::api) fn bytes_max(&self, org: &Org) -> Option<u64> {
        limit_of(&self.policy.read().limits, org).and_then(|limit| limit.bytes_max)
    }

    /// Logs that a write was refused, because the org has `stored` bytes and a quota of `max`.
    pub(super) fn log_full_quota(&self, org: &Org, stored: u64, max: u64, now: Duration) {
        self.log(now, |suppressed| tracing::warn!(%org, stored, max, untold = suppressed, "an org has stored all that [limits] allow"));
    }

    /// Calls `write_line` with the number of refusals that were not logged, unless one was logged too recently.
    fn log(&self, now: Duration, write_line: impl FnOnce(u64)) {
        let mut log = self.log.lock();
        if log.last.is_some_and(|last| now.saturating_sub(last) < LOG_EVERY) {
            log.suppressed += 1;
            return;
        }
        log.last = Some(now);
        write_line(std::mem::take(&mut log.suppressed));
    }

    /// Rereads the token files every [`TOKENS_REREAD_EVERY`], until `stop`. If a file becomes unreadable, its tokens become invalid.
    pub(in crate::api) async fn watch_token_files(self: Arc<Self>, stop: CancellationToken) {
        let mut failed: Vec<PathBuf> = Vec::new();
        while stop.run_until_cancelled(tokio::time::sleep(TOKENS_REREAD_EVERY)).await.is_some() {
            let files = files_of(&self.policy.read().rules);
            let to_read = files.clone();
            let read = move || to_read.into_iter().map(|file| (token::read_digests(&file), file)).collect::<Vec<_>>();
            let Ok(read) = blocking::run(read).await else { continue };
            let failed_before = std::mem::take(&mut failed);
            let mut tokens = Vec::new();
            for (digests, file) in read {
                match digests {
                    Ok(digests) => tokens.push((file, digests)),
                    Err(error) => {
                        if !failed_before.contains(&file) {
                            tracing::error!(%error, "no token of this file is good any more, until it can be read again");
                        }
                        failed.push(file);
                    }
                }
            }
            let tokens = tokens.into_iter().collect::<Tokens>();
            let mut policy = self.policy.write();
            // If the rules were replaced meanwhile, their tokens were loaded with them.
            if tokens != policy.tokens && files == files_of(&policy.rules) {
                tracing::info!("the tokens of [access] have changed");
                policy.tokens = tokens;
                self.policy_changed.notify_waiters();
            }
        }
    }
}

fn tokens_of(rules: &[Rule]) -> Result<Tokens, token::Error> {
    files_of(rules).into_iter().map(|file| token::read_digests(&file).map(|digests| (file, digests))).collect()
}

fn files_of(rules: &[Rule]) -> Vec<PathBuf> {
    let mut files: Vec<_> = rules.iter().filter_map(|rule| rule.token_file.clone()).collect();
    files.sort();
    files.dedup();
    files
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::access::rules::Pattern;

    #[test]
    fn rules_cannot_be_taken_away_from_a_port_that_other_machines_reach() {
        let rules = vec![Rule { token_file: Some("tokens".into()), ..Rule::default() }];
        let authorizer = Authorizer::of(rules.clone(), Vec::new(), Tokens::default());
        authorizer.register_port("[::1]:1".parse().unwrap()).unwrap();
        assert!(authorizer.check_ports(&[]).is_ok());
        authorizer.register_port("0.0.0.0:1".parse().unwrap()).unwrap();
        assert!(authorizer.check_ports(&[]).is_err() && authorizer.check_ports(&rules).is_ok());
    }

    #[test]
    fn refusals_do_not_fill_the_log() {
        let limit = OrgLimit { org: Pattern::Any, bytes_max: Some(0), requests_per_second_max: None };
        let authorizer = Authorizer::new(Vec::new(), vec![limit]).unwrap();
        let mut logged = Vec::new();
        for second in 0..25 {
            authorizer.log(Duration::from_secs(second), |suppressed| logged.push((second, suppressed)));
        }
        // One refusal a second: every tenth is logged, with the count of the nine that were not.
        assert_eq!(logged, [(0, 0), (10, 9), (20, 9)]);
    }
}
