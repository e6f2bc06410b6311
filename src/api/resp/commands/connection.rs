//! Commands with which a connection logs in, changes its settings, and closes.

use super::client::client_name;
use super::spec::{NO_KEY, O_1, Spec};
use crate::api::execution::command::Consistency;
use crate::api::resp::REDIS_VERSION;
use crate::api::resp::args::{
    Args, Limits, OptionReader, Refusal, copy, database, excerpt, integer, syntax, wrong_arity,
};
use crate::api::resp::keyspace::Keyspace;
use crate::api::resp::reply::{Reply, Version};
use crate::api::resp::request::{Immediate, Login, Request};
use crate::api::resp::session::Session;
use crate::token::TokenDigest;

/// The arguments of `Spec::new` are the name, the number of words (negative for "at least"), a flag, the positions of the keys, and the
/// parser. Those of `about` are what `COMMAND DOCS` reports: the group, the first Redis version, the complexity and a summary.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("ping", -1, "fast", NO_KEY, ping)
        .about("connection", "1.0.0", O_1, "Answers")
        .in_scripts(true),
    Spec::new("echo", 2, "fast", NO_KEY, echo)
        .about("connection", "1.0.0", O_1, "Answers with the argument")
        .in_scripts(true),
    Spec::new("hello", -1, "fast", NO_KEY, hello)
        .about("connection", "6.0.0", O_1, "Picks the protocol's version; logs in"),
    Spec::new("auth", -2, "fast", NO_KEY, auth)
        .about("connection", "1.0.0", O_1, "Logs in, and picks the shard: <org>/<namespace>, or <org>/*"),
    Spec::new("select", 2, "fast", NO_KEY, |a, _| Ok(Request::Immediate(Immediate::Select(database(a.at(1))?))))
        .about("connection", "1.0.0", O_1, "Picks one of 16 databases: database 3 is the namespace <namespace>.3")
        .in_scripts(true),
    Spec::new("reset", 1, "fast", NO_KEY, |_, _| Ok(Request::Immediate(Immediate::Reset)))
        .about("connection", "6.2.0", O_1, "Makes the connection as it was at its beginning"),
    Spec::new("quit", -1, "fast", NO_KEY, |_, _| Ok(Request::setting(|session| session.is_closing = true)))
        .about("connection", "1.0.0", O_1, "Ends the connection"),
    Spec::new("readonly", 1, "fast", NO_KEY, |_, _| Ok(Request::constant(|reply| reply.ok())))
        .about("cluster", "3.0.0", O_1, "Does nothing"),
    Spec::new("readwrite", 1, "fast", NO_KEY, |_, _| Ok(Request::setting(|session| session.set_consistency(Consistency::Quorum))))
        .about("cluster", "3.0.0", O_1, "Reads are linearizable, through a quorum"),
];

fn ping(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    if args.len() > 2 {
        return Err(wrong_arity("ping"));
    }
    Ok(Request::Immediate(Immediate::Ping(args.from(1).next().map(copy))))
}

fn echo(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let text = copy(args.at(1));
    Ok(Request::constant(move |reply| reply.bulk(&text)))
}

/// The suffixes of a user name. No name contains a `~`, and a URL need not escape one.
const SUFFIXES: [(&[u8], Consistency); 2] = [(b"~quorum", Consistency::Quorum), (b"~local", Consistency::Local)];

/// Parses the credentials of `AUTH` or `HELLO`. The user name selects the shard, and the password is the token. They are checked when the
/// request runs.
fn login(name: &[u8], password: &[u8]) -> Result<Login, Refusal> {
    let (without_suffix, consistency) =
        SUFFIXES.iter().find_map(|(suffix, consistency)| Some((name.strip_suffix(*suffix)?, *consistency))).unzip();
    let keyspace = Keyspace::of_user(without_suffix.unwrap_or(name))?;
    Ok(Login { keyspace, consistency, token: TokenDigest::of(password), is_password_only: false })
}

fn auth(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let login = match args.len() {
        2 => Login { is_password_only: true, ..login(b"default", args.at(1))? },
        3 => login(args.at(1), args.at(2))?,
        _ => return Err(syntax()),
    };
    Ok(Request::after_login(Some(login), |_, reply| reply.ok()))
}

fn hello(args: Args<'_>, _: Limits<'_>) -> Result<Request, Refusal> {
    let not_a_number = |_| Refusal::new("ERR Protocol version is not an integer or out of range");
    let version = match args.len() {
        1 => {
            return Ok(Request::server_query(|handler_context, reply| {
                write_hello_reply(handler_context.session, reply);
            }));
        }
        _ => match integer(args.at(1)).map_err(not_a_number)? {
            2 => Version::Resp2,
            3 => Version::Resp3,
            _ => return Err(Refusal::new("NOPROTO unsupported protocol version")),
        },
    };
    let (mut options, mut login, mut name) = (OptionReader::new(args, 2), None, None);
    while options.remaining() > 0 {
        if options.take_with_operands("AUTH", 2) {
            login = Some(self::login(options.next_arg(), options.next_arg())?);
        } else if options.take_with_operands("SETNAME", 1) {
            name = Some(client_name(options.next_arg())?);
        } else {
            return Err(Refusal::new(format!("ERR Syntax error in HELLO option '{}'", excerpt(options.next_arg()))));
        }
    }
    Ok(Request::after_login(login, move |handler_context, reply| {
        handler_context.session.version = version;
        if let Some(name) = name {
            handler_context.session.name = name;
        }
        reply.switch_to(version);
        write_hello_reply(handler_context.session, reply);
    }))
}

/// The reply of `HELLO`.
fn write_hello_reply(session: &Session, reply: &mut Reply<'_>) {
    reply.map(7);
    reply.bulk(b"server");
    reply.bulk(b"redis");
    reply.bulk(b"version");
    reply.bulk(REDIS_VERSION.as_bytes());
    reply.bulk(b"proto");
    reply.integer(session.proto());
    reply.bulk(b"id");
    reply.integer(session.id);
    reply.bulk(b"mode");
    reply.bulk(b"standalone");
    reply.bulk(b"role");
    reply.bulk(b"master");
    reply.bulk(b"modules");
    reply.array(0);
}
