//! The registry of RESP connections, for `CLIENT LIST` and `CLIENT KILL`.
//!
//! A caller can list the connections whose shard it may read, and kill those whose shard it may write. It can always see its own
//! connection. A connection's shard is `keyspace.base_shard()`: the shard of its database 0, which has nothing to do with a home node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::session::Session;
use super::tracking::{Invalidations, Tracking};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::types::{NodeId, ShardId, Slot};

/// In another node's list, a client's id has its node's slot above this many bits. It still fits a JavaScript number.
const OWN_ID_BITS: u32 = 40;

/// Redis' types of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientKind {
    Normal,
    Pubsub,
    /// A master or a replica. No connection has this type, because other nodes do not connect through the socket.
    Peer,
}

/// Selects the connections that meet every condition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ClientFilter {
    pub(super) ids: Option<BTreeSet<i64>>,
    pub(super) kind: Option<ClientKind>,
    pub(super) address: Option<Bytes>,
    pub(super) local_address: Option<Bytes>,
    pub(super) user: Option<Bytes>,
    /// Only connections that were opened no later than this, by the monotonic clock, or none if it holds `None` (`MAXAGE`).
    pub(super) opened_by: Option<Option<Duration>>,
    /// Leaves out the connection that asks (`SKIPME`).
    pub(super) skip_me: bool,
}

/// All RESP connections, by id. The socket's connection limit bounds their number.
#[derive(Debug)]
pub(super) struct Clients {
    /// The address that Redis shows for both ends of a connection to the Unix socket.
    unix_address: String,
    table: Mutex<ClientTable>,
}

#[derive(Debug, Default)]
struct ClientTable {
    last_id: i64,
    clients: BTreeMap<i64, Arc<Client>>,
}

/// The state of a connection that other connections can see.
#[derive(Debug)]
pub(super) struct Client {
    id: i64,
    opened: Duration,
    /// The client's address and the node's, if the connection is over TCP.
    addresses: Option<[String; 2]>,
    killed: CancellationToken,
    /// Other connections' pops that its last command has ended. The reply waits until their homes know that.
    pub(super) ended_pops: Mutex<Vec<CancellationToken>>,
    /// A copy of the connection's settings and activity, which the connection updates with `update_session` and `update_activity`.
    published: Mutex<(Session, Activity)>,
    /// The state of `CLIENT TRACKING` (client-side caching), if it is on.
    pub(super) tracking: Mutex<Option<Tracking>>,
    pub(super) invalidations: Arc<Invalidations>,
}

/// A connection's current activity.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Activity {
    /// When its last command was read.
    pub(super) last: Duration,
    pub(super) channels: usize,
    pub(super) patterns: usize,
    pub(super) shard_channels: usize,
    pub(super) is_in_multi: bool,
    /// This and the following fields are the buffer sizes that `CLIENT LIST` shows.
    pub(super) input_bytes: usize,
    pub(super) input_bytes_free: usize,
    pub(super) in_flight_bytes: usize,
    pub(super) output_bytes: usize,
    pub(super) queued_replies: usize,
    pub(super) queued_bytes: usize,
}

impl Clients {
    /// An empty registry, for the Unix socket at `path`.
    pub(super) fn new(path: &str) -> Self {
        Self { unix_address: format!("{path}:0"), table: Mutex::default() }
    }

    /// Registers a connection, until it [leaves](Self::unregister).
    pub(super) fn register(&self, now: Duration, addresses: Option<[SocketAddr; 2]>) -> Arc<Client> {
        let addresses = addresses.map(|both| both.map(|address| address.to_string()));
        let mut table = self.table.lock();
        table.last_id += 1;
        let id = table.last_id;
        let client = Arc::new(Client::new(id, now, addresses));
        table.clients.insert(id, Arc::clone(&client));
        client
    }

    pub(super) fn unregister(&self, client: &Client) {
        self.table.lock().clients.remove(&client.id);
    }

    /// How many connections were ever registered.
    pub(super) fn total_registered(&self) -> i64 {
        self.table.lock().last_id
    }

    /// How many connections have key tracking on.
    pub(super) fn tracking(&self) -> usize {
        self.table.lock().clients.values().filter(|client| client.published.lock().0.is_tracking).count()
    }

    /// The connection with this id, if `me` may see it.
    pub(super) fn visible(&self, id: i64, me: &Client, caller: &Caller) -> Option<Arc<Client>> {
        let found = self.table.lock().clients.get(&id).cloned();
        found.filter(|client| id == me.id || caller.may(Permission::Read(&client.session().keyspace.base_shard())))
    }

    /// The client's end of its connection, and the node's.
    pub(super) fn addresses<'a>(&'a self, client: &'a Client) -> [&'a String; 2] {
        client.addresses.as_ref().map_or([&self.unix_address; 2], <[String; 2]>::each_ref)
    }

    /// The connections that match the filter, and that `me` may see or kill.
    fn find(&self, filter: &ClientFilter, me: i64, may: impl Fn(&Session) -> bool) -> Vec<Arc<Client>> {
        let matches_filter = |client: &&Arc<Client>| {
            let (session, activity) = &*client.published.lock();
            let is = |wanted: Option<&Bytes>, value: &str| wanted.is_none_or(|wanted| *wanted == value.as_bytes());
            let (is_me, [address, local_address]) = (client.id == me, self.addresses(client));
            filter.ids.as_ref().is_none_or(|ids| ids.contains(&client.id))
                && filter.kind.is_none_or(|kind| kind == activity.kind())
                && filter.opened_by.is_none_or(|opened_by| Some(client.opened) <= opened_by)
                && is(filter.address.as_ref(), address)
                && is(filter.local_address.as_ref(), local_address)
                && is(filter.user.as_ref(), &session.user())
                && if is_me { !filter.skip_me } else { may(session) }
        };
        self.table.lock().clients.values().filter(matches_filter).cloned().collect()
    }

    /// One line for each matching connection.
    pub(super) fn list(
        &self,
        filter: &ClientFilter,
        me: i64,
        caller: &Caller,
        is_blocked: impl Fn(i64) -> bool,
    ) -> String {
        let found = self.find(filter, me, |session| caller.may(Permission::Read(&session.keyspace.base_shard())));
        found.iter().map(|client| self.line(client, is_blocked(client.id), caller.monotonic())).collect()
    }

    /// The lines of the shard's clients that have a name, for a list on another node. Their ids and addresses name this node, so that
    /// `CLIENT KILL` there takes none of them for a client of its own.
    pub(super) fn list_for_peer(
        &self,
        shard: &ShardId,
        is_subscriber: Option<bool>,
        (node, slot): (&NodeId, Slot),
        now: Duration,
        is_blocked: impl Fn(i64) -> bool,
    ) -> String {
        let kind =
            is_subscriber.map(|is_subscriber| if is_subscriber { ClientKind::Pubsub } else { ClientKind::Normal });
        let is_listed = |session: &Session| !session.name.is_empty() && session.keyspace.base_shard() == *shard;
        let line = |client: &Arc<Client>| {
            let id = (i64::from(slot.number()) + 1) << OWN_ID_BITS | client.id;
            let addresses = self
                .addresses(client)
                .map(|address| format!("{node}:{}", address.rsplit(':').next().unwrap_or_default()));
            Self::line_as(client, id, addresses.each_ref(), is_blocked(client.id), now)
        };
        self.find(&ClientFilter { kind, ..ClientFilter::default() }, 0, is_listed).iter().map(line).collect()
    }

    /// Tells the tracking clients that use one of these shards to empty their caches.
    pub(super) fn invalidate_all(&self, shards: &[ShardId]) {
        for client in self.find(&ClientFilter::default(), 0, |session| session.is_tracking) {
            let selected = client.session().keyspace.shard;
            if let Some(tracking) = &*client.tracking.lock()
                && shards.iter().any(|shard| *shard == selected || tracking.follows(shard))
            {
                tracking.invalidate_all();
            }
        }
    }

    /// Kills the matching connections at once, whatever they are doing. Returns their ids. `me` is not killed here: it has to close itself.
    pub(super) fn kill(&self, filter: &ClientFilter, me: &Client, caller: &Caller) -> BTreeSet<i64> {
        let found = self.find(filter, me.id, |session| caller.may(Permission::Write(&session.keyspace.base_shard())));
        found.iter().filter(|client| client.id != me.id).for_each(|client| client.killed.cancel());
        found.iter().map(|client| client.id).collect()
    }

    /// The line that Redis 7.2 reports for a connection. A field that has no counterpart here shows Redis' empty value.
    pub(super) fn line(&self, client: &Client, is_blocked: bool, now: Duration) -> String {
        Self::line_as(client, client.id, self.addresses(client), is_blocked, now)
    }

    fn line_as(
        client: &Client,
        id: i64,
        [address, local_address]: [&String; 2],
        is_blocked: bool,
        now: Duration,
    ) -> String {
        let redirect = client.redirect();
        let (session, activity) = &*client.published.lock();
        // Redis' flags: subscriber, in `MULTI`, blocked, tracking, Unix socket. `N` stands for none of them.
        let mut flags = String::new();
        [
            (activity.kind() == ClientKind::Pubsub, 'P'),
            (activity.is_in_multi, 'x'),
            (is_blocked, 'b'),
            (session.is_tracking, 't'),
            (client.addresses.is_none(), 'U'),
        ]
        .iter()
        .filter(|(is_set, _)| *is_set)
        .for_each(|(_, flag)| flags.push(*flag));
        let flags = if flags.is_empty() { "N" } else { &flags };
        let (age, idle) = (now.saturating_sub(client.opened).as_secs(), now.saturating_sub(activity.last).as_secs());
        let multi = if activity.is_in_multi { 0 } else { -1 };
        let Activity { channels, patterns, shard_channels, input_bytes, input_bytes_free, in_flight_bytes, .. } =
            activity;
        let Activity { output_bytes, queued_replies: held_replies, queued_bytes: held_bytes, .. } = activity;
        let total = input_bytes + input_bytes_free + in_flight_bytes + output_bytes + held_bytes;
        format!(
            "id={id} addr={address} laddr={local_address} fd=-1 name={name} age={age} idle={idle} flags={flags} db={db} \
             sub={channels} psub={patterns} ssub={shard_channels} multi={multi} qbuf={input_bytes} qbuf-free={input_bytes_free} \
             argv-mem={in_flight_bytes} multi-mem=0 rbs={output_bytes} rbp={output_bytes} obl={output_bytes} \
             oll={held_replies} omem={held_bytes} tot-mem={total} events=r cmd={command} user={user} redir={redirect} resp={proto} \
             lib-name={library} lib-ver={version}\n",
            db = session.keyspace.database(),
            name = String::from_utf8_lossy(&session.name),
            command = session.last_command,
            user = session.user(),
            proto = session.proto(),
            library = String::from_utf8_lossy(&session.library_name),
            version = String::from_utf8_lossy(&session.library_version),
        )
    }
}

impl Client {
    pub(super) fn new(id: i64, now: Duration, addresses: Option<[String; 2]>) -> Self {
        let published = Mutex::new((Session::new(id), Activity { last: now, ..Activity::default() }));
        let (killed, ended_pops, tracking, invalidations) = Default::default();
        Self { id, opened: now, addresses, killed, ended_pops, published, tracking, invalidations }
    }

    /// The connection's current settings.
    pub(super) fn session(&self) -> Session {
        self.published.lock().0.clone()
    }

    /// Makes the connection's changed settings visible to other connections.
    pub(super) fn update_session(&self, session: &Session) {
        self.published.lock().0 = session.clone();
    }

    /// Makes the connection's last command and its activity visible to other connections.
    pub(super) fn update_activity(&self, command: &'static str, activity: Activity) {
        let mut published = self.published.lock();
        published.0.last_command = command;
        published.1 = activity;
    }

    /// The id of the connection that gets this one's invalidations: 0 for itself, -1 if tracking is off.
    pub(super) fn redirect(&self) -> i64 {
        self.tracking.lock().as_ref().map_or(-1, |tracking| tracking.redirect().map_or(0, |(id, _)| id))
    }

    pub(super) fn stop_tracking(&self, session: &mut Session) {
        (*self.tracking.lock(), session.is_tracking, session.own_writes) = (None, false, None);
    }

    /// Cancelled once another connection has killed this one.
    pub(super) fn killed(&self) -> &CancellationToken {
        &self.killed
    }
}

impl Activity {
    fn kind(&self) -> ClientKind {
        if self.channels + self.patterns + self.shard_channels > 0 { ClientKind::Pubsub } else { ClientKind::Normal }
    }
}
