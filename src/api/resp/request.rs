//! A parsed and validated command. The kinds of request differ in how they are run, and know nothing about individual commands.
//!
//! The constructors of [`Request`] are what the parsers in `commands/` return.

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::Shared;
use super::args::Refusal;
use super::clients::Client;
use super::context::{CommandResponse, Context};
use super::inline::OwnedArgs;
use super::invalid_arguments::{InvalidArguments, KeyStateOverride};
use super::keyspace::Keyspace;
use super::operation::{MultiKeyOp, SingleKeyOp};
use super::pubsub::{Publish, SubscriptionChange};
use super::replies::ReplyMode;
use super::reply::Reply;
use super::script::ScriptCall;
use super::session::Session;
use super::taking::QueuedEffects;
use super::views::{OutcomeReply, ReadCommand};
use super::wait::{BlockingPop, Wait};
use super::workspace::Workspace;
use crate::api::access::caller::Caller;
use crate::api::admission::budget::Stop;
use crate::api::error::ApiError;
use crate::api::execution::command::Consistency;
use crate::api::execution::local_copy::LocalCopy;
use crate::store::update::Update;
use crate::token::TokenDigest;
use crate::types::{Key, Value};

/// A command, classified by how it is ordered with the other commands of its connection (`way.rs`).
pub(super) enum Request {
    OnKey(Key, SingleKeyOp),
    /// Uses no key, and is answered on the spot.
    Immediate(Immediate),
    /// Runs after all earlier commands and before all later ones, alone or in the connection's sequence.
    Exclusive(Exclusive),
    /// Subscribes or unsubscribes. Waits for all earlier commands, and then runs synchronously.
    SubscriptionChange(SubscriptionChange),
    /// Ordered like `Exclusive`, because a message may announce the writes before it.
    Publish(Publish),
}

/// Commands about the connection or the server.
pub(super) enum Immediate {
    /// The reply follows from the arguments.
    Constant(Box<dyn FnOnce(&mut Reply<'_>) + Send>),
    /// Asks about the connection or the server. It may be part of a transaction.
    ServerQuery(Handler),
    /// Changes the connection or the server. If the command includes a login, that has to succeed first.
    Action(Option<Box<Login>>, Handler),
    /// Its reply has a different form on a subscribed connection.
    Ping(Option<Bytes>),
    Select(u8),
    Unwatch,
    /// `CLIENT REPLY`
    SetReplyMode(ReplyMode),
    Monitor,
    Reset,
}

/// Commands that wait for all earlier commands of their connection, and that all later ones wait for.
pub(super) enum Exclusive {
    /// A command on several keys, or one that may block.
    Keys(MultiKeyOp),
    Script(ScriptCall),
    Job(Job),
    Watch(Vec<Key>),
    /// The commands queued since `MULTI`.
    Exec(Queue),
    /// `EXEC` with arguments. It is refused, but still ends the transaction and its watches.
    ExecWithArguments,
}

pub(super) type Handler = Box<dyn FnOnce(&mut HandlerContext<'_>, &mut Reply<'_>) + Send>;

/// Everything that a [`Handler`] may access.
pub(super) struct HandlerContext<'a> {
    pub(super) session: &'a mut Session,
    pub(super) caller: &'a Caller,
    pub(super) shared: &'a Shared,
    pub(super) client: &'a Client,
}

impl HandlerContext<'_> {
    /// Records the keys that a request is about to read, if the connection has key tracking on. `command` is the request's number on
    /// its connection, or the number of its `MULTI`.
    pub(super) fn track(&self, request: &Request, command: u64) {
        if let Some(tracking) = &mut *self.client.tracking.lock() {
            let keys = request.tracked_keys();
            tracking.record_reads(&self.shared.trackers, &self.session.keyspace, command, &keys);
        }
    }
}

/// Constructors for commands on keys. A `Workspace` gives a command access to its keys in the transaction buffer.
impl Request {
    /// The keys that `CLIENT TRACKING` records of this request.
    pub(super) fn tracked_keys(&self) -> Vec<&Key> {
        match self {
            Self::OnKey(key, SingleKeyOp::Read(_)) => vec![key],
            Self::Exclusive(Exclusive::Keys(
                MultiKeyOp::Query(keys, _) | MultiKeyOp::ReadEach(keys, _) | MultiKeyOp::Atomic(keys, _),
            )) => keys.iter().collect(),
            Self::Exclusive(Exclusive::Script(call)) => call.keys.iter().collect(),
            _ => Vec::new(),
        }
    }

    /// A read of one key. `answer` gets the value, and must do no more work than it takes to copy it.
    pub(super) fn read(key: Key, answer: impl Fn(Option<&Value>, &mut Reply<'_>) + Send + Sync + 'static) -> Self {
        Self::costly_read(key, answer)
    }

    /// Like `read`, for a reply that may cost more. A [`ReadCommand`] computes the reply from the value, and estimates that cost.
    pub(super) fn costly_read(key: Key, read_command: impl ReadCommand + 'static) -> Self {
        Self::OnKey(key, SingleKeyOp::Read(Box::new(read_command)))
    }

    /// A write of one key that is evaluated within a single Paxos round. `answer` turns its outcome into the reply.
    pub(super) fn write(key: Key, update: Update, answer: &'static OutcomeReply) -> Self {
        Self::OnKey(key, SingleKeyOp::Write(update, answer))
    }

    /// A read-modify-write of one key, which makes the value longer by at most `growth` bytes.
    pub(super) fn edit(
        key: Key,
        growth: usize,
        edit: impl Fn(&Key, &mut Workspace<'_>, &mut Reply<'_>) -> Result<(), Stop> + Send + Sync + 'static,
    ) -> Self {
        Self::OnKey(
            key.clone(),
            SingleKeyOp::Edit { growth, program: Box::new(move |workspace, reply| edit(&key, workspace, reply)) },
        )
    }

    /// A command that reads and writes several keys atomically.
    pub(super) fn atomic(
        keys: Vec<Key>,
        program: impl Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Result<(), Stop> + Send + Sync + 'static,
    ) -> Self {
        MultiKeyOp::Atomic(keys, Box::new(program)).into()
    }

    /// A command that only reads several keys. Their number is fixed, as all of their values are in memory at once.
    pub(super) fn query<const N: usize>(
        keys: [Key; N],
        program: impl Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Result<(), Stop> + Send + Sync + 'static,
    ) -> Self {
        MultiKeyOp::Query(keys.into(), Box::new(program)).into()
    }

    /// A blocking pop. `program` is the non-blocking form of the command, and returns false if it has found nothing.
    pub(super) fn blocking(
        wait: Wait,
        program: impl Fn(&mut Workspace<'_>, &mut Reply<'_>) -> Result<bool, Stop> + Send + Sync + 'static,
    ) -> Self {
        MultiKeyOp::Blocking(BlockingPop { wait, program: Box::new(program) }.into()).into()
    }

    /// A command with invalid arguments that Redis reports only if the key has a value. Otherwise the reply is `reply_if_absent`, with nil
    /// for `None`.
    pub(super) fn error_if_key_exists(key: Key, refusal: Refusal, reply_if_absent: Option<i64>) -> Self {
        MultiKeyOp::InvalidArguments(
            key,
            InvalidArguments { refusal, exception: KeyStateOverride::IfAbsent(reply_if_absent) },
        )
        .into()
    }

    /// A `RESTORE` with invalid arguments that Redis reports only if the key has no value. Otherwise the reply is `BUSYKEY`.
    pub(super) fn error_if_key_absent(key: Key, refusal: Refusal) -> Self {
        MultiKeyOp::InvalidArguments(key, InvalidArguments { refusal, exception: KeyStateOverride::IfPresent }).into()
    }

    /// The length of the value that a single-key write carries. For `RESTORE`, that can be more than the client sent.
    pub(super) fn value_bytes(&self) -> usize {
        if let Self::OnKey(_, SingleKeyOp::Write(update, _)) = self { update.change.value_bytes() } else { 0 }
    }
}

/// Commands about the connection or the server.
impl Request {
    /// Its keys, if it only reads keys that it names, and does not block.
    pub(super) fn keys_read(&self) -> Option<&[Key]> {
        match self {
            Self::OnKey(key, SingleKeyOp::Read(_)) => Some(std::slice::from_ref(key)),
            Self::Exclusive(Exclusive::Keys(MultiKeyOp::ReadEach(keys, _) | MultiKeyOp::Query(keys, _))) => Some(keys),
            _ => None,
        }
    }

    pub(super) fn ok() -> Self {
        Self::constant(|reply| reply.ok())
    }

    pub(super) fn constant(answer: impl FnOnce(&mut Reply<'_>) + Send + 'static) -> Self {
        Self::Immediate(Immediate::Constant(Box::new(answer)))
    }

    pub(super) fn server_query(answer: impl FnOnce(&HandlerContext<'_>, &mut Reply<'_>) + Send + 'static) -> Self {
        Self::Immediate(Immediate::ServerQuery(Box::new(|handler_context, reply| answer(handler_context, reply))))
    }

    pub(super) fn action(handler: impl FnOnce(&mut HandlerContext<'_>, &mut Reply<'_>) + Send + 'static) -> Self {
        Self::after_login(None, handler)
    }

    pub(super) fn after_login(
        login: Option<Login>,
        handler: impl FnOnce(&mut HandlerContext<'_>, &mut Reply<'_>) + Send + 'static,
    ) -> Self {
        Self::Immediate(Immediate::Action(login.map(Box::new), Box::new(handler)))
    }

    /// Changes the session, and answers `OK`.
    pub(super) fn setting(change: impl FnOnce(&mut Session) + Send + 'static) -> Self {
        Self::action(|handler_context, reply| {
            change(handler_context.session);
            reply.ok();
        })
    }

    /// Whether the request only reads keys that it names.
    pub(super) fn is_read(&self) -> bool {
        matches!(
            self,
            Self::OnKey(_, SingleKeyOp::Read(_))
                | Self::Exclusive(Exclusive::Keys(MultiKeyOp::ReadEach(..) | MultiKeyOp::Query(..)))
        )
    }

    /// Whether the request may write or publish.
    pub(super) fn may_have_effect(&self) -> bool {
        match self {
            Self::Immediate(_) | Self::SubscriptionChange(_) | Self::Exclusive(Exclusive::Watch(_)) => false,
            Self::Exclusive(Exclusive::Job(job)) => job.may_write,
            _ => !self.is_read(),
        }
    }

    /// Whether the request may be part of a transaction.
    pub(super) fn fits_transaction(&self) -> bool {
        match self {
            Self::OnKey(..) | Self::Publish(_) => true,
            Self::SubscriptionChange(_) => false,
            Self::Immediate(Immediate::SetReplyMode(mode)) => *mode == ReplyMode::On,
            Self::Immediate(immediate) => {
                !matches!(immediate, Immediate::Action(..) | Immediate::Monitor | Immediate::Reset)
            }
            Self::Exclusive(exclusive) => {
                matches!(
                    exclusive,
                    Exclusive::Keys(_)
                        | Exclusive::Script(_)
                        | Exclusive::Job(Job { fallback: Some(_), .. } | Job { in_transaction: Some(_), .. })
                )
            }
        }
    }
}

impl From<MultiKeyOp> for Request {
    fn from(multi_key_op: MultiKeyOp) -> Self {
        Self::Exclusive(Exclusive::Keys(multi_key_op))
    }
}

impl From<Job> for Request {
    fn from(job: Job) -> Self {
        Self::Exclusive(Exclusive::Job(job))
    }
}

/// Runs a command on all keys of a database without waiting, on this node's copy and the transaction buffer.
pub(super) type KeySearch =
    Box<dyn Fn(&LocalCopy, &mut Workspace<'_>, &mut Reply<'_>) -> Result<(), Stop> + Send + Sync>;

/// Searching reads files, at a cost that is unknown in advance. So on a budget of steps, the script or transaction has to run again.
pub(super) fn run_search(
    search: &KeySearch,
    copy: &LocalCopy,
    workspace: &mut Workspace<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Stop> {
    if workspace.budget.allows_long_work() { search(copy, workspace, reply) } else { Err(Stop::BudgetExhausted) }
}

type Running = BoxFuture<'static, Result<CommandResponse, ApiError>>;

/// A command that names no key and has to wait for the node, such as `SCAN` or `FLUSHDB`.
pub(super) struct Job {
    pub(super) run: Box<dyn FnOnce(Context) -> Running + Send>,
    pub(super) may_write: bool,
    /// What the command does in a script or a transaction, which cannot wait.
    pub(super) in_transaction: Option<KeySearch>,
    /// Gives a reply without waiting. It is used instead of `run` inside `MULTI` and scripts, and while the cluster is still loading its data.
    pub(super) fallback: Option<Handler>,
}

impl Job {
    pub(super) fn reading<F>(run: impl FnOnce(Context) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<CommandResponse, ApiError>> + Send + 'static,
    {
        Self { run: Box::new(|context| Box::pin(run(context))), may_write: false, in_transaction: None, fallback: None }
    }

    /// The request for this job, with a `fallback`.
    pub(super) fn or_without_waiting(
        self,
        answer: impl FnOnce(&HandlerContext<'_>, &mut Reply<'_>) + Send + 'static,
    ) -> Request {
        Self { fallback: Some(Box::new(|handler_context, reply| answer(handler_context, reply))), ..self }.into()
    }

    pub(super) fn writing<F>(run: impl FnOnce(Context) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<CommandResponse, ApiError>> + Send + 'static,
    {
        Self { may_write: true, ..Self::reading(run) }
    }
}

/// The arguments of `AUTH`, or of `HELLO … AUTH`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Login {
    /// Where the user's keys live. `None` for Redis' user `default`, which leaves the connection's keyspace as it is.
    pub(super) keyspace: Option<Keyspace>,
    pub(super) token: TokenDigest,
    /// What the suffix of the user's name asks for: `~quorum` or `~local`.
    pub(super) consistency: Option<Consistency>,
    /// It names no user, so the client means nothing by it but to have the password checked.
    pub(super) is_password_only: bool,
}

/// The commands after `MULTI`, kept as they were sent, because their meaning may depend on when they run.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct Queue {
    pub(super) commands: Vec<OwnedArgs>,
    pub(super) bytes: usize,
    /// A command was refused, so none of them will run.
    pub(super) is_aborted: bool,
    /// One of the commands is `SELECT`.
    pub(super) has_select: bool,
    /// How many of the commands only read keys that they name, and how many keys those are.
    pub(super) reads: (usize, usize),
    pub(super) effects: QueuedEffects,
}

impl Queue {
    /// How many keys the commands name, if they do nothing but read them.
    pub(super) fn read_keys(&self) -> Option<usize> {
        let (commands, keys) = self.reads;
        (commands == self.commands.len()).then_some(keys)
    }
}
