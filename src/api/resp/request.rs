//! What a RESP command asks for, parsed and checked: all that there is to ask.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::bits::Combination;
use super::edit::Edit;
use super::faulty::Faulty;
use super::inline::Words;
use super::keyspace::Keyspace;
use super::pubsub::Pubsub;
use super::reply::Version;
use super::script::Call;
use super::span::Span;
use super::{bitfield, bits, object};
use crate::api::command::Consistency;
use crate::store::update::Update;
use crate::token::TokenDigest;
use crate::types::{Expiry, Key, Value};

/// What to answer of a row that was read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadAs {
    Value,
    Length,
    Type,
    Existence,
    Expiry(Asked),
    Range(Span),
    Bits(bits::Asked),
    Object(object::Asked),
    Dump,
}

/// What to answer of an outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    /// `+OK`, or nil where the condition did not hold.
    OkOrNil,
    /// `+OK`, or an error where there was a value already.
    OkOrBusyKey,
    /// The value before, or nil.
    Before,
    /// 1 where something was written, else 0.
    OneIfWritten,
    /// 1 where there was a value and the condition held, whether or not anything had to be written; else 0.
    OneIfMet,
    /// The value after, which is an integer.
    IntegerAfter,
    /// The length of the value after.
    LengthAfter,
}

/// `SCAN`'s arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Scan {
    pub(super) cursor: u64,
    pub(super) pattern: Option<Bytes>,
    pub(super) count: usize,
    /// False where `TYPE` asks for something that no key here is.
    pub(super) strings: bool,
}

/// A whole command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Request {
    Meta(Meta),
    Read(Key, ReadAs),
    Write(Key, Update, Answer),
    Edit(Key, Edit),
    Faulty(Key, Faulty),
    MGet(Vec<Key>),
    MSet(Vec<(Key, Value)>),
    /// The same where none of the keys has a value.
    MSetNx(Vec<(Key, Value)>),
    Rename(Move),
    Copy(Move),
    DelMany(Vec<Key>),
    ExistsMany(Vec<Key>),
    Combine(Combination),
    Lcs(Key, Key, Form),
    /// `BITFIELD` that only reads.
    GetFields(Key, Vec<bitfield::Field>),
    RandomKey,
    DbSize,
    /// `INFO` with these sections, where the keyspace is one of them, which has to be counted.
    InfoOfKeyspace(Vec<Bytes>),
    /// `FLUSHDB`, and `FLUSHALL`: there is one database.
    Flush,
    Keys(Bytes),
    Scan(Scan),
    Pubsub(Pubsub),
    Watch(Vec<Key>),
    /// What came since `MULTI`.
    Exec(Queue),
    /// It is refused, and ends the transaction and its watches all the same.
    ExecWithArguments,
    Eval(Call),
    /// `SCRIPT LOAD`
    LoadScript(Bytes),
}

/// What `AUTH` says, or `HELLO … AUTH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Login {
    /// Where the user's keys live; none for Redis' user `default`, who stays where he is.
    pub(super) keyspace: Option<Keyspace>,
    pub(super) token: TokenDigest,
}

/// Commands about the connection or the server, answered at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Meta {
    Ping(Option<Bytes>),
    Echo(Bytes),
    Hello {
        version: Option<Version>,
        login: Option<Login>,
        name: Option<Bytes>,
    },
    Auth(Login),
    Select,
    ClientSetName(Bytes),
    ClientGetName,
    ClientId,
    ClientInfo,
    ClientList(Which),
    /// `by_address`: in the old form, which has another answer.
    ClientKill {
        which: Which,
        by_address: bool,
    },
    ClientLibraryName(Bytes),
    ClientLibraryVersion(Bytes),
    /// `CLIENT WRITES LOCAL|QUORUM`: who has to have the writes of this connection when they are answered. Redis has nothing
    /// like it.
    ClientWrites(Consistency),
    /// `CLIENT NO-EVICT` and the like, which ask for what is so anyway.
    ClientOther,
    CommandList,
    CommandNames,
    CommandCount,
    CommandDocs(Vec<Bytes>),
    CommandInfo(Vec<Bytes>),
    Help(&'static str),
    /// The sections asked for, in lower case.
    Info(Vec<Bytes>),
    ConfigGet(Vec<Bytes>),
    /// See `admission.rs`.
    Multi,
    /// A command that waits for `EXEC`.
    Queued,
    /// `UNWATCH`, and `DISCARD`, which does the same after its transaction is forgotten.
    Unwatch,
    /// In Unix nanoseconds.
    Time(i64),
    /// `SCRIPT EXISTS`
    HasScripts(Vec<Bytes>),
    /// `SCRIPT FLUSH`
    ForgetScripts,
    Reset,
    Quit,
    ReadOnly,
    ReadWrite,
}

impl Meta {
    /// What it says of who is asking.
    pub(super) fn login(&self) -> Option<&Login> {
        match self {
            Self::Hello { login, .. } => login.as_ref(),
            Self::Auth(login) => Some(login),
            _ => None,
        }
    }

    /// True where it changes nothing, so that it may be answered within a transaction.
    pub(super) fn is_a_question(&self) -> bool {
        match self {
            Self::Ping(_)
            | Self::Echo(_)
            | Self::Hello { version: None, .. }
            | Self::Select
            | Self::ClientGetName
            | Self::ClientId
            | Self::ClientInfo
            | Self::ClientList(_)
            | Self::ClientOther
            | Self::CommandList
            | Self::CommandNames
            | Self::CommandCount
            | Self::CommandDocs(_)
            | Self::CommandInfo(_)
            | Self::Help(_)
            | Self::Info(_)
            | Self::ConfigGet(_)
            | Self::Unwatch
            | Self::Time(_)
            | Self::HasScripts(_) => true,
            Self::Hello { .. }
            | Self::Auth(_)
            | Self::ClientSetName(_)
            | Self::ClientKill { .. }
            | Self::ClientLibraryName(_)
            | Self::ClientLibraryVersion(_)
            | Self::ClientWrites(_)
            | Self::Multi
            | Self::Queued
            | Self::ForgetScripts
            | Self::Reset
            | Self::Quit
            | Self::ReadOnly
            | Self::ReadWrite => false,
        }
    }
}

/// Redis' types of clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Normal,
    Pubsub,
    /// A master or a replica: other nodes do not come by the socket.
    Peer,
}

/// Which connections are meant: those of whom all holds that is asked for.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Which {
    pub(super) ids: Option<BTreeSet<i64>>,
    pub(super) kind: Option<Kind>,
    pub(super) address: Option<Bytes>,
    pub(super) user: Option<Bytes>,
    pub(super) but_me: bool,
}

/// In what a command counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Unit {
    Seconds,
    Millis,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Since {
    Now,
    Epoch,
}

/// What is asked of a value's expiry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Asked {
    pub(super) unit: Unit,
    /// The cluster's time from which the answer counts, in nanoseconds.
    pub(super) since: i64,
}

impl Asked {
    /// -2 where there is no value, -1 where it never expires.
    pub(super) fn answer(self, value: Option<&Value>) -> i64 {
        let Some(value) = value else { return -2 };
        let Some(expires) = value.expires() else { return -1 };
        let millis = Expiry(expires.0.saturating_sub(self.since)).millis().max(0);
        match self.unit {
            Unit::Millis => millis,
            Unit::Seconds => millis.saturating_add(500) / 1_000,
        }
    }
}

/// What to answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    Text,
    Length,
    /// Where they are in both values.
    Places {
        /// Leaves out shorter runs.
        run_min: usize,
        with_lengths: bool,
    },
}

/// A value that goes, or is copied, from one key to another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) from: Key,
    pub(super) to: Key,
    /// Whether it may take the place of another value.
    pub(super) replaces: bool,
}

/// The commands behind `MULTI`, as they were sent: what they mean may depend on when they are carried out.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Queue {
    pub(super) commands: Vec<Words>,
    pub(super) bytes: usize,
    /// A command was refused, so that none is carried out.
    pub(super) is_spoilt: bool,
}
