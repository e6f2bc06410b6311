//! `CLIENT TRACKING` and related commands. [`tracking`](crate::api::resp::tracking) does the work.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::spec::{NO_KEY, O_1, Spec, TABLE_SCAN_STEPS};
use crate::api::resp::args::{Args, Limits, Refusal, excerpt, integer, syntax};
use crate::api::resp::reply::Reply;
use crate::api::resp::request::{HandlerContext, Request};
use crate::api::resp::tracking::{Tracking, TrackingMode, TrackingOptions};

/// Each entry has the name (`command|subcommand`), the arity (negative for "at least"), a flag, the key positions and the parser.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("client|caching", 3, "", NO_KEY, |a, _| Ok(caching(a)))
        .about("connection", "6.0.0", O_1, "Whether the keys of the next command are tracked"),
    Spec::new("client|getredir", 2, "", NO_KEY, |_, _| Ok(Request::server_query(|handler_context, reply| reply.integer(handler_context.client.redirect()))))
        .about("connection", "6.0.0", O_1, "The connection that gets this one's invalidations"),
    Spec::new("client|tracking", -3, "", NO_KEY, tracking)
        .about("connection", "6.0.0", O_1, "Has this connection told when keys that it has read change")
        .costs(|_| TABLE_SCAN_STEPS),
    Spec::new("client|trackinginfo", 2, "", NO_KEY, |_, _| Ok(Request::server_query(info)))
        .about("connection", "6.2.0", O_1, "How this connection tracks keys"),
];

/// The most prefixes of one connection.
const PREFIXES_MAX: usize = 256;

/// A request that changes the connection, and replies with `OK` or with the refusal.
fn action_replying_ok(act: impl FnOnce(&mut HandlerContext<'_>) -> Result<(), Refusal> + Send + 'static) -> Request {
    Request::action(|handler_context, reply| match act(handler_context) {
        Ok(()) => reply.ok(),
        Err(refusal) => reply.refusal(&refusal),
    })
}

/// Parses `CLIENT TRACKING ON` or `OFF`, with its options.
fn tracking(args: Args<'_>, limits: Limits<'_>) -> Result<Request, Refusal> {
    let (mut is_broadcast, mut opts_in, mut opts_out, mut skips_own) = (false, false, false, false);
    let (mut redirect, mut prefixes, mut rest) = (None, BTreeSet::new(), args.from(3));
    while let Some(option) = rest.next() {
        match &*option.to_ascii_lowercase() {
            b"bcast" => is_broadcast = true,
            b"optin" => opts_in = true,
            b"optout" => opts_out = true,
            b"noloop" => skips_own = true,
            b"redirect" if redirect.is_some() => {
                return Err(Refusal::new("ERR A client can only redirect to a single other client"));
            }
            b"redirect" => redirect = Some(integer(rest.next().ok_or_else(syntax)?)?),
            b"prefix" if prefixes.len() >= PREFIXES_MAX => return Err(too_many_prefixes()),
            b"prefix" => prefixes.extend([limits.pattern(rest.next().ok_or_else(syntax)?)?]),
            _ => return Err(syntax()),
        }
    }
    if args.is(2, "OFF") {
        return Ok(Request::action(|handler_context, reply| {
            handler_context.client.stop_tracking(handler_context.session);
            reply.ok();
        }));
    }
    let mode = match (is_broadcast, opts_in, opts_out) {
        _ if !args.is(2, "ON") => return Err(syntax()),
        (false, ..) if !prefixes.is_empty() => Err("ERR PREFIX option requires BCAST mode to be enabled"),
        (true, false, false) => Ok(TrackingMode::Broadcast),
        (true, ..) => Err("ERR OPTIN and OPTOUT are not compatible with BCAST"),
        (_, true, true) => Err("ERR You can't specify both OPTIN mode and OPTOUT mode"),
        (_, true, _) => Ok(TrackingMode::OptIn),
        (_, _, true) => Ok(TrackingMode::OptOut),
        _ => Ok(TrackingMode::AllReads),
    };
    let mode = mode.map_err(Refusal::new)?;
    if is_broadcast && prefixes.is_empty() {
        prefixes.insert(Bytes::new());
    }
    Ok(action_replying_ok(move |handler_context| enable(handler_context, mode, prefixes, redirect, skips_own)))
}

/// Turns tracking on, or changes its options. New prefixes are added to those that the connection already has.
fn enable(
    handler_context: &mut HandlerContext<'_>,
    mode: TrackingMode,
    mut prefixes: BTreeSet<Bytes>,
    redirect: Option<i64>,
    skips_own: bool,
) -> Result<(), Refusal> {
    let HandlerContext { session, caller, shared, client } = handler_context;
    let find = |id| match shared.clients.visible(id, client, caller) {
        Some(other) => Ok((id, Arc::downgrade(&other.invalidations))),
        None => Err(Refusal::new("ERR The client ID you want redirect to does not exist")),
    };
    let redirect = redirect.map(find).transpose()?;
    let mut state = client.tracking.lock();
    if let Some(before) = &*state {
        check_switch(before.mode, mode)?;
        prefixes.extend(before.prefixes.iter().cloned());
    }
    check_prefixes(&prefixes)?;
    let tracking =
        state.get_or_insert_with(|| Tracking::new(session.id, caller.clone(), Arc::clone(&client.invalidations)));
    let own_writes = skips_own.then(|| session.own_writes.clone().unwrap_or_default());
    let options = TrackingOptions { mode, prefixes, redirect, own_writes: own_writes.clone() };
    let result = tracking.change_options(options, &shared.trackers, caller, &session.keyspace);
    if result.is_ok() {
        // A replica may yet have to report a change that one of the skipped writes has hidden.
        if session.own_writes.is_some() && !skips_own {
            tracking.invalidate_all();
        }
        (session.is_tracking, session.own_writes) = (true, own_writes);
    } else if !session.is_tracking {
        // Tracking was off, and stays off.
        *state = None;
    }
    Ok(result?)
}

/// Refuses the changes of mode for which Redis wants tracking turned off first.
fn check_switch(from: TrackingMode, to: TrackingMode) -> Result<(), Refusal> {
    let what = match (from, to) {
        _ if from == to => return Ok(()),
        (TrackingMode::Broadcast, _) | (_, TrackingMode::Broadcast) => "BCAST mode on/off",
        (TrackingMode::AllReads, _) | (_, TrackingMode::AllReads) => return Ok(()),
        _ => "OPTIN/OPTOUT mode",
    };
    Err(Refusal::new(format!(
        "ERR You can't switch {what} before disabling tracking for this client, and then re-enabling it with a different mode."
    )))
}

/// Refuses too many prefixes, and one that begins with another. In sorted order, such a pair always shows among neighbours.
fn check_prefixes(prefixes: &BTreeSet<Bytes>) -> Result<(), Refusal> {
    match prefixes.iter().zip(prefixes.iter().skip(1)).find(|(short, long)| long.starts_with(short)) {
        Some((short, long)) => Err(Refusal::new(format!(
            "ERR Prefix '{}' overlaps with an existing prefix '{}'. Prefixes for a single client must not overlap.",
            excerpt(long),
            excerpt(short)
        ))),
        None if prefixes.len() > PREFIXES_MAX => Err(too_many_prefixes()),
        None => Ok(()),
    }
}

fn too_many_prefixes() -> Refusal {
    Refusal::new(format!("ERR a connection may track {PREFIXES_MAX} prefixes; use fewer and shorter ones"))
}

/// `CLIENT CACHING YES` or `NO`. Marks the next command as the exception to the mode `OPTIN` or `OPTOUT`.
fn caching(args: Args<'_>) -> Request {
    let known = [("YES", "OPTIN", TrackingMode::OptIn), ("NO", "OPTOUT", TrackingMode::OptOut)];
    let asked = known.into_iter().find(|(word, ..)| args.is(2, word));
    action_replying_ok(move |handler_context| {
        let mut state = handler_context.client.tracking.lock();
        let off = "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled";
        let tracking = state.as_mut().ok_or_else(|| Refusal::new(off))?;
        let (word, name, mode) = asked.ok_or_else(syntax)?;
        if tracking.mode != mode {
            let why = format!("ERR CLIENT CACHING {word} is only valid when tracking is enabled in {name} mode.");
            return Err(Refusal::new(why));
        }
        // `command_count` counts the connection's commands, so this is the number of the next one.
        tracking.caching_command_number = handler_context.session.command_count + 1;
        Ok(())
    })
}

/// `CLIENT TRACKINGINFO`.
fn info(handler_context: &HandlerContext<'_>, reply: &mut Reply<'_>) {
    let redirect = handler_context.client.redirect();
    let state = handler_context.client.tracking.lock();
    let mut flags = vec![if state.is_some() { "on" } else { "off" }];
    if let Some(tracking) = &*state {
        let words: &[&str] = match tracking.mode {
            TrackingMode::AllReads => &[],
            TrackingMode::OptIn => &["optin", "caching-yes"],
            TrackingMode::OptOut => &["optout", "caching-no"],
            TrackingMode::Broadcast => &["bcast"],
        };
        // The second word applies only directly after `CLIENT CACHING`.
        flags.extend(words.iter().take(if tracking.caching_command_number == handler_context.session.command_count {
            2
        } else {
            1
        }));
        flags.extend(handler_context.session.own_writes.is_some().then_some("noloop"));
        // `false` means that the connection that should get the invalidations no longer exists.
        flags.extend(matches!(tracking.redirect(), Some((_, false))).then_some("broken_redirect"));
    }
    let prefixes: Vec<_> = state.iter().flat_map(|tracking| &tracking.prefixes).collect();
    reply.map(3);
    reply.bulk(b"flags");
    reply.set(flags.len());
    flags.iter().for_each(|flag| reply.bulk(flag.as_bytes()));
    reply.bulk(b"redirect");
    reply.integer(redirect);
    reply.bulk(b"prefixes");
    reply.array(prefixes.len());
    prefixes.iter().for_each(|prefix| reply.bulk(prefix));
}
