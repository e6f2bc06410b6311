//! Commands about the connection or the server: what they ask for, parsed and checked. `answers.rs` answers them.

use bytes::Bytes;

use super::args::{Args, Limits, Refusal, copy, integer, shown, syntax, wrong_arity};
use super::keyspace::Keyspace;
use super::reply::Version;
use super::request::{Kind, Login, Meta, Request, Which};
use crate::api::command::Consistency;
use crate::token::TokenDigest;

#[expect(clippy::unnecessary_wraps, reason = "the shape that every parser has")]
pub(super) fn meta(meta: Meta) -> Result<Request, Refusal> {
    Ok(Request::Meta(meta))
}

pub(super) fn ping(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    match args.len() {
        1 => meta(Meta::Ping(None)),
        2 => meta(Meta::Ping(Some(copy(args.at(1))))),
        _ => Err(wrong_arity("ping")),
    }
}

fn login(name: &[u8], password: &[u8]) -> Result<Login, Refusal> {
    Ok(Login { keyspace: Keyspace::of_user(name)?, token: TokenDigest::of(password) })
}

pub(super) fn auth(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    match args.len() {
        2 => meta(Meta::Auth(Login { keyspace: None, token: TokenDigest::of(args.at(1)) })),
        3 => meta(Meta::Auth(login(args.at(1), args.at(2))?)),
        _ => Err(syntax()),
    }
}

pub(super) fn hello(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let not_a_number = |_| Refusal::new("ERR Protocol version is not an integer or out of range");
    let version = match args.len() {
        1 => None,
        _ => match integer(args.at(1)).map_err(not_a_number)? {
            2 => Some(Version::Resp2),
            3 => Some(Version::Resp3),
            _ => return Err(Refusal::new("NOPROTO unsupported protocol version")),
        },
    };
    let (mut login, mut name, mut place) = (None, None, 2);
    while place < args.len() {
        if args.is(place, "AUTH") && place + 2 < args.len() {
            login = Some(self::login(args.at(place + 1), args.at(place + 2))?);
            place += 3;
        } else if args.is(place, "SETNAME") && place + 1 < args.len() {
            name = Some(client_name(args.at(place + 1))?);
            place += 2;
        } else {
            return Err(Refusal::new(format!("ERR Syntax error in HELLO option '{}'", shown(args.at(place)))));
        }
    }
    meta(Meta::Hello { version, login, name })
}

/// The longest name that a connection may give itself, or its library, in bytes.
const CLIENT_NAME_BYTES_MAX: usize = 256;

/// Refuses one that is too long.
fn is_name(name: &[u8]) -> Result<bool, Refusal> {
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
    is_name(name)?.then(|| copy(name)).ok_or_else(refusal)
}

pub(super) fn set_info(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let is_version = args.is(2, "lib-ver");
    if !is_version && !args.is(2, "lib-name") {
        return Err(Refusal::new(format!("ERR Unrecognized option '{}'", shown(args.at(2)))));
    }
    if !is_name(args.at(3))? {
        let what = shown(args.at(2));
        return Err(Refusal::new(format!("ERR {what} cannot contain spaces, newlines or special characters.")));
    }
    let value = copy(args.at(3));
    meta(if is_version { Meta::ClientLibraryVersion(value) } else { Meta::ClientLibraryName(value) })
}

pub(super) fn on_or_off(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    if args.is(2, "ON") || args.is(2, "OFF") { meta(Meta::ClientOther) } else { Err(syntax()) }
}

pub(super) fn flush_scripts(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    match args.len() {
        2 => meta(Meta::ForgetScripts),
        3 if args.is(2, "SYNC") || args.is(2, "ASYNC") => meta(Meta::ForgetScripts),
        _ => Err(Refusal::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option")),
    }
}

pub(super) fn writes(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let text = args.at(2).to_ascii_lowercase();
    let consistency = std::str::from_utf8(&text).ok().and_then(Consistency::parse);
    let unknown = || Refusal::new("ERR CLIENT WRITES: want LOCAL or QUORUM".to_owned());
    meta(Meta::ClientWrites(consistency.ok_or_else(unknown)?))
}

fn kind(name: &[u8]) -> Result<Kind, Refusal> {
    match &*name.to_ascii_lowercase() {
        b"normal" => Ok(Kind::Normal),
        b"pubsub" => Ok(Kind::Pubsub),
        b"master" | b"replica" | b"slave" => Ok(Kind::Peer),
        _ => Err(Refusal::new(format!("ERR Unknown client type '{}'", shown(name)))),
    }
}

pub(super) fn list(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let mut which = Which::default();
    if args.len() == 4 && args.is(2, "TYPE") {
        which.kind = Some(kind(args.at(3))?);
    } else if args.len() > 3 && args.is(2, "ID") {
        let id = |id| integer(id).map_err(|_| Refusal::new("ERR Invalid client ID"));
        which.ids = Some(args.from(3).map(id).collect::<Result<_, _>>()?);
    } else if args.len() > 2 {
        return Err(syntax());
    }
    meta(Meta::ClientList(which))
}

pub(super) fn kill(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() == 3 {
        let which = Which { address: Some(copy(args.at(2))), ..Which::default() };
        return meta(Meta::ClientKill { which, by_address: true });
    }
    let mut which = Which { but_me: true, ..Which::default() };
    for place in (2..args.len()).step_by(2) {
        let value = args.at(place + 1);
        if place + 1 == args.len() {
            return Err(syntax());
        } else if args.is(place, "ID") {
            let id = integer(value).ok().filter(|id| *id > 0);
            which.ids = Some([id.ok_or_else(|| Refusal::new("ERR client-id should be greater than 0"))?].into());
        } else if args.is(place, "TYPE") {
            which.kind = Some(kind(value)?);
        } else if args.is(place, "ADDR") || args.is(place, "LADDR") {
            // Both ends of a Unix socket have its path.
            which.address = Some(copy(value));
        } else if args.is(place, "USER") {
            which.user = Some(copy(value));
        } else if args.is(place, "SKIPME") && (args.is(place + 1, "yes") || args.is(place + 1, "no")) {
            which.but_me = args.is(place + 1, "yes");
        } else {
            return Err(syntax());
        }
    }
    meta(Meta::ClientKill { which, by_address: false })
}
