//! Fetches the scripts that a command names by their digests, and that this node lacks, from the other nodes. The command waits for that
//! before it starts, so it keeps its place in its connection's order.

use bytes::Bytes;
use futures_util::future::{BoxFuture, FutureExt, join_all};

use super::args::copy;
use super::context::Context;
use super::peer_queries::PeerQuery;
use super::request::{Exclusive, Request};
use super::script::DIGEST_BYTES;
use crate::api::access::Permission;

/// The most scripts that are looked for on behalf of one pipeline.
const SOUGHT_MAX: usize = 64;

/// One connection's search.
#[derive(Default)]
pub(super) struct ScriptSearch {
    /// The digests that the current pipeline has looked for. A script that no node has is not looked for again by each command.
    pub(super) sought: Vec<Bytes>,
    pub(super) running: Option<BoxFuture<'static, ()>>,
}

impl ScriptSearch {
    /// The digests that `request` names, and that are neither `is_known` nor looked for already. They count as looked for from now on.
    pub(super) fn take_missing(&mut self, request: &Request, is_known: impl Fn(&[u8]) -> bool) -> Vec<Bytes> {
        let before = self.sought.len();
        match request {
            Request::Exclusive(Exclusive::Script(call)) if call.is_digest => self.add(&call.script, is_known),
            Request::Exclusive(Exclusive::Exec(queue)) => {
                for args in queue.commands.iter().map(|command| command.args()) {
                    if args.is(0, "EVALSHA") || args.is(0, "EVALSHA_RO") {
                        self.add(args.at(1), &is_known);
                    } else if args.is(0, "SCRIPT") {
                        args.from(2).for_each(|digest| self.add(digest, &is_known));
                    }
                }
            }
            _ => {}
        }
        self.sought.iter().skip(before).cloned().collect()
    }

    fn add(&mut self, digest: &[u8], is_known: impl Fn(&[u8]) -> bool) {
        let may_seek = self.sought.len() < SOUGHT_MAX && digest.len() == DIGEST_BYTES;
        if may_seek && !is_known(digest) && !self.sought.iter().any(|sought| sought == digest) {
            self.sought.push(copy(digest));
        }
    }

    pub(super) fn start(&mut self, context: Context, digests: Vec<Bytes>) {
        self.running = Some(async move { context.fetch_scripts(&digests).await }.boxed());
    }
}

impl Context {
    /// Caches those of these scripts that only other nodes have.
    pub(super) async fn fetch_scripts(&self, digests: &[Bytes]) {
        let (Self { caller, shared, .. }, org) = (self, &self.keyspace.shard.org);
        if !caller.may(Permission::Anything) {
            return;
        }
        let is_missing = |digest: &&Bytes| digest.len() == DIGEST_BYTES && shared.scripts.find(org, digest).is_none();
        let missing: Vec<_> = digests.iter().filter(is_missing).take(SOUGHT_MAX).cloned().collect();
        let fetch = |digest| async move {
            let text = shared.peer_queries.ask_all(caller.service(), &PeerQuery::Script(org.clone(), digest)).await;
            if !text.is_empty() {
                // One that is too long for this node's cache stays unknown.
                let _ = shared.scripts.load(org, text.into());
            }
        };
        join_all(missing.into_iter().map(fetch)).await;
    }
}
