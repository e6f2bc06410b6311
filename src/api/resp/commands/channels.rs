//! `PUBLISH`, `SUBSCRIBE` and related commands. `pubsub.rs` keeps the subscriptions and delivers their messages.
//!
//! A *shard channel* is Redis' name for a channel of `SSUBSCRIBE`, and has nothing to do with the store's shards. The `Hub` knows the
//! subscriptions of all nodes. A *topic* is a channel or a pattern within one org and namespace, its `scope`.

use bytes::{Bytes, BytesMut};

use super::introspection::help;
use super::spec::{NO_KEY, O_1, O_NAMES, Spec, look_up_steps};
use crate::api::access::Permission;
use crate::api::admission::budget::{Budget, ITEM_STEPS, SLICE_STEPS, Stop};
use crate::api::glob::Glob;
use crate::api::messages::{Hub, Topic, TopicKind};
use crate::api::resp::args::{Args, Limits, Refusal, copy, syntax};
use crate::api::resp::context::CommandResponse;
use crate::api::resp::pubsub::{Publish, SubscriptionChange};
use crate::api::resp::reply::{Reply, Version, check_reply_bytes};
use crate::api::resp::request::{Job, Request};
use crate::types::ShardId;

/// A row reads `Spec::new(name, arity, flag, key positions, parser)`. A negative arity means at least that many arguments, including the
/// name. `costs` gives the work that a command is charged, and `in_scripts` whether scripts may call it.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Spec] = &[
    Spec::new("publish", 3, "pubsub", NO_KEY, |a, l| publish(a, l, TopicKind::Channel))
        .about("pubsub", "2.0.0", O_SUBSCRIBERS, "Sends a message to the subscribers on all nodes")
        .in_scripts(true),
    Spec::new("spublish", 3, "pubsub", NO_KEY, |a, l| publish(a, l, TopicKind::ShardChannel))
        .about("pubsub", "7.0.0", O_SUBSCRIBERS, "Sends a message on a shard channel")
        .in_scripts(true),
    Spec::new("subscribe", -2, "pubsub", NO_KEY, |a, l| subscribe(a, l, TopicKind::Channel))
        .about("pubsub", "2.0.0", O_NAMES, "Listens to channels")
        .costs(look_up_steps),
    Spec::new("unsubscribe", -1, "pubsub", NO_KEY, |a, _| Ok(unsubscribe(a, TopicKind::Channel)))
        .about("pubsub", "2.0.0", O_NAMES, "Ends subscriptions to channels")
        .costs(look_up_steps),
    Spec::new("psubscribe", -2, "pubsub", NO_KEY, |a, l| subscribe(a, l, TopicKind::Pattern))
        .about("pubsub", "2.0.0", O_NAMES, "Listens to patterns of channels")
        .costs(look_up_steps),
    Spec::new("punsubscribe", -1, "pubsub", NO_KEY, |a, _| Ok(unsubscribe(a, TopicKind::Pattern)))
        .about("pubsub", "2.0.0", O_NAMES, "Ends subscriptions to patterns of channels")
        .costs(look_up_steps),
    Spec::new("ssubscribe", -2, "pubsub", NO_KEY, |a, l| subscribe(a, l, TopicKind::ShardChannel))
        .about("pubsub", "7.0.0", O_NAMES, "Listens to shard channels")
        .costs(look_up_steps),
    Spec::new("sunsubscribe", -1, "pubsub", NO_KEY, |a, _| Ok(unsubscribe(a, TopicKind::ShardChannel)))
        .about("pubsub", "7.0.0", O_NAMES, "Ends subscriptions to shard channels")
        .costs(look_up_steps),
    Spec::new("pubsub", -2, "pubsub", NO_KEY, |_, _| Err(syntax()))
        .about("pubsub", "2.8.0", "Depends on the subcommand", "Commands about the subscriptions on all nodes"),
    Spec::new("pubsub|channels", -2, "pubsub", NO_KEY, |a, l| channels(a, l, TopicKind::Channel))
        .about("pubsub", "2.8.0", O_NAMES, "The channels that have subscribers"),
    Spec::new("pubsub|numsub", -2, "pubsub", NO_KEY, |a, _| Ok(subscribers(a, TopicKind::Channel)))
        .about("pubsub", "2.8.0", O_NAMES, "How many subscribers these channels have"),
    Spec::new("pubsub|shardchannels", -2, "pubsub", NO_KEY, |a, l| channels(a, l, TopicKind::ShardChannel))
        .about("pubsub", "7.0.0", O_NAMES, "The shard channels that have subscribers"),
    Spec::new("pubsub|shardnumsub", -2, "pubsub", NO_KEY, |a, _| Ok(subscribers(a, TopicKind::ShardChannel)))
        .about("pubsub", "7.0.0", O_NAMES, "How many subscribers these shard channels have"),
    Spec::new("pubsub|numpat", 2, "pubsub", NO_KEY, |_, _| Ok(subscription_query(patterns)))
        .about("pubsub", "2.8.0", O_NAMES, "How many patterns have subscribers"),
    Spec::new("pubsub|help", 2, "pubsub", NO_KEY, |_, _| Ok(help("pubsub")))
        .about("pubsub", "6.2.0", O_1, "The subcommands of PUBSUB"),
];

const O_SUBSCRIBERS: &str = "O(N) where N is the number of subscribers";

fn publish(args: Args<'_>, limits: Limits<'_>, kind: TopicKind) -> Result<Request, Refusal> {
    // `limits.pattern` copies a channel's name or a pattern, and refuses one that is too long.
    Ok(Request::Publish(Publish { kind, channel: limits.pattern(args.at(1))?, payload: copy(args.at(2)) }))
}

fn subscribe(args: Args<'_>, limits: Limits<'_>, kind: TopicKind) -> Result<Request, Refusal> {
    let names = args.from(1).map(|name| limits.pattern(name)).collect::<Result<_, _>>()?;
    Ok(Request::SubscriptionChange(SubscriptionChange::subscribe(kind, names)))
}

fn unsubscribe(args: Args<'_>, kind: TopicKind) -> Request {
    Request::SubscriptionChange(SubscriptionChange::unsubscribe(kind, args.from(1).map(copy).collect()))
}

/// `PUBSUB CHANNELS` and `PUBSUB SHARDCHANNELS`.
fn channels(args: Args<'_>, limits: Limits<'_>, kind: TopicKind) -> Result<Request, Refusal> {
    let glob = match args.len() {
        2 => Glob::new(b"*"),
        3 => Glob::new(&limits.pattern(args.at(2))?),
        _ => return Err(syntax()),
    };
    Ok(subscription_query(move |hub, scope, budget, reply| {
        // The array's length precedes its elements, so the matching names are encoded into a separate buffer first.
        let (mut names, mut count) = (BytesMut::new(), 0);
        for topic in hub.topics(scope, kind) {
            if glob.matches(&topic.name, budget)? {
                Reply::new(&mut names, Version::Resp2).bulk(&topic.name);
                check_reply_bytes(names.len())?;
                count += 1;
            }
        }
        reply.array(count);
        reply.encoded(&names);
        Ok(())
    }))
}

/// `PUBSUB NUMSUB` and `PUBSUB SHARDNUMSUB`.
fn subscribers(args: Args<'_>, kind: TopicKind) -> Request {
    let names: Vec<Bytes> = args.from(2).map(copy).collect();
    subscription_query(move |hub, scope, budget, reply| {
        reply.array(2 * names.len());
        for name in &names {
            budget.charge(ITEM_STEPS + name.len())?;
            reply.bulk(name);
            reply.count(hub.subscribers(&Topic::new(scope.clone(), kind, name.clone())));
        }
        Ok(())
    })
}

/// `PUBSUB NUMPAT`.
fn patterns(hub: &Hub, scope: &ShardId, budget: &Budget, reply: &mut Reply<'_>) -> Result<(), Stop> {
    reply.count(
        hub.topics(scope, TopicKind::Pattern).try_fold(0, |count, _| budget.charge(ITEM_STEPS).map(|()| count + 1))?,
    );
    Ok(())
}

/// Builds a read request whose reply `answer` writes from the subscriptions of the caller's namespace. `answer` pays for its work from the
/// `Budget`, and stops if that is spent.
fn subscription_query(
    answer: impl Fn(&Hub, &ShardId, &Budget, &mut Reply<'_>) -> Result<(), Stop> + Send + 'static,
) -> Request {
    Request::from(Job::reading(|context| async move {
        // `keyspace.base_shard()` is the shard of database 0, so all Redis databases of a namespace share their channels.
        let (caller, scope, version) = (context.caller.clone(), context.keyspace.base_shard(), context.version);
        caller.check(Permission::Read(&scope))?;
        caller.charge_request(&scope.org)?;
        // Resized to the reply's length below.
        let mut reservation = caller.reply_reservation(&scope.org);
        let compute_reply = move |budget: &Budget| {
            CommandResponse::try_new(version, |reply| answer(caller.messages(), &scope, budget, reply))
        };
        let response = context.compute_read(SLICE_STEPS, compute_reply).await?;
        reservation.resize(response.encoded_reply.len())?;
        Ok(CommandResponse { reservation: Some(reservation), ..response })
    }))
}
