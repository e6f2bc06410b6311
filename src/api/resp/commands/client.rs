//! `CLIENT`: the name and settings of this connection, and listing, killing and unblocking connections.
//!
//! Each parser returns a `Request`: a `server_query` changes nothing, an `action` changes a connection or the server, and a `setting`
//! changes this connection's session and replies `OK`. Arguments are numbered from 0, so the first one after the subcommand is 2.

use std::time::Duration;

use bytes::Bytes;

use super::introspection::help;
use super::spec::{NO_KEY, O_1, Spec, TABLE_SCAN_STEPS};
use crate::api::access::Permission;
use crate::api::access::caller::Caller;
use crate::api::execution::command::Consistency;
use crate::api::resp::Shared;
use crate::api::resp::args::{Args, Limits, Refusal, copy, excerpt, integer, syntax};
use crate::api::resp::clients::{ClientFilter, ClientKind};
use crate::api::resp::context::Context;
use crate::api::resp::peer_queries::PeerQuery;
use crate::api::resp::replies::ReplyMode;
use crate::api::resp::reply::Reply;
use crate::api::resp::request::{HandlerContext, Immediate, Job, Request};

/// Each row has the name, the number of arguments (negative: at least that many), the flag, the key's position and the parser. `costs`
/// charges a command for going through all connections.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("client", -2, "", NO_KEY, |_, _| Err(syntax()))
        .about("connection", "2.4.0", "Depends on the subcommand", "Commands about connections"),
    Spec::new("client|getname", 2, "", NO_KEY, |_, _| Ok(Request::server_query(name)))
        .about("connection", "2.6.9", O_1, "This connection's name"),
    Spec::new("client|help", 2, "", NO_KEY, |_, _| Ok(help("client")))
        .about("connection", "5.0.0", O_1, "The subcommands of CLIENT"),
    Spec::new("client|id", 2, "", NO_KEY, |_, _| Ok(Request::server_query(|handler_context, reply| reply.integer(handler_context.session.id))))
        .about("connection", "5.0.0", O_1, "This connection's number"),
    Spec::new("client|info", 2, "", NO_KEY, |_, _| Ok(Request::server_query(info)))
        .about("connection", "6.2.0", O_1, "What CLIENT LIST tells, of this connection alone"),
    Spec::new("client|kill", -3, "admin", NO_KEY, kill)
        .about("connection", "2.4.0", O_CLIENTS, "Ends connections")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("client|list", -2, "admin", NO_KEY, list)
        .about("connection", "2.4.0", O_CLIENTS, "The connections that speak RESP, as far as you may see them")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("client|no-evict", 3, "admin", NO_KEY, on_or_off)
        .about("connection", "7.0.0", O_1, "Nothing: no connection is evicted"),
    Spec::new("client|no-touch", 3, "", NO_KEY, on_or_off)
        .about("connection", "7.2.0", O_1, "Nothing: reads leave no trace on keys"),
    Spec::new("client|reply", 3, "", NO_KEY, reply_mode)
        .about("connection", "3.2.0", O_1, "Turns this connection's replies ON or OFF, or has it SKIP the next one"),
    Spec::new("client|setinfo", 4, "", NO_KEY, set_info)
        .about("connection", "7.2.0", O_1, "Names the client's library, or its version"),
    Spec::new("client|setname", 3, "", NO_KEY, set_name)
        .about("connection", "2.6.9", O_1, "Names this connection"),
    Spec::new("client|unblock", -3, "admin", NO_KEY, unblock)
        .about("connection", "5.0.0", O_1, "Ends the wait of a connection that is blocked"),
    Spec::new("client|writes", 3, "", NO_KEY, writes)
        .about("connection", "7.2.0", O_1, "Who must have this connection's writes: LOCAL or QUORUM"),
];

const O_CLIENTS: &str = "O(N) where N is the number of connections";

/// The longest name that a connection may give itself, or its library, in bytes.
const CLIENT_NAME_BYTES_MAX: usize = 256;

/// Whether the name is valid. A name that is too long is an error.
fn is_valid_name(name: &[u8]) -> Result<bool, Refusal> {
    if name.len() > CLIENT_NAME_BYTES_MAX {
        return Err(Refusal::new(format!(
            "ERR a name has at most {CLIENT_NAME_BYTES_MAX} bytes; this one has {}",
            name.len()
        )));
    }
    Ok(name.iter().all(u8::is_ascii_graphic))
}

pub(super) fn client_name(name: &[u8]) -> Result<Bytes, Refusal> {
    let refusal = || Refusal::new("ERR Client names cannot contain spaces, newlines or special characters.");
    is_valid_name(name)?.then(|| copy(name)).ok_or_else(refusal)
}

fn name(handler_context: &HandlerContext<'_>, reply: &mut Reply<'_>) {
    reply.bulk_or_nil(Some(&*handler_context.session.name).filter(|name| !name.is_empty()));
}

fn set_name(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let name = client_name(args.at(2))?;
    Ok(Request::setting(|session| session.name = name))
}

fn info(handler_context: &HandlerContext<'_>, reply: &mut Reply<'_>) {
    // `false`: this connection is not blocked, since it is running this command.
    reply.verbatim(&handler_context.shared.clients.line(
        handler_context.client,
        false,
        handler_context.caller.monotonic(),
    ));
}

fn set_info(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let is_version = args.is(2, "lib-ver");
    if !is_version && !args.is(2, "lib-name") {
        return Err(Refusal::new(format!("ERR Unrecognized option '{}'", excerpt(args.at(2)))));
    }
    if !is_valid_name(args.at(3))? {
        let what = excerpt(args.at(2));
        return Err(Refusal::new(format!("ERR {what} cannot contain spaces, newlines or special characters.")));
    }
    let value = copy(args.at(3));
    Ok(Request::setting(
        move |session| if is_version { session.library_version = value } else { session.library_name = value },
    ))
}

/// Accepts `ON` or `OFF`, and does nothing: for Redis settings that have no counterpart here.
fn on_or_off(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    if args.is(2, "ON") || args.is(2, "OFF") { Ok(Request::ok()) } else { Err(syntax()) }
}

fn reply_mode(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let modes = [("ON", ReplyMode::On), ("OFF", ReplyMode::Off), ("SKIP", ReplyMode::SkipNext)];
    let (_, mode) = modes.into_iter().find(|(name, _)| args.is(2, name)).ok_or_else(syntax)?;
    Ok(Request::Immediate(Immediate::SetReplyMode(mode)))
}

/// `CLIENT WRITES`, which Redis does not have: whether this connection's writes are local writes, or wait for a quorum.
fn writes(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let text = args.at(2).to_ascii_lowercase();
    let consistency = std::str::from_utf8(&text).ok().and_then(Consistency::parse);
    let unknown = || Refusal::new("ERR CLIENT WRITES: want LOCAL or QUORUM".to_owned());
    let writes = consistency.ok_or_else(unknown)?;
    Ok(Request::setting(move |session| session.write_consistency = writes))
}

fn kind(name: &[u8]) -> Result<ClientKind, Refusal> {
    match &*name.to_ascii_lowercase() {
        b"normal" => Ok(ClientKind::Normal),
        b"pubsub" => Ok(ClientKind::Pubsub),
        b"master" | b"replica" | b"slave" => Ok(ClientKind::Peer),
        _ => Err(Refusal::new(format!("ERR Unknown client type '{}'", excerpt(name)))),
    }
}

fn list(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let mut filter = ClientFilter::default();
    if args.len() == 4 && args.is(2, "TYPE") {
        filter.kind = Some(kind(args.at(3))?);
    } else if args.len() > 3 && args.is(2, "ID") {
        let id = |id| integer(id).map_err(|_| Refusal::new("ERR Invalid client ID"));
        filter.ids = Some(args.from(3).map(id).collect::<Result<_, _>>()?);
    } else if args.len() > 2 {
        return Err(syntax());
    }
    let (is_for_all_nodes, kind) = (filter.ids.is_none() && filter.kind != Some(ClientKind::Peer), filter.kind);
    let on_this_node = move |shared: &Shared, me, caller: &Caller| {
        shared.clients.list(&filter, me, caller, |id| shared.blocked_clients.is_blocked(id))
    };
    let in_job = on_this_node.clone();
    let job = Job::reading(move |context| async move {
        let (Context { caller, shared, .. }, shard) = (&context, context.keyspace.base_shard());
        let mut lines = in_job(shared, context.client_id, caller);
        if is_for_all_nodes && caller.may(Permission::Read(&shard)) {
            let query = PeerQuery::NamedClients(shard, kind.map(|kind| kind == ClientKind::Pubsub));
            let on_other_nodes = shared.peer_queries.ask_all(caller.service(), &query).await;
            lines.push_str(&String::from_utf8_lossy(&on_other_nodes));
        }
        Ok(context.answer(|reply| reply.verbatim(&lines)))
    });
    Ok(job.or_without_waiting(move |HandlerContext { session, caller, shared, .. }, reply| {
        reply.verbatim(&on_this_node(shared, session.id, caller));
    }))
}

fn kill(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    // The short form is `CLIENT KILL address`. The long one takes pairs of a filter's name and value, and replies with a count.
    if args.len() == 3 {
        let filter = ClientFilter { address: Some(copy(args.at(2))), ..ClientFilter::default() };
        return Ok(Request::action(move |handler_context, reply| match end(&filter, handler_context) {
            0 => reply.error("ERR No such client"),
            _ => reply.ok(),
        }));
    }
    let (mut filter, mut age) = (ClientFilter { skip_me: true, ..ClientFilter::default() }, None);
    let mut rest = args.from(2);
    while let Some(name) = rest.next() {
        let value = rest.next().ok_or_else(syntax)?;
        match &*name.to_ascii_lowercase() {
            b"id" => {
                let id = integer(value).ok().filter(|id| *id > 0);
                filter.ids = Some([id.ok_or_else(|| Refusal::new("ERR client-id should be greater than 0"))?].into());
            }
            b"type" => filter.kind = Some(kind(value)?),
            b"addr" => filter.address = Some(copy(value)),
            b"laddr" => filter.local_address = Some(copy(value)),
            b"user" => filter.user = Some(copy(value)),
            b"maxage" => {
                let seconds =
                    integer(value).map_err(|_| Refusal::new("ERR maxage is not an integer or out of range"))?;
                let seconds = u64::try_from(seconds).ok().filter(|seconds| *seconds > 0);
                age = Some(Duration::from_secs(
                    seconds.ok_or_else(|| Refusal::new("ERR maxage should be greater than 0"))?,
                ));
            }
            b"skipme" if value.eq_ignore_ascii_case(b"yes") => filter.skip_me = true,
            b"skipme" if value.eq_ignore_ascii_case(b"no") => filter.skip_me = false,
            _ => return Err(syntax()),
        }
    }
    Ok(Request::action(move |handler_context, reply| {
        filter.opened_by = age.map(|age| handler_context.caller.monotonic().checked_sub(age));
        reply.count(end(&filter, handler_context));
    }))
}

fn unblock(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let is_error = args.is(3, "ERROR");
    if args.len() > 3 + usize::from(is_error || args.is(3, "TIMEOUT")) {
        return Err(Refusal::new("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"));
    }
    let id = integer(args.at(2))?;
    Ok(Request::action(move |handler_context, reply| {
        let HandlerContext { shared, caller, client, .. } = handler_context;
        let is_unblocked = shared.blocked_clients.unblock(id, is_error, caller);
        if is_unblocked {
            *client.ended_pops.lock() = shared.blocked_clients.pops_at_homes(&[id].into());
        }
        reply.count(is_unblocked.into());
    }))
}

/// Kills the matching connections, and returns their number.
fn end(filter: &ClientFilter, handler_context: &mut HandlerContext<'_>) -> usize {
    let HandlerContext { session, caller, shared, client } = handler_context;
    let killed = shared.clients.kill(filter, client, caller);
    session.is_closing |= killed.contains(&session.id);
    *client.ended_pops.lock() = shared.blocked_clients.pops_at_homes(&killed);
    killed.len()
}
